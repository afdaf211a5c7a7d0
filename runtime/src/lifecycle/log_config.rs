//! Checks the logging options of a container, and finds the log server.

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::Path;

use skep_image::Image;

use super::RuntimeError;
use crate::container::{ContainerId, ContainerSpec, LogTarget};
use crate::logs::syslog::{self, SyslogAddress};
use crate::logs::tag::TagValues;
use crate::logs::{
    FileLimits, JsonFile, LogConfig, LogOptionError, ReceiverConfig, SyslogConfig, SyslogServer, journal, json,
};

/// Returns the log configuration that the shim needs. `dir` is the directory of the log files.
pub(crate) fn log_config(
    id: &ContainerId,
    spec: &ContainerSpec,
    image: &Image,
    dir: &Path,
) -> Result<LogConfig, RuntimeError> {
    let failed = |source| RuntimeError::Log { id: id.clone(), source };
    let hostname = nix::unistd::gethostname().unwrap_or_default().to_string_lossy().into_owned();
    let image_name = if spec.log_extras.image_name.is_empty() { &spec.image } else { &spec.log_extras.image_name };
    let values =
        TagValues { id: id.as_str(), name: &spec.name, image_id: &image.id, image: image_name, hostname: &hostname };
    let expand = |tag: &str| values.expand_with_labels(tag, &spec.labels).map_err(failed);
    let (files, receiver) = match &spec.log {
        LogTarget::None => return Ok(LogConfig::default()),
        LogTarget::Files { file_bytes, files } => (FileLimits { file_bytes: *file_bytes, files: *files }, None),
        LogTarget::Syslog { address, facility, format, tag } => {
            let config = syslog_config([address, facility, format], &expand(tag)?, &hostname).map_err(failed)?;
            (FileLimits::default(), Some(ReceiverConfig::Syslog(config)))
        }
        LogTarget::Journald { tag, fields } => {
            let own = journal_fields(&values, &expand(tag)?);
            let more = fields.iter().filter_map(|(name, value)| Some((journal::field_name(name)?, value.clone())));
            (FileLimits::default(), Some(ReceiverConfig::Journald { fields: own.into_iter().chain(more).collect() }))
        }
    };
    let json = spec.log_extras.json.as_ref().map(|json| json_file(id, dir, values.attributes(json, &spec.labels)));
    let json = json.transpose().map_err(failed)?;
    Ok(LogConfig {
        files: Some(files),
        receiver,
        json,
        buffer_bytes: spec.log_extras.buffer_bytes,
        secrets: spec.secret_values(),
    })
}

fn json_file(id: &ContainerId, dir: &Path, attributes: BTreeMap<String, String>) -> Result<JsonFile, LogOptionError> {
    let bytes = serde_json::to_vec(&attributes).expect("the attributes have only text").len();
    if bytes > json::ATTRIBUTES_MAX {
        return Err(LogOptionError::Attributes { bytes, max: json::ATTRIBUTES_MAX });
    }
    Ok(JsonFile { path: dir.join(json::file_name(id.as_str())), attributes })
}

fn syslog_config(options: [&String; 3], tag: &str, hostname: &str) -> Result<SyslogConfig, LogOptionError> {
    let [address, facility, format] = options;
    Ok(SyslogConfig {
        facility: syslog::parse_facility(facility)?,
        format: syslog::parse_format(format)?,
        tag: syslog::field(tag),
        hostname: syslog::field(hostname),
        server: match syslog::parse_address(address)? {
            SyslogAddress::Unix(paths) => SyslogServer::Unix(paths),
            SyslogAddress::Udp(host, port) => SyslogServer::Udp(resolve(&host, port)?),
            SyslogAddress::Tcp(host, port) => SyslogServer::Tcp(resolve(&host, port)?),
        },
    })
}

/// Resolves the hostname of a log server. The daemon does this, because the shim must never wait
/// for a name server.
fn resolve(host: &str, port: u16) -> Result<Vec<SocketAddr>, LogOptionError> {
    let failed = |reason: String| LogOptionError::Lookup { host: host.to_owned(), reason };
    let found: Vec<SocketAddr> = (host, port).to_socket_addrs().map_err(|e| failed(e.to_string()))?.collect();
    if found.is_empty() { Err(failed("it has no address".to_owned())) } else { Ok(found) }
}

/// Returns the fields that are common to all journal entries of the container. *Source:* Docker's
/// log driver `journald`.
fn journal_fields(values: &TagValues<'_>, tag: &str) -> Vec<(String, String)> {
    let fields = [
        ("CONTAINER_ID", crate::logs::tag::short(values.id)),
        ("CONTAINER_ID_FULL", values.id),
        ("CONTAINER_NAME", values.name),
        ("CONTAINER_TAG", tag),
        ("IMAGE_NAME", values.image),
        ("SYSLOG_IDENTIFIER", tag),
    ];
    fields.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::container::LogExtras;

    fn config(log: LogTarget) -> Result<LogConfig, RuntimeError> {
        let image = Image { id: "sha256:0123456789abcdef".to_owned(), ..Image::default() };
        let log_extras = LogExtras { image_name: "busybox".to_owned(), ..LogExtras::default() };
        let (name, image_id) = ("web".to_owned(), image.id.clone());
        let spec = ContainerSpec { name, image: image_id, log, log_extras, ..ContainerSpec::default() };
        log_config(&ContainerId::new("0123456789abcdef").unwrap(), &spec, &image, Path::new("/"))
    }

    #[test]
    fn only_valid_syslog_options_are_accepted() {
        let syslog = |address: &str, facility: &str| LogTarget::Syslog {
            address: address.to_owned(),
            facility: facility.to_owned(),
            format: "rfc5424".to_owned(),
            tag: "{{.Name}}".to_owned(),
        };
        let Some(ReceiverConfig::Syslog(found)) = config(syslog("udp://127.0.0.1", "local0")).unwrap().receiver else {
            panic!("there is a receiver")
        };
        assert_eq!((found.server, found.facility), (SyslogServer::Udp(vec!["127.0.0.1:514".parse().unwrap()]), 16));
        assert_eq!(found.tag, "web");
        for (address, facility) in [("udp://127.0.0.1", "none"), ("ftp://127.0.0.1", "")] {
            assert_matches!(config(syslog(address, facility)), Err(RuntimeError::Log { .. }));
        }
    }

    #[test]
    fn journal_entries_have_the_same_fields_as_in_docker() {
        let fields = BTreeMap::from([("com.example/tier".to_owned(), "front".to_owned())]);
        let Some(ReceiverConfig::Journald { fields }) =
            config(LogTarget::Journald { tag: String::new(), fields }).unwrap().receiver
        else {
            panic!("there is a receiver")
        };
        let value = |name: &str| fields.iter().find(|(n, _)| n == name).map(|(_, value)| value.as_str());
        assert_eq!((value("CONTAINER_ID"), value("IMAGE_NAME")), (Some("0123456789ab"), Some("busybox")));
        assert_eq!((value("CONTAINER_TAG"), value("COM_EXAMPLE_TIER")), (Some("0123456789ab"), Some("front")));
    }

    #[test]
    fn logging_can_be_disabled() {
        assert_eq!(config(LogTarget::None).unwrap(), LogConfig::default());
    }
}
