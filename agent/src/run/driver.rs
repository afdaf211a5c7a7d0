//! Runs the loop of the agent. The loop waits for an event, passes the event to the state machine,
//! and executes the resulting actions. The functions that handle an event never block or await.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use skep_proto::model::{Moment, NodeDescription, TaskId};
use skep_proto::pb;
use skep_proto::pb::agent_message::Message as ToManager;
use skep_proto::trust_mismatch::TrustMismatch;
use tokio::sync::{mpsc, oneshot, watch};

use super::agent::{AgentCommand, AgentConfig, AgentView};
use super::clock::{AgentClock, seed, uptime};
use super::describe::{DESCRIBE_EVERY, Describer};
use super::link::{LinkEvent, SessionLink, without_unproven_claims};
use super::renew::Renewal;
use super::steps::Steps;
use super::storage::{AgentStorage, Written};
use crate::client::Connect;
use crate::disk::Files;
use crate::error::AgentError;
use crate::identity::{Identity, IdentityError};
use crate::node::{NodeEffect, NodeMachine};
use crate::sys::{ExecError, Executor};
use crate::task::TaskInput;

/// Maximum number of queued messages that the agent reads before it checks whether the manager has
/// timed out. Even a busy agent has only a few queued messages, so it reads all of them.
const CATCH_UP_MAX: usize = 64;

/// Minimum interval between status reports while tasks are being prepared or started. Reports are
/// throttled, because each one can cause a Raft log entry and network updates for all nodes. Once
/// the last task has started, the report is sent immediately.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);

/// An event of the loop.
pub(crate) enum DriverEvent {
    /// A command from the daemon, or `None` if the daemon has dropped the agent.
    Command(Option<AgentCommand>),
    /// Result of a step, or the end of a program.
    Task(TaskId, TaskInput),
    /// An event of the stream.
    Link(LinkEvent),
    /// Result of a write of the task list.
    Written(Written),
    /// The new description of the machine, or `None` if its data has changed and must be read.
    Described(Option<Box<Result<NodeDescription, ExecError>>>),
    /// Result of a certificate renewal.
    Renewed(Result<Identity, IdentityError>),
    /// A timer has expired.
    Tick,
}

/// The loop of the agent with its state.
pub(crate) struct Driver {
    config: AgentConfig,
    executor: Arc<dyn Executor>,
    connector: Arc<dyn Connect>,
    clock: AgentClock,
    machine: NodeMachine,
    link: SessionLink,
    steps: Steps,
    renewal: Renewal,
    storage: AgentStorage,
    describer: Describer,
    /// The earliest time for the next report while tasks are starting.
    next_report_at: Option<Moment>,
    inbox: mpsc::Receiver<AgentCommand>,
    view: watch::Sender<AgentView>,
    /// The channel through which the agent sends its final result to the daemon.
    answer: Option<oneshot::Sender<Result<(), AgentError>>>,
    /// Whether the certificate had expired at the last check.
    is_expired: bool,
    /// The credentials that were sent in this session.
    sent_credentials: pb::Credentials,
    /// HOST:PORT of the managers whose last TLS handshake failed because of an untrusted
    /// certificate.
    trust_mismatch: BTreeSet<String>,
}

impl Driver {
    /// Reads the task list and lists the containers, to resume the work from before the restart.
    pub(crate) async fn open(
        config: AgentConfig,
        executor: Arc<dyn Executor>,
        connector: Arc<dyn Connect>,
        inbox: mpsc::Receiver<AgentCommand>,
    ) -> Result<(Self, watch::Receiver<AgentView>), AgentError> {
        let files = Files::open(&config.vault, config.identity.role)?;
        let list = files.read_list()?;
        let found = executor.recover().await.map_err(AgentError::Recover)?;
        executor.recover_volumes(&list.started(config.identity.node)).await;
        executor.recover_hostnames(&list.executed(config.identity.node));
        let description = executor.describe().await.map_err(AgentError::Describe)?;
        let (description, epoch) = (config.override_description(description), files.read_epoch());
        let mut driver = Self::new(config, executor, connector, inbox, files);
        let now = driver.clock.now();
        driver.machine.restore_epoch(epoch);
        driver.machine.restore_contact(driver.executor.last_contact(), uptime());
        let mut effects = driver.machine.set_description(description);
        effects.extend(driver.machine.restore(now, list, found));
        driver.apply(now, effects);
        let view = driver.view.subscribe();
        Ok((driver, view))
    }

