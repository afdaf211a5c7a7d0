//! The identity of the node: its key, its certificate, and the root certificates that it trusts.
//!
//! This component owns `DATA/certificates/`. The node creates its key itself, and the key never
//! leaves the machine. The certificate contains the node's id (CN), role (OU) and cluster (O). A
//! new node needs a join token and the address of a manager. The results are an [`Identity`] and
//! the TLS configurations for it.
//!
//! - A new node fetches the root certificate from a manager that it cannot verify yet, and compares
//!   this certificate with the digest in the token. Then the node sends the token, over a
//!   connection that is verified with this root certificate.
//! - A certificate is renewed at a random time between 50% and 80% of its lifetime. So nodes that
//!   joined together do not renew together. The early renewal also leaves weeks of margin in case
//!   the managers are offline.
//! - Each certificate is in the same file as its key, because both are replaced at the same time.
//!   After a crash, the file contains either the old or the new pair.
//!
//! [`certificate`] reads certificates, [`tls`] creates TLS configurations, [`client`] sends
//! requests to managers, and [`disk`] manages the files.

pub mod certificate;
pub mod client;
pub mod disk;
mod error;
pub mod tls;

pub use certificate::{Identity, Validity};
pub use error::IdentityError;
