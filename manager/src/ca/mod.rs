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
//!   the request. The CN is the node's id, the OU is the role, and the O is the cluster. The role
//!   comes from the token's secret or, for a renewal, from the state. A refused request changes
//!   nothing. A join token is compared with all stored tokens, and each comparison takes constant
//!   time.
//! - **Crash and leader change.** The module keeps no data in memory. If a manager crashes during a
//!   join, a node object without a machine may remain. This node has the state `Unknown` and can be
//!   removed. A certificate is handed out only after the commit, so the cluster state contains
//!   every issued certificate.
//! - **Rejected alternative.** In other systems, a loop signs the certificates for new node
//!   objects. The joining machine must then poll, and a join takes a second instead of one disk
//!   write. Signing takes less than a millisecond, so here the RPC does it directly.
//!
//! Read next: [`certificate`] (the contents of certificates), [`token`] (who may join), [`service`]
//! (the RPCs), [`rotation`] (how the root is replaced), [`root`] (which roots are accepted).

pub mod certificate;
pub mod error;
pub mod root;
pub mod rotation;
pub mod run;
pub mod service;
pub mod token;

pub use certificate::{Subject, sign_request};
pub use error::CaError;
pub use run::{ClusterOptions, InitialCluster, NodeIdentity, generate_manager, renew_own_certificate};
pub use service::CaService;