    fn new(
        config: AgentConfig,
        executor: Arc<dyn Executor>,
        connector: Arc<dyn Connect>,
        inbox: mpsc::Receiver<AgentCommand>,
        files: Files,
    ) -> Self {
        let mut clock = AgentClock::new();
        let now = clock.now();
        let managers = config.managers_to_try(files.read_managers());
        let identity = Arc::clone(&config.identity);
        let view = AgentView::new(managers.clone(), identity);
        Self {
            clock,
            machine: NodeMachine::new(config.identity.node, config.address.clone(), managers, seed(), now),
            link: SessionLink::new(Arc::clone(&connector)),
            steps: Steps::new(Arc::clone(&executor)),
            renewal: Renewal::new(config.vault.clone(), Arc::clone(&config.identity)),
            storage: AgentStorage::new(files, Arc::clone(&executor)),
            describer: Describer::new(Arc::clone(&executor), now),
            next_report_at: None,
            inbox,
            view: watch::Sender::new(view),
            answer: None,
            is_expired: false,
            sent_credentials: pb::Credentials::default(),
            trust_mismatch: BTreeSet::new(),
            config,
            executor,
            connector,
        }
    }

    /// Makes the agent ask for no session. Call this before [`Driver::run`].
    pub(crate) fn mark_as_copy(&mut self, notice: String) {
        self.machine.mark_as_copy(notice.clone());
        self.view.send_modify(|view| view.copy_notice = Some(notice));
    }

    /// Runs until the daemon ends the agent.
    pub(crate) async fn run(mut self) {
        loop {
            let now = self.advance_time();
            self.follow_up(now);
            if self.machine.has_ended(now, self.steps.is_idle() && self.link.is_idle()) {
                let (list, count) = ((&self.machine.worker().list()).into(), self.machine.worker().len());
                let result = self.storage.finish(list, count, self.machine.ending() == Some(true)).await;
                if let Some(answer) = self.answer.take() {
                    let _ = answer.send(result);
                }
                return;
            }
            let event = self.next(now).await;
            if let DriverEvent::Command(None) = event {
                return;
            }
            let now = self.advance_time();
            self.handle(now, event);
        }
    }

    /// Reads the clocks, and stops the tasks that were disconnected for too long. The loop calls
    /// this function before each event.
    fn advance_time(&mut self) -> Moment {
        let now = self.clock.now();
        let effects = self.machine.advance_uptime(now, uptime());
        self.apply(now, effects);
        now
    }

    async fn next(&mut self, now: Moment) -> DriverEvent {
        let sleep = self.wake_at().map_or(DESCRIBE_EVERY, |at| at.since(now));
        let sleep = self.machine.next_stop_in().map_or(sleep, |lapse| lapse.min(sleep));
        tokio::select! {
            command = self.inbox.recv() => DriverEvent::Command(command),
            (task, input) = self.steps.next() => DriverEvent::Task(task, input),
            event = self.link.next() => DriverEvent::Link(event),
            written = self.storage.next() => DriverEvent::Written(written),
            description = self.describer.next() => DriverEvent::Described(description.map(Box::new)),
            renewed = self.renewal.next() => DriverEvent::Renewed(renewed),
            () = tokio::time::sleep(sleep) => DriverEvent::Tick,
        }
    }

    fn wake_at(&self) -> Option<Moment> {
        let can_renew = self.machine.session().is_open() || self.is_expired;
        let renewal = self.renewal.wake_at().filter(|_| can_renew);
        let report = self.next_report_at.filter(|_| self.steps.is_starting_tasks());
        [self.machine.wake_at(self.link.is_idle()), renewal, self.describer.wake_at(), report]
            .into_iter()
            .flatten()
            .min()
    }

