//! Interrupts the loop of the agent at every possible step, and checks that all tasks still run in
//! the end.
//!
//! The method is the same as for the loops of the leader (`manager/fixture/run/trial.rs`). The
//! test runs the real loop with paused time. The first run is interrupted after one step, the next
//! run after two steps, and so on. The test ends when a run reaches the goal before it is
//! interrupted. A step is one poll of the loop, or one message that the manager receives. An
//! interruption is a crash of the daemon, a clean stop, or a broken connection.
//!
//! The test checks five properties: a stop finishes in time, the agent detects a broken connection,
//! no program starts twice, each acknowledged report is correct, and eventually all tasks run and
//! are reported as running.
#![expect(clippy::disallowed_methods, reason = "driver: starts the loop under test and its manager")]

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use skep_proto::model::{
    ClusterId, ContainerSpec, DesiredState, NodeId, NodeRole, Seed, ServiceId, TaskId, TaskSpec, TaskState,
};
use skep_proto::pb;
use skep_proto::pb::agent_message::Message as FromAgent;
use skep_proto::pb::dispatcher_server::{Dispatcher, DispatcherServer};
use skep_proto::pb::manager_message::Message as ToAgent;
use tokio::io::DuplexStream;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Request, Response, Status, Streaming};

use self::watchdog::{stepwise, text, watched};
use super::AgentConfig;
use super::agent::AgentCommand;
use super::driver::Driver;
use crate::client::{Connect, ConnectError};
use crate::identity::{Identity, IdentityError};
use crate::sim::{SimConfig, SimExecutor};
use crate::vault::Vault;

#[path = "../../../tests/support/watchdog.rs"]
mod watchdog;

/// Number of random seeds to test. The seed decides which calls to the manager fail. One extra case
/// runs with no seed, so no call fails.
const SEEDS: u64 = 2;
const TROUBLED_CALLS: usize = 4;

/// Maximum time from the last failure until all tasks run. The agent waits at most two seconds
/// before it tries all managers again.
const GOAL_TIME_MAX: Duration = Duration::from_secs(5);

/// Maximum time from a broken connection to the next connection attempt. This limit is shorter than
/// the heartbeat timeout (at least 2.4 seconds). So the test fails if the agent notices the broken
/// connection only through that timeout.
const RECONNECT_TIME_MAX: Duration = Duration::from_secs(2);

/// Maximum time for a clean stop. The steps in progress take a few milliseconds.
const STOP_TIME_MAX: Duration = Duration::from_secs(3);

/// Upper limit on the steps in one test run. The agent needs fewer steps to start all tasks.
const STEPS_MAX: usize = 500;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cut {
    Crash,
    Stop,
    Disconnect,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    cut: Cut,
    at: usize,
    seed: Option<u64>,
}

#[derive(Debug)]
struct Now {
    seed: Seed,
    steps: usize,
    calls: usize,
    was_cut: bool,
    is_crashed: bool,
    is_stopped: bool,
    trouble: Instant,
    /// Time at which the test broke the connection of a session. The next connection attempt resets
    /// this field to `None`.
    broken_at: Option<Instant>,
    /// Cancelling this token ends the open session. While no session is open, the token is already
    /// cancelled.
    connection: CancellationToken,
    /// Number of the open session. Messages of earlier sessions do not count.
    session: u64,
    /// Tasks whose RUNNING status was reported and acknowledged in this session.
    running: BTreeSet<TaskId>,
}

/// The test fixture: one fake manager and the agent's simulated machine. Clones share their state.
#[derive(Clone, Debug)]
struct Bed {
    case: Case,
    now: Arc<Mutex<Now>>,
    executor: Arc<SimExecutor>,
}

fn tasks() -> BTreeSet<TaskId> {
    (1..=3).map(TaskId::new).collect()
}

impl Bed {
    fn new(case: Case) -> Self {
        let now = Now {
            seed: Seed::new(case.seed.unwrap_or_default().into()),
            steps: 0,
            calls: 0,
            was_cut: false,
            is_crashed: false,
            is_stopped: false,
            trouble: Instant::now(),
            broken_at: None,
            connection: CancellationToken::new(),
            session: 0,
            running: BTreeSet::new(),
        };
        let (prepare, start) = (Duration::from_millis(20), Duration::from_millis(5));
        let executor = Arc::new(SimExecutor::new(SimConfig { prepare, start, ..SimConfig::default() }));
        Self { case, now: Arc::new(Mutex::new(now)), executor }
    }

    fn step(&self) {
        let mut now = self.now.lock();
        now.steps += 1;
        if now.steps == self.case.at && !now.was_cut {
            (now.was_cut, now.trouble) = (true, Instant::now());
            match self.case.cut {
                Cut::Crash => now.is_crashed = true,
                Cut::Stop => now.is_stopped = true,
                Cut::Disconnect => {
                    now.broken_at = (!now.connection.is_cancelled()).then(Instant::now);
                    now.connection.cancel();
                }
            }
        }
    }

