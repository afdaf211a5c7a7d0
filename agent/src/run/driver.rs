//! Runs the loop of the agent. The loop waits for an event, passes the event to the state machine,
//! and executes the resulting actions.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use skep_proto::model::{Moment, NodeDescription, TaskId};
use skep_proto::pb;
use skep_proto::pb::agent_message::Message as ToManager;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use super::agent::{AgentConfig, AgentView, Command};
use super::clock::{AgentClock, seed, uptime};
use super::link::{LinkEvent, SessionLink};
use super::renew::Renewal;
use super::steps::Steps;
use crate::client::Connect;
use crate::disk::Files;
use crate::error::AgentError;
use crate::identity::{Identity, IdentityError};
use crate::node::NodeMachine;
use crate::sys::{ExecError, Executor};
use crate::task::TaskInput;

/// Interval at which the agent reads the description of the machine again. The memory and the
/// labels of a machine change rarely, so a delay of one minute is acceptable.
pub(super) const DESCRIBE_EVERY: Duration = Duration::from_secs(60);

/// The result of writing the task list, and whether the disk has enough space for new tasks.
pub(crate) struct Written {
    pub(crate) result: Result<(), AgentError>,
    pub(crate) room: Result<(), AgentError>,
    pub(crate) is_almost_full: bool,
}

/// An event of the loop.
pub(crate) enum DriverEvent {
    /// A command from the daemon. `None`: the daemon has dropped the agent.
    Command(Option<Command>),
    /// Result of a step, or the end of a program.
    Task(TaskId, TaskInput),
    /// An event of the stream.
    Link(LinkEvent),
    /// Result of a write of the task list.
    Written(Written),
    /// The new description of the machine.
    Described(Result<NodeDescription, ExecError>),
    /// Result of a certificate renewal.
    Renewed(Result<Identity, IdentityError>),
    /// A planned action is due.
    Tick,
}

/// The channel through which the agent sends its final result to the daemon.
pub(super) type Answer = oneshot::Sender<Result<(), AgentError>>;

/// The loop of the agent with its state.
pub(crate) struct Driver {
    pub(super) config: AgentConfig,
    pub(super) executor: Arc<dyn Executor>,
    pub(super) connector: Arc<dyn Connect>,
    pub(super) clock: AgentClock,
    pub(super) machine: NodeMachine,
    pub(super) link: SessionLink,
    pub(super) steps: Steps,
    pub(super) renewal: Renewal,
    pub(super) files: Files,
    pub(super) write: Option<JoinHandle<Written>>,
    /// The last call of [`Executor::free_disk_space`].
    pub(super) freeing: Option<JoinHandle<()>>,
    pub(super) describing: Option<JoinHandle<Result<NodeDescription, ExecError>>>,
    pub(super) describe_at: Moment,
    pub(super) inbox: mpsc::Receiver<Command>,
    pub(super) view: watch::Sender<AgentView>,
    pub(super) answer: Option<Answer>,
    /// Whether the certificate had expired at the last check.
    pub(super) is_expired: bool,
    /// The credentials that were sent in this session.
    pub(super) sent_credentials: pb::Credentials,
    /// HOST:PORT of each manager with which the last TLS handshake failed because of an untrusted
    /// certificate.
    pub(super) trust_mismatch: BTreeSet<String>,
}

