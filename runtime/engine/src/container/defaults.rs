//! Adds an image's defaults, such as labels and exposed ports, to the configuration of a new
//! container. The runtime adds the defaults for the process, such as the command, later.

use serde::Deserialize;
use serde::de::value::{Error as ValueError, StrDeserializer};
use skep_common::inner_port::is_inner_port;
use skep_image::ImageConfig;
use skep_runtime::container::{command, signal};
use skep_runtime::security::CapabilitySet;
use skep_runtime::{Protocol, PublishedPort, RuntimeError};

use super::{ContainerConfig, ContainerError, RestartPolicy, health};

/// Adds the labels, the exposed ports and the health check of the image. Publishes all exposed
/// ports if `publish_all` is set.
pub(super) fn add(config: &mut ContainerConfig, image: &ImageConfig) {
    for (key, value) in &image.labels {
        config.spec.labels.entry(key.clone()).or_insert_with(|| value.clone());
    }
    config.exposed_ports.extend(image.exposed_ports.iter().cloned());
    config.exposed_ports.sort_unstable();
    config.exposed_ports.dedup();
    if config.publish_all {
        publish_exposed(config);
    }
    config.health = health::merged(config.health.take(), image.health.as_ref());
}

/// Publishes each exposed port that is not published yet. The runtime later chooses a free port of
/// the machine for it.
fn publish_exposed(config: &mut ContainerConfig) {
    let ports = &mut config.spec.ports;
    for (target, protocol) in config.exposed_ports.iter().filter_map(|port| parse_port(port)) {
        if !ports.iter().any(|port| (port.target, port.protocol) == (target, protocol)) {
            ports.push(PublishedPort { target, protocol, ..PublishedPort::default() });
        }
    }
}

/// Makes the ports of databases and debuggers private, unless they have an address.
pub(super) fn close_inner_ports(config: &mut ContainerConfig) {
    for port in config.spec.ports.iter_mut().filter(|port| port.protocol == Protocol::Tcp && port.address.is_none()) {
        port.is_private = is_inner_port(&config.spec.image, false, port.target);
    }
}

/// Parses an exposed port such as `80/tcp` or `80`. Returns `None` if the port cannot be published.
fn parse_port(text: &str) -> Option<(u16, Protocol)> {
    let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = protocol.to_ascii_lowercase();
    let protocol = Protocol::deserialize(StrDeserializer::<ValueError>::new(&protocol)).ok()?;
    Some((number.parse().ok().filter(|number| *number != 0)?, protocol))
}

/// Returns the number of the signal that stops the program.
pub(super) fn stop_signal(config: &ContainerConfig, image: &ImageConfig) -> Result<i32, ContainerError> {
    let name = config.spec.stop_signal.as_deref().or(image.stop_signal.as_deref()).unwrap_or("SIGTERM");
    signal_number(name)
}

pub(super) fn signal_number(name: &str) -> Result<i32, ContainerError> {
    signal::number(name).ok_or_else(|| RuntimeError::UnknownSignal { name: name.to_owned() }.into())
}

/// Validates the settings, so that errors appear at creation and not later at start.
pub(super) fn check(config: &ContainerConfig, is_transient: bool, image: &ImageConfig) -> Result<(), ContainerError> {
    let invalid = |reason: &str| Err(ContainerError::Invalid { reason: reason.to_owned() });
    let spec = &config.spec;
    if (config.auto_remove || is_transient) && config.restart != RestartPolicy::No {
        return invalid("a container that is removed at its end cannot have a restart policy; use only one of them");
    }
    if command::command(spec, image).is_empty() {
        return invalid("the image has no command; give the program that the container runs");
    }
    match CapabilitySet::tweaked(&spec.cap_add, &spec.cap_drop) {
        Ok(_) => Ok(()),
        Err(error) => invalid(&error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use skep_image::ImageHealthCheck;

    use super::*;
    use crate::container::HealthTest;

    fn texts(texts: &[&str]) -> Vec<String> {
        texts.iter().map(|text| (*text).to_owned()).collect()
    }

    fn image() -> ImageConfig {
        let labels = [("a", "image"), ("b", "image")].map(|(key, value)| (key.to_owned(), value.to_owned()));
        ImageConfig {
            cmd: texts(&["sh"]),
            exposed_ports: texts(&["80/tcp", "53/udp", "9/other"]),
            labels: labels.into(),
            health: Some(ImageHealthCheck { test: texts(&["CMD", "true"]), ..ImageHealthCheck::default() }),
            ..ImageConfig::default()
        }
    }

    #[test]
    fn container_inherits_the_defaults_of_its_image() {
        let mut config = ContainerConfig { exposed_ports: texts(&["80/tcp", "443/tcp"]), ..ContainerConfig::default() };
        config.spec.labels = BTreeMap::from([("a".to_owned(), "own".to_owned())]);
        add(&mut config, &image());
        assert_eq!(config.exposed_ports, ["443/tcp", "53/udp", "80/tcp", "9/other"]);
        assert_eq!((config.spec.labels["a"].as_str(), config.spec.labels["b"].as_str()), ("own", "image"));
        assert_eq!(config.health.unwrap().test, HealthTest::Command(texts(&["true"])));
        assert!(config.spec.ports.is_empty());
    }

    #[test]
    fn all_exposed_ports_can_be_published() {
        let published = PublishedPort { published: 8080, target: 80, ..PublishedPort::default() };
        let mut config = ContainerConfig { publish_all: true, ..ContainerConfig::default() };
        config.spec.ports = vec![published];
        add(&mut config, &image());
        let free = PublishedPort { target: 53, protocol: Protocol::Udp, ..PublishedPort::default() };
        assert_eq!(config.spec.ports, [published, free]);
    }

    #[test]
    fn stop_signal_of_a_container_overrides_the_default_from_the_image() {
        let image = ImageConfig { stop_signal: Some("SIGINT".to_owned()), ..ImageConfig::default() };
        let mut config = ContainerConfig::default();
        assert_eq!(stop_signal(&config, &ImageConfig::default()).unwrap(), 15);
        assert_eq!(stop_signal(&config, &image).unwrap(), 2);
        config.spec.stop_signal = Some("9".to_owned());
        assert_eq!(stop_signal(&config, &image).unwrap(), 9);
        config.spec.stop_signal = Some("SIGNOPE".to_owned());
        assert!(stop_signal(&config, &image).is_err());
    }

    #[test]
    fn exposed_port_is_parsed_into_number_and_protocol() {
        let table = [
            ("80", Some((80, Protocol::Tcp))),
            ("53/UDP", Some((53, Protocol::Udp))),
            ("0", None),
            ("70000", None),
            ("x/tcp", None),
            ("80-90/tcp", None),
        ];
        for (text, expected) in table {
            assert_eq!(parse_port(text), expected, "{text}");
        }
    }

    #[test]
    fn invalid_settings_are_refused_before_the_container_is_created() {
        let valid = ContainerConfig::default();
        assert!(check(&valid, false, &image()).is_ok());
        assert!(check(&valid, false, &ImageConfig::default()).is_err(), "no command");
        let removed = ContainerConfig { auto_remove: true, restart: RestartPolicy::Always, ..valid.clone() };
        assert!(check(&removed, false, &image()).is_err());
        let mut unknown_capability = valid;
        unknown_capability.spec.cap_add = texts(&["FLY"]);
        assert!(check(&unknown_capability, false, &image()).is_err());
    }
}
