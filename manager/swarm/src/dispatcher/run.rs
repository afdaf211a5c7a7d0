//! The dispatcher's three loops on the leader. The first watches the nodes, the second commits
//! reports and node states, and the third confirms heartbeats.

use std::sync::Arc;
use std::time::Duration;

use skep_proto::model::moment::millis;
use skep_proto::model::{Moment, NodeId};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use super::batch::{Batch, PendingWrite, ProposalOutcome};
use super::clock_lag::ClockLag;
use super::node_monitor::{MonitorEffect, NodeMonitor};
use super::registry::SessionHandle;
use super::service::{Dispatcher, QueuedEvent, TermChannels};
use super::settings::SessionSettings;
use skep_manager_state::store::{ProposeError, Store, Subscription, Topics, Transaction};
use skep_manager_state::sys;

const TUNNEL_CHECK_PERIOD: Duration = Duration::from_secs(2);

/// Maximum number of reports and node states that wait for the next proposal. Above the limit,
/// sessions stop reading from their nodes, see [`super`].
const WRITES_MAX: usize = 1_024;
/// Maximum number of events that wait for the node monitor. Above the limit, sessions wait for the
/// monitor. The monitor never waits for sessions, so there is no deadlock.
const EVENTS_MAX: usize = 1_024;
/// Maximum number of heartbeats that wait for confirmation. They wait while this manager checks
/// that it is still the leader. If the queue is full, a new heartbeat is not confirmed, and the
/// agent asks for confirmation again in its next heartbeat.
const CONFIRMATIONS_MAX: usize = 4_096;
/// Delay before a failed proposal is retried. It gives the Raft log time to recover, and this
/// manager time to learn of a new leader.
const RETRY: Duration = Duration::from_millis(100);
/// Number of times that the monitor yields to Tokio, to let sessions read all waiting messages.
/// During each yield, Tokio runs all ready async tasks, which read from up to a thousand sockets
/// and pass the messages on. So eight yields are enough for 5,000 nodes. On an idle manager, they
/// take only microseconds.
const READ_ROUNDS: usize = 8;
/// Maximum time that the monitor loop sleeps. The exact value does not matter, because every
/// deadline wakes the loop anyway.
const SLEEP_MAX: Duration = Duration::from_secs(30);

impl Dispatcher {
    /// Accepts sessions and watches the nodes until `stop` is cancelled. Returns after all sessions
    /// have ended.
    pub async fn run(&self, stop: CancellationToken) {
        let (writes, waiting) = mpsc::channel(WRITES_MAX);
        let (events, event_receiver) = mpsc::channel(EVENTS_MAX);
        let (absences, absence_receiver) = mpsc::channel(EVENTS_MAX);
        let mut monitor_loop = MonitorLoop::new(self.clone(), writes.clone());
        let sessions = TaskTracker::new();
        let settings = monitor_loop.settings.subscribe();
        let (confirmations, asking) = mpsc::channel(CONFIRMATIONS_MAX);
        let channels = TermChannels {
            writes,
            events,
            absences,
            settings,
            confirmations,
            sessions: sessions.clone(),
            stop: stop.clone(),
        };
        self.channels.send_replace(Some(channels));
        let loops = async {
            tokio::join!(
                monitor_loop.run(event_receiver, absence_receiver),
                self.propose_writes(waiting),
                self.confirm_leadership(asking)
            )
        };
        tokio::join!(stop.run_until_cancelled(loops), async {
            stop.cancelled().await;
            self.channels.send_replace(None);
            sessions.close();
            sessions.wait().await;
        });
    }

    /// Confirms heartbeats. When a heartbeat arrives, this manager checks that it is still the
    /// leader, and then confirms the heartbeat. All waiting heartbeats share one check.
    async fn confirm_leadership(&self, mut asking: mpsc::Receiver<(Arc<SessionHandle>, u64)>) {
        let mut asked = Vec::new();
        while asking.recv_many(&mut asked, CONFIRMATIONS_MAX).await > 0 {
            let sure = self.store.barrier().await;
            for (handle, seq) in asked.drain(..).filter(|_| sure.is_ok()) {
                handle.leadership_confirmed(seq);
            }
        }
    }