impl Driver {
    /// Reads the task list, lists the containers, and continues where the last daemon ended.
    pub(crate) async fn open(
        config: AgentConfig,
        executor: Arc<dyn Executor>,
        connector: Arc<dyn Connect>,
        inbox: mpsc::Receiver<Command>,
    ) -> Result<(Self, watch::Receiver<AgentView>), AgentError> {
        let files = Files::open(&config.vault, config.identity.role)?;
        let list = files.read_list()?;
        let found = executor.recover().await.map_err(AgentError::Recover)?;
        let description = executor.describe().await.map_err(AgentError::Describe)?;
        let mut driver = Self::new(config, executor, connector, inbox, files);
        let description = driver.with_config(description);
        let now = driver.clock.now();
        driver.machine.restore_epoch(driver.files.read_epoch());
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
        inbox: mpsc::Receiver<Command>,
        files: Files,
    ) -> Self {
        let mut clock = AgentClock::new();
        let now = clock.now();
        let managers = managers_to_try(&config, files.read_managers());
        let identity = Arc::clone(&config.identity);
        let view = AgentView::new(managers.clone(), identity);
        Self {
            clock,
            machine: NodeMachine::new(config.identity.node, config.address.clone(), managers, seed(), now),
            link: SessionLink::new(Arc::clone(&connector)),
            steps: Steps::new(Arc::clone(&executor)),
            renewal: Renewal::new(config.vault.clone(), Arc::clone(&config.identity)),
            files,
            write: None,
            freeing: None,
            describing: None,
            describe_at: now + DESCRIBE_EVERY,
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

    /// Runs until the daemon ends the agent.
    pub(crate) async fn run(mut self) {
        loop {
            let now = self.advance_time();
            self.follow_up(now);
            if self.has_ended(now) {
                return self.finish().await;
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
            written = ended(&mut self.write) => DriverEvent::Written(written),
            description = ended(&mut self.describing) => DriverEvent::Described(description),
            renewed = self.renewal.next() => DriverEvent::Renewed(renewed),
            () = tokio::time::sleep(sleep) => DriverEvent::Tick,
        }
    }

    fn wake_at(&self) -> Option<Moment> {
        let can_renew = self.machine.session().is_open() || self.is_expired;
        let renewal = self.renewal.wake_at().filter(|_| can_renew);
        let describe = Some(self.describe_at).filter(|_| self.describing.is_none());
        [self.machine.wake_at(self.link.is_idle()), renewal, describe].into_iter().flatten().min()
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
            DriverEvent::Described(result) => self.described(result),
            DriverEvent::Renewed(result) => {
                self.renewal.end(now, result, &*self.connector);
            }
            DriverEvent::Tick => self.tick(now),
        }
    }

    /// Does the work that can become necessary after an event: writes the task list, sends reports,
    /// renews the certificate, and updates the view.
    fn follow_up(&mut self, now: Moment) {
        if let Some(list) = self.machine.begin_write(now) {
            let files = self.files.clone();
            let write = move || Written {
                result: files.write_list(&list),
                room: files.check_room(),
                is_almost_full: files.is_almost_full(),
            };
            self.write = Some(tokio::task::spawn_blocking(write));
        }
        while let Some(report) = self.link.has_room().then(|| self.machine.next_report()).flatten() {
            self.link.send(ToManager::Report(report));
        }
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
        self.is_expired = self.renewal.is_expired(now);
        if self.is_expired && !self.machine.session().is_open() {
            let managers = self.machine.session().managers().to_vec();
            self.renewal.begin_with_any(now, managers, Arc::clone(&self.connector));
        }
        self.update_view();
    }

    fn update_view(&self) {
        let (session, tasks) = (self.machine.session(), self.machine.worker().len());
        let manager = Some(session.manager()).filter(|_| session.is_open());
        let identity = self.renewal.identity();
        self.view.send_if_modified(|view| {
            let same = view.manager.as_deref() == manager
                && view.tasks == tasks
                && view.trouble == self.machine.description().trouble
                && view.managers == session.managers()
                && view.epoch == session.epoch()
                && view.trust_mismatch != self.trust_mismatch.is_empty()
                && view.role == self.renewal.role()
                && Arc::ptr_eq(&view.identity, identity);
            if !same {
                view.manager = manager.map(str::to_owned);
                view.managers = session.managers().to_vec();
                view.identity = Arc::clone(identity);
                view.epoch = session.epoch();
                view.trust_mismatch = !self.trust_mismatch.is_empty();
                view.role = self.renewal.role();
                view.tasks = tasks;
                view.trouble.clone_from(&self.machine.description().trouble);
            }
            !same
        });
    }

    /// Adds the settings of the daemon to the description. These settings override the values of
    /// the machine.
    pub(super) fn with_config(&self, mut description: NodeDescription) -> NodeDescription {
        if let Some(hostname) = &self.config.hostname {
            description.hostname.clone_from(hostname);
        }
        description.engine_version.clone_from(&self.config.version);
        description.engine_labels.clone_from(&self.config.labels);
        description.data_path_address = self.config.data_path_address;
        description
    }

    fn has_ended(&self, now: Moment) -> bool {
        self.machine.has_ended(now, self.steps.is_idle() && self.link.is_idle())
    }

    /// Waits for the last write and sends the result to the daemon. If the node has left the
    /// cluster, the agent removes its files instead of writing the task list.
    async fn finish(mut self) {
        let write = self.write.take();
        if let Some(write) = write {
            // Ignore the result, because the code below writes or removes the same file.
            let _ = write.await;
        }
        let left = self.machine.ending() == Some(true);
        let result = if left { self.remove_files() } else { self.files.write_list(&self.machine.worker().list()) };
        if let Some(answer) = self.answer.take() {
            let _ = answer.send(result);
        }
    }

    fn remove_files(&self) -> Result<(), AgentError> {
        let count = self.machine.worker().len();
        if count > 0 {
            // Some containers are left. Keep the task list, so that the next daemon removes them.
            return self
                .files
                .write_list(&self.machine.worker().list())
                .and(Err(AgentError::LeaveIncomplete { count }));
        }
        self.files.remove()
    }
}

/// Waits for the end of a tokio task and clears the handle. Waits forever if there is no task.
async fn ended<T>(handle: &mut Option<JoinHandle<T>>) -> T {
    let Some(running) = handle else { return std::future::pending().await };
    let result = running.await;
    *handle = None;
    match result {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The tokio runtime is shutting down and will end this loop, too.
        Err(_) => std::future::pending().await,
    }
}

/// Returns the addresses of the managers in the order in which they are tried: addresses from an
/// operator, then stored addresses, then addresses from the configuration.
fn managers_to_try(config: &AgentConfig, remembered: Vec<String>) -> Vec<String> {
    let mut managers: Vec<String> = Vec::new();
    for manager in config.named.iter().cloned().chain(remembered).chain(config.managers.iter().cloned()) {
        if !managers.contains(&manager) {
            managers.push(manager);
        }
    }
    managers
}
