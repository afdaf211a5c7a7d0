//! The JSON bodies of requests and responses, and the frames of output streams.
//!
//! These files do no I/O. The structs serialise exactly as in Docker 28.5, because clients
//! distinguish an empty list from `null` and a missing field from an empty one. A plain `Option`
//! serialises as `null`, and `skip_serializing_if` marks a field that Docker omits. Structs of
//! requests have `#[serde(default)]`, see `request::parse_json`.
//!
//! The public types are those that the `skep` command sends or reads. The command may talk to an
//! older daemon, so a field that is added to a response needs a default.
//!
//! Each file here corresponds to the file with the same name in `endpoint`.

#![expect(missing_docs, reason = "Docker's API reference describes the fields")]

mod archive;
mod container;
mod event;
mod exec;
mod frame;
mod image;
mod image_filter;
mod network;
mod network_create;
mod progress;
#[warn(missing_docs)]
pub mod swarm;
mod system;
mod volume;

pub(crate) use archive::path_header;
pub use archive::{ContainerCommitted, FileChange, PathHeader};
pub use container::{
    BindOptions, ContainerBody, ContainerCreated, ContainerInspect, ContainerSummary, ContainersPruned, DeviceMapping,
    Empty, EndpointAddresses, EndpointConfig, HostConfig, InspectedState, LogConfig, MountRequest, NetworkStats,
    NetworkingConfig, PortBinding, PortSummary, ProcessTable, RestartPolicy, Stats, TextSet, ThrottleDevice,
    TmpfsOptions, Ulimit, Updated, VolumeDriver, VolumeOptions, Waited, WeightDevice,
};
pub(crate) use container::{
    CONTAINER_FILTERS, ContainerFilter, CreateContext, FilterContext, PRIVATE_NETWORK, StatsSample, StoredRequest,
    TopContext, check_name, container_config, created_sources, host_line, log_details, log_text, resources,
    restart_policy, stop_timeout,
};
pub use event::EventMessage;
pub(crate) use event::wants_event;
pub use exec::{ExecCreate, ExecCreated, ExecInspect, ExecStart};
pub(crate) use frame::{FRAME_HEADER_BYTES, OutputStream, frame_header, stream_type};
pub use image::{CachesPruned, DeletedItem, HistoryItem, ImageSummary, ImagesPruned};
pub(crate) use image::{Distribution, DistributionDescriptor, DistributionPlatform, ImageInspect, unix_seconds};
pub(crate) use image_filter::{ImageFilter, LIST_FILTERS, PRUNE_FILTERS};
pub use network::{ConnectBody, NetworkResource, NetworksPruned};
pub(crate) use network::{NETWORK_FILTERS, Predefined, endpoint_id, network_containers};
pub use network_create::{Ipam, IpamConfig, NetworkCreate, NetworkCreated};
pub(crate) use progress::{Direction, LayerLines, PushedLine, StreamLine};
pub use progress::{ErrorLine, ProgressLine};
use serde::{Deserialize, Deserializer};
pub(crate) use system::{AuthReply, Info, MachineSummary, ObjectCounts, VersionSummary, node_plugins};
pub use system::{BuildCacheItem, DiskUsage, NodeDiskUsage};
pub(crate) use volume::{VOLUME_FILTERS, is_prunable, wants_volume};
pub use volume::{Volume, VolumeCreate, VolumeList, VolumeUsage, VolumesPruned};
#[doc(hidden)]
pub use volume::{VolumePruneReport, VolumeSnapshotReport};

pub use crate::request::AuthConfig;

/// Deserializes null as the default value. Go clients and servers send null for an empty list.
fn null_as_default<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(deserializer: D) -> Result<T, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}
