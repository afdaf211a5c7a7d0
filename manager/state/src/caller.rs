//! Identifies the caller of an RPC. The listener reads the certificate once for each connection.
//! Each RPC then checks the caller against the current state. So a node that was just removed or
//! demoted is rejected, although its certificate is still valid.

use std::net::SocketAddr;

use http::header::AUTHORIZATION;
use http::{Extensions, HeaderMap};
pub use skep_proto::certificate::{CertifiedNode, MANAGER_OU, key_of, validity};
use skep_proto::model::rights::TASK_HEADER;
use skep_proto::model::{ClusterId, Moment, NodeId, NodeRole};

use crate::store::State;

/// The caller of an RPC, as identified by the listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caller {
    /// A user of the daemon's local socket. This caller has the rights of a manager.
    Local,
    /// A caller without a certificate. It may only fetch the root certificate and ask to join.
    Anonymous,
    /// A node with a valid certificate that was signed by the cluster's root.
    Node(CertifiedNode),
    /// A node whose certificate has expired or is not valid yet. The node has proved that it owns
    /// the key. So it may request a new certificate, but nothing else.
    Expired(CertifiedNode),
}

/// The remote address of a connection. The listener adds this address to each request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerAddress(pub SocketAddr);

impl PeerAddress {
    /// Returns the remote address of the request, or `None` if the request came over a Unix socket.
    #[must_use]
    pub fn of(extensions: &Extensions) -> Option<Self> {
        extensions.get().copied()
    }
}

/// The manager that forwarded a call. The [`Caller`] is still the original user or node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ForwardedBy(pub NodeId);

impl ForwardedBy {
    /// Returns the manager that forwarded the request, if any.
    #[must_use]
    pub fn of(extensions: &Extensions) -> Option<Self> {
        extensions.get().copied()
    }
}

/// The user who opens a tunnel, as the guard has identified it.
#[derive(Clone, Debug)]
pub struct ApiUser {
    /// The name in the audit log.
    pub name: String,
    /// The user has the role admin.
    pub is_admin: bool,
    /// The address of a remote user, or empty.
    pub peer: String,
}

/// The stacks to which the guard limits a call. Empty: the caller has all stacks.
#[derive(Clone, Debug)]
pub struct CallerStacks(pub Vec<String>);

impl CallerStacks {
    /// Returns whether the caller has a stack. `None` stands for everything outside of stacks.
    pub fn cover(&self, stack: Option<&str>) -> bool {
        self.0.is_empty() || stack.is_some_and(|stack| self.0.iter().any(|own| own.eq_ignore_ascii_case(stack)))
    }
}

/// Returns whether a call has only the rights of a token or of a task.
pub fn has_limited_rights(headers: &HeaderMap) -> bool {
    headers.contains_key(AUTHORIZATION) || headers.contains_key(TASK_HEADER)
}

/// The reason why a call is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallerError {
    /// The caller has no certificate.
    #[error("accept the call: it needs a node certificate; join the swarm first")]
    Anonymous,
    /// The call came over the local socket, but only nodes may make this call.
    #[error("accept the call: only nodes may make it, over TCP and with their certificate")]
    NotANode,
    /// The call needs the rights of its user, but the guard has not seen it.
    #[error("accept the call: this manager has no rule for its rights; please report this as a bug")]
    Unreviewed,
    /// The node's certificate has expired.
    #[error("accept node {node}: its certificate has expired; it can only be used to renew the certificate")]
    Expired {
        /// The calling node.
        node: NodeId,
    },
    /// The node's certificate has expired, and its key differs from the key in the cluster state.
    #[error(
        "accept node {node}: its certificate has expired, and its key is not the one that the swarm has stored for this \
         node; leave and join again"
    )]
    OtherKey {
        /// The calling node.
        node: NodeId,
    },
    /// This manager has no cluster state yet.
    #[error("accept the call: this manager has no cluster state yet; try again in a moment")]
    NoState,
    /// The certificate has a trusted root, but contains the id of another cluster.
    #[error("accept node {node}: its certificate belongs to another swarm, {theirs}")]
    OtherCluster {
        /// The calling node.
        node: NodeId,
        /// The cluster id in the node's certificate.
        theirs: ClusterId,
    },
    /// The node was removed: it is not in the cluster state.
    #[error("accept node {node}: it was removed from the swarm; leave and join again")]
    Removed {
        /// The calling node.
        node: NodeId,
    },
    /// A worker made a call that only managers may make.
    #[error("accept node {node}: only managers may do this, and it is a worker")]
    NotAManager {
        /// The calling node.
        node: NodeId,
    },
}

