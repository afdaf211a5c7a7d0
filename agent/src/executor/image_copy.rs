//! Copies images between nodes. A node needs such a copy if the image's registry is unavailable,
//! or refuses a login that has expired.
//! The data goes through a tunnel via the leader, and the image store verifies the data.

use std::convert::Infallible;
use std::io;
use std::os::unix::net::UnixStream as BlockingStream;
use std::time::Duration;

use skep_api::tunnel::{TunnelParts, answer, outgoing, relay};
use skep_image::{Digest, ImageError, ImageStore};
use skep_image_reference::ImageReference;
use skep_proto::chain::chain;
use skep_proto::model::TaskId;
use skep_proto::pb;
use tokio::net::UnixStream;
use tokio::sync::{Mutex, mpsc};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status, Streaming};

use super::manager::ManagerLink;

/// Idle timeout: a copy fails if the leader or the other node stops sending or reading for this
/// long.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Delay before the next request if the leader is busy with too many image copies.
const BUSY_DELAY: Duration = Duration::from_secs(2);

/// Maximum number of attempts to start a copy while the leader is busy with other copies. The
/// attempts take ten minutes in total, and then the task fails.
const BUSY_ATTEMPTS_MAX: u32 = 300;

/// The reason why this node did not get an image from another node.
#[derive(Debug, thiserror::Error)]
pub(super) enum CopyError {
    #[error("none of the {asked} nodes that were asked has it")]
    Missing { asked: usize },
    #[error("{}", .0.message())]
    Manager(#[from] Status),
    #[error("receive it from {node}: {}", chain(.cause))]
    Receive { node: String, cause: ImageError },
}

impl CopyError {
    /// Returns whether to give up after this error instead of trying another node.
    fn is_final(&self) -> bool {
        match self {
            Self::Manager(status) => matches!(status.code(), Code::FailedPrecondition | Code::ResourceExhausted),
            Self::Receive { cause, .. } => matches!(cause, ImageError::NoSpace { .. } | ImageError::Disk { .. }),
            Self::Missing { .. } => false,
        }
    }
}

/// Receives images from other nodes.
#[derive(Debug)]
pub(super) struct ImageReceiver {
    images: ImageStore,
    /// Held during a copy, so that several tasks with the same image cause only one copy.
    turn: Mutex<()>,
}

impl ImageReceiver {
    pub(super) fn new(images: ImageStore) -> Self {
        Self { images, turn: Mutex::default() }
    }

    /// Fetches a task's image from other nodes, trying them one by one. `name` must contain a
    /// digest. If the registry has refused the task (`is_refused`), its service must have run the image before.
    pub(super) async fn fetch(
        &self,
        manager: &ManagerLink,
        task: TaskId,
        name: &ImageReference,
        is_refused: bool,
    ) -> Result<(), CopyError> {
        let _turn = self.turn.lock().await;
        if self.images.contains(&name.to_string()) {
            return Ok(());
        }
        let image = &pb::TaskImage { task: task.to_bytes(), digest: name.digest().unwrap_or_default().to_owned() };
        let reply = manager.ask(|mut client| async move { client.list_image_sources(image.clone()).await }).await?;
        let pb::ImageSources { sources, has_run } = reply.into_inner();
        if is_refused && !has_run {
            return Err(CopyError::Missing { asked: 0 });
        }
        let mut failure = CopyError::Missing { asked: sources.len() };
        for pb::ImageSource { node, hostname } in sources {
            let start = pb::ImageCopyStart { image: Some(image.clone()), source: node };
            match self.receive(manager, start, name, &hostname).await {
                Ok(true) => {
                    tracing::info!(task.id = %task, image = %name, node = %hostname, "another node has sent the image");
                    return Ok(());
                }
                Ok(false) => {}
                Err(error) if error.is_final() => return Err(error),
                Err(error) => {
                    tracing::warn!(task.id = %task, image = %name, %error, "the copy of an image has failed");
                    failure = error;
                }
            }
        }
        Err(failure)
    }

    /// Receives an image from another node. Returns `false` if the other node does not have the
    /// image.
    async fn receive(
        &self,
        manager: &ManagerLink,
        start: pb::ImageCopyStart,
        name: &ImageReference,
        hostname: &str,
    ) -> Result<bool, CopyError> {
        let (out, inbound) = open(manager, start).await?;
        let (mut near, far) = socket_pair().map_err(Status::from)?;
        let (images, name) = (self.images.clone(), name.clone());
        let receiving = spawn_blocking(move || images.receive_copy(&name, far));
        let relaying = async move {
            // Ignore errors. If the tunnel breaks, the receiving thread gets an early EOF and
            // reports the error.
            let _ = relay(&mut near, out, inbound).await;
            drop(near);
            std::future::pending::<Infallible>().await
        };
        let received = tokio::select! {
            received = receiving => received.map_err(|error| Status::internal(error.to_string()))?,
            never = relaying => match never {},
        };
        received.map(|image| image.is_some()).map_err(|cause| CopyError::Receive { node: hostname.to_owned(), cause })
    }
}

/// Opens a tunnel to the node that has the image. Waits while the leader is busy with too many
/// image copies.
async fn open(
    manager: &ManagerLink,
    start: pb::ImageCopyStart,
) -> Result<(mpsc::Sender<pb::TunnelPart>, Streaming<pb::TunnelPart>), Status> {
    let mut attempts = 0;
    loop {
        let mut client = manager.ask(|client| std::future::ready(Ok(client))).await?;
        let (out, parts) = outgoing(pb::TunnelPart { copy: Some(Box::new(start.clone())), ..Default::default() });
        let reply = timeout(SILENCE_MAX, client.copy_image(parts)).await;
        attempts += 1;
        match reply.map_err(|_| Status::unavailable("the manager does not answer"))? {
            Err(status) if status.code() == Code::ResourceExhausted && attempts < BUSY_ATTEMPTS_MAX => {}
            reply => return Ok((out, reply?.into_inner())),
        }
        sleep(BUSY_DELAY).await;
    }
}

/// Sends the image that the first message of a tunnel names.
pub(super) async fn send(images: ImageStore, mut inbound: Streaming<pb::TunnelPart>) -> Result<TunnelParts, Status> {
    let image = inbound.message().await?.and_then(|first| first.copy?.image).unwrap_or_default();
    let digest = Digest::parse(&image.digest).map_err(|error| Status::invalid_argument(error.to_string()))?;
    let (near, far) = socket_pair()?;
    spawn_blocking(move || {
        if let Err(error) = images.send_copy(&digest, far) {
            tracing::warn!(%digest, %error, "an image could not be sent to another node");
        }
    });
    Ok(answer(near, inbound))
}

/// Returns two connected sockets. The first is for the tunnel, and the second is for the thread of
/// the image store.
fn socket_pair() -> io::Result<(UnixStream, BlockingStream)> {
    let (near, far) = BlockingStream::pair()?;
    far.set_read_timeout(Some(SILENCE_MAX))?;
    far.set_write_timeout(Some(SILENCE_MAX))?;
    near.set_nonblocking(true)?;
    Ok((UnixStream::from_std(near)?, far))
}
