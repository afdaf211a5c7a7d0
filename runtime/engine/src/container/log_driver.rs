//! Parses Docker's log drivers and their options. The same rules apply to the containers of users
//! and of swarm tasks.

use std::collections::BTreeMap;

use regex::Regex;
use serde::{Deserialize, Serialize};
use skep_common::size::{self, parse_log_size};
use skep_runtime::ContainerSpec;
use skep_runtime::container::{JsonAttributes, LogTarget};
use skep_runtime::logs::tag::TagValues;
use skep_runtime::logs::{LogOptionError, syslog};

use super::error::invalid;
use super::{ContainerError, Containers};

/// The driver that writes Docker's files. Clients also see this name if nobody has named a driver.
const JSON_FILE: &str = "json-file";

/// The options that every driver accepts.
const COMMON: [&str; 7] = ["mode", "max-buffer-size", "tag", "labels", "labels-regex", "env", "env-regex"];

/// Default of the option `max-buffer-size`. *Source:* Docker.
const BUFFER_BYTES: u64 = 1_000_000;

/// Default number of log files if the client sets `max-size` but not `max-file`. *Source:* Docker's
/// driver `json-file`.
const FILES: u64 = 1;

/// A log driver with its options, as a user has written them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LogChoice {
    /// Name of the driver. Empty for the default of the daemon, or else for the compact files.
    pub driver: String,
    /// Options of the driver.
    pub options: BTreeMap<String, String>,
}

impl LogChoice {
    /// Returns the name of the driver that clients see.
    #[must_use]
    pub fn shown_driver(&self) -> &str {
        if self.driver.is_empty() { JSON_FILE } else { &self.driver }
    }

    fn option(&self, key: &str) -> &str {
        self.options.get(key).map_or("", String::as_str)
    }

    /// Adds the defaults of the daemon. As in Docker, its options apply only to its own driver.
    pub(super) fn add_defaults(&mut self, defaults: &Self) {
        if self.driver.is_empty() {
            self.driver.clone_from(&defaults.driver);
        }
        if self.shown_driver() == defaults.shown_driver() {
            self.options = defaults.options.clone().into_iter().chain(std::mem::take(&mut self.options)).collect();
        }
    }

    /// Checks the driver and its options. Does not contact the receiver.
    ///
    /// # Errors
    /// If the driver or an option is unknown, or if a value is invalid.
    pub fn check(&self) -> Result<(), ContainerError> {
        let unusable = |error: LogOptionError| invalid(format!("cannot {error}"));
        let address = self.option("syslog-address");
        if self.driver == "syslog" && address.starts_with("tcp+tls://") {
            return Err(invalid(format!(
                "the syslog address {address:?} needs TLS, which Skep does not support; send the lines to a relay on this machine, such as rsyslog"
            )));
        }
        let values = TagValues { id: "", name: "", image_id: "", image: "", hostname: "" };
        match log_target(&self.driver, &self.options, &ContainerSpec::default())? {
            LogTarget::None => return Ok(()),
            LogTarget::Files { .. } => {}
            LogTarget::Syslog { address, facility, format, tag } => {
                syslog::parse_address(&address).map_err(unusable)?;
                syslog::parse_facility(&facility).and(syslog::parse_format(&format)).map_err(unusable)?;
                values.expand(&tag).map_err(unusable)?;
            }
            LogTarget::Journald { tag, .. } => drop(values.expand(&tag).map_err(unusable)?),
        }
        match (self.option("mode"), self.option("max-buffer-size")) {
            (mode, _) if !["", "blocking", "non-blocking"].contains(&mode) => {
                Err(invalid(format!("invalid value for mode: {mode:?}; write blocking or non-blocking")))
            }
            (_, text) if !text.is_empty() && size::parse(text).is_none() => {
                Err(invalid(format!("invalid value for max-buffer-size: {text:?}; give a size, as in 4m")))
            }
            _ => Ok(()),
        }
    }

