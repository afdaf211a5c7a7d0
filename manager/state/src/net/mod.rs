//! The TCP port of a manager.
//!
//! - **Owns** the accept loop, TLS, and the HTTP/2 connections.
//! - **Input and output.** This module accepts connections. It passes each request to the gRPC
//!   service, together with the caller ([`crate::caller::Caller`]). The service decides what the
//!   caller may do.
//! - **Invariants.** Every connection uses TLS 1.2 or newer. A client without a certificate is
//!   accepted, because a new machine has no certificate yet when it joins. A client whose
//!   certificate was signed by another root is rejected. A client with an expired certificate is
//!   accepted as [`crate::caller::Caller::Expired`], so that it can renew the certificate. This
//!   lets a cluster recover by itself after it was shut down for months. The TLS configuration can
//!   change while connections are open.
//! - **Too many connections.** A new connection is always accepted. At the limit, the client with
//!   the most connections loses its oldest connection. There are separate limits for handshakes,
//!   for connections without a certificate, and for connections of nodes. So clients without a
//!   certificate cannot use up the connections of nodes. Each kind of connection has its own time
//!   limits. [`crate::limits`] has the numbers.
//! - **Too many handshakes.** If an address makes many handshakes without a certificate, its next
//!   handshakes must wait.
//! - **Crash.** Connections break, and clients reconnect.
//! - **Why not use the accept loop of the gRPC library?** Certificates must change without closing
//!   the port, and the limits depend on the certificate.
//!
//! Files: [`tls`] (TLS configuration), [`run`] (the accept loop), [`connection_table`] (which
//! connection must end if there are too many), [`connection_permit`] (permits for connections),
//! [`handshake_limit`] (the rate limit on handshakes), [`meter`] (the size limit of a handshake),
//! [`client`] (connections to other managers), [`links`] (calls to nodes).

pub mod client;
pub mod connection_permit;
pub mod connection_table;
pub mod error;
pub mod handshake_limit;
pub mod links;
pub mod meter;
pub mod run;
pub mod tls;

pub use client::Dialer;
pub use error::{DialError, NetError};
pub use links::{NodeFailure, NodeLinks};
pub use run::{Listener, RequestHandler};
pub use skep_proto::tls::client_config;
pub use tls::{TlsSlot, server_config};
