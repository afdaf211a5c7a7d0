//! The sessions and loops of the dispatcher. They replace the async code in the dispatcher's
//! `run.rs` and `service.rs`.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use skep_manager::dispatcher::batch::{PendingWrite, ProposalOutcome};
use skep_manager::dispatcher::clock_lag::ClockLag;
use skep_manager::dispatcher::node_monitor::{MonitorEffect, SessionEnd, SessionEvent};
use skep_manager::dispatcher::registry::SessionHandle;
use skep_manager::dispatcher::session::{SessionAction, SessionQueue, say};
use skep_manager::store::{Store, Watch};
use skep_proto::model::{Moment, NodeId};
use skep_proto::pb;
use skep_proto::pb::agent_message::Message as FromAgent;
use skep_proto::pb::manager_message::Message as ToAgent;

use super::super::check::needed_peers;
use super::super::context::SimContext;
use super::super::net::Packet;
use super::super::queue::{ConnId, LeaderLoop, ProposalOwner, ProposalResult, Side, SimEvent};
use super::super::time::{MS, Micros, SECOND, timer_time};
use super::term::DispatcherState;
use super::{ManagerDaemon, SimManager};

/// Maximum number of writes queued for the next proposal. It is small, so that sessions sometimes
/// hit the limit.
const WRITES_MAX: usize = 8;

/// Maximum number of messages in flight to an agent. At the limit, the agent's session creates no
/// new messages.
const MESSAGES_MAX: usize = 6;

/// Delay after a failed proposal.
const RETRY: Micros = 100 * MS;

/// Delay after the leader's loops have ended, before the manager checks whether it is still the
/// leader.
const LEADERSHIP_CHECK_DELAY: Micros = 50 * MS;

/// The leader's session with an agent.
#[derive(Debug)]
pub(crate) struct SimSession {
    pub(super) node: NodeId,
    handle: Arc<SessionHandle>,
    pub(super) queue: SessionQueue,
    /// The peers that the node needed at the last update, until its agent has been checked for them.
    needed_peers: Option<BTreeSet<u32>>,
    watch: Watch,
    commits: tokio::sync::watch::Receiver<u64>,
    confirmations: tokio::sync::watch::Receiver<u64>,
    arrived: VecDeque<pb::AgentMessage>,
    is_scheduled: bool,
    /// Version of the settings that the session has sent to its agent.
    settings_version: u64,
}

impl SimSession {
    pub(super) fn new(node: NodeId, handle: Arc<SessionHandle>, dispatcher: &DispatcherState, store: &Store) -> Self {
        // The watch must start before the first read, so that the session misses no change.
        let watch = store.watch_node(node);
        Self {
            node,
            queue: SessionQueue::new(
                node,
                handle.session,
                &dispatcher.settings,
                skep_manager::stored_rules(),
                &store.read(),
            ),
            needed_peers: None,
            watch,
            commits: handle.commits(),
            confirmations: handle.confirmations(),
            handle,
            arrived: VecDeque::new(),
            is_scheduled: false,
            settings_version: dispatcher.settings_version,
        }
    }

    pub(super) fn schedule(&mut self, ctx: &mut SimContext, conn: ConnId) {
        if !self.is_scheduled {
            self.is_scheduled = true;
            let delay = ctx.rng.delay(MS, SECOND / 2);
            ctx.schedule_in(delay, SimEvent::RunSession(conn));
        }
    }
}

impl SimManager {
    /// Handles a packet of an agent.
    pub(crate) fn receive_packet(&mut self, ctx: &mut SimContext, conn: ConnId, node: NodeId, packet: Packet) {
        match packet {
            Packet::Open(hello) => self.open_stream(ctx, conn, node, *hello),
            Packet::FromAgent(message) => {
                let Some(session) = self.find_session(conn) else { return };
                session.arrived.push_back(*message);
                self.run_session(ctx, conn);
            }
            _ => self.handle_disconnect(ctx, conn),
        }
    }

    /// Returns whether this manager has a session on a stream.
    pub(crate) fn serves(&self, conn: ConnId) -> bool {
        let term = self.daemon.as_ref().and_then(|daemon| daemon.term.as_ref());
        term.is_some_and(|term| term.dispatcher.sessions.contains_key(&conn))
    }

    /// Returns the peers that a node needed at its last update, if all messages have left its session.
    pub(crate) fn take_needed_peers(&mut self, conn: ConnId) -> Option<BTreeSet<u32>> {
        self.find_session(conn).filter(|session| session.queue.is_idle())?.needed_peers.take()
    }

    fn find_session(&mut self, conn: ConnId) -> Option<&mut SimSession> {
        self.daemon.as_mut()?.term.as_mut()?.dispatcher.sessions.get_mut(&conn)
    }

