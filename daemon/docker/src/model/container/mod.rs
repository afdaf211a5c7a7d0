//! Containers: the create request, its translation for the engine, and the responses about
//! containers.
//!
//! **Create.** `skep_wire::bodies` has the fields of the request. `create.rs`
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

mod create;
mod derived;
mod endpoint_config;
mod filter;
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

pub(crate) use create::{CreateContext, check_name, container_config, host_line, stop_timeout};
pub(crate) use endpoint_config::{PRIVATE_NETWORK, mac_text, network_request, optional};
pub(crate) use filter::{ContainerFilter, FilterContext, TASK_LABEL};
pub(crate) use inspect::{container_inspect, with_confinement, with_paths};
pub(crate) use limits::{resources, restart_policy};
pub(crate) use log::{log_details, log_text};
pub(crate) use mount::created_sources;
pub(crate) use stats::{StatsSample, container_stats};
pub(crate) use stored::StoredRequest;
pub(crate) use summary::container_summary;
pub(crate) use top::{TopContext, process_table};
