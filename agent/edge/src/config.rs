//! The configuration of an edge, as plain values.
//!
//! An edge of an older version reads the JSON form while it drains. So fields keep their names, and
//! unknown fields are ignored.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The DNS name that the certificate in [`PeerTls`] must have.
pub const PEER_NAME: &str = "edge.invalid";

/// Everything that the edge of one node knows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EdgeConfig {
    /// The listening sockets. `[::]` also takes IPv4, and works on a machine without IPv6. An
    /// address does not have to exist yet.
    pub listen: BTreeMap<PortRole, SocketAddr>,
    /// Networks (`10.0.0.0/8`) or addresses whose forwarded headers are believed.
    pub trusted_proxies: Vec<String>,
    /// Whether connections from trusted proxies may begin with a PROXY header of version 1 or 2.
    pub proxy_protocol: bool,
    /// The routes, in any order.
    pub routes: Vec<EdgeRoute>,
    /// The groups of tasks. A group has the same key on all nodes.
    pub upstreams: BTreeMap<String, Upstream>,
    /// The edges of the other nodes. They are asked if the nodes of an upstream have no task.
    pub peers: Vec<SocketAddr>,
    /// The keys for traffic between nodes. Without them, the edge uses only local tasks.
    pub peer_tls: Option<PeerTls>,
    /// The certificate for each host or wildcard. An exact name wins.
    pub certificates: BTreeMap<String, PemIdentity>,
    /// The answers for certificate authorities.
    pub challenges: Vec<ChallengeAnswer>,
}

/// The purpose of a listening socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PortRole {
    /// Clients without TLS.
    Http,
    /// Clients with TLS.
    Https,
    /// The edges of other nodes. Sticky sessions need the same address that these edges call.
    Peer,
}

/// The treatment of the requests for a host and a path.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EdgeRoute {
    /// A name, or a wildcard such as `*.example.com`, which stands for one label.
    pub host: String,
    /// A prefix of whole segments, such as `/api`. An empty one and `/` match all paths.
    pub path: String,
    /// The name under which the requests are counted and logged.
    pub service: String,
    /// A key of [`EdgeConfig::upstreams`].
    pub upstream: String,
    /// Whether the task gets the path without the prefix.
    pub strip_path: bool,
    /// Whether requests without TLS are served. Otherwise, they are redirected to HTTPS.
    pub plain_http: bool,
    /// Hosts that are redirected to `host`.
    pub redirect_from: Vec<String>,
    /// Networks or addresses of the permitted clients. An empty list permits all.
    pub allow: Vec<String>,
    /// Lines of the form `USER:BCRYPT_HASH`. A text without a valid line lets nobody in.
    pub basic_auth: Option<SecretText>,
    /// The service that must approve each request.
    pub forward_auth: Option<AuthService>,
    /// Headers that are set in each response. An empty value removes the header.
    pub headers: BTreeMap<String, String>,
    /// Whether a cookie keeps a client at one task.
    pub sticky: bool,
    /// The longest silence in a request or its response. By default, a task has 60 seconds to
    /// begin its response, and may then be silent for any time.
    pub timeout: Option<Duration>,
    /// The largest body of a request, in bytes.
    pub max_body: Option<u64>,
}

/// The place to which forward auth sends its question.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthService {
    /// A key of [`EdgeConfig::upstreams`].
    pub upstream: String,
    /// The `Host` header of the question, such as `auth:9000`.
    pub host: String,
    /// The path and query of the question.
    pub path: String,
}

/// Tasks that can answer the same requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Upstream {
    /// The tasks on this node that take new requests.
    pub tasks: Vec<UpstreamTask>,
    /// The edges of other nodes that have such tasks, each with their number.
    pub nodes: Vec<(SocketAddr, u32)>,
    /// How long a request waits if no task takes it. It then gets the status 503.
    pub hold: Duration,
}

/// A task on this node.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct UpstreamTask {
    /// The id of the task.
    pub id: String,
    /// The address and port of its program.
    pub address: SocketAddr,
    /// Whether the program gets HTTP/2 without TLS instead of HTTP/1.1.
    pub h2c: bool,
}

/// The keys with which edges recognize each other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerTls {
    /// The trusted certificates, as PEM.
    pub roots: String,
    /// A certificate for [`PEER_NAME`] that is valid for servers and clients.
    pub identity: PemIdentity,
}

/// A certificate with its key. Both texts may also contain the other's PEM blocks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PemIdentity {
    /// The certificate, followed by its issuers.
    pub chain: String,
    /// The private key.
    pub key: SecretText,
}

/// The proof that the swarm controls a name (RFC 8555 and RFC 8737).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChallengeAnswer {
    /// HTTP-01. The edge answers for every host, before redirects and access rules.
    Http {
        /// The end of the path `/.well-known/acme-challenge/TOKEN`.
        token: String,
        /// The body of the response.
        key_authorization: String,
    },
    /// TLS-ALPN-01. The edge creates the certificate.
    TlsAlpn {
        /// The name that is checked.
        host: String,
        /// The text whose digest is in the certificate.
        key_authorization: String,
    },
}

/// A text that `Debug` does not print.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretText(pub String);

impl fmt::Debug for SecretText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<secret>")
    }
}
