//! One node's work in the phases `Checking` and `Copying` of a move, on a thread of its own.
//!
//! The source connects and sends a `VolumeOffer`. The target checks the offer, and answers with
//! [`AGREED`]. The phase `Checking` ends here, so the usual obstacles are found while the users still
//! run. In the phase `Copying`, the source then sends the tree of each volume, and [`AGREED`] if no
//! container has used the volumes meanwhile. It sends no tree if the target has answered with [`HAS_FILES`].
//!
//! A job that fails keeps its connection open until it is cancelled. So the managers hear the cause,
//! and not the other node's complaint about a lost connection.
#![expect(clippy::disallowed_methods, reason = "driver: waits for the other node")]

use std::io::{self, BufWriter, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use prost::Message;
use skep_engine::container::{ContainerState, Containers};
use skep_engine::volume::{VolumeError, Volumes};
use skep_proto::chain::chain;
use skep_proto::model::{MovePhase, NodeId, VolumeMove};
use skep_proto::pb;
use skep_runtime::files::{FilesError, TransferMeter, measure_tree, receive_tree, send_tree};
use tokio::sync::Notify;

use crate::executor::peer;
use crate::identity::Identity;

const AGREED: [u8; 1] = [1];
/// The target will take the files from the standby of the offer.
const HAS_FILES: [u8; 1] = [2];

/// A copy fails if the other node neither sends nor reads for this long.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Time for one attempt to connect, and for each step of a stranger's handshake.
const CONNECT_MAX: Duration = Duration::from_secs(5);

/// The move fails after this many attempts to connect.
const CONNECTS_MAX: u32 = 3;

/// How often the target looks for a new connection, and for its cancellation.
const ACCEPT_EVERY: Duration = Duration::from_millis(5);

/// Maximum size of an offer. A larger one fails the move.
const OFFER_BYTES_MAX: u32 = 16 << 20;

/// Small files are collected in a buffer of this size, so that they share TLS records.
const WRITE_BYTES: usize = 64 << 10;

/// Stack size of the thread. The copy calls itself for each level of directories, up to 512 times.
const STACK_BYTES: usize = 16 << 20;

#[derive(Debug, thiserror::Error)]
pub(super) enum JobError {
    #[error(transparent)]
    Volume(#[from] VolumeError),
    #[error("copy volume {volume}")]
    Files { volume: String, source: FilesError },
    #[error("copy volume {volume}: container {container} uses it; stop that container first")]
    InUse { volume: String, container: String },
    #[error("store {} MB: only {} MB of the disk are free", .needed / 1_000_000, .free / 1_000_000)]
    NoRoom { needed: u64, free: u64 },
    #[error("connect to {address}; a firewall may block this TCP port")]
    Connect { address: SocketAddr, source: io::Error },
    #[error("take the files of the standby")]
    Standby(#[source] io::Error),
    #[error("exchange data with the other node")]
    Peer(#[from] io::Error),
}

/// The standbys of a node, as far as moves use them. All calls block.
pub trait MoveShortcut: std::fmt::Debug + Send + Sync {
    /// Returns whether these volumes of this node have a current standby on `target`.
    fn has_standby(&self, names: &[String], target: NodeId) -> bool;
    /// Sends that standby the last changes, and describes it. No container may use the volumes.
    fn complete_standby(&self, names: &[String], target: NodeId) -> Option<pb::StandbyOrder>;
    /// Returns whether this node has that standby, and it is whole.
    fn can_take_standby(&self, offer: &pb::StandbyOrder, source: NodeId) -> bool;
    /// Moves its files to these paths.
    ///
    /// # Errors
    /// If it is no longer whole, or a rename fails.
    fn take_standby(&self, offer: &pb::StandbyOrder, source: NodeId, roots: &[PathBuf]) -> io::Result<()>;
}

/// The input of a job.
#[derive(Debug)]
pub(super) struct JobOrder {
    pub(super) state: VolumeMove,
    pub(super) target_address: IpAddr,
    pub(super) own: Arc<Identity>,
    pub(super) volumes: Volumes,
    pub(super) containers: Containers,
    pub(super) shortcut: Option<Arc<dyn MoveShortcut>>,
}

/// The state that a job shares with its thread.
#[derive(Debug, Default)]
struct JobProgress {
    meter: TransferMeter,
    total_bytes: OnceLock<u64>,
    /// Whether the job is cancelled, and its connection.
    link: Mutex<(bool, Option<TcpStream>)>,
    /// Set when the thread has nothing left to do.
    outcome: OnceLock<Result<(), String>>,
}

/// A running or ended job. Dropping it cancels the job.
#[derive(Debug)]
pub(super) struct CopyJob {
    progress: Arc<JobProgress>,
    port: u16,
}

impl CopyJob {
    /// Starts a job. It notifies `ended` at its end.
    pub(super) fn start(order: JobOrder, ended: Arc<Notify>) -> Self {
        let mut job = Self { progress: Arc::default(), port: 0 };
        if let Err(error) = job.spawn(order, ended) {
            job.progress.outcome.get_or_init(|| Err(format!("failed to begin the copy: {error}")));
        }
        job
    }

    fn spawn(&mut self, order: JobOrder, ended: Arc<Notify>) -> io::Result<()> {
        let is_target = order.state.target == order.own.node;
        let listener = is_target.then(|| peer::listen(order.target_address)).transpose()?;
        if let Some(listener) = &listener {
            self.port = listener.local_addr()?.port();
        }
        let progress = Arc::clone(&self.progress);
        let work = move || {
            let result = match listener {
                Some(listener) => order.receive(listener, &progress),
                None => order.send(&progress),
            };
            progress.outcome.get_or_init(|| result.map_err(|error| format!("failed to {}", chain(&error))));
            ended.notify_one();
        };
        thread::Builder::new().name("volume-move".to_owned()).stack_size(STACK_BYTES).spawn(work).map(drop)
    }

    /// Asks the thread to end soon.
    pub(super) fn cancel(&self) {
        self.progress.meter.cancel();
        let mut link = self.progress.link.lock();
        link.0 = true;
        if let Some(socket) = link.1.take() {
            // This fails only if the connection is already closed.
            let _ = socket.shutdown(Shutdown::Both);
        }
    }

    pub(super) fn has_ended(&self) -> bool {
        self.progress.outcome.get().is_some()
    }

    /// Returns the progress, without the id and the phase.
    pub(super) fn report(&self) -> pb::VolumeMoveReport {
        let JobProgress { meter, total_bytes, outcome, .. } = &*self.progress;
        let outcome = outcome.get().cloned();
        pb::VolumeMoveReport {
            is_done: matches!(outcome, Some(Ok(()))),
            error: outcome.and_then(Result::err).unwrap_or_default(),
            port: self.port.into(),
            total_bytes: total_bytes.get().copied().unwrap_or(0),
            done_bytes: meter.bytes(),
            steps: meter.steps(),
            ..Default::default()
        }
    }
}

impl Drop for CopyJob {
    fn drop(&mut self) {
        self.cancel();
    }
}

impl JobProgress {
    fn check_cancelled(&self) -> io::Result<()> {
        if self.link.lock().0 { Err(io::Error::other("the move was cancelled")) } else { Ok(()) }
    }

    /// Prepares a new connection, and lets a cancellation close it.
    fn adopt(&self, socket: &TcpStream, timeout: Duration) -> io::Result<()> {
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(timeout))?;
        socket.set_write_timeout(Some(timeout))?;
        self.link.lock().1 = Some(socket.try_clone()?);
        self.check_cancelled()
    }
}

impl JobOrder {
    fn is_copy(&self) -> bool {
        self.state.phase == MovePhase::Copying
    }

    fn send(&self, progress: &JobProgress) -> Result<(), JobError> {
        let began = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let offer = self.offer(&progress.meter)?.encode_to_vec();
        let address = SocketAddr::new(self.target_address, self.state.port);
        let socket = connect(address, progress).map_err(|source| JobError::Connect { address, source })?;
        let mut out =
            BufWriter::with_capacity(WRITE_BYTES, peer::secure_as_source(socket, &self.own, self.state.target)?);
        out.write_all(&u32::try_from(offer.len()).unwrap_or(u32::MAX).to_le_bytes())?;
        out.write_all(&offer)?;
        out.flush()?;
        let mut answer = [0];
        out.get_mut().read_exact(&mut answer)?;
        if !self.is_copy() {
            return Ok(());
        }
        if answer != HAS_FILES {
            for name in &self.state.volumes {
                send_tree(&self.volumes.get(name)?.path, &mut out, &progress.meter).map_err(files_error(name))?;
            }
        }
        // A container may have mounted a volume just before it was marked, and started later.
        self.state.volumes.iter().try_for_each(|name| self.check_unused(name, Some(began)))?;
        out.write_all(&AGREED)?;
        Ok(out.flush()?)
    }

    /// Checks the volumes. Measures them before the copy, and marks them for the copy.
    fn offer(&self, meter: &TransferMeter) -> Result<pb::VolumeOffer, JobError> {
        let phase = pb::VolumeMovePhase::from(self.state.phase).into();
        let mut offer = pb::VolumeOffer { id: self.state.id.to_bytes(), phase, ..Default::default() };
        let (names, target) = (&self.state.volumes, self.state.target);
        let shortcut = self.shortcut.as_ref().filter(|it| it.has_standby(names, target));
        for name in names {
            offer.records.push(self.volumes.record_to_send(name, &self.own.node.to_string())?);
            if self.is_copy() {
                self.volumes.mark_leaving(name, &self.state.id.to_string())?;
            }
            self.check_unused(name, None)?;
        }
        offer.standby = shortcut.filter(|_| self.is_copy()).and_then(|it| it.complete_standby(names, target));
        let is_unmeasured =
            if self.is_copy() { shortcut.is_some() && offer.standby.is_none() } else { shortcut.is_none() };
        if is_unmeasured {
            for name in names {
                offer.total_bytes += measure_tree(&self.volumes.get(name)?.path, meter).map_err(files_error(name))?;
            }
        }
        Ok(offer)
    }

    /// Refuses a volume that a container uses, or has begun to use after the Unix time `since`.
    /// Before the copy, tasks do not count, because the managers stop them.
    fn check_unused(&self, name: &str, since: Option<Duration>) -> Result<(), JobError> {
        let users = self.volumes.get(name)?.users;
        let mut users = users.iter().filter_map(|id| self.containers.get(id).ok());
        let found = users.find(|user| {
            let runs =
                matches!(user.state, ContainerState::Running | ContainerState::Paused | ContainerState::Restarting);
            let has_run = since.is_some_and(|since| u128::from(user.started_ns) > since.as_nanos());
            (runs || has_run) && (self.is_copy() || !super::orders::is_task(user))
        });
        found.map_or(Ok(()), |user| Err(JobError::InUse { volume: name.to_owned(), container: user.name }))
    }

    fn receive(&self, listener: TcpListener, progress: &JobProgress) -> Result<(), JobError> {
        let (names, id, machine) = (&self.state.volumes, self.state.id.to_string(), self.own.node.to_string());
        // The previous daemon may have reported this copy, so it must not be written again.
        if self.is_copy() && names.iter().all(|name| self.volumes.has_arrived(name, &id)) {
            return Ok(());
        }
        let (mut stream, offer) = self.accept(&listener, progress)?;
        drop(listener);
        let mut roots = Vec::new();
        for (name, record) in names.iter().zip(&offer.records) {
            self.volumes.check_arrival(name, record, &machine)?;
            roots.extend(self.is_copy().then(|| self.volumes.begin_arrival(name, record, &machine, &id)).transpose()?);
        }
        let (needed, free) = (*progress.total_bytes.get_or_init(|| offer.total_bytes), self.volumes.room_bytes()?);
        if needed > free {
            return Err(JobError::NoRoom { needed, free });
        }
        let offered =
            self.shortcut.as_ref().zip(offer.standby.as_ref()).filter(|(_, it)| it.volumes.len() == roots.len());
        let standby = offered.filter(|(own, offer)| self.is_copy() && own.can_take_standby(offer, self.state.source));
        stream.write_all(if standby.is_some() { &HAS_FILES } else { &AGREED })?;
        stream.flush()?;
        if !self.is_copy() {
            return Ok(());
        }
        let mut trees = Vec::new();
        if standby.is_none() {
            for (name, root) in names.iter().zip(&roots) {
                trees.push(receive_tree(root, &mut stream, &progress.meter).map_err(files_error(name))?);
            }
        }
        stream.read_exact(&mut [0])?;
        // Until here, the source may die, and the standby is then the newest copy.
        standby
            .map_or(Ok(()), |(own, offer)| own.take_standby(offer, self.state.source, &roots))
            .map_err(JobError::Standby)?;
        for (name, tree) in names.iter().zip(trees) {
            tree.verify(&progress.meter).map_err(files_error(name))?;
        }
        for (name, record) in names.iter().zip(&offer.records) {
            self.volumes.complete_arrival(name, record)?;
        }
        Ok(())
    }

    /// Waits for the source, and returns its connection and its offer. Closes all other connections.
    fn accept(
        &self,
        listener: &TcpListener,
        progress: &JobProgress,
    ) -> io::Result<(impl Read + Write + use<>, pb::VolumeOffer)> {
        loop {
            progress.check_cancelled()?;
            let Ok((socket, address)) = listener.accept() else {
                thread::sleep(ACCEPT_EVERY);
                continue;
            };
            let greeted = progress.adopt(&socket, CONNECT_MAX).and_then(|()| {
                let mut stream = peer::secure_as_target(socket.try_clone()?, &self.own, self.state.source)?;
                progress.adopt(&socket, SILENCE_MAX)?;
                self.read_offer(&mut stream).map(|offer| (stream, offer))
            });
            match greeted {
                Ok(greeted) => return Ok(greeted),
                Err(error) => tracing::debug!(%address, %error, "a connection does not belong to the move of a volume"),
            }
            progress.link.lock().1 = None;
        }
    }

    fn read_offer(&self, stream: &mut impl Read) -> io::Result<pb::VolumeOffer> {
        let (mut length, mut bytes) = ([0; 4], Vec::new());
        stream.read_exact(&mut length)?;
        stream.take(u32::from_le_bytes(length).min(OFFER_BYTES_MAX).into()).read_to_end(&mut bytes)?;
        let offer = pb::VolumeOffer::decode(&bytes[..]).map_err(io::Error::other)?;
        let is_expected = offer.id == self.state.id.to_bytes()
            && offer.phase() == self.state.phase.into()
            && offer.records.len() == self.state.volumes.len();
        if is_expected { Ok(offer) } else { Err(io::Error::other("it offers another move")) }
    }
}

fn connect(address: SocketAddr, progress: &JobProgress) -> io::Result<TcpStream> {
    let mut connected = TcpStream::connect_timeout(&address, CONNECT_MAX);
    for _ in 1..CONNECTS_MAX {
        if connected.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::TimedOut) {
            progress.check_cancelled()?;
            connected = TcpStream::connect_timeout(&address, CONNECT_MAX);
        }
    }
    connected.and_then(|socket| progress.adopt(&socket, SILENCE_MAX).map(|()| socket))
}

fn files_error(volume: &str) -> impl FnOnce(FilesError) -> JobError + '_ {
    move |source| JobError::Files { volume: volume.to_owned(), source }
}
