//! Errors of the manager's port and of connections to other managers.

use std::net::SocketAddr;
use std::time::Duration;

use skep_proto::model::NodeId;
use skep_proto::tls::TlsError;

/// The reason why the port cannot be used, or another manager cannot be reached.
#[derive(Debug, thiserror::Error)]
pub enum NetError {
    /// The port is in use, or the address does not belong to this machine.
    #[error("listen on {address} (--listen-addr chooses another address or port)")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The cause.
        #[source]
        source: std::io::Error,
    },
    /// The node's key and certificates cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// Another manager cannot be reached.
    #[error("reach the manager at {address}")]
    Dial {
        /// HOST:PORT.
        address: String,
        /// The cause.
        #[source]
        source: tonic::transport::Error,
    },
}

/// The reason why another manager cannot be reached. No request was sent in this case.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// No server listens at the address, or the network blocks the connection.
    #[error("connect to {address}")]
    Connect {
        /// HOST:PORT.
        address: String,
        /// The cause.
        #[source]
        source: std::io::Error,
    },
    /// The TLS handshake failed: the server is not a manager of this cluster, or it rejected this
    /// node.
    #[error("complete the TLS handshake with {address}")]
    Tls {
        /// HOST:PORT.
        address: String,
        /// The cause.
        #[source]
        source: std::io::Error,
    },
    /// The server did not answer in time.
    #[error("connect to {address}: no answer within {limit:?}")]
    Slow {
        /// HOST:PORT.
        address: String,
        /// The time limit.
        limit: Duration,
    },
    /// The wrong node answered, because the address now belongs to another machine.
    #[error("connect to node {wanted}: another node answers at {address}")]
    Another {
        /// HOST:PORT.
        address: String,
        /// The expected node.
        wanted: NodeId,
    },
}
