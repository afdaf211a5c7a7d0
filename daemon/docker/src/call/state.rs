//! The state that all calls share.

use std::sync::{Arc, OnceLock};

use skep_builder::Builder;
use skep_engine::container::Containers;
use skep_engine::event::Events;
use skep_engine::image::Images;
use skep_engine::volume::Volumes;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::build::Rendezvous;
use crate::build::rpc::RpcCaller;
use crate::model::swarm::log_sources::RecentLogSources;
use crate::node::{DaemonSettings, NodeInfo};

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

/// The state that all calls share.
#[derive(Debug)]
pub(crate) struct ApiState {
    pub(crate) config: ApiConfig,
    pub(crate) builder: OnceLock<Builder>,
    /// The connections on which the clients of builds offer their files.
    pub(crate) build_sessions: Rendezvous<RpcCaller>,
    /// Start time of the API in Unix nanoseconds.
    pub(crate) started_ns: u64,
    /// Cancelled when the API closes. All streams end then.
    pub(crate) stop: CancellationToken,
    /// Tracks the tokio tasks of all connections, calls and streams.
    pub(crate) tasks: TaskTracker,
    pub(crate) log_sources: RecentLogSources,
}
