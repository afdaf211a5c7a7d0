//! Tests of certificates. `tests/cluster/acme.rs` has those with a real ACME server.

mod fake_ca;
mod inputs;
mod orders;
mod wildcards;
