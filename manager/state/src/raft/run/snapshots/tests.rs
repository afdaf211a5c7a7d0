//! Interrupts the snapshot writer at every step, and checks that no acknowledged write is lost.
//!
//! The writer is a thread, so it has no await points. Instead, each file operation is one step, and
//! sending the result is the last step. Before each step, the test pauses the real thread and runs
//! the real [`RaftDriver`] with simulated time. So only one thread runs at a time, and each test
//! case is deterministic. As in [`crate::fixture::run::trial`], the first run is interrupted at the
//! first step, the next run at the second step, and so on. A case with a random seed also delays
//! the steps, changes the state between them, and fails one more file operation.
//!
//! # Claims
//! - Each finished snapshot file contains exactly the state at its index.
//! - A manager that restarts after any step has all acknowledged writes.
//! - Two writers never run at the same time, and a writer ends after a bounded number of steps.
//! - After an interruption or a failure, the manager writes the snapshot again by itself.
#![expect(clippy::disallowed_methods, reason = "driver: runs the thread under test and copies its files")]

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{self, ThreadId};
use std::time::Duration;
use std::{fs, io};

use raft::eraftpb::{ConfState, Message, MessageType, SnapshotMetadata};
use raft::storage::Storage;
use skep_proto::model::{Cluster, DesiredState, Meta, Seed};
use skep_proto::pb::SnapshotChunk;
use skep_proto::seal::NodeKey;
use tempfile::TempDir;
use tokio::sync::{mpsc, oneshot, watch};

use super::SNAPSHOT_RETRY;
use crate::fixture::World;
use crate::fixture::records::{create, node, service, task, task_id, transaction};
use crate::fixture::run::watchdog::watched;
use crate::raft::address_book::AddressBook;
use crate::raft::command::{RaftCommand, ReceivedSnapshot};
use crate::raft::disk::{FileCallHook, RaftDir, StartMode, snapshot};
use crate::raft::run::driver::{DriverChannels, MemberState, RaftDriver};
use crate::raft::run::{COMMANDS_MAX, RaftOptions, RaftStatus};
use crate::raft::snapshot::{Frame, index_of};
use crate::store::{Change, Proposal, SnapshotReader, Store};

/// Maximum number of steps in one case. A snapshot has 11 steps, and a case needs up to five
/// snapshots.
const WRITER_STEPS_MAX: usize = 100;

/// Raft id of the other manager that becomes the leader.
const OTHER: u64 = 99;

/// An event that interrupts the writing of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SnapshotInterruption {
    /// Makes one file operation fail, which may also be the deletion of an old file.
    Fail,
    /// Stops the manager before it handles the writer's result, and then restarts it.
    Stop,
    /// Simulates a crash: the process is killed and restarted.
    Crash,
    /// Simulates a loss of leadership.
    Depose,
    /// Simulates a snapshot from another leader, which replaces the state.
    Install,
    /// Turns on autolock, which replaces the data key.
    ChangeKey,
}

#[derive(Clone, Copy, Debug)]
struct SnapshotCase {
    interruption: SnapshotInterruption,
    /// Number of the step to interrupt, or of the file operation to fail. Starts at 1.
    at: usize,
    seed: Option<u128>,
}

/// Counts the file operations of a test case, and decides which of them fail.
#[derive(Debug, Default)]
struct FileFaults {
    calls: AtomicUsize,
    failing: parking_lot::Mutex<BTreeSet<usize>>,
}

/// A writer that is paused before a file operation. Dropping this value fails the operation.
struct PausedWriter {
    thread: ThreadId,
    resume: oneshot::Sender<()>,
}

enum WriterStep {
    Paused(PausedWriter),
    Ended(RaftCommand),
}

/// A single manager. The test drives it step by step, in place of the Raft thread.
struct SteppedManager {
    driver: RaftDriver,
    commands: mpsc::Receiver<RaftCommand>,
    proposals: mpsc::Receiver<Proposal>,
    pauses: mpsc::UnboundedReceiver<PausedWriter>,
    dir: TempDir,
}

fn node_key() -> NodeKey {
    NodeKey::new([7; 32])
}

/// Returns a new directory, in memory if possible, because each case syncs many files.
fn temporary_dir() -> TempDir {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap()
}

