//! Tests of certificates. `tests/cluster/acme.rs` has those with a real ACME server.

#[cfg(feature = "trials")]
mod fake_ca;
mod inputs;
#[cfg(feature = "trials")]
mod orders;
