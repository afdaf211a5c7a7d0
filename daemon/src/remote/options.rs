//! The options of the address of the API.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;
use rustls::pki_types::ServerName;

/// Options for remote access.
#[derive(Args, Clone, Debug)]
pub(crate) struct ApiOptions {
    /// Serve the API over TLS at this address to clients with a token, while this node is a manager
    #[arg(long, value_name = "IP:PORT")]
    pub api_addr: Option<SocketAddr>,
    /// Further host name or IP address for the certificate of the API; may be given several times
    #[arg(long, value_name = "NAME", value_parser = certificate_name, requires = "api_addr")]
    pub api_name: Vec<String>,
    /// Certificate chain of the API as PEM, for all clients but skep; a new file needs no restart
    /// (default: a certificate from the swarm's CA)
    #[arg(long, value_name = "FILE", requires_all = ["api_addr", "api_key"], conflicts_with = "api_name")]
    pub api_cert: Option<PathBuf>,
    /// Private key of --api-cert
    #[arg(long, value_name = "FILE", requires = "api_cert")]
    pub api_key: Option<PathBuf>,
}

pub(super) fn certificate_name(text: &str) -> Result<String, &'static str> {
    let name = text.trim_end_matches('.');
    let checked = ServerName::try_from(name.strip_prefix("*.").unwrap_or(name));
    checked.map(|_| name.to_owned()).map_err(|_| "write one host name or IP address, without a port")
}
