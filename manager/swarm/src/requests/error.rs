//! The errors of the Control service.

use skep_api::validate::Invalid;
use skep_proto::convert::ConvertError;
use skep_proto::model::{KeyId, KeyIdError, NodeId, NodeState, ObjectError, TokenError};

use super::lookup::LookupError;
use skep_manager_state::caller::CallerError;
use skep_manager_state::group::QuorumLoss;
use skep_manager_state::store::ProposeError;

/// The reason why a call to the Control service failed.
#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    /// A stack cannot be changed as requested.
    #[error("{action} stack {name}: {problem}")]
    Stack {
        /// The requested operation.
        action: &'static str,
        /// Name of the stack.
        name: String,
        /// Why the operation is not possible, and what the user can do.
        problem: String,
    },
    /// A service of a stack mounts an external volume that does not exist.
    #[error(
        "use the external volume {volume}: no node has it; correct its name, bring its data with `skep migrate import` \
         if Docker has it, or create an empty one with `skep volume create {volume}` on the node that should hold it"
    )]
    NoExternalVolume {
        /// Name of the volume.
        volume: String,
    },
    /// A deploy has replaced a secret or config, so a new version of it would reach no task.
    #[error("update {kind} {name}: no service uses it, because its stack now uses {newer}; update {newer} instead")]
    Replaced {
        /// The word "secret" or "config".
        kind: &'static str,
        /// Name of the old object.
        name: String,
        /// Name of the object that has replaced it.
        newer: String,
    },
    /// The caller has no permission.
    #[error(transparent)]
    Caller(#[from] CallerError),
    /// The message is malformed.
    #[error(transparent)]
    Convert(#[from] ConvertError),
    /// The spec is invalid.
    #[error(transparent)]
    Invalid(#[from] Invalid),
    /// The config or secret is not valid.
    #[error(transparent)]
    Object(#[from] ObjectError),
    /// The networks or ports of a service cannot work as requested.
    #[error(transparent)]
    Connection(#[from] super::network::ConnectionProblem),
    /// There is no object with the given name, or there are several.
    #[error(transparent)]
    Lookup(#[from] LookupError),
    /// An update request does not contain the version of the object.
    #[error("update {what}: the request has no version; read the object and send its version with the change")]
    NoVersion {
        /// Kind and name of the object.
        what: String,
    },
    /// The request is not allowed in the service's current update state.
    #[error(transparent)]
    Rollout(#[from] super::rollout::RolloutError),
    /// The name in the new spec differs from the name of the service.
    #[error("rename service {from} to {to}: services cannot be renamed; create a new one")]
    Rename {
        /// The current name.
        from: String,
        /// The requested name.
        to: String,
    },
    /// A request to change the labels of a config or secret also tries to change its data.
    #[error("update {what}: its data differs, and only updates to Labels are allowed; give the new data a new name")]
    OtherData {
        /// Kind and name of the object.
        what: String,
    },
    /// The requested action is not possible for this service, or not possible now.
    #[error("{action} service {name}: {reason}")]
    NotPossible {
        /// The verb for the message, for example "run".
        action: &'static str,
        /// Name of the service.
        name: String,
        /// Why the action is not possible, and what the user can do, if anything.
        reason: String,
    },
    /// The maximum number of backups is already running.
    #[error("take a backup: two others are already running; try again when one of them is finished")]
    Backups,
    /// This manager has no cluster state yet.
    #[error("read the cluster: this manager does not have the state of the swarm yet")]
    NoCluster,
    /// The node is not down and may still run tasks.
    #[error("remove node {node}: {}; or use --force", not_down(*state))]
    NotDown {
        /// The node.
        node: NodeId,
        /// The state of the node.
        state: NodeState,
    },
    /// The node is down, but its single-writer tasks (which must never run twice) may still be
    /// running.
    #[error(
        "remove node {node}: {count} of its tasks must never run twice, and they may still be running there; wait \
         until `skep node ps` shows none of them as unknown, or use --force if the machine is off"
    )]
    SingleWriters {
        /// The node.
        node: NodeId,
        /// Number of single-writer tasks that may still run on the node.
        count: usize,
    },
    /// The node is still up and has single-writer tasks, which must never run twice.
    #[error(
        "remove node {node}: it runs {count} tasks that must never run twice; drain it first, so that they stop \
         before their replacements start"
    )]
    LiveSingleWriters {
        /// The node.
        node: NodeId,
        /// Number of single-writer tasks on the node.
        count: usize,
    },
    /// The node has the only copy of some data.
    #[error(
        "remove node {name}: only this node has {data}; start it and move the data with `skep node update \
         --availability drain --move-volumes {name}`, or use --force, after which these services wait for their data, \
         but several replicas start without their anonymous volumes"
    )]
    NodeHasData {
        /// Hostname of the node.
        name: String,
        /// The sources and their services.
        data: String,
    },
    /// The node keeps snapshots for the backup target `nodes`.
    #[error(
        "remove node {name}: it keeps the snapshots of volume {volume}; start and drain it, or use --force, which loses them"
    )]
    NodeHasSnapshots {
        /// Hostname of the node.
        name: String,
        /// One of the volumes.
        volume: String,
    },
    /// The node is a manager. Removing a manager requires `force`, and the manager must be down.
    #[error(
        "remove node {node}: it is a manager; demote it first with `skep node demote`; if its machine is lost, use \
         --force, which works once the node is down"
    )]
    RemoveManager {
        /// The node.
        node: NodeId,
    },
    /// The node is a manager, and removing it would lose the quorum.
    #[error("remove node {node}, which is a manager")]
    RemoveVoter {
        /// The node.
        node: NodeId,
        /// How many managers would remain, and how many are needed.
        #[source]
        source: QuorumLoss,
    },
    /// Demoting the node would lose the quorum.
    #[error("demote node {node}")]
    Demote {
        /// The node.
        node: NodeId,
        /// How many managers would remain, and how many are needed.
        #[source]
        source: QuorumLoss,
    },
    /// The requested lifetime of the join token is too long.
    #[error("make a join token: --expires takes at most 366 days; leave it out for a token that never expires")]
    TokenLife,
    /// The requested usage limit of the join token is too high.
    #[error("make a join token: --uses takes at most {max}; leave it out for a token without a limit")]
    TokenUses {
        /// Maximum number of uses.
        max: u32,
    },
    /// A request for an additional join token has neither a time limit nor a usage limit.
    #[error("make another join token: the standard one already has no limits; use --expires or --uses")]
    TokenUnlimited,
    /// The cluster already has the maximum number of valid additional join tokens (tokens with a
    /// time limit or a usage limit).
    #[error(
        "make another join token: {count} with limits are still valid; wait until some expire, or replace all of them \
         with --rotate"
    )]
    TooManyTokens {
        /// Number of valid tokens that have limits.
        count: usize,
    },
    /// Another request replaced the new join token before this call could return the token.
    #[error("make a join token: another one has already replaced it; see `skep swarm join-token`")]
    TokenGone,
    /// The standard (unlimited) join token that is stored in the cluster state cannot be parsed.
    #[error("replace the join token")]
    Token(#[from] TokenError),
    /// The request changes the Raft timing. The timing must be the same on all managers, so it is
    /// fixed when the cluster is created.
    #[error("change the Raft heartbeat settings: only `skep swarm init` can set them")]
    RaftTiming,
    /// The request changes the address pools or the data path port.
    #[error("change the address pools or the data path port: only `skep swarm init` can set them")]
    OverlaySettings,
    /// There is no unlock key, because autolock is off.
    #[error(
        "{what} the unlock key: there is none, because autolock is off; turn it on with `skep swarm update \
         --autolock`"
    )]
    AutolockOff {
        /// The verb for the message, for example "show".
        what: &'static str,
    },
    /// The cluster has no unlock key with this id.
    #[error(
        "show the unlock key {id}: the swarm has no key with this id; it keeps only the last eight, so check your own \
         records"
    )]
    NoUnlockKey {
        /// The requested id.
        id: KeyId,
    },
    /// The given text is not the id of an unlock key.
    #[error(transparent)]
    KeyId(#[from] KeyIdError),
    /// The change could not be proposed or was refused.
    #[error(transparent)]
    Write(#[from] ProposeError),
}

/// Explains why the node cannot be removed yet, and what the user can do.
fn not_down(state: NodeState) -> &'static str {
    match state {
        NodeState::Disconnected => "its daemon is away, but its tasks may still run; wait until it counts as down",
        _ => "it is not down; stop its daemon or let it leave the swarm first",
    }
}
