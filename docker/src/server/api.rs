//! The public type of this crate, and the state that all calls share.

use std::sync::Arc;
use std::time::Duration;

use skep_engine::container::Containers;
use skep_engine::event::Events;
use skep_engine::image::Images;
use skep_engine::volume::Volumes;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::client::ClientStream;
use super::connection;
use super::machine::now_ns;
use super::restricted::RestrictedClient;
use crate::model::swarm::log_sources::RecentLogSources;
use crate::node::{DaemonSettings, NodeInfo};

/// Maximum time that [`DockerApi::close`] waits for in-flight calls. It is longer than the default
/// timeout of `docker stop` (10 seconds). Slower calls continue until the process ends.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(15);

/// The parts of the engine that clients can use through the API, and facts about this node.
#[derive(Clone, Debug)]
pub struct ApiConfig {
    /// The containers of this machine.
    pub containers: Containers,
    /// The images of this machine.
    pub images: Images,
    /// The volumes of this machine.
    pub volumes: Volumes,
    /// The events of this machine.
    pub events: Events,
    /// Returns the state and the role of this node in its swarm.
    pub node: Arc<dyn NodeInfo>,
    /// Settings of the daemon, for `docker info`.
    pub settings: DaemonSettings,
}

/// The Docker Engine API. All clones use the same state.
#[derive(Clone, Debug)]
pub struct DockerApi {
    pub(super) state: Arc<ApiState>,
}

/// The state that all calls share.
#[derive(Debug)]
pub(crate) struct ApiState {
    pub(crate) config: ApiConfig,
    /// Start time of the API in Unix nanoseconds.
    pub(crate) started_ns: u64,
    /// Cancelled when the API closes. All streams end then.
    pub(crate) stop: CancellationToken,
    /// Tracks the tokio tasks of all connections, calls and streams.
    pub(crate) tasks: TaskTracker,
    pub(crate) log_sources: RecentLogSources,
}

impl DockerApi {
    /// Creates the API.
    #[must_use]
    pub fn new(config: ApiConfig) -> Self {
        let state = ApiState {
            config,
            started_ns: now_ns(),
            stop: CancellationToken::new(),
            tasks: TaskTracker::new(),
            log_sources: RecentLogSources::default(),
        };
        Self { state: Arc::new(state) }
    }

    /// Serves one client until it disconnects or the API closes. A client can control the whole
    /// machine. So the caller must first check that this client may connect.
    pub async fn serve(&self, stream: impl ClientStream) {
        let state = Arc::clone(&self.state);
        self.state.tasks.track_future(connection::serve(state, stream, None)).await;
    }

    /// Like [`Self::serve`], but for a client that is restricted to one container.
    pub async fn serve_guest(&self, stream: impl ClientStream, guest: RestrictedClient) {
        let state = Arc::clone(&self.state);
        self.state.tasks.track_future(connection::serve(state, stream, Some(guest))).await;
    }

    /// Returns the containers that the API serves.
    #[must_use]
    pub fn containers(&self) -> &Containers {
        &self.state.config.containers
    }

    /// Ends all connections. Waits for calls in progress, but at most 15 seconds.
    pub async fn close(&self) {
        self.state.stop.cancel();
        self.state.tasks.close();
        if tokio::time::timeout(CLOSE_TIME_MAX, self.state.tasks.wait()).await.is_err() {
            let count = self.state.tasks.len();
            tracing::warn!(count, "calls of Docker clients are still in progress; the daemon does not wait for them");
        }
    }
}
