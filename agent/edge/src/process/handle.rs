//! The daemon's side: brings the processes to the wanted state, and asks them questions.
//!
//! The daemon keeps no socket and no connection. So a new daemon needs no special code to adopt an edge.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fs, io};

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::task::JoinSet;

use super::generation::EdgeGeneration;
use super::ports;
use super::wire::{EdgeCommand, StoppedTasks, WireMessage, WorkerSetup, WorkerStatus};
use crate::{AccessQuery, EdgeConfig, EdgeCounters, EdgeError, EdgeOptions, NotedRecord, OpenRequests, RouteCounts};

/// The folder of the sockets in the run directory.
const FOLDER: &str = "edge";

/// The time after which a replaced edge cuts its remaining connections, and the same after a stop.
const UPGRADE_GRACE: Duration = Duration::from_secs(3600);
const STOP_GRACE: Duration = Duration::from_secs(10);

/// The longest interval at which the open requests of a stopping task are counted.
const DRAIN_INTERVAL_MAX: Duration = Duration::from_millis(100);

/// A longer key of an upstream is cut when the edge reports a request.
const KEY_BYTES_MAX: u64 = 64 << 10;

/// The daemon's handle of the edge. Clones share their state. The edge outlives all handles.
#[derive(Clone, Debug)]
pub struct Edge {
    link: Arc<EdgeLink>,
    /// The lock also keeps changes in their order.
    applied: Arc<tokio::sync::Mutex<Option<AppliedConfig>>>,
}

#[derive(Debug)]
struct EdgeLink {
    dir: PathBuf,
    command: Vec<OsString>,
    stopped: Mutex<StoppedTasks>,
}

type WholeConfig = (Arc<EdgeConfig>, Arc<EdgeOptions>);

/// A configuration that all generations have, with its unusable parts.
type AppliedConfig = (WholeConfig, Vec<EdgeError>);

/// The generations that run, the newest first, and their listening sockets.
#[derive(Default)]
struct RunningEdges {
    generations: Vec<(EdgeGeneration, WorkerStatus)>,
    sockets: BTreeMap<SocketAddr, OwnedFd>,
}

impl Edge {
    /// Creates a handle, and starts nothing. `command` must start a process that calls
    /// [`main`](crate::main). Only [`apply`](Self::apply) needs it.
    #[must_use]
    pub fn new(run_dir: &Path, command: Vec<OsString>) -> Self {
        let link = EdgeLink { dir: run_dir.join(FOLDER), command, stopped: Mutex::default() };
        Self { link: Arc::new(link), applied: Arc::default() }
    }

    /// Puts a configuration in force. Binds its ports, and starts, adopts or replaces the process.
    /// Returns the parts that were left out, such as a port that is taken. Another call tries these
    /// ports again, and costs little if nothing has changed.
    ///
    /// # Errors
    /// If the process does not start or does not answer.
    pub async fn apply(&self, config: Arc<EdgeConfig>, options: Arc<EdgeOptions>) -> Result<Vec<EdgeError>, EdgeError> {
        let mut applied = Arc::clone(&self.applied).lock_owned().await;
        self.blocking(move |link| link.apply((config, options), &mut applied)).await
    }

    /// Gives a task no further requests, and waits for the end of its open ones. WebSockets do not
    /// count, because only the program can end them. The caller must limit the time.
    pub async fn drain_task(&self, task: &str) {
        self.link.stopped.lock().add(task);
        let mut interval = Duration::from_millis(5);
        loop {
            let task = task.to_owned();
            if self.blocking(move |link| link.stop_task(task)).await == Ok(0) {
                return;
            }
            tokio::time::sleep(interval).await;
            interval = DRAIN_INTERVAL_MAX.min(2 * interval);
        }
    }

    /// Lets later configurations name a drained task again. Restored managers can start a task that has ended.
    pub async fn forget_stop(&self, task: &str) {
        self.link.stopped.lock().remove(task);
        let command = EdgeCommand::ForgetStop(task.to_owned());
        drop(self.blocking(move |link| link.ask_newest::<()>(&command)).await);
    }

    /// Returns the open requests of a task, or `None` if the process does not answer.
    pub async fn open_requests(&self, task: &str) -> Option<OpenRequests> {
        let task = task.to_owned();
        self.blocking(move |link| link.open_requests(&task)).await.ok()
    }

    /// Returns the counters of the newest process, or `None` if no edge runs.
    ///
    /// # Errors
    /// If the process does not answer.
    pub async fn counters(&self) -> Result<Option<EdgeCounters>, EdgeError> {
        self.blocking(|link| link.ask_newest(&EdgeCommand::Counters)).await
    }

    /// Returns the counts of the newest process for all routes, by their upstreams.
    ///
    /// # Errors
    /// If the process does not answer.
    pub async fn route_counts(&self) -> Result<BTreeMap<String, RouteCounts>, EdgeError> {
        Ok(self.blocking(|link| link.ask_newest(&EdgeCommand::RouteCounts)).await?.unwrap_or_default())
    }