    /// Proposes all waiting writes together. Writes that arrive during a proposal go into the next
    /// proposal.
    async fn propose_writes(&self, mut waiting: mpsc::Receiver<PendingWrite>) {
        let mut batch = Batch::default();
        loop {
            if batch.is_empty() {
                let Some(write) = waiting.recv().await else { return };
                batch.add(write);
            }
            fill(&mut batch, &mut waiting);
            if self.commit(&mut batch).await.is_err() {
                tokio::time::sleep(RETRY).await;
            }
        }
    }

    /// Proposes the batch, and tells the sessions which reports are committed. Writes that can be
    /// retried stay in the batch.
    async fn commit(&self, batch: &mut Batch) -> Result<(), ProposeError> {
        let result = self.store.propose_all(batch.transactions(sys::now())).await.map(|_| ());
        match batch.proposed(result.as_ref().err()) {
            ProposalOutcome::Committed(report_ids) => {
                for report_id in report_ids {
                    let handle = self.registry.get(report_id.node).filter(|handle| handle.session == report_id.session);
                    handle.into_iter().for_each(|handle| handle.report_committed(report_id.seq));
                }
            }
            ProposalOutcome::Retry => {}
            ProposalOutcome::Smaller => return Ok(()),
            ProposalOutcome::Dropped(node) => {
                let node = node.map(tracing::field::display);
                tracing::error!(node.id = node, "dropped part of a node's report: it is too large for the log");
                return Ok(());
            }
            ProposalOutcome::NotLeader => self.registry.end_all(&self.redirect()),
        }
        result.inspect_err(|error| tracing::warn!(%error, "could not commit the reports of nodes"))
    }
}

/// Moves waiting writes from the channel into the batch until the batch is full. A write is taken
/// from the channel only if the batch has room for it. Otherwise the write would be lost, because
/// sessions do not resend writes.
fn fill(batch: &mut Batch, waiting: &mut mpsc::Receiver<PendingWrite>) {
    while !batch.is_full() {
        let Ok(write) = waiting.try_recv() else { return };
        batch.add(write);
    }
}

/// Turns the encryption of an upgraded swarm on as soon as its nodes are ready for it. Ends when `stop` is cancelled.
pub async fn move_to_tunnel(store: Store, stop: CancellationToken) {
    let moving = async {
        loop {
            tokio::time::sleep(TUNNEL_CHECK_PERIOD).await;
            let change = super::tunnel::plan(&store.read(), &store.leader_state().load);
            if let Some(change) = change
                && let Err(error) = store.propose(Transaction { changes: vec![change], at: sys::now() }).await
            {
                tracing::debug!(%error, "the encryption cannot be turned on; will try again");
            }
        }
    };
    stop.run_until_cancelled(moving).await;
}

/// The kinds of state changes that wake the monitor loop.
pub const TOPICS: Topics = Topics { nodes: true, cluster: true, ..Topics::NONE };

/// Yields to Tokio several times, so that the sessions can read all messages that are in the
/// sockets now. One yield is not enough, because a message moves in steps: from the socket to the
/// connection's async task, and then to the session's async task. At each yield, Tokio runs all
/// ready async tasks and then polls the sockets.
async fn read_waiting_messages() {
    for _ in 0..READ_ROUNDS {
        tokio::task::yield_now().await;
    }
}

/// The loop that runs the [`NodeMonitor`].
struct MonitorLoop {
    dispatcher: Dispatcher,
    monitor: NodeMonitor,
    subscription: Subscription,
    writes: mpsc::Sender<PendingWrite>,
    settings: watch::Sender<SessionSettings>,
    /// The guards of the events whose writes are not queued yet.
    unqueued: Vec<DropGuard>,
}

impl MonitorLoop {
    fn new(dispatcher: Dispatcher, writes: mpsc::Sender<PendingWrite>) -> Self {
        let subscription = dispatcher.store.subscribe_to(TOPICS);
        let monitor = NodeMonitor::new(&dispatcher.store.read(), dispatcher.clock.now(), dispatcher.before);
        let settings = watch::Sender::new(monitor.settings().clone());
        Self { dispatcher, monitor, subscription, writes, settings, unqueued: Vec::new() }
    }