    pub(super) fn wake_all_sessions(&mut self, ctx: &mut SimContext) {
        let Some(term) = self.daemon.as_mut().and_then(|daemon| daemon.term.as_mut()) else { return };
        term.dispatcher.sessions.iter_mut().for_each(|(id, session)| session.schedule(ctx, *id));
    }

    /// Reports a session event to the node monitor.
    pub(super) fn handle_session_event(&mut self, ctx: &mut SimContext, event: SessionEvent) {
        let Some(daemon) = &mut self.daemon else { return };
        let steady = daemon.steady(ctx.now);
        let Some(term) = &mut daemon.term else { return };
        let effects = term.dispatcher.monitor.handle_event(&daemon.store.read(), steady, event);
        self.apply_monitor_effects(ctx, effects);
    }

    /// Runs the node monitor, which handles state changes and missed heartbeats.
    pub(super) fn run_node_monitor(&mut self, ctx: &mut SimContext) {
        let Some(daemon) = &mut self.daemon else { return };
        let steady = daemon.steady(ctx.now);
        let Some(term) = &mut daemon.term else { return };
        let dispatcher = &mut term.dispatcher;
        let changes = dispatcher.subscription.take();
        let state = daemon.store.read();
        let mut effects =
            if changes.is_empty() { Vec::new() } else { dispatcher.monitor.handle_changes(&state, steady, &changes) };
        effects.extend(
            dispatcher
                .monitor
                .check_deadlines(&state, ClockLag::none(steady), |node| dispatcher.registry.last_heard(node, steady)),
        );
        let is_new = dispatcher.settings != *dispatcher.monitor.settings();
        dispatcher.settings = dispatcher.monitor.settings().clone();
        dispatcher.settings_version += u64::from(is_new);
        drop(state);
        if is_new {
            self.wake_all_sessions(ctx);
        }
        self.apply_monitor_effects(ctx, effects);
    }

    fn apply_monitor_effects(&mut self, ctx: &mut SimContext, effects: Vec<MonitorEffect>) {
        let Some(daemon) = &mut self.daemon else { return };
        let steady = daemon.steady(ctx.now);
        let Some(term) = &mut daemon.term else { return };
        for effect in effects {
            let dispatcher = &mut term.dispatcher;
            match effect {
                MonitorEffect::Write(write) => {
                    if let PendingWrite::Node { node, status, .. } = &write {
                        ctx.log(format_args!("monitor: node {node} is {:?} {}", status.state, status.message));
                    }
                    dispatcher.writes.push_back(write);
                    term.schedule_soon(ctx, LeaderLoop::BatchWriter);
                }
                MonitorEffect::EndSession(node, message) => {
                    dispatcher.registry.end(node, message);
                    let of_node = dispatcher.sessions.iter_mut().filter(|(_, session)| session.node == node);
                    of_node.for_each(|(id, session)| session.schedule(ctx, *id));
                }
            }
        }
        if let Some(at) = term.dispatcher.monitor.wake_at() {
            term.schedule(ctx, LeaderLoop::NodeMonitor, timer_time(ctx.now, steady, at));
        }
    }

    /// Proposes all waiting writes together.
    pub(super) fn propose_batch(&mut self, ctx: &mut SimContext) {
        let wall = self.wall(ctx);
        let Some(term) = self.daemon.as_mut().and_then(|daemon| daemon.term.as_mut()) else { return };
        let dispatcher = &mut term.dispatcher;
        if dispatcher.is_proposing {
            return;
        }
        while !dispatcher.batch.is_full()
            && let Some(write) = dispatcher.writes.pop_front()
        {
            dispatcher.batch.add(write);
        }
        if !dispatcher.batch.is_empty() {
            dispatcher.is_proposing = true;
            let transactions = dispatcher.batch.transactions(wall);
            self.propose(ctx, ProposalOwner::BatchWriter, transactions);
        }
        // Waiting sessions can continue, because the queue accepts new writes again.
        self.wake_all_sessions(ctx);
    }

    pub(super) fn handle_batch_result(&mut self, ctx: &mut SimContext, result: &ProposalResult) {
        let Some(daemon) = &mut self.daemon else { return };
        let message = daemon.redirect(self.index);
        let Some(term) = &mut daemon.term else { return };
        let dispatcher = &mut term.dispatcher;
        dispatcher.is_proposing = false;
        match dispatcher.batch.proposed(result.as_ref().err()) {
            ProposalOutcome::Committed(origins) => {
                for origin in origins {
                    let handle = dispatcher.registry.get(origin.node).filter(|handle| handle.session == origin.session);
                    handle.into_iter().for_each(|handle| handle.report_committed(origin.seq));
                }
                term.schedule_soon(ctx, LeaderLoop::BatchWriter);
            }
            ProposalOutcome::Smaller | ProposalOutcome::Dropped(_) => term.schedule_soon(ctx, LeaderLoop::BatchWriter),
            ProposalOutcome::Retry => {
                let at = ctx.now + RETRY;
                term.schedule(ctx, LeaderLoop::BatchWriter, at);
            }
            ProposalOutcome::NotLeader => {
                dispatcher.registry.end_all(&message);
                let at = ctx.now + RETRY;
                term.schedule(ctx, LeaderLoop::BatchWriter, at);
            }
        }
        self.wake_all_sessions(ctx);
    }

