//! The JSON bodies of requests and responses, and the frames of output streams.
//!
//! These files do no I/O. The structs serialise exactly as in Docker 28.5, because clients
//! distinguish an empty list from `null` and a missing field from an empty one. A plain `Option`
//! serialises as `null`, and `skip_serializing_if` marks a field that Docker omits. Structs of
//! requests have `#[serde(default)]`, see `request::parse_json`.
//!
//! The types that the `skep` command sends or reads come from `skep_wire`.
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
pub(crate) mod swarm;
mod system;
mod volume;

pub(crate) use archive::path_header;
pub(crate) use container::{
    ContainerFilter, CreateContext, FilterContext, PRIVATE_NETWORK, StatsSample, StoredRequest, TASK_LABEL, TopContext,
    check_name, container_config, container_inspect, container_stats, container_summary, created_sources, host_line,
    log_details, log_text, network_request, process_table, resources, restart_policy, stop_timeout, with_confinement,
    with_paths,
};
pub(crate) use event::{event_message, wants_event};
pub(crate) use exec::{exec_spec, exec_terminal_size};
pub(crate) use frame::{FRAME_HEADER_BYTES, OutputStream, frame_header, stream_type};
pub(crate) use image::{Distribution, DistributionDescriptor, DistributionPlatform, ImageInspect, image_summary};
pub(crate) use image_filter::{ImageFilter, LIST_FILTERS, PRUNE_FILTERS};
pub(crate) use network::{
    NETWORK_FILTERS, Predefined, created_network, endpoint_id, network_containers, predefined_network, wants_network,
};
pub(crate) use network_create::local_network;
pub(crate) use progress::{Direction, LayerLines, PushedLine};
pub(crate) use skep_wire::bodies::{
    AuthConfig, BuildCacheItem, CachesPruned, ConnectBody, ContainerBody, ContainerCommitted, ContainerCreated,
    ContainerSummary, ContainersPruned, DeletedItem, DiskUsage, ErrorLine, ExecCreate, ExecCreated, ExecInspect,
    ExecStart, FileChange, HostConfig, ImageSummary, ImagesPruned, NetworkCreate, NetworkCreated, NetworkResource,
    NetworksPruned, NodeDiskUsage, ProgressLine, Ulimit, Updated, Volume, VolumeCreate, VolumeList, VolumePruneReport,
    VolumeSnapshotReport, Waited,
};
pub(crate) use system::{Info, MachineSummary, ObjectCounts, VersionSummary, node_plugins};
pub(crate) use volume::{VOLUME_FILTERS, is_prunable, wants_volume};