    /// Sets the log of `spec`. `image_env` has the variables of the image. An invalid mode or buffer
    /// size has no effect, because stored services can have them.
    pub(super) fn apply(&self, spec: &mut ContainerSpec, image_env: &[String]) -> Result<(), ContainerError> {
        let env = [image_env, &spec.env].concat();
        let source = ContainerSpec { labels: spec.labels.clone(), env, ..ContainerSpec::default() };
        spec.log = log_target(&self.driver, &self.options, &source)?;
        spec.log_extras.json = (self.driver == JSON_FILE).then(|| JsonAttributes {
            tag: self.option("tag").to_owned(),
            fields: log_fields(&self.options, &source.labels, &source.env).into_iter().collect(),
        });
        let buffer_bytes = size::parse(self.option("max-buffer-size")).unwrap_or(BUFFER_BYTES);
        spec.log_extras.buffer_bytes = (self.option("mode") == "non-blocking").then_some(buffer_bytes);
        Ok(())
    }
}

impl Containers {
    /// Sets the log driver for new containers that name none. The caller must have checked it with
    /// [`LogChoice::check`].
    pub fn set_default_log(&self, choice: LogChoice) {
        *self.engine.default_log.lock() = choice;
    }

    /// Returns the log driver for new containers that name none.
    #[must_use]
    pub fn default_log(&self) -> LogChoice {
        self.engine.default_log.lock().clone()
    }
}

