//! Containers: the create request, its translation for the engine, and the responses about
//! containers.
//!
//! **Create.** `body.rs` and `host_config.rs` have the fields of the request. `create.rs`
//! translates them for the engine, with the help of `mount.rs`, `port.rs`, `isolation.rs`,
//! `limits.rs` and `log.rs`. A request with an option that the engine does not support is refused.
//! No field is ignored silently, except fields that affect only Windows or only the client.
//!
//! **Stored request.** Clients expect that `inspect` returns what they sent. So `stored.rs`
//! serialises the request, and the engine stores it with the container. Containers that were not
//! created through this API, such as those of swarm tasks, have no stored request. For them,
//! `derived.rs` computes one from the engine's configuration.
//!
//! **Responses**: `summary.rs` for `ps`, `inspect.rs`, `top.rs` and `stats.rs`.

mod body;
mod create;
mod derived;
mod endpoint_config;
mod filter;
mod host_config;
mod inspect;
mod isolation;
mod limits;
mod log;
mod mount;
mod networks;
mod port;
mod state;
mod stats;
mod stored;
mod summary;
mod top;

pub(crate) use body::words;
pub use body::{
    ContainerBody, ContainerCreated, ContainersPruned, Empty, EndpointAddresses, EndpointConfig, NetworkingConfig,
    TextSet, Updated, Waited,
};
pub(crate) use create::{CreateContext, check_name, container_config, host_line, stop_timeout};
pub(crate) use endpoint_config::{PRIVATE_NETWORK, mac_text, optional};
pub(crate) use filter::{CONTAINER_FILTERS, ContainerFilter, FilterContext};
pub use host_config::{
    BindOptions, DeviceMapping, HostConfig, LogConfig, MountRequest, PortBinding, RestartPolicy, ThrottleDevice,
    TmpfsOptions, Ulimit, VolumeDriver, VolumeOptions, WeightDevice,
};
pub use inspect::{ContainerInspect, InspectedState};
pub(crate) use limits::{resources, restart_policy};
pub(crate) use log::{log_details, log_text};
pub(crate) use mount::created_sources;
pub use networks::PortSummary;
pub(crate) use stats::StatsSample;
pub use stats::{NetworkStats, Stats};
pub(crate) use stored::StoredRequest;
pub use summary::ContainerSummary;
pub use top::ProcessTable;
pub(crate) use top::TopContext;
