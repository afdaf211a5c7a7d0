//! Parses the values of `--publish` and `--expose`. This file does no I/O.

use std::collections::BTreeMap;
use std::net::IpAddr;

use skep_wire::bodies::{Empty, PortBinding, TextSet};

use crate::error::usage;
use crate::flags::ports::range;

/// The exposed ports of a container, and the host ports on which they are published.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct PublishedPorts {
    pub(super) exposed: TextSet,
    pub(super) bindings: BTreeMap<String, Option<Vec<PortBinding>>>,
}

impl PublishedPorts {
    /// Parses a value of `--publish`: `[[IP:][PUBLISHED]:]TARGET[/PROTOCOL]`, or the long notation
    /// `published=8080,target=80,protocol=tcp`.
    ///
    /// # Errors
    /// If the text is in none of these forms.
    pub(super) fn publish(&mut self, text: &str) -> anyhow::Result<()> {
        let read = if text.contains('=') { long(text) } else { Ok(text.to_owned()) };
        let added = read.and_then(|text| self.publish_short(&text));
        added.map_err(|problem| usage(format!("failed to publish {text:?}: {problem}")))
    }

    /// Parses a value of `--expose`: a port or a range of ports, with an optional protocol.
    ///
    /// # Errors
    /// If the text is not a port.
    pub(super) fn expose(&mut self, text: &str) -> anyhow::Result<()> {
        let (ports, protocol) = with_protocol(text)
            .and_then(|(ports, protocol)| Ok((range(ports)?, protocol)))
            .map_err(|problem| usage(format!("failed to expose {text:?}: {problem}")))?;
        self.exposed.extend(ports.map(|port| (format!("{port}/{protocol}"), Empty {})));
        Ok(())
    }

    fn publish_short(&mut self, text: &str) -> Result<(), String> {
        let (text, protocol) = with_protocol(text)?;
        let (before, target) = text.rsplit_once(':').unwrap_or(("", text));
        let (ip, published) = split_address(before)?;
        let targets = range(target)?;
        let published = if published.is_empty() { None } else { Some(range(published)?) };
        let is_one = targets.start() == targets.end();
        if published.as_ref().is_some_and(|published| !is_one && published.len() != targets.len()) {
            return Err("both ranges must have the same length".to_owned());
        }
        for (place, target) in targets.enumerate() {
            let host_port = match &published {
                None => String::new(),
                // The user gave one target port and a range of host ports. Send the whole range, so
                // that the daemon can pick a free port from it.
                Some(published) if is_one && published.start() != published.end() => {
                    format!("{}-{}", published.start(), published.end())
                }
                Some(published) => published.clone().nth(place).unwrap_or_default().to_string(),
            };
            let port = format!("{target}/{protocol}");
            self.exposed.insert(port.clone(), Empty {});
            let bindings = self.bindings.entry(port).or_default().get_or_insert_default();
            bindings.push(PortBinding { host_ip: ip.clone(), host_port });
        }
        Ok(())
    }
}

/// Converts the long notation of a published port to the short notation.
fn long(text: &str) -> Result<String, String> {
    let (mut target, mut published, mut protocol) = ("", "", "tcp");
    for field in text.split(',') {
        match field.split_once('=').map(|(name, value)| (name.trim(), value.trim())) {
            Some(("target", value)) => target = value,
            Some(("published", value)) => published = value,
            Some(("protocol", value)) => protocol = value,
            // The mode makes no difference: a container always publishes its ports on its own
            // machine.
            Some(("mode", "host" | "ingress")) => {}
            _ => return Err(format!("{field:?} is not one of published=, target= and protocol=")),
        }
    }
    if target.is_empty() {
        Err("target= is missing".to_owned())
    } else {
        Ok(format!("{published}:{target}/{protocol}"))
    }
}

fn with_protocol(text: &str) -> Result<(&str, String), String> {
    let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = protocol.to_ascii_lowercase();
    if ["tcp", "udp", "sctp"].contains(&protocol.as_str()) {
        Ok((ports, protocol))
    } else {
        Err(format!("the protocol {protocol:?} is unknown: use tcp, udp or sctp"))
    }
}

/// Parses the text before the target port. Returns the host address and the published ports.
fn split_address(text: &str) -> Result<(String, &str), String> {
    let Some((ip, published)) = text.rsplit_once(':') else {
        // Text without a colon is the published port, such as `8080` in `8080:80`. It cannot be an
        // address, because an address without a published port is written as `127.0.0.1::80`.
        return Ok((String::new(), text));
    };
    let ip = ip.strip_prefix('[').and_then(|ip| ip.strip_suffix(']')).unwrap_or(ip);
    let is_valid = ip.is_empty() || ip.parse::<IpAddr>().is_ok();
    if is_valid { Ok((ip.to_owned(), published)) } else { Err(format!("{ip:?} is not an IP address")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn published(text: &str) -> String {
        let mut ports = PublishedPorts::default();
        ports.publish(text).unwrap();
        assert!(ports.exposed.keys().eq(ports.bindings.keys()), "every published port must be exposed");
        let lines = ports.bindings.iter().flat_map(|(port, bindings)| {
            bindings.iter().flatten().map(move |binding| format!("{}|{}>{port}", binding.host_ip, binding.host_port))
        });
        lines.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn publish_flag_has_the_same_format_as_in_docker() {
        let cases = [
            ("80", "|>80/tcp"),
            ("8080:80", "|8080>80/tcp"),
            ("53:53/UDP", "|53>53/udp"),
            ("127.0.0.1:8080:80", "127.0.0.1|8080>80/tcp"),
            ("127.0.0.1::80", "127.0.0.1|>80/tcp"),
            ("[::1]:8080:80", "::1|8080>80/tcp"),
            ("8000-8001:80-81", "|8000>80/tcp |8001>81/tcp"),
            ("8000-8009:80", "|8000-8009>80/tcp"),
            ("published=8080,target=80,protocol=udp", "|8080>80/udp"),
            ("target=80", "|>80/tcp"),
        ];
        for (text, wanted) in cases {
            assert_eq!(published(text), wanted, "{text}");
        }
    }

    #[test]
    fn invalid_ports_are_refused() {
        for text in ["", "x", "0", "8080:", "80/icmp", "8000-8002:80-81", "host:1:2", "published=1", "81-80"] {
            assert!(PublishedPorts::default().publish(text).is_err(), "{text}");
        }
        assert!(PublishedPorts::default().expose("8080:80").is_err());
    }
}