/// Returns the log destination for a container with this log driver. The options can select labels
/// and environment variables from `spec`.
///
/// # Errors
/// If the driver or an option is unknown, or if a value is invalid. The error messages are the same
/// as in Docker.
fn log_target(
    driver: &str,
    options: &BTreeMap<String, String>,
    spec: &ContainerSpec,
) -> Result<LogTarget, ContainerError> {
    let text = |key: &str| options.get(key).cloned().unwrap_or_default();
    let driver = if driver.is_empty() { JSON_FILE } else { driver };
    let keys = || options.keys().map(String::as_str).filter(|key| !COMMON.contains(key));
    let check = |known: &[&str]| match keys().find(|key| !known.contains(key)) {
        None => ["labels-regex", "env-regex"].into_iter().try_for_each(|key| pattern(options, key).map(drop)),
        Some(key) => Err(invalid(format!("unknown log opt '{key}' for {driver} log driver"))),
    };
    match driver {
        JSON_FILE | "local" => {
            // `compress` is accepted but has no effect.
            check(&["max-size", "max-file", "compress"])?;
            files(options)
        }
        "none" => Ok(LogTarget::None),
        "syslog" => {
            check(&["syslog-address", "syslog-facility", "syslog-format"])?;
            let (address, facility) = (text("syslog-address"), text("syslog-facility"));
            Ok(LogTarget::Syslog { address, facility, format: text("syslog-format"), tag: text("tag") })
        }
        "journald" => {
            check(&[])?;
            let fields = log_fields(options, &spec.labels, &spec.env);
            Ok(LogTarget::Journald { tag: text("tag"), fields: fields.into_iter().collect() })
        }
        driver => Err(invalid(format!("error looking up logging plugin {driver}: plugin {driver:?} not found"))),
    }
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

/// Returns the regular expression in the option `key`, if the option is set.
fn pattern(options: &BTreeMap<String, String>, key: &str) -> Result<Option<Regex>, ContainerError> {
    let Some(text) = options.get(key).filter(|text| !text.is_empty()) else { return Ok(None) };
    Regex::new(text)
        .map(Some)
        .map_err(|_| invalid(format!("invalid value for {key}: {text:?} is not a regular expression")))
}

/// Returns the labels and environment variables that are selected by the log options, sorted by
/// name. A variable overrides a label or an earlier variable with the same name.
#[must_use]
pub fn log_fields(
    options: &BTreeMap<String, String>,
    labels: &BTreeMap<String, String>,
    env: &[String],
) -> Vec<(String, String)> {
    let selection = |key: &str| {
        let names = options.get(key).map_or("", String::as_str);
        let pattern = pattern(options, &format!("{key}-regex")).ok().flatten();
        move |(name, _): &(&str, &str)| {
            names.split(',').any(|wanted| wanted == *name) || pattern.as_ref().is_some_and(|it| it.is_match(name))
        }
    };
    let labels = labels.iter().map(|(name, value)| (name.as_str(), value.as_str())).filter(selection("labels"));
    let env = env.iter().filter_map(|text| text.split_once('=')).filter(selection("env"));
    let fields: BTreeMap<&str, &str> = labels.chain(env).collect();
    fields.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(text: &str) -> BTreeMap<String, String> {
        text.split(';').filter_map(|pair| pair.split_once('=')).map(|(a, b)| (a.to_owned(), b.to_owned())).collect()
    }

    fn choice(driver: &str, options: &str) -> LogChoice {
        LogChoice { driver: driver.to_owned(), options: pairs(options) }
    }

    fn spec(driver: &str, options: &str) -> ContainerSpec {
        let mut spec = ContainerSpec { labels: pairs("a=b;d=e"), env: vec!["X=1".into()], ..ContainerSpec::default() };
        choice(driver, options).check().unwrap();
        choice(driver, options).apply(&mut spec, &["X=0".into(), "Y=2".into()]).unwrap();
        spec
    }

    #[test]
    fn log_drivers_are_translated() {
        assert_eq!(spec("", "").log, LogTarget::default());
        assert_eq!(
            spec("json-file", "max-size=10m;max-file=3").log,
            LogTarget::Files { file_bytes: 10_000_000, files: 3 }
        );
        let fields = pairs("X=1;a=b");
        assert_eq!(spec("journald", "labels=a,c;env=X").log, LogTarget::Journald { tag: String::new(), fields });
        assert_eq!(spec("none", "").log, LogTarget::None);
        for (size, file_bytes) in [("1.5m", 1_500_000), ("10MiB", 10_000_000), ("2 kb", 2_000), ("512", 512)] {
            assert_eq!(spec("", &format!("max-size={size}")).log, LogTarget::Files { file_bytes, files: 1 });
        }
    }

    #[test]
    fn only_an_explicit_json_file_driver_writes_json() {
        assert_eq!(["", "local", "syslog"].map(|driver| spec(driver, "tag=t").log_extras.json), [None, None, None]);
        let json = spec("json-file", "tag=t;labels=a;env-regex=^[XY]$").log_extras.json;
        assert_eq!(json, Some(JsonAttributes { tag: "t".into(), fields: pairs("X=1;Y=2;a=b") }));
    }

    #[test]
    fn only_the_non_blocking_mode_has_a_buffer() {
        let options = ["max-buffer-size=4m", "mode=non-blocking", "mode=non-blocking;max-buffer-size=4m"];
        let buffers = options.map(|options| spec("syslog", options).log_extras.buffer_bytes);
        assert_eq!(buffers, [None, Some(1_000_000), Some(4 << 20)]);
    }

    #[test]
    fn default_log_options_apply_only_to_the_default_driver() {
        for (defaults, own, expected) in [
            (("syslog", "tag=a;env=A"), ("", "tag=b"), ("syslog", "tag=b;env=A")),
            (("syslog", "tag=a"), ("syslog", ""), ("syslog", "tag=a")),
            (("syslog", "tag=a"), ("json-file", ""), ("json-file", "")),
            (("", "max-size=1m"), ("json-file", ""), ("json-file", "max-size=1m")),
            (("", "max-size=1m"), ("", ""), ("", "max-size=1m")),
        ] {
            let mut merged = choice(own.0, own.1);
            merged.add_defaults(&choice(defaults.0, defaults.1));
            assert_eq!(merged, choice(expected.0, expected.1));
        }
    }

    #[test]
    fn invalid_log_options_are_refused() {
        for (driver, options, expected) in [
            ("asdf", "", "error looking up logging plugin asdf: plugin \"asdf\" not found"),
            ("local", "x=1", "unknown log opt 'x' for local log driver"),
            ("", "x=1", "unknown log opt 'x' for json-file log driver"),
            ("", "mode=fast", "write blocking or non-blocking"),
            ("", "max-buffer-size=big", "give a size"),
            ("", "env-regex=(", "is not a regular expression"),
            ("syslog", "syslog-address=tcp+tls://a:6514;syslog-tls-skip-verify=true", "needs TLS"),
            ("syslog", "syslog-address=a", "it must be udp://"),
            ("syslog", "syslog-facility=x", "use the syslog facility"),
            ("journald", "tag={{.Other}}", "use the log tag"),
        ] {
            let Err(ContainerError::Invalid { reason }) = choice(driver, options).check() else { panic!("{options}") };
            assert!(reason.contains(expected), "{reason}");
        }
    }
}
