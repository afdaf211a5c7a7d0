//! The identity of a client, and the limits of a client that gets only the swarm part of the API.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use skep_engine::event::{Event, EventKind};
use skep_proto::model::image::TokenAudience;
use skep_proto::model::rights::{PEER_HEADER, TASK_HEADER, USER_HEADER};
use skep_proto::model::stack::stack_of;
use skep_proto::model::{ApiRights, ApiRole, ApiToken, BearerToken};
use skep_proto::pb;
use tonic::Status;
use tonic::transport::Channel;

use super::now_ns;
use crate::CallMetadata;
use crate::node::NodeInfo;

/// Interval at which an open stream checks its token.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the current channel to the managers, if there is one.
pub type ChannelSource = Arc<dyn Fn() -> Option<Channel> + Send + Sync>;

/// A client that gets only the swarm part of the API. The leader checks each of its gRPC calls.
#[derive(Clone)]
pub struct LimitedClient {
    pub(crate) rights: ApiRights,
    actor: String,
    metadata: CallMetadata,
    token: Option<BearerToken>,
    /// Without a source, the calls go to the daemon's own socket.
    pub(crate) source: Option<ChannelSource>,
    /// Committers may read, build and send files, but change nothing in the swarm.
    pub(crate) audience: TokenAudience,
    /// The logins with which its builds pull, by registry.
    pub(crate) logins: BTreeMap<String, pb::RegistryLogin>,
}

impl LimitedClient {
    fn new(rights: ApiRights, actor: String, metadata: CallMetadata) -> Self {
        let audience = TokenAudience::Deployers;
        Self { rights, actor, metadata, token: None, source: None, audience, logins: BTreeMap::new() }
    }

    /// Describes a task that reads through the channels of `source`. `metadata` must name the task.
    #[must_use]
    pub fn read_only(source: ChannelSource, metadata: CallMetadata) -> Self {
        let actor = format!("task:{}", metadata.get(TASK_HEADER));
        Self { source: Some(source), ..Self::new(ApiRights::of(ApiRole::Viewer), actor, metadata) }
    }

    /// Describes the user of a token that the caller has authenticated.
    #[must_use]
    pub fn with_token(token: BearerToken, stored: &ApiToken, metadata: CallMetadata) -> Self {
        let metadata = metadata.with_token(&token);
        Self { token: Some(token), ..Self::new(stored.rights.clone(), stored.actor(), metadata) }
    }

    /// Takes away all calls that change the swarm, and the images that are not for committers.
    #[must_use]
    pub fn for_follower(self, makes_previews: bool) -> Self {
        let audience = if makes_previews { TokenAudience::PreviewCommitters } else { TokenAudience::Committers };
        Self { audience, ..self }
    }

    /// Gives its builds logins for base images that the client itself does not have.
    #[must_use]
    pub fn with_logins(self, logins: BTreeMap<String, pb::RegistryLogin>) -> Self {
        Self { logins, ..self }
    }

    pub(crate) fn is_follower(&self) -> bool {
        self.audience != TokenAudience::Deployers
    }
}

impl fmt::Debug for LimitedClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LimitedClient({})", self.actor)
    }
}

/// The client of a call.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClientIdentity {
    /// Names the client in its gRPC calls.
    pub(crate) metadata: CallMetadata,
    pub(crate) limited: Option<LimitedClient>,
    pub(crate) deploy: super::deploy::StackDeploy,
    pub(crate) described: crate::endpoint::DescribedImage,
}

impl From<LimitedClient> for ClientIdentity {
    fn from(limited: LimitedClient) -> Self {
        Self { metadata: limited.metadata.clone(), limited: Some(limited), ..Self::default() }
    }
}

impl ClientIdentity {
    pub(crate) fn is_limited(&self) -> bool {
        self.limited.is_some()
    }

    pub(crate) fn has_role(&self, role: ApiRole) -> bool {
        self.limited.as_ref().is_none_or(|limited| limited.rights.role >= role)
    }

    /// Returns whether the client may see an event now.
    pub(crate) fn sees(&self, event: &Event, node: &dyn NodeInfo) -> bool {
        let Some(limited) = &self.limited else { return true };
        let is_covered = event.kind == EventKind::Node || limited.rights.covers(stack_of(&event.attributes));
        event.kind.scope() == "swarm" && is_covered && limited.token.is_none_or(|it| node.authenticate(&it).is_ok())
    }

    /// Returns a future that ends when the client's token is removed or expires.
    pub(crate) fn revoked(&self, node: &Arc<dyn NodeInfo>) -> impl Future<Output = Status> + use<> {
        let (token, node) = (self.limited.as_ref().and_then(|limited| limited.token), Arc::clone(node));
        async move {
            let Some(token) = token else { return std::future::pending().await };
            loop {
                tokio::time::sleep(CHECK_INTERVAL).await;
                if let Err(refusal) = node.authenticate(&token) {
                    return refusal;
                }
            }
        }
    }

    /// Begins a record of the audit log.
    pub(crate) fn record(&self, kind: pb::AuditKind, action: &str) -> pb::AuditRecord {
        let only_stack = self.limited.as_ref().map(|it| &it.rights.stacks).filter(|stacks| stacks.len() == 1);
        pb::AuditRecord {
            at: now_ns() / 1_000_000,
            kind: kind.into(),
            actor: self.limited.as_ref().map_or(self.metadata.get(USER_HEADER), |it| &it.actor).to_owned(),
            peer: self.metadata.get(PEER_HEADER).to_owned(),
            action: action.to_owned(),
            stack: only_stack.map(|stacks| stacks.concat()).unwrap_or_default(),
            ..Default::default()
        }
    }
}