impl Caller {
    /// Identifies the caller from its certificate. The TLS verifier has checked everything except
    /// the validity period. If the certificate does not identify a node, the caller is anonymous.
    #[must_use]
    pub fn from_certificate(der: &[u8], now: Moment) -> Self {
        let seconds = i64::try_from(now.0 / 1000).unwrap_or(i64::MAX);
        match (CertifiedNode::from_certificate(der), validity(der)) {
            (Ok(identity), Some((from, until))) if (from..=until).contains(&seconds) => Self::Node(identity),
            (Ok(identity), _) => Self::Expired(identity),
            (Err(_), _) => Self::Anonymous,
        }
    }

    /// Returns the caller that the listener identified, or `Anonymous` if the listener has added no
    /// caller to the request.
    #[must_use]
    pub fn of(extensions: &Extensions) -> Self {
        extensions.get().copied().unwrap_or(Self::Anonymous)
    }

    /// Returns the calling node, which may be a worker or a manager.
    ///
    /// # Errors
    /// If the caller is not a node of this cluster.
    pub fn require_node(self, state: &State) -> Result<CertifiedNode, CallerError> {
        match self {
            Self::Local => Err(CallerError::NotANode),
            Self::Anonymous => Err(CallerError::Anonymous),
            Self::Node(identity) => known_node(identity, state),
            Self::Expired(CertifiedNode { node, .. }) => Err(CallerError::Expired { node }),
        }
    }

    /// Identifies a node that requests a new certificate. An expired certificate is accepted if its
    /// key matches the node's key in the state.
    ///
    /// # Errors
    /// If the caller is not a node of this cluster, or if the cluster state has a different key for
    /// the node.
    pub fn require_known_key(self, state: &State) -> Result<CertifiedNode, CallerError> {
        let Self::Expired(identity) = self else { return self.require_node(state) };
        let CertifiedNode { node, key, .. } = known_node(identity, state)?;
        let there = state.node(node).ok_or(CallerError::Removed { node })?;
        let pinned = [key_of(&there.certificate), there.proven_key];
        if pinned.contains(&Some(key)) { Ok(identity) } else { Err(CallerError::OtherKey { node }) }
    }

    /// Checks that the caller may manage the cluster. A node needs a manager's certificate, and
    /// must also be a manager in the current state. So a demoted manager is rejected.
    ///
    /// # Errors
    /// If the caller neither uses the local socket nor is a manager of this cluster.
    pub fn require_manager(self, state: &State) -> Result<(), CallerError> {
        if self == Self::Local {
            return Ok(());
        }
        let CertifiedNode { node, role, .. } = self.require_node(state)?;
        let now = state.node(node).map_or(NodeRole::Worker, |node| node.role);
        if role.min(now) == NodeRole::Manager { Ok(()) } else { Err(CallerError::NotAManager { node }) }
    }
}

fn known_node(identity: CertifiedNode, state: &State) -> Result<CertifiedNode, CallerError> {
    let CertifiedNode { node, cluster, .. } = identity;
    let ours = state.cluster().ok_or(CallerError::NoState)?;
    if ours.id != cluster {
        return Err(CallerError::OtherCluster { node, theirs: cluster });
    }
    state.node(node).map(|_| identity).ok_or(CallerError::Removed { node })
}
