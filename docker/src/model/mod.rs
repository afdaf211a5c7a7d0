//! The JSON bodies of requests and responses, and the frames of output streams.
//!
//! These files do no I/O. The structs serialise exactly as in Docker 28.5, because clients
//! distinguish an empty list from `null` and a missing field from an empty one. A plain `Option`
//! serialises as `null`, and `skip_serializing_if` marks a field that Docker omits. Structs of
//! requests have `#[serde(default)]`, see [`crate::request::parse_json`].
//!
//! Each file here corresponds to the file with the same name in `endpoint`.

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
pub mod swarm;
mod system;
mod volume;

pub(crate) use archive::{ContainerCommitted, FileChange, path_header};
pub(crate) use container::{
    CONTAINER_FILTERS, ContainerBody, ContainerCreated, ContainerFilter, ContainerInspect, ContainerSummary,
    ContainersPruned, CreateContext, FilterContext, HostConfig, PRIVATE_NETWORK, ProcessTable, Stats, StatsSample,
    StoredRequest, TopContext, Updated, Waited, check_name, container_config, created_sources, log_details, log_text,
    resources, restart_policy, stop_timeout,
};
pub(crate) use event::{EventMessage, wants_event};
pub(crate) use exec::{ExecCreate, ExecCreated, ExecInspect, ExecStart};
pub(crate) use frame::{FRAME_HEADER_BYTES, OutputStream, frame_header, stream_type};
pub(crate) use image::{
    DeletedItem, Distribution, DistributionDescriptor, DistributionPlatform, HistoryItem, ImageInspect, ImageSummary,
    ImagesPruned, unix_seconds,
};
pub(crate) use image_filter::{ImageFilter, LIST_FILTERS, PRUNE_FILTERS};
pub(crate) use network::{
    ConnectBody, NETWORK_FILTERS, NetworkResource, NetworksPruned, Predefined, endpoint_id, network_containers,
};
pub(crate) use network_create::{NetworkCreate, NetworkCreated};
pub(crate) use progress::{Direction, ErrorLine, LayerLines, ProgressLine, PushedLine, StreamLine};
pub(crate) use system::{AuthReply, DiskUsage, Info, MachineSummary, ObjectCounts, VersionSummary};
pub(crate) use volume::{VOLUME_FILTERS, Volume, VolumeCreate, VolumeList, VolumesPruned, is_prunable, wants_volume};