    /// Counts a call to the manager, and returns whether the call must fail in this test case.
    fn fails(&self) -> bool {
        self.step();
        let mut now = self.now.lock();
        now.calls += 1;
        let fails = self.case.seed.is_some() && now.calls <= TROUBLED_CALLS && now.seed.draw().is_multiple_of(2);
        if fails {
            now.trouble = Instant::now();
        }
        fails
    }

    /// Ends the open session and begins the next session. Returns the number of the new session.
    fn begin_session(&self, connection: CancellationToken) -> u64 {
        let mut now = self.now.lock();
        std::mem::replace(&mut now.connection, connection).cancel();
        now.running.clear();
        now.session += 1;
        now.session
    }

    /// Handles the manager's side of a session.
    async fn converse(
        &self,
        session: u64,
        mut inbound: Streaming<pb::AgentMessage>,
        out: mpsc::Sender<Result<pb::ManagerMessage, Status>>,
    ) {
        let say = |message| out.try_send(Ok(pb::ManagerMessage { message: Some(message) })).is_ok();
        while let Ok(Some(pb::AgentMessage { message: Some(message) })) = inbound.message().await {
            self.step();
            let is_sent = match message {
                FromAgent::Hello(_) if self.fails() => {
                    say(ToAgent::EndSession(pb::EndSession::default()));
                    return;
                }
                FromAgent::Hello(_) => {
                    let welcome = pb::Welcome { heartbeat_ms: 500, ..Default::default() };
                    say(ToAgent::Welcome(welcome)) && say(wanted())
                }
                FromAgent::Heartbeat(_) => say(ToAgent::HeartbeatAck(pb::HeartbeatAck {})),
                FromAgent::Report(_) if self.fails() => return,
                FromAgent::Report(report) => {
                    self.note(session, &report);
                    say(ToAgent::Ack(pb::Ack { seq: report.seq, ..Default::default() }))
                }
                FromAgent::Goodbye(_) => return,
                _ => true,
            };
            if !is_sent {
                return;
            }
        }
    }

    fn note(&self, session: u64, report: &pb::StatusReport) {
        for task in &report.tasks {
            let state: TaskState = task.status.as_ref().unwrap().state().try_into().unwrap();
            let id = TaskId::from_bytes(&task.task).unwrap();
            if state == TaskState::Running {
                assert!(self.executor.running().contains(&id), "the agent reports a task as running that does not run");
                let mut now = self.now.lock();
                if now.session == session {
                    now.running.insert(id);
                }
            }
        }
    }
}

#[async_trait]
impl Connect for Bed {
    async fn connect(&self, _: &str) -> Result<Channel, ConnectError> {
        self.now.lock().broken_at = None;
        if self.fails() {
            return Err("nobody answers".into());
        }
        let (ours, theirs) = tokio::io::duplex(64 << 10);
        let coming = futures_util::stream::iter([Ok::<DuplexStream, std::io::Error>(theirs)]);
        // The server keeps serving this connection even after the stream of incoming connections
        // has ended.
        let serving = Server::builder().add_service(DispatcherServer::new(self.clone())).serve_with_incoming(coming);
        tokio::spawn(serving);
        let mut ours = Some(TokioIo::new(ours));
        let connector = tower::service_fn(move |_| {
            let ours = ours.take().ok_or_else(|| std::io::Error::other("the manager accepts one connection"));
            async move { ours }
        });
        Ok(Endpoint::from_static("http://manager").connect_with_connector(connector).await?)
    }

    async fn connect_to_renew(&self, address: &str) -> Result<Channel, ConnectError> {
        self.connect(address).await
    }

    fn renew(&self, _: &Identity) -> Result<(), IdentityError> {
        Ok(())
    }
}

#[async_trait]
impl Dispatcher for Bed {
    type SessionStream = ReceiverStream<Result<pb::ManagerMessage, Status>>;

