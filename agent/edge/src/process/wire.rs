//! The messages between the daemon, the proxy and its watcher.
//!
//! A message is one byte with descriptors. The first descriptor is a memory file with JSON. So a
//! message of any size arrives whole or not at all, even if its sender freezes. A daemon also talks
//! to edges of other versions, so the messages keep their form.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut, Write};
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustix::fs::{MemfdFlags, fstat, memfd_create};
use rustix::io::retry_on_intr;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::{AccessQuery, EdgeConfig, EdgeOptions, PortRole};

const DESCRIPTORS_MAX: usize = 8;

/// A larger text is refused.
const TEXT_BYTES_MAX: usize = 512 << 20;

/// So many stopped tasks are remembered. Older ones have long left the configuration.
const STOPPED_MAX: usize = 512;

#[derive(Serialize, Deserialize)]
pub(super) enum EdgeCommand {
    /// The reply is a [`WorkerStatus`] with the listening sockets.
    Status,
    /// Comes with the listening sockets. The reply is a list of `EdgeError`.
    Apply(WorkerSetup),
    /// The reply is the number of open requests of this task.
    StopTask(String),
    /// Lets later configurations name a stopped task again.
    ForgetStop(String),
    /// The reply is the `OpenRequests` of this task.
    OpenRequests(String),
    Counters,
    /// The reply has the `RouteCounts` of each route.
    RouteCounts,
    /// The reply has the time since the last request of each upstream.
    IdleTimes,
    /// The reply has a socket. It gets a line with the key of each of these upstreams that has a request. The
    /// next such command closes it.
    WatchVisits(Vec<String>),
    /// Asks for the records before a time.
    AccessLog(AccessQuery, SystemTime),
    /// The reply has a `NotedRecord` for each request that hangs.
    Hanging,
    /// The reply has the failed and slow requests of each service since the last such command.
    TakeFailed,
    /// Closes the listening sockets. The proxy ends with its last connection, or after this time.
    Retire(Duration),
}

#[derive(Serialize, Deserialize)]
pub(super) struct WorkerSetup {
    pub(super) config: Arc<EdgeConfig>,
    #[serde(default)]
    pub(super) options: Arc<EdgeOptions>,
    /// Identifies the file from which the process was started.
    pub(super) binary: String,
    /// Describes the sockets of the message, in their order.
    pub(super) listen: BTreeMap<PortRole, SocketAddr>,
    pub(super) stopped: StoppedTasks,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct WorkerStatus {
    pub(super) binary: String,
    pub(super) listen: BTreeMap<PortRole, SocketAddr>,
    pub(super) is_retired: bool,
    pub(super) is_orphan: bool,
}

/// The ids of tasks that get no requests, even if a configuration names them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct StoppedTasks(pub(super) Vec<String>);

impl StoppedTasks {
    /// Returns whether the id is new.
    pub(super) fn add(&mut self, id: &str) -> bool {
        if self.0.iter().any(|known| known == id) {
            return false;
        }
        if self.0.len() >= STOPPED_MAX {
            self.0.remove(0);
        }
        self.0.push(id.to_owned());
        true
    }

    /// Returns whether the id was known.
    pub(super) fn remove(&mut self, id: &str) -> bool {
        self.0.iter().position(|known| known == id).map(|index| self.0.remove(index)).is_some()
    }
}

/// The descriptors of a message.
#[derive(Default)]
pub(super) struct WireMessage(Vec<OwnedFd>);

impl WireMessage {
    pub(super) fn new(value: &impl Serialize, sockets: Vec<OwnedFd>) -> io::Result<Self> {
        let mut file = File::from(memfd_create("edge", MemfdFlags::CLOEXEC)?);
        file.write_all(&serde_json::to_vec(value)?)?;
        Ok(Self(std::iter::once(file.into()).chain(sockets).collect()))
    }

    pub(super) fn value<T: DeserializeOwned>(&self) -> io::Result<T> {
        let file = File::from(self.0.first().ok_or(io::ErrorKind::InvalidData)?.try_clone()?);
        let size = usize::try_from(fstat(&file)?.st_size).ok().filter(|size| *size <= TEXT_BYTES_MAX);
        let mut text = vec![0; size.ok_or(io::ErrorKind::FileTooLarge)?];
        file.read_exact_at(&mut text, 0)?;
        Ok(serde_json::from_slice(&text)?)
    }

    pub(super) fn sockets(&self) -> io::Result<Vec<OwnedFd>> {
        self.0.iter().skip(1).map(OwnedFd::try_clone).collect()
    }

    /// Sends the message. Only the watcher reads the byte `kind`.
    pub(super) fn send(&self, stream: &UnixStream, kind: u8) -> io::Result<()> {
        let descriptors: Vec<_> = self.0.iter().map(AsFd::as_fd).collect();
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
        let mut attached = SendAncillaryBuffer::new(&mut space);
        attached.push(SendAncillaryMessage::ScmRights(&descriptors));
        retry_on_intr(|| sendmsg(stream, &[IoSlice::new(&[kind])], &mut attached, SendFlags::NOSIGNAL))?;
        Ok(())
    }

    pub(super) fn receive(stream: &UnixStream) -> io::Result<(u8, Self)> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
        let mut attached = RecvAncillaryBuffer::new(&mut space);
        let mut kind = [0];
        let mut parts = [IoSliceMut::new(&mut kind)];
        if retry_on_intr(|| recvmsg(stream, &mut parts, &mut attached, RecvFlags::CMSG_CLOEXEC))?.bytes == 0 {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        let mut descriptors = Vec::new();
        for message in attached.drain() {
            if let RecvAncillaryMessage::ScmRights(rights) = message {
                descriptors.extend(rights);
            }
        }
        Ok((kind[0], Self(descriptors)))
    }
}
