//! Does this node's part in storing the images of the cluster, and gets such images for its tasks.
//!
//! - **Input and output.** The leader calls the node to find a name, export an image, keep blobs, or send
//!   them to another node.
//! - **Owns** no state. The blobs are in the image crate's blob store.
//! - **Connections.** As in a move of a volume, the receiver listens until the sender has connected.
//!   So no port stays open, and the leader permits each copy.
//! - **Invariants.** A receiver verifies every blob. The node removes blobs only after it has read the
//!   complete list of those that it must keep.
//! - **Leader change and crash.** Open orders fail, and the leader repeats them. Complete blobs stay.
//!
//! Read next: [`orders`] for these calls, [`receive`] for the copy, and [`sweep`] for the removal.

mod orders;
mod receive;
mod sweep;

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use skep_image::blobs::PartsError;
use skep_image::registry::SearchError;
use skep_image::{ImageError, ImageStore, InvalidDigest};
use tokio::sync::{Mutex, Semaphore, watch};
use tonic::Status;

use crate::AgentView;
use crate::identity::Identity;

/// Maximum number of nodes to which this node sends at the same time. Further nodes wait.
const SENDS_MAX: usize = 16;

/// A copy fails if the other node neither sends nor reads for this long.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// A copy fails if its connection is not open after this time.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(5);

/// Exchanges images with the other nodes.
#[derive(Debug)]
pub struct ImageExchange {
    images: ImageStore,
    /// Has the current certificate.
    view: OnceLock<watch::Receiver<AgentView>>,
    /// Held while this node listens, so that each copy can use the first port.
    port: Mutex<()>,
    /// Held while a task gets its image, so that several tasks cause only one copy.
    installing: Mutex<()>,
    sends: Arc<Semaphore>,
}

/// The reason why an order or a copy has failed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "each variant has its sentence")]
pub enum ExchangeError {
    #[error("{}", .0.message().trim_start_matches("failed to "))]
    Manager(Status),
    #[error("connect to {address} (the firewall must allow this TCP port between the nodes)")]
    Connect { address: String, source: io::Error },
    #[error("find a node with the image ({0}); if its nodes are lost, push it again, or build and deploy it")]
    NoHolder(String),
    #[error("use the connection between the nodes")]
    Connection(#[from] io::Error),
    #[error(transparent)]
    Image(#[from] ImageError),
    #[error(transparent)]
    Search(#[from] SearchError),
    #[error(transparent)]
    Parts(#[from] PartsError),
    #[error(transparent)]
    Digest(#[from] InvalidDigest),
}

impl From<Status> for ExchangeError {
    fn from(status: Status) -> Self {
        Self::Manager(status)
    }
}

impl From<ExchangeError> for Status {
    fn from(error: ExchangeError) -> Self {
        Self::failed_precondition(format!("failed to {}", skep_proto::chain::chain(&error)))
    }
}

impl ImageExchange {
    pub(super) fn new(images: ImageStore) -> Self {
        let (view, port, installing) = Default::default();
        Self { images, view, port, installing, sends: Arc::new(Semaphore::new(SENDS_MAX)) }
    }

    pub(super) fn use_view(&self, view: watch::Receiver<AgentView>) {
        self.view.get_or_init(|| view);
    }

    fn identity(&self) -> io::Result<Arc<Identity>> {
        let view = self.view.get().ok_or_else(|| io::Error::other("the node is still starting"))?;
        Ok(Arc::clone(&view.borrow().identity))
    }

    /// Runs a blocking call of the image store.
    async fn with_store<T: Send + 'static>(
        &self,
        call: impl FnOnce(ImageStore) -> Result<T, ExchangeError> + Send + 'static,
    ) -> Result<T, ExchangeError> {
        let images = self.images.clone();
        tokio::task::spawn_blocking(move || call(images)).await.map_err(io::Error::other)?
    }
}
