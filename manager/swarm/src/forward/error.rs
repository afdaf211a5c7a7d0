//! Errors of forwarded calls.

use std::sync::Arc;
use std::time::Duration;

use skep_proto::model::NodeId;

use super::quorum::QuorumStatus;
use skep_manager_state::caller::CallerError;
use skep_manager_state::net::DialError;
use skep_manager_state::store::{ProposeError, State};

/// Names some nodes of an older version in brackets. Returns an empty string if there is none.
pub(super) fn old_nodes(state: &State) -> String {
    let old = state.nodes().filter(|node| node.description.protocol() < skep_manager_state::feature::NEWEST);
    let names: Vec<_> =
        old.take(5).map(|it| format!("{} runs {}", it.description.hostname, it.description.engine_version)).collect();
    if names.is_empty() { String::new() } else { format!(" ({})", names.join(", ")) }
}

/// The reason why a call that needs the leader has failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ForwardError {
    /// There is no leader.
    #[error("reach the leader of the swarm: {0}")]
    NoLeader(QuorumStatus),
    /// The state has a feature level at which this version does not work.
    #[error(
        "use the swarm: its state is from before version 0.5; install this version on all managers, and restart them"
    )]
    OldLevel,
    /// The request has a setting that a node of the last release would ignore.
    #[error(
        "use the setting {field}: the upgrade of the swarm is not complete{nodes}; nothing was changed; finish it with \
         `skep swarm upgrade`, and remove --feature-level-max from the managers"
    )]
    NewField {
        /// The name of the field in the API.
        field: &'static str,
        /// The result of [`old_nodes`].
        nodes: String,
    },
    /// This manager cannot connect to the leader.
    #[error(
        "forward the call to the leader of the swarm ({leader}); nothing was changed; try another \
         manager, which may reach it"
    )]
    Unreachable {
        /// Hostname and address of the leader.
        leader: String,
        /// Why the connection failed.
        #[source]
        source: Arc<DialError>,
    },
    /// The call was retried several times, but never reached a manager that was still the leader.
    #[error(
        "find the leader of the swarm: {asked} does not lead it any more; nothing was changed; try again in a moment"
    )]
    StaleLeader {
        /// Hostname and address of the called manager.
        asked: String,
    },
    /// This manager considers itself the leader, but no quorum has confirmed this.
    #[error("confirm that this manager still leads the swarm")]
    LeadershipUnconfirmed(#[source] ProposeError),
    /// The connection to the leader was lost during a write call. Only the caller knows whether a
    /// retry is safe.
    #[error(
        "get the answer of the leader ({leader}): contact with it was lost, and the change may or may not have \
         been made; check the result before you try again"
    )]
    OutcomeUnknown {
        /// Hostname and address of the leader.
        leader: String,
    },
    /// The connection to the leader was lost during a read-only call.
    #[error("get the answer of the leader ({leader}): contact with it was lost; try again")]
    LeaderLost {
        /// Hostname and address of the leader.
        leader: String,
    },
    /// The leader changed while the response was being streamed.
    #[error("complete the answer: the leader of the swarm has changed; try again")]
    LeaderChanged,
    /// Too many forwarded calls are in progress.
    #[error("forward the call: {max} calls to the leader are already in progress; try again later")]
    TooManyCalls {
        /// The maximum number of calls.
        max: usize,
    },
    /// This manager received a forwarded call, but is not the leader. A response header reports
    /// this to the sender.
    #[error("answer the call: this manager does not lead the swarm")]
    NotLeading {
        /// Raft id of the leader, or 0 if it is unknown.
        leader: u64,
    },
    /// The original caller, or the manager that forwarded the call, has no permission.
    #[error(transparent)]
    Caller(#[from] CallerError),
    /// A manager forwarded the call, but this version of Skep cannot read the header that
    /// identifies the original caller.
    #[error("read the caller in the request of manager {by}; check that all managers have the same version")]
    CallerHeader {
        /// The manager that forwarded the call.
        by: NodeId,
    },
    /// A certificate or membership request exceeds the maximum size of a valid request.
    #[error("read the request: it has more than {max} bytes")]
    TooLarge {
        /// Maximum size in bytes.
        max: usize,
    },
    /// The request body did not arrive completely before the timeout.
    #[error("read the request: it did not arrive completely within {limit:?}")]
    Unfinished {
        /// The time limit.
        limit: Duration,
    },
    /// The caller's connection broke in the middle of the request.
    #[error("read the request: the connection broke")]
    Broken,
    /// This manager is stopping.
    #[error("answer the call: this manager is stopping; try another manager")]
    Stopping,
}

/// Returns the error for a call to a manager that is no longer the leader.
pub(super) fn stale_leader(asked: &str) -> ForwardError {
    ForwardError::StaleLeader { asked: asked.to_owned() }
}