    async fn session(
        &self,
        request: Request<Streaming<pb::AgentMessage>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let (out, stream) = mpsc::channel(64);
        let (bed, connection) = (self.clone(), CancellationToken::new());
        let session = self.begin_session(connection.clone());
        tokio::spawn(async move {
            connection.run_until_cancelled(bed.converse(session, request.into_inner(), out)).await;
            connection.cancel();
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

/// Returns assignments that set every task to RUNNING.
fn wanted() -> ToAgent {
    let container = ContainerSpec { image: "web".to_owned(), ..ContainerSpec::default() };
    let spec = Some((&TaskSpec { container, ..TaskSpec::default() }).into());
    let service_id = ServiceId::new(1).to_bytes();
    let template = pb::TaskTemplate { service_id, spec_version: 1, spec, ..Default::default() };
    let assignment = |task: TaskId| pb::Assignment {
        task: task.to_bytes(),
        service_id: ServiceId::new(1).to_bytes(),
        spec_version: 1,
        slot: 1,
        desired: pb::DesiredState::from(DesiredState::Running).into(),
        generation: 1,
        named_after: Vec::new(),
    };
    ToAgent::Assignments(pb::Assignments {
        complete: true,
        complete_end: true,
        templates: vec![template],
        tasks: tasks().into_iter().map(assignment).collect(),
        ..Default::default()
    })
}

/// A running agent loop, and the channel for its commands.
struct Life {
    commands: mpsc::Sender<AgentCommand>,
    task: JoinHandle<()>,
}

impl Life {
    async fn begin(bed: &Bed, dir: &Path) -> Self {
        bed.begin_session(CancellationToken::new());
        bed.now.lock().connection.cancel();
        // Tokio advances the paused clock only when no write is in progress. So this short sleep
        // waits until the crashed agent's writes have finished.
        sleep(Duration::from_millis(1)).await;
        let identity = Identity {
            node: NodeId::new(9),
            cluster: ClusterId::new(1),
            role: NodeRole::Worker,
            certificate: String::new(),
            key: String::new(),
            root: String::new(),
        };
        let config = AgentConfig {
            data_path_address: None,
            named: Vec::new(),
            data_dir: dir.to_owned(),
            vault: Vault::at(dir),
            identity: Arc::new(identity),
            managers: vec!["manager".to_owned()],
            address: String::new(),
            hostname: None,
            labels: std::collections::BTreeMap::new(),
            version: String::new(),
        };
        let (commands, inbox) = mpsc::channel(8);
        let (executor, connector) = (Arc::clone(&bed.executor), Arc::new(bed.clone()));
        let (driver, _) = Driver::open(config, executor, connector, inbox).await.unwrap();
        let watched = bed.clone();
        let task = tokio::spawn(async move {
            let is_gone = || watched.now.lock().is_crashed;
            stepwise(driver.run(), || watched.step(), is_gone).await;
        });
        Self { commands, task }
    }

    /// Stops the loop as the daemon would, and waits until it has exited.
    async fn stop(self) {
        let (answer, answered) = oneshot::channel();
        self.commands.send(AgentCommand::Stop(answer)).await.unwrap();
        let stopped = timeout(STOP_TIME_MAX, async { (answered.await, self.task.await) }).await;
        let (answered, ended) = stopped.unwrap_or_else(|_| panic!("the agent did not stop within {STOP_TIME_MAX:?}"));
        answered.unwrap().unwrap();
        checked(ended);
    }
}

fn checked(ended: Result<(), tokio::task::JoinError>) {
    if let Err(error) = ended {
        panic!("{}", text(&*error.into_panic()));
    }
}

/// Runs one case. Returns whether the interruption happened before all tasks were running.
fn play(case: Case) -> bool {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    // Prefer a directory in memory. On a disk, a thousand cases would mostly wait for writes.
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    runtime.unwrap().block_on(async {
        let bed = Bed::new(case);
        let mut life = Life::begin(&bed, dir.path()).await;
        loop {
            let (is_stopped, is_done, late) = {
                let now = bed.now.lock();
                let is_ignored = now.broken_at.is_some_and(|at| at.elapsed() > RECONNECT_TIME_MAX);
                assert!(!is_ignored, "no connection attempt within {RECONNECT_TIME_MAX:?} of a broken connection");
                let is_done = now.running == tasks() && !now.is_crashed && now.broken_at.is_none();
                (now.is_stopped, is_done, now.trouble.elapsed() > GOAL_TIME_MAX)
            };
            if is_done && !is_stopped {
                break;
            }
            assert!(!late, "not all tasks run within {GOAL_TIME_MAX:?} of the last trouble: {:?}", bed.now.lock());
            if is_stopped {
                life.stop().await;
                bed.now.lock().is_stopped = false;
                life = Life::begin(&bed, dir.path()).await;
            }
            tokio::select! {
                ended = &mut life.task => {
                    checked(ended);
                    bed.now.lock().is_crashed = false;
                    life = Life::begin(&bed, dir.path()).await;
                }
                () = sleep(Duration::from_millis(10)) => {}
            }
        }
        let was_cut = std::mem::replace(&mut bed.now.lock().was_cut, true);
        life.stop().await;
        assert_eq!(bed.executor.running(), Vec::from_iter(tasks()), "containers outlive the daemon");
        assert_eq!(bed.executor.counts().started, tasks().len(), "a program was started twice");
        was_cut
    })
}

#[test]
fn interrupted_agent_eventually_runs_all_tasks() {
    watched(|cases| {
        for seed in [None].into_iter().chain((1..=SEEDS).map(Some)) {
            for cut in [Cut::Crash, Cut::Stop, Cut::Disconnect] {
                let comes_first = |at: &usize| {
                    let case = Case { cut, at: *at, seed };
                    cases.send(format!("{case:?}")).unwrap();
                    play(case)
                };
                let cuts = (1..STEPS_MAX).take_while(comes_first).count();
                assert!(cuts < STEPS_MAX - 1, "the agent does not run all tasks within {STEPS_MAX} steps");
            }
        }
    });
}
