//! The Raft thread: it recovers the state, waits for work, and becomes read-only while the log
//! cannot be written.
//!
//! The methods of [`RaftDriver`] that handle commands and proposals are in `round.rs`.

use std::sync::Arc;
use std::time::Duration;

use skep_common::delay::DoublingDelay;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

use super::super::disk::{RaftDir, snapshot, wal};
use super::super::error::RaftError;
use super::super::log::Log;
use super::super::member::LocalMember;
use super::super::net::PeerStreams;
use super::super::pending::answer;
use super::super::timing::SlowWriteCounter;
use super::io::DriverIo;
use super::recovery::{TICKS_PER_HEARTBEAT, cluster_options, install, logger, machine, recovered_log};
use super::report::StatusReporter;
use super::snapshots::SnapshotWriter;
use super::{RaftOptions, RaftStatus};
use crate::feature::check_level;
use crate::group::{Group, Leadership};
use crate::raft::address_book::AddressBook;
use crate::raft::command::RaftCommand;
use crate::store::{Proposal, ProposeError, RetiredReason, Store};

/// Minimum and maximum backoff after a failed write. The first delay is short, because many faults
/// are transient. Later delays are longer, because an operator must fix a full disk.
const RETRY: Duration = Duration::from_millis(100);
pub(super) const RETRY_MAX: Duration = Duration::from_secs(5);

/// The store, and the channels through which the Raft thread reports its state to the rest of the
/// manager.
#[derive(Debug)]
pub(super) struct DriverChannels {
    pub(super) store: Store,
    pub(super) addresses: AddressBook,
    pub(super) commands: mpsc::Sender<RaftCommand>,
    pub(super) leadership: watch::Sender<Leadership>,
    pub(super) status: watch::Sender<RaftStatus>,
    pub(super) group: watch::Sender<Group>,
}

/// The member is either running or read-only. A read-only member keeps only its durable log.
#[derive(Debug)]
pub(super) enum MemberState {
    Running(Box<LocalMember>),
    /// The member is read-only. If `retry_at` is `None`, the member has permanently left its group.
    ReadOnly {
        log: Box<Log>,
        applied: (u64, u64),
        reason: String,
        retry_at: Option<Instant>,
        wait: Duration,
    },
}

/// All data of the Raft thread.
#[derive(Debug)]
pub(super) struct RaftDriver {
    pub(super) io: DriverIo,
    pub(super) store: Store,
    pub(super) reporter: StatusReporter,
    pub(super) state: MemberState,
    pub(super) snapshots: SnapshotWriter,
    pub(super) started: Instant,
    pub(super) slow_writes: SlowWriteCounter,
    pub(super) options: RaftOptions,
    pub(super) raft_id: u64,
    ticks: u32,
    /// Time of the next attempt to recreate the reserve file, which holds spare space for a full
    /// disk. `None` if the reserve has not been used.
    pub(super) retry_reserve_at: Option<Instant>,
    /// Set if the member has stopped permanently because this Skep version is too old for the
    /// cluster state.
    pub(super) too_old: Option<RaftError>,
    logger: slog::Logger,
}

impl RaftDriver {
    /// Reads the state from disk into the store, and starts a new log file.
    pub(super) fn recover(
        dir: Arc<RaftDir>,
        channels: DriverChannels,
        options: RaftOptions,
        peers: Option<PeerStreams>,
    ) -> Result<Self, RaftError> {
        let (raft_id, logger) = (dir.member.raft_id, logger());
        let loaded = snapshot::read_newest(&dir)?;
        if let Some(loaded) = &loaded {
            check_level(loaded.state.feature_level(), channels.store.levels().newest).map_err(RaftError::Level)?;
        }
        let mut recovered = wal::RecoveredLog::read(&dir, loaded.is_some())?;
        let log = recovered_log(&dir, loaded.as_ref(), &mut recovered)?;
        let base = log.last_snapshot();
        let applied = (base.index, base.term);
        let options = cluster_options(loaded.as_ref(), &log).unwrap_or(options);
        let machine = machine(raft_id, options, log, applied.0, &logger)?;
        let wal = wal::Wal::begin(&dir, recovered)?;
        let snapshot_bytes = loaded.map_or(0, |loaded| install(&channels.store, loaded));
        let member = LocalMember::new(raft_id, machine, channels.store.clone(), applied);
        let DriverChannels { store, addresses, commands, leadership, status, group } = channels;
        Ok(Self {
            io: DriverIo::new(dir, wal, peers),
            reporter: StatusReporter {
                raft_id,
                store: store.clone(),
                addresses,
                leadership,
                status,
                group,
                last_leader: None,
            },
            snapshots: SnapshotWriter::new(store.clone(), commands, snapshot_bytes),
            store,
            state: MemberState::Running(Box::new(member)),
            started: Instant::now(),
            slow_writes: SlowWriteCounter::default(),
            options,
            raft_id,
            ticks: 0,
            retry_reserve_at: None,
            too_old: None,
            logger,
        })
    }