    /// Returns the time since the last request of each upstream that has had one. It is zero for an open request.
    ///
    /// # Errors
    /// If a process does not answer.
    pub async fn idle_times(&self) -> Result<BTreeMap<String, Duration>, EdgeError> {
        self.blocking(EdgeLink::idle_times).await
    }

    /// Waits until one of these upstreams has a request, and returns its key. Returns `None` if a process ends, or
    /// at the next call. The upstreams must be in force.
    pub async fn until_visited(&self, keys: Vec<String>) -> Option<String> {
        let mut readers = JoinSet::new();
        for socket in self.blocking(move |link| link.watch_visits(keys)).await.ok()? {
            let socket = tokio::net::UnixStream::from_std(socket.into()).ok()?;
            readers.spawn(async move { BufReader::new(socket.take(KEY_BYTES_MAX)).lines().next_line().await });
        }
        readers.join_next().await?.ok()?.ok()?
    }

    /// Returns recent requests, the oldest first.
    ///
    /// # Errors
    /// If the process does not answer.
    pub async fn noted_log(&self, query: AccessQuery) -> Result<Vec<NotedRecord>, EdgeError> {
        self.blocking(move |link| link.access_log(query)).await
    }

    /// Returns the requests that hang, each with the time at which its task got it, and without its service.
    ///
    /// # Errors
    /// If the process does not answer.
    pub async fn hanging_requests(&self) -> Result<Vec<NotedRecord>, EdgeError> {
        Ok(self.blocking(|link| link.ask_newest(&EdgeCommand::Hanging)).await?.unwrap_or_default())
    }

    /// Removes the failed and slow requests from all processes, and returns them by service, with the number of
    /// further ones.
    pub async fn take_failed_requests(&self) -> BTreeMap<String, (Vec<NotedRecord>, u64)> {
        let take = |link: &EdgeLink| {
            let mut all = BTreeMap::<String, (Vec<NotedRecord>, u64)>::new();
            for generation in EdgeGeneration::list(&link.dir)? {
                let own: Option<BTreeMap<String, (Vec<NotedRecord>, u64)>> =
                    generation.ask(&EdgeCommand::TakeFailed).unwrap_or_default();
                for (service, (records, lost)) in own.unwrap_or_default() {
                    let known = all.entry(service).or_default();
                    known.0.extend(records);
                    known.1 += lost;
                }
            }
            Ok(all)
        };
        self.blocking(take).await.unwrap_or_default()
    }

    /// Frees the ports. The edge ends after its open requests, or after ten seconds.
    pub async fn stop(&self) {
        let mut applied = Arc::clone(&self.applied).lock_owned().await;
        let stop = move |link: &EdgeLink| {
            *applied = None;
            retire_all(&link.dir, STOP_GRACE);
            Ok(())
        };
        let _ = self.blocking(stop).await;
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&EdgeLink) -> io::Result<T> + Send + 'static,
    ) -> Result<T, EdgeError> {
        let link = Arc::clone(&self.link);
        Ok(tokio::task::spawn_blocking(move || work(&link)).await.map_err(io::Error::other)??)
    }
}

/// Ends all edges of a run directory at once.
pub fn kill(run_dir: &Path) {
    let dir = run_dir.join(FOLDER);
    retire_all(&dir, Duration::ZERO);
    let _ = fs::remove_dir_all(dir);
}

/// Does the same as [`kill`], but first gives the open requests ten seconds.
pub fn halt(run_dir: &Path) {
    let dir = run_dir.join(FOLDER);
    retire_all(&dir, STOP_GRACE);
    let begun = std::time::Instant::now();
    let runs = |it: &EdgeGeneration| it.ask::<EdgeCounters>(&EdgeCommand::Counters).is_ok_and(|it| it.is_some());
    while begun.elapsed() < STOP_GRACE && EdgeGeneration::list(&dir).unwrap_or_default().iter().any(runs) {
        std::thread::sleep(DRAIN_INTERVAL_MAX);
    }
    kill(run_dir);
}

fn retire_all(dir: &Path, grace: Duration) {
    for generation in EdgeGeneration::list(dir).unwrap_or_default() {
        match generation.ask::<()>(&EdgeCommand::Retire(grace)) {
            Ok(Some(())) => {}
            Ok(None) => generation.forget(),
            // Without the folder, each watcher kills its proxy.
            Err(_) => drop(fs::remove_dir_all(dir)),
        }
    }
}