    /// Runs a session until it has nothing left to do.
    pub(crate) fn run_session(&mut self, ctx: &mut SimContext, conn: ConnId) {
        let Some(daemon) = &mut self.daemon else { return };
        let Some(session) = daemon.term.as_mut().and_then(|term| term.dispatcher.sessions.get_mut(&conn)) else {
            return;
        };
        session.is_scheduled = false;
        loop {
            let Some(daemon) = &mut self.daemon else { return };
            match run_session_step(daemon, ctx, conn) {
                SessionProgress::Idle => return self.confirm_heartbeats(ctx),
                SessionProgress::Worked => {}
                SessionProgress::Event(event) => self.handle_session_event(ctx, event),
                SessionProgress::Ended(end) => return self.end_session(ctx, conn, &end),
            }
        }
    }

    /// Starts a read barrier for all waiting heartbeats. The barrier confirms that this manager was
    /// still the leader after it received these heartbeats.
    fn confirm_heartbeats(&mut self, ctx: &mut SimContext) {
        let Some(term) = self.daemon.as_mut().and_then(|daemon| daemon.term.as_mut()) else { return };
        let dispatcher = &mut term.dispatcher;
        if dispatcher.open_heartbeats.is_empty() && !dispatcher.waiting_heartbeats.is_empty() {
            dispatcher.open_heartbeats = std::mem::take(&mut dispatcher.waiting_heartbeats);
            self.propose(ctx, ProposalOwner::HeartbeatConfirmation, Vec::new());
        }
    }

    /// Confirms the heartbeats if the read barrier has succeeded.
    pub(super) fn handle_confirmation(&mut self, ctx: &mut SimContext, result: &ProposalResult) {
        let Some(term) = self.daemon.as_mut().and_then(|daemon| daemon.term.as_mut()) else { return };
        let dispatcher = &mut term.dispatcher;
        for (conn, seq) in std::mem::take(&mut dispatcher.open_heartbeats) {
            if let Some(session) = dispatcher.sessions.get_mut(&conn).filter(|_| result.is_ok()) {
                session.handle.leadership_confirmed(seq);
                session.schedule(ctx, conn);
            }
        }
        self.confirm_heartbeats(ctx);
    }

    /// Handles a closed or broken stream.
    pub(crate) fn handle_disconnect(&mut self, ctx: &mut SimContext, conn: ConnId) {
        if self.find_session(conn).is_some() {
            self.end_session(ctx, conn, &SessionEnd::Lost);
        } else {
            ctx.close_conn(conn, Side::Manager, false);
        }
    }

    fn end_session(&mut self, ctx: &mut SimContext, conn: ConnId, end: &SessionEnd) {
        let Some(daemon) = &mut self.daemon else { return };
        let steady = daemon.steady(ctx.now);
        let Some(term) = &mut daemon.term else { return };
        let dispatcher = &mut term.dispatcher;
        let Some(session) = dispatcher.sessions.remove(&conn) else { return };
        ctx.log(format_args!("manager {}: stream {conn} of {} ends: {end:?}", self.index, session.node));
        if let SessionEnd::Closed(message) = end {
            ctx.send(conn, Side::Agent, to_agent(say(ToAgent::EndSession(message.clone()))));
        }
        ctx.close_conn(conn, Side::Manager, true);
        let last_heard = session.handle.last_heard(steady);
        if dispatcher.registry.unregister(session.node, session.handle.session, steady) {
            self.handle_session_event(
                ctx,
                SessionEvent::Ended { node: session.node, end: end.clone(), heard: last_heard },
            );
        }
    }

    /// Ends all sessions and deletes the state that only a leader has.
    pub(crate) fn end_term(&mut self, ctx: &mut SimContext) {
        let Some(daemon) = &mut self.daemon else { return };
        let message = daemon.redirect(self.index);
        let Some(term) = &mut daemon.term else { return };
        ctx.log(format_args!("manager {} no longer leads", self.index));
        let conns: Vec<ConnId> = term.dispatcher.sessions.keys().copied().collect();
        for conn in conns {
            self.end_session(ctx, conn, &SessionEnd::Closed(message.clone()));
        }
        if let Some(daemon) = &mut self.daemon {
            daemon.term = None;
            daemon.store.clear_leader_state();
            // The leader's loops can stop even while this manager is still the Raft leader. So
            // schedule a leadership check, which restarts the loops in that case.
            ctx.schedule_in(LEADERSHIP_CHECK_DELAY, SimEvent::LeadershipChanged(self.index, self.incarnation));
        }
    }
}