    /// Handles one event. This function is synchronous, so two decisions never run at the same
    /// time.
    fn handle(&mut self, now: Moment, event: DriverEvent) {
        match event {
            DriverEvent::Command(Some(command)) => self.command(now, command),
            DriverEvent::Command(None) => {}
            DriverEvent::Task(task, input) => {
                let effects = self.machine.step(now, task, input);
                self.apply(now, effects);
            }
            DriverEvent::Link(event) => self.handle_link(now, event),
            DriverEvent::Written(result) => self.written(now, result),
            DriverEvent::Described(Some(result)) => {
                if let Some(description) = self.describer.end(now, *result) {
                    let effects = self.machine.set_description(self.config.override_description(description));
                    self.apply(now, effects);
                }
            }
            DriverEvent::Described(None) => self.describer.data_changed(now),
            DriverEvent::Renewed(result) => self.renewal.end(now, result, &*self.connector),
            DriverEvent::Tick => self.tick(now),
        }
    }

    /// Does the work that can become necessary after an event: writes the task list, sends reports,
    /// renews the certificate, and updates the view.
    fn follow_up(&mut self, now: Moment) {
        if let Some(list) = self.machine.begin_write(now) {
            self.storage.begin_write(list);
        }
        self.send_reports(now);
        if self.machine.session().is_open()
            && let Some(channel) = self.link.channel().filter(|_| self.renewal.wake_at().is_some_and(|at| at <= now))
        {
            self.renewal.begin(now, channel, self.machine.session().manager());
        }
        let credentials = self.renewal.credentials();
        if self.machine.session().is_open() && self.sent_credentials != credentials {
            self.sent_credentials = credentials;
            self.link.send(ToManager::Credentials(self.sent_credentials.clone()));
        }
        self.renewal.begin_root_update();
        // A copy must not get a certificate in place of the original.
        self.is_expired = self.renewal.is_expired(now) && self.machine.copy_notice().is_none();
        if self.is_expired && !self.machine.session().is_open() {
            let managers = self.machine.session().managers().to_vec();
            self.renewal.begin_with_any(now, managers, Arc::clone(&self.connector));
        }
        self.view.send_if_modified(|view| view.update(&self.machine, &self.renewal, !self.trust_mismatch.is_empty()));
    }

    /// Sends the pending reports. While tasks are starting, their reports are batched for a short
    /// time.
    fn send_reports(&mut self, now: Moment) {
        self.next_report_at.take_if(|at| *at <= now);
        if self.next_report_at.is_some() && self.steps.is_starting_tasks() {
            return;
        }
        while let Some(report) = self.link.has_room().then(|| self.machine.next_report()).flatten() {
            self.link.send(ToManager::Report(report));
            self.next_report_at = Some(now + REPORT_INTERVAL);
        }
    }

    fn command(&mut self, now: Moment, command: AgentCommand) {
        match command {
            // Nothing to do here: the loop checks for changes after every event.
            AgentCommand::Refresh => {}
            AgentCommand::Renew => self.renewal.renew_now(now),
            AgentCommand::AddManager(address) => {
                let effects = self.machine.add_manager(now, address);
                self.apply(now, effects);
            }
            AgentCommand::UseIdentity(identity) => self.renewal.end(now, Ok(*identity), &*self.connector),
            AgentCommand::Stop(answer) => {
                self.steps.cancel_all_steps();
                let effects = self.machine.stop(now);
                self.answer = Some(answer);
                self.apply(now, effects);
            }
            AgentCommand::Leave(answer) => {
                // The tasks of a removed node may have successors already, on the same shared storage.
                let hurry = self.view.borrow().removed;
                let effects = self.machine.leave(now, hurry);
                self.answer = Some(answer);
                self.apply(now, effects);
            }
        }
    }

    /// Does all work that is due now. Reads queued messages first, so that a slow agent does not
    /// wrongly conclude that the manager has timed out.
    fn tick(&mut self, now: Moment) {
        for _ in 0..CATCH_UP_MAX {
            let Some(event) = self.link.next().now_or_never() else { break };
            self.handle_link(now, event);
        }
        let was_open = self.machine.session().is_open();
        let effects = self.machine.tick(now);
        if was_open && !self.machine.session().is_open() {
            self.log_loss("it does not answer heartbeats");
        }
        self.apply(now, effects);
        self.describer.begin_if_due(now);
    }

