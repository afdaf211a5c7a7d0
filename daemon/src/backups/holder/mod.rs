//! The target `nodes`: this node keeps repositories for others, and reaches those that others keep.
//!
//! - **Owns** the folder `DATA/backups`, which has the layout of a folder target. A holder gets no key.
//! - **Connections.** As for images, the client listens until the holder has connected. So no port stays
//!   open, and the leader permits each connection, for one repository and a limited time.
//!   The calls to a standby take the same way.
//! - **Invariants.** A holder leaves a part of its disk free. It deletes snapshots only when the next
//!   holder lists all their objects.
//! - **Crash and leader change.** The client repeats its call on a new connection. Objects are atomic.
//!
//! Read next: `client.rs`, `server.rs`, and `handover.rs` for a change of the holder.

mod client;
mod handover;
mod server;

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use skep_agent::AgentView;
use skep_agent::executor::Sessions;
use skep_agent::identity::Identity;
use skep_backup::FolderStorage;
use skep_proto::pb::BackupTarget;
use skep_proto::pb::backup_holders_client::BackupHoldersClient;
use tokio::sync::{Mutex, RwLock, Semaphore, watch};
use tonic::Status;
use tonic::transport::Channel;

pub(super) use self::client::HeldStorage;
pub(super) use self::server::measure_disk;
use super::HeldStandbys;

/// The folder of the repositories in the data directory.
const HELD_DIR: &str = "backups";

/// A client uses a connection for new calls for this long. The holder allows twice this time.
const LINK_AGE_MAX: Duration = Duration::from_secs(40);

/// An attempt fails if the connection is not open after this time.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(5);

/// A larger message ends its connection. Most objects have 8 MiB.
const MESSAGE_BYTES_MAX: u32 = 256 << 20;

/// The part of this node in the target `nodes`.
#[derive(Debug)]
pub(crate) struct Holder {
    dir: PathBuf,
    view: watch::Receiver<AgentView>,
    sessions: Sessions,
    /// Held while this node listens, so that each connection can use the first port.
    port: Mutex<()>,
    /// Keeps calls away from a repository that is being deleted.
    removal: RwLock<()>,
    links: Semaphore,
    pub(super) standbys: Arc<HeldStandbys>,
}

impl Holder {
    pub(crate) fn new(
        data_dir: &Path,
        view: watch::Receiver<AgentView>,
        sessions: Sessions,
        standbys: HeldStandbys,
    ) -> Arc<Self> {
        Arc::new(Self {
            dir: data_dir.join(HELD_DIR),
            view,
            sessions,
            port: Mutex::default(),
            removal: RwLock::default(),
            links: Semaphore::new(server::LINKS_MAX),
            standbys: Arc::new(standbys),
        })
    }

    /// Returns whether this machine keeps repositories of volumes for the swarm with this prefix.
    pub(crate) fn has_volumes(data_dir: &Path, prefix: String) -> bool {
        let volumes = BackupTarget { prefix, ..Default::default() }.repository_path("");
        data_dir.join(HELD_DIR).join(volumes).read_dir().is_ok_and(|mut all| all.next().is_some())
    }

    fn folder(&self) -> FolderStorage {
        FolderStorage::unmarked(self.dir.clone())
    }

    fn identity(&self) -> Arc<Identity> {
        Arc::clone(&self.view.borrow().identity)
    }

    fn leader(&self) -> Result<BackupHoldersClient<Channel>, Status> {
        let channel = self.sessions.borrow().1.clone();
        channel
            .map(BackupHoldersClient::new)
            .ok_or_else(|| Status::unavailable("this node has no contact with a leader"))
    }
}

fn send(stream: &mut impl Write, message: &impl Message) -> io::Result<()> {
    let mut bytes = u32::try_from(message.encoded_len()).map_err(io::Error::other)?.to_be_bytes().to_vec();
    message.encode(&mut bytes)?;
    stream.write_all(&bytes)?;
    stream.flush()
}

fn receive<M: Message + Default>(stream: &mut impl Read) -> io::Result<M> {
    let mut head = [0; 4];
    stream.read_exact(&mut head)?;
    let length = Some(u32::from_be_bytes(head)).filter(|length| *length <= MESSAGE_BYTES_MAX);
    let mut bytes = vec![0; length.ok_or(io::ErrorKind::FileTooLarge)? as usize];
    stream.read_exact(&mut bytes)?;
    Ok(M::decode(bytes::Bytes::from(bytes))?)
}
