//! Checks the logging options of a container, and finds the log server.

use std::net::{SocketAddr, ToSocketAddrs};

use skep_image::Image;

use super::RuntimeError;
use crate::container::{ContainerId, ContainerSpec, LogTarget};
use crate::logs::syslog::{self, SyslogAddress};
use crate::logs::tag::TagValues;
use crate::logs::{FileLimits, LogConfig, LogOptionError, ReceiverConfig, SyslogConfig, SyslogServer, journal};

/// Returns the log configuration that the shim needs.
pub(crate) fn log_config(id: &ContainerId, spec: &ContainerSpec, image: &Image) -> Result<LogConfig, RuntimeError> {
    let hostname = nix::unistd::gethostname().unwrap_or_default().to_string_lossy().into_owned();
    let values =
        TagValues { id: id.as_str(), name: &spec.name, image_id: &image.id, image: &spec.image, hostname: &hostname };
    let receiver = match &spec.log {
        LogTarget::None => return Ok(LogConfig::default()),
        LogTarget::Files { file_bytes, files } => {
            let files = Some(FileLimits { file_bytes: *file_bytes, files: *files });
            return Ok(LogConfig { files, receiver: None });
        }
        LogTarget::Syslog { address, facility, format, tag } => {
            syslog_config([address, facility, format, tag], &values).map(ReceiverConfig::Syslog)
        }
        LogTarget::Journald { tag, fields } => values.expand(tag).map(|tag| {
            let own = journal_fields(&values, &tag);
            let more = fields.iter().filter_map(|(name, value)| Some((journal::field_name(name)?, value.clone())));
            ReceiverConfig::Journald { fields: own.into_iter().chain(more).collect() }
        }),
    };
    let receiver = receiver.map_err(|source| RuntimeError::Log { id: id.clone(), source })?;
    Ok(LogConfig { files: Some(FileLimits::default()), receiver: Some(receiver) })
}

fn syslog_config(options: [&String; 4], values: &TagValues<'_>) -> Result<SyslogConfig, LogOptionError> {
    let [address, facility, format, tag] = options;
    Ok(SyslogConfig {
        facility: syslog::parse_facility(facility)?,
        format: syslog::parse_format(format)?,
        tag: syslog::field(&values.expand(tag)?),
        hostname: syslog::field(values.hostname),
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
    use std::collections::BTreeMap;

    use super::*;

    fn config(log: LogTarget) -> Result<LogConfig, RuntimeError> {
        let image = Image { id: "sha256:0123456789abcdef".to_owned(), ..Image::default() };
        let spec = ContainerSpec { name: "web".to_owned(), log, ..ContainerSpec::default() };
        log_config(&ContainerId::new("0123456789abcdef").unwrap(), &spec, &image)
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
            assert!(matches!(config(syslog(address, facility)), Err(RuntimeError::Log { .. })));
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
        assert_eq!(value("CONTAINER_ID"), Some("0123456789ab"));
        assert_eq!((value("CONTAINER_TAG"), value("COM_EXAMPLE_TIER")), (Some("0123456789ab"), Some("front")));
    }

    #[test]
    fn logging_can_be_disabled() {
        assert_eq!(config(LogTarget::None).unwrap(), LogConfig::default());
    }
}