impl EdgeLink {
    fn apply(&self, whole: WholeConfig, applied: &mut Option<AppliedConfig>) -> io::Result<Vec<EdgeError>> {
        let (config, options) = whole.clone();
        let RunningEdges { generations, sockets: mut held } = self.survey()?;
        let binary = self.binary()?;
        let mut problems = Vec::new();
        let mut listen = BTreeMap::new();
        let mut sockets = Vec::new();
        for (role, address) in &config.listen {
            match held.remove(address).map_or_else(|| ports::listen(*address), Ok) {
                Ok(socket) => {
                    listen.insert(*role, *address);
                    sockets.push(socket);
                }
                Err(problem) => problems.push(problem),
            }
        }
        let current = generations.first().filter(|(_, it)| it.binary == binary && !it.is_retired && !it.is_orphan);
        if let Some((known, unusable)) = applied
            && current.is_some_and(|(_, status)| status.listen == listen)
            && *known == whole
        {
            return Ok([problems, unusable.clone()].concat());
        }
        *applied = None;
        let older = &generations[usize::from(current.is_some())..];
        let newest = current.map_or_else(|| EdgeGeneration::start(&self.dir, &self.command), |it| Ok(it.0.clone()));
        // The new socket exists before this list is read, so `drain_task` cannot miss the new proxy.
        let stopped = self.stopped.lock().clone();
        let setup = WorkerSetup { config, options, binary, listen, stopped };
        let command = WireMessage::new(&EdgeCommand::Apply(setup), sockets)?;
        let reply =
            newest.and_then(|it| it.call(&command)?.ok_or_else(|| io::Error::other("its process ended at the start")));
        // If the new binary does not work, the old edge stays in service.
        for (generation, _) in older {
            generation.call(&command)?;
            if reply.is_ok() {
                generation.ask::<()>(&EdgeCommand::Retire(UPGRADE_GRACE))?;
            }
        }
        let (_, unusable) = applied.insert((whole, reply?.value()?));
        Ok([problems, unusable.clone()].concat())
    }

    fn survey(&self) -> io::Result<RunningEdges> {
        let mut running = RunningEdges::default();
        for generation in EdgeGeneration::list(&self.dir)? {
            let Some(reply) = generation.call(&WireMessage::new(&EdgeCommand::Status, Vec::new())?)? else {
                generation.forget();
                continue;
            };
            let status: WorkerStatus = reply.value()?;
            running.sockets.extend(status.listen.values().copied().zip(reply.sockets()?));
            running.generations.push((generation, status));
        }
        Ok(running)
    }

    /// Identifies the program. A file cannot change while it runs, and its inode is not used again.
    fn binary(&self) -> io::Result<String> {
        let file = fs::metadata(self.command.first().ok_or(io::ErrorKind::InvalidInput)?)?;
        Ok(format!("{}:{}", file.dev(), file.ino()))
    }

    fn open_requests(&self, task: &str) -> io::Result<OpenRequests> {
        let command = EdgeCommand::OpenRequests(task.to_owned());
        let ask = |edge: &EdgeGeneration| edge.ask::<OpenRequests>(&command).map(Option::unwrap_or_default);
        EdgeGeneration::list(&self.dir)?.iter().map(ask).sum()
    }

    fn stop_task(&self, task: String) -> io::Result<usize> {
        let command = EdgeCommand::StopTask(task);
        EdgeGeneration::list(&self.dir)?.iter().map(|it| Ok(it.ask::<usize>(&command)?.unwrap_or(0))).sum()
    }

    fn ask_newest<T: DeserializeOwned>(&self, command: &EdgeCommand) -> io::Result<Option<T>> {
        EdgeGeneration::list(&self.dir)?.iter().find_map(|it| it.ask(command).transpose()).transpose()
    }

    fn idle_times(&self) -> io::Result<BTreeMap<String, Duration>> {
        let mut all = BTreeMap::new();
        for generation in EdgeGeneration::list(&self.dir)? {
            let own: BTreeMap<String, Duration> = generation.ask(&EdgeCommand::IdleTimes)?.unwrap_or_default();
            for (key, time) in own {
                let known = all.entry(key).or_insert(time);
                *known = time.min(*known);
            }
        }
        Ok(all)
    }

    fn watch_visits(&self, keys: Vec<String>) -> io::Result<Vec<OwnedFd>> {
        let command = WireMessage::new(&EdgeCommand::WatchVisits(keys), Vec::new())?;
        let generations = EdgeGeneration::list(&self.dir)?;
        Ok(generations.iter().filter_map(|it| it.call(&command).ok()??.sockets().ok()?.pop()).collect())
    }

    fn access_log(&self, query: AccessQuery) -> io::Result<Vec<NotedRecord>> {
        let tail = query.tail.unwrap_or(usize::MAX);
        let command = EdgeCommand::AccessLog(query, SystemTime::now());
        let mut records = Vec::new();
        for generation in EdgeGeneration::list(&self.dir)? {
            records.extend(generation.ask::<Vec<NotedRecord>>(&command)?.unwrap_or_default());
        }
        records.sort_by_key(|it| it.record.time);
        Ok(records.split_off(records.len().saturating_sub(tail)))
    }
}
