//! The public interface of a running Raft member, and the code that starts the Raft thread.

mod driver;
mod io;
mod recovery;
mod report;
mod round;
mod snapshots;

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use driver::{DriverChannels, RaftDriver};
use skep_proto::model::RaftTiming;
use skep_proto::sys::essential_thread;
use tokio::sync::{mpsc, watch};

use super::address_book::AddressBook;
use super::client::RaftHandle;
use super::command::RaftCommand;
use super::disk::{RaftDir, RaftHome, StartMode};
use super::error::RaftError;
use super::net::{PeerConfig, PeerStreams};
use crate::group::{Group, Leadership};
use crate::store::{Proposal, Store};

/// Maximum number of commands that wait for the Raft thread. If the queue is full, the streams of
/// other members are not read, so the senders wait.
const COMMANDS_MAX: usize = 1024;

/// Maximum time that a resigning leader waits for a new leader, as a multiple of the election
/// timeout. This is enough, because the next leader usually has nearly all entries already.
const RESIGN_ELECTIONS: u32 = 2;

/// Heartbeat interval and election timeout of this member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftOptions {
    /// Interval between a leader's heartbeats. It is a tenth of the election timeout, so that nine
    /// lost heartbeats cause no election.
    pub heartbeat: Duration,
    /// Election timeout: a follower starts an election if it hears from no leader for this long.
    pub election: Duration,
}

impl From<RaftTiming> for RaftOptions {
    fn from(RaftTiming { heartbeat, election }: RaftTiming) -> Self {
        Self { heartbeat, election }
    }
}

impl Default for RaftOptions {
    fn default() -> Self {
        RaftTiming::default().into()
    }
}

/// Status of the member, for users and metrics.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftStatus {
    /// Raft id of this member.
    pub raft_id: u64,
    /// Current term.
    pub term: u64,
    /// Index of the last durable entry.
    pub last_index: u64,
    /// Index of the last applied entry.
    pub applied: u64,
    /// Index of the last durable snapshot.
    pub snapshot: u64,
    /// Size in bytes of the log after the last snapshot.
    pub log_bytes: u64,
    /// Current heartbeat interval and election timeout.
    pub options: RaftOptions,
    /// The reason why this member cannot write, or `None` if it can write.
    pub read_only: Option<String>,
}

/// The running Raft member.
#[derive(Debug)]
pub struct Raft {
    handle: RaftHandle,
    leadership: watch::Receiver<Leadership>,
    status: watch::Receiver<RaftStatus>,
    thread: JoinHandle<()>,
}

impl Raft {
    /// Recovers the state into the store and starts the Raft thread. `proposals` is the queue from
    /// [`Store::new`]. Without a `peer_config`, the member cannot reach other members. This is
    /// enough for a cluster with one manager. The caller must be inside a tokio runtime.
    ///
    /// # Errors
    /// If the directory is in use or damaged, if it is unexpectedly empty, or
    /// if this version of Skep is too old for the state. After an error, the state on disk is
    /// unchanged.
    pub fn start(
        home: impl Into<RaftHome>,
        mode: StartMode,
        store: Store,
        proposals: mpsc::Receiver<Proposal>,
        (options, peer_config): (RaftOptions, Option<PeerConfig>),
    ) -> Result<Self, RaftError> {
        let RaftHome { dir, node_key } = home.into();
        let dir = Arc::new(RaftDir::open(&dir, mode, node_key.as_ref())?);
        let raft_id = dir.member.raft_id;
        let (commands, inbox) = mpsc::channel(COMMANDS_MAX);
        let (leadership_sender, leadership) = watch::channel(Leadership::default());
        let (status_sender, status) = watch::channel(RaftStatus::default());
        let (group_sender, group) = watch::channel(Group::default());
        let addresses = AddressBook::default();
        let channels = DriverChannels {
            store,
            addresses: addresses.clone(),
            commands: commands.clone(),
            leadership: leadership_sender,
            status: status_sender,
            group: group_sender,
        };
        let peers =
            peer_config.map(|peer_config| PeerStreams::new(raft_id, peer_config, addresses.clone(), commands.clone()));
        let mut driver = RaftDriver::recover(Arc::clone(&dir), channels, options, peers)?;
        // Publish the list of members before this function returns. Otherwise the caller could
        // wrongly conclude that this manager is the only one.
        driver.drive();
        if let Some(error) = driver.too_old.take() {
            return Err(error);
        }
        let thread = std::thread::Builder::new().name("skep:raft".into());
        let thread = thread.spawn(move || essential_thread("the Raft thread", || driver.run(proposals, inbox)));
        let thread = thread.map_err(RaftError::Thread)?;
        let handle = RaftHandle { raft_id, commands, group, addresses, dir };
        Ok(Self { handle, leadership, status, thread })
    }

    /// Returns a handle for requests to the thread.
    #[must_use]
    pub fn handle(&self) -> RaftHandle {
        self.handle.clone()
    }

    /// Returns a watch receiver that reports leadership changes.
    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    /// Returns the current status.
    #[must_use]
    pub fn status(&self) -> RaftStatus {
        self.status.borrow().clone()
    }

    /// Returns the heartbeat interval and the election timeout of this member. They come from the
    /// cluster's settings. A member that does not know these settings yet uses the options that
    /// were passed to [`Raft::start`].
    #[must_use]
    pub fn options(&self) -> RaftOptions {
        self.status.borrow().options
    }

    /// Transfers leadership to the most up-to-date other member, and waits for a limited time until
    /// that member is the leader. Does nothing if this member is not the leader or is the only
    /// member.
    pub async fn resign(&self) {
        let mut leadership = self.leadership.clone();
        if !leadership.borrow().is_leader || self.handle.group.borrow().members.len() < 2 {
            return;
        }
        drop(self.handle.commands.send(RaftCommand::Transfer(None)).await);
        let has_successor = leadership.wait_for(|now| !now.is_leader && now.leader.is_some());
        if tokio::time::timeout(self.options().election * RESIGN_ELECTIONS, has_successor).await.is_err() {
            tracing::warn!("no other manager took over leadership in time; the managers will elect a leader");
        }
    }

    /// Stops the Raft thread after its current work, and waits until the thread has ended.
    /// Proposals that are still in the queue fail with `NotLeader`.
    pub async fn shutdown(self) {
        drop(self.handle.commands.send(RaftCommand::Shutdown).await);
        // The result can be ignored: a panic in the Raft thread ends the whole process, so `join`
        // never returns an error.
        drop(tokio::task::spawn_blocking(move || self.thread.join()).await);
    }
}

#[cfg(test)]
mod tests;