    async fn run(
        &mut self,
        mut event_receiver: mpsc::Receiver<QueuedEvent>,
        mut absences: mpsc::Receiver<(NodeId, Duration)>,
    ) {
        let Dispatcher { store, clock, registry, .. } = self.dispatcher.clone();
        loop {
            let wake_at = self.monitor.wake_at().unwrap_or(Moment(u64::MAX)).min(clock.now() + SLEEP_MAX);
            let effects = tokio::select! {
                event = event_receiver.recv() => match event {
                    Some(event) => self.handle_event(event),
                    None => return,
                },
                // Look for the session here, not in the service. A session that opens later then
                // also sends its event later, and makes the node ready again.
                Some((node, away)) = absences.recv() => {
                    self.monitor.handle_absence(&store.read(), clock.now(), (node, away), registry.get(node).is_some())
                }
                changes = self.subscription.changed() => self.monitor.handle_changes(&store.read(), clock.now(), &changes),
                () = tokio::time::sleep_until(clock.instant(wake_at)) => self.check_silence(wake_at, &mut event_receiver).await,
            };
            let settings = self.monitor.settings();
            self.settings.send_if_modified(|known| std::mem::replace(known, settings.clone()) != *settings);
            for effect in effects {
                self.apply(effect).await;
            }
            self.unqueued.clear();
        }
    }

    fn handle_event(&mut self, (event, guard): QueuedEvent) -> Vec<MonitorEffect> {
        self.unqueued.push(guard);
        self.monitor.handle_event(&self.dispatcher.store.read(), self.dispatcher.clock.now(), event)
    }

    /// Reads all waiting messages, handles the queued session events, and then marks silent nodes
    /// as down. The events must be handled before the last step, because a session may have ended
    /// while the messages were being read.
    async fn check_silence(
        &mut self,
        due: Moment,
        event_receiver: &mut mpsc::Receiver<QueuedEvent>,
    ) -> Vec<MonitorEffect> {
        let Dispatcher { store, registry, clock, .. } = self.dispatcher.clone();
        let began = clock.now();
        read_waiting_messages().await;
        let lag = ClockLag::measured(due, began, clock.now());
        if lag.is_too_long() {
            let late_ms = millis(lag.duration());
            tracing::warn!(late_ms, "this manager was delayed; it marks no silent node as down for now");
        }
        let events: Vec<QueuedEvent> = std::iter::from_fn(|| event_receiver.try_recv().ok()).collect();
        let mut effects = Vec::new();
        for event in events {
            effects.extend(self.handle_event(event));
        }
        effects.extend(self.monitor.check_deadlines(&store.read(), lag, |node| registry.last_heard(node, began)));
        effects
    }

    async fn apply(&self, effect: MonitorEffect) {
        match effect {
            MonitorEffect::EndSession(node, end_session) => self.dispatcher.registry.end(node, end_session),
            MonitorEffect::Write(write) => {
                self.log_change(&write);
                // Ignore an error: it means that this manager has lost leadership. The next leader
                // will detect the same node change.
                let _ = self.writes.send(write).await;
            }
        }
    }

    /// Writes a log line when the state of a node changes. No other code logs such changes.
    fn log_change(&self, write: &PendingWrite) {
        let PendingWrite::Node { node, status, .. } = write else { return };
        let from = self.dispatcher.store.read().node(*node).map(|known| known.status.state);
        let (to, reason) = (status.state, status.message.as_str());
        if from.is_some_and(|from| from != to) {
            tracing::info!(node.id = %node, ?from, ?to, reason, "a node's state changed");
        }
    }
}

#[cfg(test)]
mod trial;

#[cfg(test)]
mod tests {
    use skep_proto::model::{NodeId, SessionId, TaskId, TaskState, TaskStatus};

    use super::super::batch::{BATCH_MAX, ReportId};
    use super::*;
    use skep_manager_state::store::ObservedStatus;

    #[test]
    fn reports_stay_queued_while_the_batch_is_full() {
        let (writes, mut waiting) = mpsc::channel(8);
        let (node, session) = (NodeId::new(1), SessionId::new(1));
        let status = TaskStatus::new(TaskState::Running, Moment(1), "started");
        let reported = ObservedStatus { task: TaskId::new(1), node: Some(node), status };
        for seq in 1..=3 {
            let (from, reported) = (ReportId { node, session, seq }, vec![reported.clone(); BATCH_MAX]);
            writes.try_send(PendingWrite::Report { from, reported }).unwrap();
        }
        let mut acknowledged = Vec::new();
        for _ in 0..3 {
            let mut batch = Batch::default();
            fill(&mut batch, &mut waiting);
            let ProposalOutcome::Committed(report_ids) = batch.proposed(None) else { panic!("it was committed") };
            acknowledged.extend(report_ids.into_iter().map(|report_id| report_id.seq));
        }
        assert_eq!(acknowledged, [1, 2, 3]);
    }
}
