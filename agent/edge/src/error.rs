//! The errors that the daemon gets.

use std::io;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// A failure of the edge, or of a part of its configuration. The causes are texts, because they come
/// from another process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants and their fields")]
pub enum EdgeError {
    #[error("port {} is in use by another program", address.port())]
    PortTaken { address: SocketAddr },
    #[error("the edge cannot listen on {address}: {reason}")]
    Listen { address: SocketAddr, reason: String },
    #[error("the certificate for {host} cannot be used: {reason}")]
    Certificate { host: String, reason: String },
    #[error("the route for {host} cannot be used: {reason}")]
    Route { host: String, reason: String },
    #[error("the edge does not work: {reason}")]
    Process { reason: String },
}

impl From<io::Error> for EdgeError {
    fn from(error: io::Error) -> Self {
        Self::Process { reason: error.to_string() }
    }
}