    fn handle_link(&mut self, now: Moment, event: LinkEvent) {
        let effects = match event {
            LinkEvent::Message(message) => {
                let message = without_unproven_claims(message, self.machine.session(), self.renewal.identity());
                self.link.inspect(&message, self.machine.session().manager(), &self.executor);
                self.machine.receive(now, message)
            }
            LinkEvent::Connected => Vec::new(),
            LinkEvent::Lost(reason) => self.lost(now, &reason),
            LinkEvent::TrustMismatch => {
                self.trust_mismatch.insert(self.machine.session().manager().to_owned());
                self.lost(now, &TrustMismatch::Root.to_string())
            }
            LinkEvent::Unreachable(reason) => {
                self.trust_mismatch.remove(self.machine.session().manager());
                self.lost(now, &reason)
            }
        };
        self.apply(now, effects);
    }

    fn lost(&mut self, now: Moment, reason: &str) -> Vec<NodeEffect> {
        self.log_loss(reason);
        self.machine.lost(now)
    }

    fn log_loss(&self, reason: &str) {
        if self.machine.ending().is_some() {
            tracing::debug!(reason, "session closed");
        } else {
            let manager = self.machine.session().manager();
            tracing::info!(manager, reason, "no session with the manager; will try again");
        }
    }

    /// Executes the actions of the state machine.
    fn apply(&mut self, now: Moment, effects: Vec<NodeEffect>) {
        for effect in effects {
            match effect {
                NodeEffect::Connect(address, mut hello) => {
                    self.sent_credentials = self.renewal.credentials();
                    hello.credentials = Some(self.sent_credentials.clone());
                    hello.network_parts = self.executor.network_digests();
                    self.link.connect(address, *hello, self.machine.session().extra_connect_time());
                }
                NodeEffect::Send(message) => self.link.send(message),
                NodeEffect::StoreContact(contact) => self.storage.store_contact(contact),
                NodeEffect::SessionOpened => self.session_opened(),
                NodeEffect::StoreEpoch(epoch) => self.storage.store_epoch(epoch),
                NodeEffect::StoreManagers(managers) => self.storage.store_managers(&managers),
                NodeEffect::Disconnect => self.link.disconnect(),
                NodeEffect::FinishStream => self.link.finish(),
                NodeEffect::Removed => self.view.send_modify(|view| view.removed = true),
                NodeEffect::ApplyPolicy(policy) => self.renewal.apply_policy(now, policy),
                NodeEffect::ReportRefused(reason) => {
                    let manager = self.machine.session().manager();
                    tracing::warn!(manager, reason, "the manager refused a report");
                }
                NodeEffect::InvalidAssignments(error) => {
                    let error = skep_proto::chain::chain(&error).to_string();
                    tracing::error!(%error, "received an invalid assignment; requesting a complete new set");
                }
                NodeEffect::UpdateNetworks(page) => self.executor.update_networks(page),
                NodeEffect::Prepare(order) => self.steps.prepare(order),
                NodeEffect::CancelStep(task) => self.steps.cancel_step(task),
                NodeEffect::Start(task) => self.steps.start(task),
                NodeEffect::Wait(task) => self.steps.wait(task),
                NodeEffect::Stop(task, grace) => self.steps.stop(task, grace),
                NodeEffect::Remove(task) => self.steps.remove(task),
            }
        }
    }

    fn session_opened(&mut self) {
        self.trust_mismatch.clear();
        tracing::info!(manager = self.machine.session().manager(), "session opened");
        self.link.share(Arc::clone(&self.executor));
    }

    fn written(&mut self, now: Moment, written: Written) {
        self.report_trouble(now, written.trouble());
        let mut effects = if written.room.is_err() { self.machine.disk_full(now) } else { Vec::new() };
        effects.extend(self.machine.written(now, written.result.is_ok()));
        self.apply(now, effects);
    }

    /// Tells the managers about a problem with the task list. Writes a log line only when the
    /// problem begins and when it ends.
    fn report_trouble(&mut self, now: Moment, what: String) {
        if self.machine.description().trouble == what {
            return;
        }
        match what.as_str() {
            "" => tracing::info!("the task list can be written again"),
            error => tracing::error!(error, "the task list cannot be written, so no task can start; will try again"),
        }
        let effects = self.machine.set_trouble(what);
        self.apply(now, effects);
    }
}
