//! Gets and renews a certificate for each host of a route: from an ACME server, from a secret, or
//! from the internal CA.
//!
//! - **Owns** the table of certificates in the store. The feed of the edges only reads it.
//! - **Invariants.** Each certificate has one name, so a dead name blocks no other. The URL and the
//!   key of an order are stored before the CA can sign it. A certificate serves until its successor
//!   is stored.
//! - **Crash and leader change.** The next leader asks the CA for the state of the stored order, and
//!   continues. Waiting times and the CA's limits are stored, too.
//! - **Why does a failed self-check not prevent an order?** Behind NAT, only the CA can reach the
//!   name. The check explains a failure, and notices the corrected DNS record.
//! - **Wildcards** need DNS-01. The user delegates the name of the challenge to the nodes, so Skep needs
//!   no credential of a DNS provider. This self-check goes through a resolver and so works behind NAT.
//!   Therefore the first order does wait for it (`delegation`). Hosts directly below share the certificate.
//! - **Why is a secret copied into the table?** The edges then have one source, and a useless new
//!   version of the secret does not take the site down.
//! - **Times.** Without a passed self-check, orders come at once, after 30 minutes, and then at
//!   growing intervals of up to a day. A renewal follows the CA's advice (ARI), or else comes after
//!   two thirds of the life.
//!
//! Read next: `records` follows the routes, `schedule` decides when to call the CA, `attempts`
//! handles failures, and `run/order.rs` has the steps of an order.

mod attempts;
mod delegation;
mod error;
mod internal;
mod records;
mod run;
mod schedule;
mod service;
mod settings;
#[cfg(test)]
mod tests;

pub(crate) use error::CertificateCallError;
pub use run::run;
pub use service::CertificateService;