    /// Runs the Raft thread until it is told to shut down.
    pub(super) fn run(mut self, mut proposals: mpsc::Receiver<Proposal>, mut commands: mpsc::Receiver<RaftCommand>) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
        let runtime = runtime.expect("a runtime without an I/O driver needs no system resources");
        runtime.block_on(self.serve(&mut proposals, &mut commands));
        self.reporter.leadership.send_replace(Leadership::default());
        self.reporter.group.send_replace(Group::default());
        drop((proposals, commands));
        if let MemberState::Running(member) = self.state {
            drop(member.into_log(&ProposeError::NotLeader));
        }
        if let Some(thread) = self.snapshots.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the snapshot thread panicked");
        }
    }

    async fn serve(&mut self, proposals: &mut mpsc::Receiver<Proposal>, commands: &mut mpsc::Receiver<RaftCommand>) {
        let mut last_tick = Instant::now();
        let mut retired = self.store.watch_retired();
        let mut retired_reason = retired.borrow_and_update().clone();
        loop {
            if let Some(reason) = retired_reason.take() {
                self.retire(&reason);
            }
            let wake = self.wake_at(last_tick + self.options.heartbeat / TICKS_PER_HEARTBEAT);
            // Check the timer first, so that a steady flow of commands and proposals cannot starve
            // it. Commands and proposals cannot starve each other, because each round drains both
            // queues.
            tokio::select! {
                biased;
                Ok(()) = retired.changed() => retired_reason = retired.borrow_and_update().clone(),
                () = sleep_until(wake.unwrap_or(last_tick)), if wake.is_some() => {
                    let passed = last_tick.elapsed();
                    last_tick = Instant::now();
                    self.handle_timer(passed);
                }
                command = commands.recv() => match command {
                    None => return,
                    Some(command) => if self.round(Some(command), None, commands, proposals) { return },
                },
                Some(first) = proposals.recv() => if self.round(None, Some(first), commands, proposals) { return },
            }
        }
    }

    /// Returns the next time at which the thread must wake up even if no command or proposal
    /// arrives. If a group has only one member, that member sends no heartbeats and needs no ticks.
    fn wake_at(&self, next_tick: Instant) -> Option<Instant> {
        match &self.state {
            MemberState::Running(member) if member.machine().is_alone() => self.retry_reserve_at,
            MemberState::Running(_) => self.retry_reserve_at.into_iter().chain([next_tick]).min(),
            MemberState::ReadOnly { retry_at, .. } => *retry_at,
        }
    }

    /// Advances the member's clock. The member can miss ticks while the Raft thread is busy. A
    /// leader catches up on the missed ticks (at most one heartbeat interval), because late
    /// heartbeats would cause an election. A follower skips the missed ticks. Otherwise the
    /// follower could time out while the leader's heartbeats are still waiting in its queue.
    fn handle_timer(&mut self, passed: Duration) {
        let is_up = matches!(self.state, MemberState::Running(_));
        if is_up && self.retry_reserve_at.is_some_and(|at| at <= Instant::now()) {
            self.retry_reserve();
        }
        match &mut self.state {
            MemberState::Running(member) if member.machine().is_alone() => {}
            MemberState::Running(member) => {
                let due = if member.machine().leads() { ticks_due(passed, self.options.heartbeat) } else { 1 };
                (0..due).for_each(|_| member.machine_mut().tick());
                let before = self.ticks / TICKS_PER_HEARTBEAT;
                self.ticks = self.ticks.wrapping_add(due);
                self.drive();
                if self.ticks / TICKS_PER_HEARTBEAT != before {
                    self.reporter.report_group(&self.state, true);
                }
            }
            MemberState::ReadOnly { .. } => self.retry(),
        }
    }

    /// Publishes the status, the group and the leadership.
    pub(super) fn report(&self) {
        self.reporter.report(&self.state, self.options, self.io.wal.lacks_reserve());
    }

    /// Makes the member read-only after a failed write, and schedules the next attempt. The state
    /// in the store can still be read. Entries that exist only in memory are discarded, as in a
    /// crash, and their proposers get an error.
    pub(super) fn go_read_only(&mut self, error: &RaftError) {
        if matches!(self.state, MemberState::ReadOnly { retry_at: None, .. }) {
            return;
        }
        let reason = skep_proto::chain::chain(error).to_string();
        let wait = match &self.state {
            MemberState::Running(_) => RETRY,
            MemberState::ReadOnly { wait, .. } => DoublingDelay { first: RETRY, max: RETRY_MAX }.after(*wait),
        };
        tracing::warn!(%reason, "this manager is read-only because it cannot write the log");
        self.stop_member(&ProposeError::ReadOnly(reason.clone()), reason, (Some(Instant::now() + wait), wait));
    }

    /// Stops the member permanently. The member no longer votes, leads or receives messages, even
    /// if it is still a member of its old group.
    fn retire(&mut self, reason: &RetiredReason) {
        if matches!(self.state, MemberState::ReadOnly { retry_at: None, .. }) {
            return;
        }
        let reason = match reason {
            RetiredReason::NewerEpoch { .. } => "the cluster has a new epoch without it",
            RetiredReason::Removed => "it was removed from the managers",
        };
        tracing::warn!(reason, "this manager no longer takes part in the Raft group");
        self.stop_member(&ProposeError::NotLeader, reason.to_owned(), (None, RETRY));
    }

    /// Stops the member permanently, because this version of Skep cannot apply the next entry. The
    /// entry stays in the log, so that a newer version can apply it.
    pub(super) fn stop_too_old(&mut self, error: RaftError) {
        let reason = skep_proto::chain::chain(&error).to_string();
        tracing::error!(reason, "this manager is too old for the swarm and has stopped taking part");
        self.stop_member(&ProposeError::NotLeader, reason, (None, RETRY));
        self.too_old = Some(error);
    }

    /// Stops the running member, keeps only its durable log, and reports the new state.
    fn stop_member(&mut self, error: &ProposeError, reason: String, retry: (Option<Instant>, Duration)) {
        self.replace_by_log(error, reason, retry);
        self.report();
    }

    fn replace_by_log(&mut self, error: &ProposeError, reason: String, (retry_at, wait): (Option<Instant>, Duration)) {
        let empty = MemberState::ReadOnly { log: Box::default(), applied: (0, 0), reason, retry_at, wait };
        let before = std::mem::replace(&mut self.state, empty);
        if let MemberState::ReadOnly { log, applied, .. } = &mut self.state {
            (*log, *applied) = match before {
                MemberState::Running(member) => {
                    let applied = member.applied();
                    (Box::new(member.into_log(error)), applied)
                }
                MemberState::ReadOnly { log, applied, .. } => (log, applied),
            };
        }
    }

    /// Retries after a failed write: starts a new log file and restarts the member from the durable
    /// log. The old file cannot be reused, because its content is unknown after the failure.
    fn retry(&mut self) {
        if let Err(error) = self.io.start_new_log_file() {
            return self.go_read_only(&error);
        }
        self.restart_member();
        if let MemberState::Running(_) = self.state {
            tracing::info!("this manager can write the log again");
        }
    }

    /// Creates a new member from the durable log.
    fn restart_member(&mut self) {
        let MemberState::ReadOnly { log, applied, .. } = &self.state else { return };
        let (log, applied) = (Log::clone(log), *applied);
        match machine(self.raft_id, self.options, log, applied.0, &self.logger) {
            Ok(machine) => {
                let member = LocalMember::new(self.raft_id, machine, self.store.clone(), applied);
                self.state = MemberState::Running(Box::new(member));
            }
            Err(error) => return self.go_read_only(&error),
        }
        self.drive();
    }

    /// Applies the cluster's heartbeat interval and election timeout, by restarting the member with
    /// the same log. This is needed after a join, because a new member learns these settings only
    /// from its first snapshot.
    pub(super) fn apply_cluster_options(&mut self) {
        let options = self.store.read().cluster().map(|cluster| RaftOptions::from(cluster.spec.raft));
        let Some(options) = options.filter(|options| *options != self.options) else { return };
        let (heartbeat, election) = (options.heartbeat, options.election);
        tracing::info!(?heartbeat, ?election, "applied the cluster's Raft timing");
        self.options = options;
        if let MemberState::Running(_) = self.state {
            self.replace_by_log(&ProposeError::NotLeader, String::new(), (Some(Instant::now()), RETRY));
            self.restart_member();
        }
    }

    /// Answers a proposal while the member is read-only. Writes always fail. Reads succeed only if
    /// this is the only manager.
    pub(super) fn refuse(&self, proposal: Proposal) {
        let MemberState::ReadOnly { reason, .. } = &self.state else { return };
        let is_leader = self.reporter.leadership.borrow().is_leader;
        let answered = if proposal.transactions.is_empty() && is_leader {
            Ok(Vec::new())
        } else {
            Err(ProposeError::ReadOnly(reason.clone()))
        };
        answer(proposal.reply, answered);
    }
}

/// Returns the number of ticks that are due. The result is at least one, and at most the number of
/// ticks in one heartbeat interval.
fn ticks_due(passed: Duration, heartbeat: Duration) -> u32 {
    let ticks = passed.as_micros() * u128::from(TICKS_PER_HEARTBEAT) / heartbeat.as_micros().max(1);
    u32::try_from(ticks).unwrap_or(u32::MAX).clamp(1, TICKS_PER_HEARTBEAT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delayed_raft_thread_runs_at_most_five_missed_ticks() {
        let ms = Duration::from_millis;
        for (passed, ticks) in [(0, 1), (20, 1), (39, 1), (40, 2), (99, 4), (100, 5), (60_000, 5)] {
            assert_eq!(ticks_due(ms(passed), ms(100)), ticks, "{passed} ms");
        }
    }
}
