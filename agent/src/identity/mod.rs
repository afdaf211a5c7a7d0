//! The identity of the node: the node's key, the node's certificate, and the trusted root
//! certificates.
//!
//! This component owns `DATA/certificates/`. The node creates its key itself, and the key never
//! leaves the machine. The certificate contains the node's id (CN), role (OU) and cluster (O). A
//! new node needs a join token and the address of a manager. After the join, the node has an
//! [`Identity`] and TLS configurations that use this identity.
//!
//! - A new node cannot verify a manager yet. So the node fetches the manager's root certificate,
//!   and compares it with the digest in the token. Then the node sends the token over a connection
//!   that is verified with this root certificate.
//! - A certificate is renewed at a random time between 50% and 80% of its lifetime. So nodes that
//!   joined together do not renew together. If the managers are offline at that time, the
//!   certificate is still valid for weeks.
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