/// The result of one step of a session.
enum SessionProgress {
    Idle,
    Worked,
    Event(SessionEvent),
    Ended(SessionEnd),
}

pub(super) fn to_agent(message: pb::ManagerMessage) -> Packet {
    Packet::FromManager(Box::new(message))
}

fn run_session_step(daemon: &mut ManagerDaemon, ctx: &mut SimContext, conn: ConnId) -> SessionProgress {
    let steady = daemon.steady(ctx.now);
    let Some(term) = &mut daemon.term else { return SessionProgress::Idle };
    let Some(session) = term.dispatcher.sessions.get_mut(&conn) else { return SessionProgress::Idle };
    if let Some(message) = session.handle.end_message() {
        return SessionProgress::Ended(SessionEnd::Closed(message));
    }
    let version = term.dispatcher.settings_version;
    let idle = session.queue.is_idle();
    if !idle {
        if ctx.net.in_flight(conn, Side::Agent) >= MESSAGES_MAX {
            session.schedule(ctx, conn);
            return SessionProgress::Idle;
        }
        let message = session.queue.next_message();
        message.into_iter().for_each(|message| ctx.send(conn, Side::Agent, to_agent(message)));
    } else if session.watch.take() {
        let changed = session.watch.changed_tasks();
        session.queue.update(&daemon.store.read(), &changed);
        session.needed_peers = Some(needed_peers(&daemon.store.read(), session.node));
    } else if session.commits.has_changed().unwrap_or(false) {
        session.queue.acknowledge_report(*session.commits.borrow_and_update());
    } else if session.confirmations.has_changed().unwrap_or(false) {
        session.needed_peers = None;
        session.queue.confirm_leadership(*session.confirmations.borrow_and_update(), &daemon.store.read());
    } else if session.settings_version != version {
        session.settings_version = version;
        session.queue.apply_settings(&term.dispatcher.settings);
        session.queue.refresh(&daemon.store.read());
        session.needed_peers = Some(needed_peers(&daemon.store.read(), session.node));
    } else {
        return read_message(daemon, ctx, conn, steady);
    }
    SessionProgress::Worked
}

fn read_message(daemon: &mut ManagerDaemon, ctx: &mut SimContext, conn: ConnId, steady: Moment) -> SessionProgress {
    let Some(term) = &mut daemon.term else { return SessionProgress::Idle };
    let dispatcher = &mut term.dispatcher;
    let Some(session) = dispatcher.sessions.get_mut(&conn) else { return SessionProgress::Idle };
    if !session.queue.can_read() {
        if dispatcher.writes.len() >= WRITES_MAX {
            return SessionProgress::Idle;
        }
        dispatcher.writes.extend(session.queue.take_report());
        session.handle.record_message(steady);
        term.schedule_soon(ctx, LeaderLoop::BatchWriter);
        return SessionProgress::Worked;
    }
    let Some(message) = session.arrived.pop_front() else { return SessionProgress::Idle };
    session.handle.record_message(steady);
    if let Some(FromAgent::Heartbeat(beat)) = &message.message {
        session.queue.acknowledge_heartbeat();
        if beat.seq == 0 {
            return SessionProgress::Worked;
        }
    }
    let (progress, confirm) = handle_message(session, message, &daemon.store);
    dispatcher.waiting_heartbeats.extend(confirm.map(|seq| (conn, seq)));
    progress
}

/// Handles a message from an agent. Returns the progress of the session. If the message is a
/// heartbeat that must be confirmed, also returns the heartbeat's number.
fn handle_message(
    session: &mut SimSession,
    message: pb::AgentMessage,
    store: &Store,
) -> (SessionProgress, Option<u64>) {
    let actions = session.queue.handle_message(message, &store.read()).expect("agents send only valid messages");
    let (mut progress, mut confirm) = (SessionProgress::Worked, None);
    for action in actions {
        match action {
            SessionAction::KeepStatuses(statuses) => store.update_statuses(statuses),
            SessionAction::KeepUsage(report) => store.record_usage(session.node, report),
            SessionAction::ReportWaits => session.handle.pause_timeout(),
            SessionAction::PartRefused(_) | SessionAction::CredentialsChanged(_) => {}
            SessionAction::DescriptionChanged(description) => {
                progress = SessionProgress::Event(SessionEvent::Described { node: session.node, description });
            }
            SessionAction::ConfirmLeadership(seq) => confirm = Some(seq),
            SessionAction::End(end) => return (SessionProgress::Ended(end), None),
        }
    }
    (progress, confirm)
}
