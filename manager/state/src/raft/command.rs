//! The commands that the Raft thread receives from the manager, from the streams of other members,
//! and from the snapshot thread.

use std::path::PathBuf;
use std::sync::Arc;

use raft::eraftpb::{Message, SnapshotMetadata};
use skep_proto::seal::NodeKey;
use tokio::sync::oneshot;

use super::error::RaftError;
use super::member::ChangeReply;
use super::seal::DataKeys;
use crate::group::MemberChange;
use crate::store::State;

/// A complete snapshot from another member. It is on disk, but under a temporary name.
#[derive(Debug)]
pub(super) struct ReceivedSnapshot {
    /// The message that announced the snapshot.
    pub(super) message: Message,
    /// Path of the file.
    pub(super) path: PathBuf,
    /// The cluster state from the snapshot.
    pub(super) state: Box<State>,
    /// Size of the file.
    pub(super) bytes: u64,
    /// This member's data keys at the start of the transfer.
    pub(super) keys: Arc<DataKeys>,
}

/// Commands for the Raft thread. Proposals use a separate queue.
#[derive(Debug)]
pub(super) enum RaftCommand {
    /// Stops the thread.
    Shutdown,
    /// Handles messages of another member.
    Step(Vec<Message>),
    /// The stream from a member ended.
    PeerDisconnected(u64),
    /// Messages to a member were dropped.
    PeerUnreachable(u64),
    /// Reports whether a snapshot reached a member.
    SnapshotSent { to: u64, arrived: bool },
    /// A snapshot from another member is complete.
    SnapshotReceived(Box<ReceivedSnapshot>),
    /// The snapshot thread has finished or failed.
    SnapshotWritten(Result<WrittenSnapshot, RaftError>),
    /// Changes the membership of the Raft group.
    ChangeGroup(MemberChange, ChangeReply),
    /// Stores the data key. If the `bool` is `true`, the data key is encrypted with the given node
    /// key. Otherwise it is stored unencrypted.
    SetKeySealed(NodeKey, bool, oneshot::Sender<Result<(), RaftError>>),
    /// Transfers leadership to the member with this Raft id. `None` means the most up-to-date
    /// member.
    Transfer(Option<u64>),
    /// Makes the thread panic.
    #[cfg(test)]
    Panic,
}

/// A durable snapshot that this member has written.
#[derive(Debug)]
pub(super) struct WrittenSnapshot {
    pub(super) metadata: SnapshotMetadata,
    pub(super) index: u64,
    pub(super) bytes: u64,
}
