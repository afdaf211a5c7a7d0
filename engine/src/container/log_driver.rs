//! Parses Docker's log drivers and their options. The same rules apply to the containers of users
//! and of swarm tasks.

use std::collections::BTreeMap;

use skep_common::size::parse_log_size;
use skep_runtime::ContainerSpec;
use skep_runtime::container::LogTarget;

use super::ContainerError;

/// The log options that select which labels and environment variables appear in `docker logs
/// --details`.
const DETAILS: [&str; 2] = ["labels", "env"];

/// The options that select blocking or non-blocking logging, for any driver. They are accepted but
/// have no effect, because logging never blocks a program.
const DELIVERY: [&str; 2] = ["mode", "max-buffer-size"];

/// Default number of log files if the client sets `max-size` but not `max-file`. *Source:* Docker's
/// driver `json-file`.
const FILES: u64 = 1;

/// Returns the log destination for a container with this log driver. The options can select labels
/// and environment variables from `spec`.
///
/// # Errors
/// If the driver or an option is unknown, or if a value is invalid. The error messages are the same
/// as in Docker.
pub fn log_target(
    driver: &str,
    options: &BTreeMap<String, String>,
    spec: &ContainerSpec,
) -> Result<LogTarget, ContainerError> {
    let text = |key: &str| options.get(key).cloned().unwrap_or_default();
    let driver = if driver.is_empty() { "json-file" } else { driver };
    let keys = || options.keys().map(String::as_str).filter(|key| !DELIVERY.contains(key));
    let check = |known: &[&str]| match keys().find(|key| !known.contains(key)) {
        None => Ok(()),
        Some(key) => Err(invalid(format!("unknown log opt '{key}' for {driver} log driver"))),
    };
    match driver {
        "json-file" | "local" => {
            // `compress` and `tag` are accepted but have no effect. Log files have no compression and
            // no tags.
            check(&["max-size", "max-file", "compress", "labels", "env", "tag"])?;
            files(options)
        }
        "none" => Ok(LogTarget::None),
        "syslog" => {
            check(&["syslog-address", "syslog-facility", "syslog-format", "tag", "labels", "env"])?;
            let (address, facility) = (text("syslog-address"), text("syslog-facility"));
            Ok(LogTarget::Syslog { address, facility, format: text("syslog-format"), tag: text("tag") })
        }
        "journald" => {
            check(&["tag", "labels", "env"])?;
            let fields = log_fields(options, &spec.labels, &spec.env);
            Ok(LogTarget::Journald { tag: text("tag"), fields: fields.into_iter().collect() })
        }
        driver => Err(invalid(format!("error looking up logging plugin {driver}: plugin {driver:?} not found"))),
    }
}

fn invalid(reason: String) -> ContainerError {
    ContainerError::Invalid { reason }
}

fn files(options: &BTreeMap<String, String>) -> Result<LogTarget, ContainerError> {
    let LogTarget::Files { mut file_bytes, mut files } = LogTarget::default() else { return Ok(LogTarget::default()) };
    if let Some(text) = options.get("max-size") {
        let invalid = || invalid(format!("invalid value for max-size: {text:?}"));
        file_bytes = parse_log_size(text).filter(|size| *size > 0).ok_or_else(invalid)?;
        files = FILES;
    }
    if let Some(text) = options.get("max-file") {
        let invalid = || invalid(format!("invalid value for max-file: {text:?}"));
        files = text.parse().ok().filter(|files| *files > 0).ok_or_else(invalid)?;
    }
    Ok(LogTarget::Files { file_bytes, files })
}

/// Returns the labels and environment variables that are selected by the log options.
#[must_use]
pub fn log_fields(
    options: &BTreeMap<String, String>,
    labels: &BTreeMap<String, String>,
    env: &[String],
) -> Vec<(String, String)> {
    let [labels_wanted, env_wanted] = DETAILS.map(|key| options.get(key).map_or("", String::as_str).split(','));
    let labels = labels_wanted.filter_map(|key| Some((key.to_owned(), labels.get(key)?.clone())));
    let variable = |key: &str| env.iter().find_map(|text| text.strip_prefix(key)?.strip_prefix('=').map(str::to_owned));
    let env = env_wanted.filter_map(|key| Some((key.to_owned(), variable(key)?)));
    labels.chain(env).collect()
}
