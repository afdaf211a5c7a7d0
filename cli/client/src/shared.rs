//! The parts of this crate that `skep-cli` uses. They are no interface for other programs.

use serde_json::Value;

pub use crate::args::block_on;
pub use crate::connect::Daemon;
pub use crate::docker::client::DockerClient;
pub use crate::docker::error::{DockerError, status};
pub use crate::docker::lines::JsonLines;
pub use crate::docker::progress::show_progress;
pub use crate::docker::request::ApiRequest;
pub use crate::docker::transfer::{SentArchive, archive_body};
pub use crate::error::{CommandError, all as all_errors, message, usage};
use crate::format::inspect::{InspectFormat, render};
pub use crate::format::progress::{ProgressOutput, Screen, transfer_bar};
pub use crate::format::table::align;
pub use crate::format::units::{decimal_size, short_id};
pub use crate::host_commands::{HostCommand, add_host_commands};
pub use crate::list::collect;
pub use crate::login::credentials_for;
pub use crate::output::{Sink, draw_progress, print, progress_output};
pub use crate::service::get as get_service;
pub use crate::wait::wait_until_running;

/// Formats objects as `inspect --format` does.
///
/// # Errors
/// If the template is invalid.
pub fn render_objects(objects: &[Value], format: &str) -> anyhow::Result<String> {
    Ok(render(objects, &InspectFormat::parse(Some(format))?)?)
}
