//! The handle through which other tasks send commands to the Raft thread.

use std::sync::Arc;

use async_trait::async_trait;
use skep_proto::seal::NodeKey;
use tokio::sync::{mpsc, oneshot, watch};

use super::address_book::AddressBook;
use super::command::RaftCommand;
use super::disk::RaftDir;
use super::error::RaftError;
use crate::group::{ChangeError, Group, MemberChange};
use crate::sys::Consensus;

/// Sends requests to the Raft thread. Clones are cheap.
#[derive(Clone, Debug)]
pub struct RaftHandle {
    pub(super) raft_id: u64,
    pub(super) commands: mpsc::Sender<RaftCommand>,
    pub(super) group: watch::Receiver<Group>,
    pub(super) addresses: AddressBook,
    pub(super) dir: Arc<RaftDir>,
}

impl RaftHandle {
    /// If `sealed` is `true`, encrypts the data key with the node key. Otherwise stores the data
    /// key unencrypted. When encryption is turned on, all new files get a new data key.
    ///
    /// # Errors
    /// If a file operation fails.
    pub async fn set_key_sealed(&self, node_key: NodeKey, sealed: bool) -> Result<(), RaftError> {
        let (reply, answer) = oneshot::channel();
        // It is not an error if the member stops before it answers, because the caller repeats the
        // request after the next start.
        drop(self.commands.send(RaftCommand::SetKeySealed(node_key, sealed, reply)).await);
        answer.await.unwrap_or(Ok(()))
    }

    /// Returns the addresses of the members.
    pub(super) fn addresses(&self) -> &AddressBook {
        &self.addresses
    }

    /// Returns the command queue of the thread.
    pub(super) fn commands(&self) -> &mpsc::Sender<RaftCommand> {
        &self.commands
    }

    /// Returns the raft directory, for incoming snapshots.
    pub(super) fn dir(&self) -> Arc<RaftDir> {
        Arc::clone(&self.dir)
    }
}

#[async_trait]
impl Consensus for RaftHandle {
    fn own_id(&self) -> u64 {
        self.raft_id
    }

    fn group(&self) -> watch::Receiver<Group> {
        self.group.clone()
    }

    async fn change(&self, change: MemberChange) -> Result<(), ChangeError> {
        let (reply, answer) = oneshot::channel();
        let sent = self.commands.send(RaftCommand::ChangeGroup(change, reply)).await;
        sent.map_err(|_| ChangeError::NotLeader)?;
        answer.await.unwrap_or(Err(ChangeError::NotLeader))
    }

    async fn transfer(&self, to: Option<u64>) {
        drop(self.commands.send(RaftCommand::Transfer(to)).await);
    }

    fn add_address(&self, id: u64, address: &str) {
        self.addresses.add_address(id, address);
    }
}