fn copy_files(from: &Path, to: &Path) {
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap).filter(|entry| entry.file_name() != "reserve") {
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            fs::create_dir(&target).unwrap();
            copy_files(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}

fn hook(faults: Arc<FileFaults>, pauses: mpsc::UnboundedSender<PausedWriter>) -> FileCallHook {
    let test_thread = thread::current().id();
    FileCallHook(Box::new(move || {
        let thread = thread::current().id();
        if thread != test_thread {
            let (resume, resumed) = oneshot::channel();
            drop(pauses.send(PausedWriter { thread, resume }));
            resumed.blocking_recv().map_err(io::Error::other)?;
        }
        let number = faults.calls.fetch_add(1, Ordering::SeqCst) + 1;
        if faults.failing.lock().contains(&number) { Err(io::Error::other("on purpose")) } else { Ok(()) }
    }))
}

impl SteppedManager {
    fn start(dir: TempDir, mode: StartMode, faults: &Arc<FileFaults>) -> Self {
        let key = (mode == StartMode::Resume).then(node_key);
        let mut raft_dir = RaftDir::open(dir.path(), mode, key.as_ref()).unwrap();
        let (pause_sender, pauses) = mpsc::unbounded_channel();
        raft_dir.hook = Some(hook(Arc::clone(faults), pause_sender));
        let ((store, proposals), (command_sender, commands)) = (Store::new(), mpsc::channel(COMMANDS_MAX));
        let channels = DriverChannels {
            store,
            addresses: AddressBook::default(),
            commands: command_sender,
            leadership: watch::Sender::default(),
            status: watch::Sender::default(),
            group: watch::Sender::default(),
        };
        let mut driver = RaftDriver::recover(Arc::new(raft_dir), channels, RaftOptions::default(), None).unwrap();
        driver.drive();
        Self { driver, commands, proposals, pauses, dir }
    }

    fn store(&self) -> &Store {
        &self.driver.store
    }

    fn status(&self) -> RaftStatus {
        self.driver.reporter.status.borrow().clone()
    }

    fn chunks(&self) -> Vec<SnapshotChunk> {
        self.store().snapshot().map(Result::unwrap).collect()
    }

    fn round(&mut self, command: Option<RaftCommand>, proposal: Option<Proposal>) {
        self.driver.round(command, proposal, &mut self.commands, &mut self.proposals);
    }

    /// Writes changes. They must be acknowledged at once, even while the writer is paused.
    fn write(&mut self, changes: Vec<Change>) {
        let (reply, mut answer) = oneshot::channel();
        let transactions = vec![transaction(1, changes)];
        self.round(None, Some(Proposal { transactions, awaits_writes: false, term: None, reply }));
        answer.try_recv().unwrap().unwrap().remove(0).unwrap();
    }

    /// Asks for a snapshot, as the raft crate does for a new member.
    fn request_snapshot(&self) {
        let MemberState::Running(member) = &self.driver.state else { panic!("the manager is read-only") };
        assert!(member.machine().log().snapshot(0, OTHER).is_err());
    }

    /// Waits until the writer reaches its next step.
    async fn next_step(&mut self) -> WriterStep {
        let writer = self.driver.snapshots.thread.as_ref().unwrap().thread().id();
        tokio::select! {
            Some(paused) = self.pauses.recv() => {
                assert_eq!(paused.thread, writer, "two writers run at the same time");
                WriterStep::Paused(paused)
            }
            Some(result) = self.commands.recv() => WriterStep::Ended(result),
        }
    }

    fn message_of_a_newer_leader(&self, msg_type: MessageType) -> Message {
        Message { msg_type, from: OTHER, to: self.driver.raft_id, term: self.status().term + 1, ..Message::default() }
    }

    /// Installs a snapshot with the same objects at a later index.
    fn install_snapshot(&mut self) {
        let mut message = self.message_of_a_newer_leader(MessageType::MsgSnapshot);
        let index = self.status().last_index + 10;
        let mut metadata = SnapshotMetadata { index, term: message.term, ..SnapshotMetadata::default() };
        metadata.set_conf_state(ConfState { voters: vec![self.driver.raft_id], ..ConfState::default() });
        message.mut_snapshot().set_metadata(metadata.clone());
        let mut receiver = snapshot::SnapshotReceiver::begin(&self.driver.io.dir, index).unwrap();
        let chunks = self.chunks().into_iter().map(Frame::Chunk);
        for frame in [Frame::Metadata(metadata)].into_iter().chain(chunks).chain([Frame::End]) {
            receiver.add(frame.encode()).unwrap();
        }
        let (path, state, bytes, keys) = receiver.finish().unwrap();
        let received = ReceivedSnapshot { message, path, state: Box::new(state), bytes, keys };
        self.round(Some(RaftCommand::SnapshotReceived(Box::new(received))), None);
        assert_eq!(self.status().snapshot, index, "the snapshot is installed");
    }
}

/// One run of the test.
struct SnapshotTrial {
    case: SnapshotCase,
    manager: SteppedManager,
    faults: Arc<FileFaults>,
    seed: Option<Seed>,
    steps: usize,
    tasks: u32,
    /// The expected state for each snapshot index whose file has not been checked yet.
    states: BTreeMap<u64, Vec<SnapshotChunk>>,
    /// A backup in progress that is stalled, because its client has stopped reading.
    backup: Option<SnapshotReader>,
}

impl SnapshotTrial {
    fn new(case: SnapshotCase) -> Self {
        let (faults, mut seed) = (Arc::<FileFaults>::default(), case.seed.map(Seed::new));
        faults.failing.lock().extend((case.interruption == SnapshotInterruption::Fail).then_some(case.at));
        faults.failing.lock().extend(seed.as_mut().map(|seed| 1 + usize::try_from(seed.draw() % 14).unwrap()));
        let mut manager = SteppedManager::start(temporary_dir(), StartMode::Create, &faults);
        let mut world = World::new(0);
        world.create_cluster(5);
        let cluster = Cluster { meta: Meta::default(), ..Cluster::clone(world.state.cluster().unwrap()) };
        manager.write(vec![Change::PutCluster(Box::new(cluster))]);
        let first_task = Change::CreateTask(Box::new(task(1, 1, 1)));
        manager.write(vec![Change::PutNode(Box::new(node(1))), create(service(1, "web")), first_task]);
        Self { case, manager, faults, seed, steps: 0, tasks: 1, states: BTreeMap::new(), backup: None }
    }

    /// Runs the case. Returns whether the interruption has happened.
    async fn play(mut self) -> bool {
        self.write_snapshot(2).await;
        let is_failure = self.case.interruption == SnapshotInterruption::Fail;
        let reached = if is_failure { self.faults.calls.load(Ordering::SeqCst) } else { self.steps };
        let was_interrupted = reached >= self.case.at;
        // Check that a later snapshot succeeds, and deletes any files left by the failure.
        self.case.at = 0;
        self.faults.failing.lock().clear();
        self.write_snapshot(1).await;
        let log_files = fs::read_dir(self.manager.driver.io.dir.wal()).unwrap().map(Result::unwrap);
        assert_eq!(log_files.filter(|file| file.file_name() != "reserve").count(), 1, "old log files remain");
        self.restart();
        was_interrupted
    }

    /// Writes `log_files` log files, and runs the manager until a snapshot has replaced them.
    async fn write_snapshot(&mut self, log_files: usize) {
        for _ in 0..log_files {
            self.change_state();
            self.manager.driver.io.start_new_log_file().unwrap();
        }
        let goal = self.manager.status().applied;
        self.manager.request_snapshot();
        loop {
            if self.manager.driver.snapshots.thread.is_none() {
                if self.manager.status().snapshot >= goal && !self.manager.driver.io.dir.keys().has_old_keys() {
                    return;
                }
                tokio::time::advance(SNAPSHOT_RETRY).await;
                self.change_state();
                assert!(self.manager.driver.snapshots.thread.is_some(), "the snapshot is not written again");
            }
            self.step().await;
        }
    }

    /// Runs one step of the writer. Delays and interruptions are injected just before the step.
    async fn step(&mut self) {
        let step = self.manager.next_step().await;
        self.steps += 1;
        assert!(self.steps < WRITER_STEPS_MAX, "the writer does not reach its goal");
        self.check_snapshot_files();
        self.delay().await;
        let interruption = (self.steps == self.case.at).then_some(self.case.interruption);
        match interruption {
            None | Some(SnapshotInterruption::Fail) => {}
            Some(SnapshotInterruption::Stop) => return self.stop(step).await,
            Some(SnapshotInterruption::Crash) => return self.restart(),
            Some(SnapshotInterruption::Depose) => {
                let heartbeat = self.manager.message_of_a_newer_leader(MessageType::MsgHeartbeat);
                self.manager.round(Some(RaftCommand::Step(vec![heartbeat])), None);
            }
            Some(SnapshotInterruption::Install) => {
                self.manager.install_snapshot();
                self.change_state();
                // Start a backup, which freezes the new state. The snapshot writer must not confuse
                // this frozen state with its own.
                self.backup = Some(self.manager.store().snapshot());
            }
            Some(SnapshotInterruption::ChangeKey) => self.manager.driver.set_key_sealed(&node_key(), true).unwrap(),
        }
        match step {
            WriterStep::Paused(paused) => paused.resume.send(()).unwrap(),
            WriterStep::Ended(result) => self.manager.round(Some(result), None),
        }
        self.record_state();
    }

    /// Depending on the seed, lets time pass, changes the state, or replaces the backup.
    async fn delay(&mut self) {
        let Some(choice) = self.seed.as_mut().map(|seed| seed.draw() % 4) else { return };
        match choice {
            0 => tokio::time::advance(Duration::from_secs(60)).await,
            1 => self.backup = Some(self.manager.store().snapshot()),
            _ => self.change_state(),
        }
    }

    /// Changes the newest task and adds another task.
    fn change_state(&mut self) {
        let newest = task_id(self.tasks.into());
        let if_version = self.manager.store().read().task(newest).unwrap().meta.version;
        self.tasks += 1;
        self.manager.write(vec![
            Change::SetDesired { task: newest, if_version, desired: DesiredState::Shutdown },
            Change::CreateTask(Box::new(task(self.tasks.into(), 1, self.tasks))),
        ]);
        self.record_state();
    }

    fn record_state(&mut self) {
        self.states.insert(self.manager.status().applied, self.manager.chunks());
    }

    fn check_snapshot_files(&mut self) {
        let dir = &self.manager.driver.io.dir;
        let names = fs::read_dir(dir.snap()).unwrap().map(|entry| entry.unwrap().file_name());
        for index in names.filter_map(|name| index_of(name.to_str()?)) {
            let Some(expected) = self.states.remove(&index) else { continue };
            let frames = snapshot::frames(dir, index).unwrap().map(|frame| Frame::decode(&frame.unwrap()).unwrap());
            let chunks = frames.filter_map(|frame| if let Frame::Chunk(chunk) = frame { Some(chunk) } else { None });
            assert!(chunks.eq(expected), "snapshot {index} does not contain the state at its index");
        }
    }

    /// Lets the writer finish, as a stopping manager does. Then starts the manager again.
    async fn stop(&mut self, mut step: WriterStep) {
        while let WriterStep::Paused(paused) = step {
            self.steps += 1;
            assert!(self.steps < WRITER_STEPS_MAX, "the writer does not end");
            paused.resume.send(()).unwrap();
            step = self.manager.next_step().await;
        }
        self.check_snapshot_files();
        self.restart();
    }

    /// Restarts the manager from a copy of its files. Checks that no acknowledged write is lost.
    fn restart(&mut self) {
        let (acknowledged, copy) = (self.manager.chunks(), temporary_dir());
        copy_files(self.manager.dir.path(), copy.path());
        self.manager = SteppedManager::start(copy, StartMode::Resume, &self.faults);
        assert!(self.manager.chunks() == acknowledged, "the state has changed in the restart");
        self.manager.request_snapshot();
    }
}

#[test]
fn interrupted_snapshot_loses_no_acknowledged_writes() {
    use SnapshotInterruption::{ChangeKey, Crash, Depose, Fail, Install, Stop};
    watched(|cases| {
        for (seed, interruption) in [None, Some(1)]
            .into_iter()
            .flat_map(|seed| [Fail, Stop, Crash, Depose, Install, ChangeKey].map(|interruption| (seed, interruption)))
        {
            let is_interrupted = |at: &usize| {
                let case = SnapshotCase { interruption, at: *at, seed };
                cases.send(format!("{case:?}")).unwrap();
                let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
                runtime.unwrap().block_on(async { SnapshotTrial::new(case).play().await })
            };
            let count = (1..WRITER_STEPS_MAX).take_while(is_interrupted).count();
            assert!(count >= 10, "the writer was interrupted at only {count} steps");
            println!("{interruption:?} with the seed {seed:?}: interrupted at {count} points");
        }
    });
}
