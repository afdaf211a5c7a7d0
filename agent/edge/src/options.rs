//! The settings of an edge that [`EdgeConfig`](crate::EdgeConfig) does not have.
//!
//! Programs may build that type and its parts with all their fields, so they get no further ones.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{AuthService, SecretText};

/// Accompanies a configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EdgeOptions {
    /// Networks or addresses whose connections must begin with a PROXY header.
    pub proxy_senders: Vec<String>,
    /// Whether trusted proxies are believed only in `X-Forwarded-For` and `X-Forwarded-Proto`.
    pub only_client_headers: bool,
    /// Whether the node reaches neither a leader nor another node. The ping then fails.
    pub is_isolated: bool,
    /// The hosts whose visitors get a maintenance page.
    pub pauses: Vec<EdgePause>,
    /// The options of the routes, by the keys of their upstreams.
    pub routes: BTreeMap<String, RouteOptions>,
    /// The ids of the tasks that are called with TLS, by the keys of their upstreams.
    pub https: BTreeMap<String, BTreeSet<String>>,
}

/// The further settings of one route.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteOptions {
    /// The earlier and the newest version during a release. The route's upstream gets the requests that neither takes.
    pub versions: Option<[RouteVersion; 2]>,
    /// Whether a request that gets 5xx from one version stays with it.
    pub is_unjudged: bool,
    /// A request must pass all of these, and the rules of the route.
    pub earlier_rules: Vec<AccessRules>,
    /// Whether the header `Authorization` is removed after basic auth.
    pub hide_password: bool,
    /// Whether a CORS preflight passes basic auth.
    pub allow_preflight: bool,
    /// The responses that are compressed.
    pub compress: CompressionScope,
}

/// Rules for access, as in [`EdgeRoute`](crate::EdgeRoute).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AccessRules {
    /// Networks or addresses of the permitted clients. An empty list permits all.
    pub allow: Vec<String>,
    /// Lines of the form `USER:BCRYPT_HASH`.
    pub basic_auth: Option<SecretText>,
    /// The service that must approve each request.
    pub forward_auth: Option<AuthService>,
}

/// The types of responses that a route compresses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CompressionScope {
    /// None.
    Off,
    /// CSS, JavaScript, SVG and WebAssembly.
    #[default]
    Static,
    /// Also HTML, JSON, XML and text. Their compressed size can reveal a secret in them.
    All,
}

/// A maintenance page.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EdgePause {
    /// The hosts of the paused routes, as in [`EdgeRoute::host`](crate::EdgeRoute::host).
    pub hosts: Vec<String>,
    /// Plain text for the standard page. An empty one selects a standard text.
    pub message: String,
    /// HTML instead of the standard page, unless it is empty.
    pub page: String,
}

/// One version of the service behind a route.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteVersion {
    /// The key of an upstream.
    pub upstream: String,
    /// The counts begin again when the newest version gets another number.
    pub number: u64,
    /// The path of the route, if this version must not get it. It replaces `strip_path`.
    pub stripped_prefix: String,
    /// Its part of the visitors. With 0, it gets only repeats.
    pub share: u32,
    /// For the earlier version: the ids of its tasks on all nodes. Their sticky sessions stay with it.
    pub tasks: Vec<String>,
}
