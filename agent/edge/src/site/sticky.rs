//! The cookie of sticky sessions. It names a task and its node, so every edge can follow it.

use http::header::COOKIE;
use http::{HeaderMap, HeaderValue};

use crate::upstream::{Affinity, TaskReply, tag};
use crate::{EdgeConfig, PortRole};

pub(super) struct StickyCookie {
    /// The name with its `=`. Each upstream has its own, because several can share a host.
    prefix: String,
    own_node: u64,
}

impl StickyCookie {
    pub(super) fn new(upstream: &str, config: &EdgeConfig) -> Self {
        let own_node = config.listen.get(&PortRole::Peer).map_or(0, |address| tag(&address.to_string()));
        Self { prefix: format!("skep-{:08x}=", tag(upstream) >> 32), own_node }
    }

    pub(super) fn read(&self, headers: &HeaderMap) -> Option<Affinity> {
        let mut cookies = headers.get(COOKIE)?.as_bytes().split(|byte| *byte == b';');
        let value = cookies.find_map(|cookie| cookie.trim_ascii().strip_prefix(self.prefix.as_bytes()))?;
        let (task, node) = str::from_utf8(value).ok()?.split_once('.')?;
        Some(Affinity { task: u64::from_str_radix(task, 16).ok()?, node: u64::from_str_radix(node, 16).ok()? })
    }

    /// Returns the value for `Set-Cookie`, unless the client's cookie names the task that answered.
    pub(super) fn renewal(&self, known: Option<Affinity>, reply: &TaskReply, is_https: bool) -> Option<HeaderValue> {
        let task = tag(&reply.task);
        let node = reply.node.unwrap_or(self.own_node);
        if known == Some(Affinity { task, node }) {
            return None;
        }
        let secure = if is_https { "; Secure" } else { "" };
        format!("{}{task:x}.{node:x}; Path=/; HttpOnly; SameSite=Lax{secure}", self.prefix).parse().ok()
    }
}
