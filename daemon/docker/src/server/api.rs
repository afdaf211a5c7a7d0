//! The public type of this crate.

use std::sync::Arc;
use std::time::Duration;

use skep_engine::container::Containers;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::connection;
use crate::CallMetadata;
use crate::call::{ApiConfig, ApiState, ClientIdentity, ClientStream, LimitedClient, RestrictedClient, now_ns};
use crate::model::swarm::log_sources::RecentLogSources;

/// Maximum time that [`DockerApi::close`] waits for in-flight calls. It is longer than the default
/// timeout of `docker stop` (10 seconds). Slower calls continue until the process ends.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(15);

/// The Docker Engine API. All clones use the same state.
#[derive(Clone, Debug)]
pub struct DockerApi {
    pub(crate) state: Arc<ApiState>,
}

impl DockerApi {
    /// Creates the API.
    #[must_use]
    pub fn new(config: ApiConfig) -> Self {
        let state = ApiState {
            config,
            builder: Default::default(),
            build_sessions: Default::default(),
            started_ns: now_ns(),
            stop: CancellationToken::new(),
            tasks: TaskTracker::new(),
            log_sources: RecentLogSources::default(),
        };
        Self { state: Arc::new(state) }
    }

    /// Lets clients build images. Only the first call has an effect.
    pub fn set_builder(&self, builder: skep_builder::Builder) {
        self.state.builder.get_or_init(|| builder);
    }

    /// Serves one client until it disconnects or the API closes. A client can control the whole
    /// machine. So the caller must first check that this client may connect.
    pub async fn serve(&self, stream: impl ClientStream) {
        self.serve_user(stream, CallMetadata::default()).await;
    }

    /// Like [`Self::serve`]. `metadata` names the client in the audit log.
    pub async fn serve_user(&self, stream: impl ClientStream, metadata: CallMetadata) {
        let (state, client) = (Arc::clone(&self.state), ClientIdentity { metadata, ..Default::default() });
        self.state.tasks.track_future(connection::serve(state, stream, None, client)).await;
    }

    /// Like [`Self::serve`], but for a client that gets only the swarm part of the API.
    pub async fn serve_limited(&self, stream: impl ClientStream, client: LimitedClient) {
        let state = Arc::clone(&self.state);
        self.state.tasks.track_future(connection::serve(state, stream, None, client.into())).await;
    }

    /// Like [`Self::serve_user`], but for a client that is restricted to one container.
    /// `metadata` has the client's address for the audit log.
    pub async fn serve_guest(&self, stream: impl ClientStream, guest: RestrictedClient, metadata: CallMetadata) {
        let (state, client) = (Arc::clone(&self.state), ClientIdentity { metadata, ..Default::default() });
        self.state.tasks.track_future(connection::serve(state, stream, Some(guest), client)).await;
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
