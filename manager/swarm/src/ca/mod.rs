//! The cluster's certificate authority: the root certificate, the join tokens and the certificates
//! of the nodes.
//!
//! - **Data.** This module creates the root certificate and the certificate of each node. The root
//!   and its key are part of the cluster object, so every manager can sign certificates. A node
//!   proves its identity with its key, and not with its address or hostname.
//! - **Input and output.** The module receives a signing request from a machine that joins with a
//!   token, or from a node that renews its certificate ([`service`]). The module writes one
//!   transaction that creates or updates the node object, and then returns the certificate.
//! - **Invariants.** The manager chooses the subject of a certificate and ignores the subject in
//!   the request. The common name (CN) is the node id, the organizational unit (OU) is the role,
//!   and the organization (O) is the cluster. For a join, the token's secret determines the role.
//!   For a renewal, the role comes from the cluster state. A refused request changes nothing. A
//!   join token is compared with all stored tokens, and each comparison takes constant time.
//! - **Crash and leader change.** The module keeps no data in memory. If a manager crashes during a
//!   join, a node object without a machine may remain. This node has the state `Unknown` and can be
//!   removed. A certificate is handed out only after the commit, so the cluster state contains
//!   every issued certificate.
//! - **Rejected alternative.** In other systems, a background loop signs the certificates for new
//!   nodes, and the joining machine polls for the result. A join then takes about a second. Here
//!   the RPC signs the certificate directly, which takes less than a millisecond. So a join takes
//!   only as long as one disk write.
//!
//! A certificate is valid from an hour before its creation, so clocks may differ. A node renews it
//! after 50% to 80% of its life. With an expired one, the node can only request a new one for its
//! known key.
//!
//! Read next: [`certificate`] (the contents of certificates), [`token`] (who may join), [`service`]
//! (the RPCs), [`rotation`] (how the root is replaced), [`root`] (which roots are accepted).

pub mod api_certificate;
pub mod certificate;
pub mod error;
pub mod root;
pub mod rotation;
pub mod run;
pub mod service;
#[cfg(test)]
mod tests;
pub mod token;

pub use certificate::{Subject, sign_request};
pub use error::CaError;
pub use run::{ClusterOptions, InitialCluster, NodeIdentity, generate_manager, renew_own_certificate};
pub use service::AuthorityService;
pub use service::CaService;
