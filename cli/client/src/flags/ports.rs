//! Parses published ports in Docker's short and long notation.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use skep_proto::model::{PortConfig, Protocol, PublishMode};

use crate::error::usage;

/// Parses `[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]` or
/// `published=8080,target=80,protocol=tcp,mode=ingress,address=10.0.0.1,scope=cluster`. The
/// published port and the target port can also be port ranges of equal length.
///
/// # Errors
/// If the text is not in one of these forms.
pub(crate) fn ports(text: &str) -> anyhow::Result<Vec<PortConfig>> {
    let read = if text.contains('=') { long(text) } else { short(text) };
    read.map_err(|problem| usage(format!("failed to publish {text:?}: {problem}")))
}

/// Notes in a spec which of these values of `--publish` have `clients=all`.
///
/// # Errors
/// If a text is not a port.
pub(crate) fn note_opened(spec: &mut skep_proto::model::ServiceSpec, texts: &[String]) -> anyhow::Result<()> {
    for text in texts.iter().filter(|text| text.split(',').any(|field| field.replace(' ', "") == "clients=all")) {
        ports(text)?.iter().for_each(|port| spec.open_port(port.target));
    }
    Ok(())
}

/// The value of `--publish-rm`: published ports that must be removed.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct PortRemoval {
    /// The value as the user typed it.
    text: String,
    ports: Vec<PortConfig>,
}

impl PortRemoval {
    /// Parses a value of `--publish-rm`, in the same notation as for [`ports()`]. If the value is
    /// only a target port, it selects all ports that are published for this target. An address, a
    /// mode or a scope in the value narrows the selection.
    ///
    /// # Errors
    /// If the text is not a port.
    pub(crate) fn read(text: &str) -> anyhow::Result<Self> {
        let read = if text.contains('=') { long(text) } else { short(text) };
        let ports = read.map_err(|problem| {
            usage(format!("failed to stop publishing {text:?}: {problem}; give the port in the container"))
        })?;
        Ok(Self { text: text.to_owned(), ports })
    }

    /// Returns whether this published port must be removed.
    pub(crate) fn covers(&self, port: &PortConfig) -> bool {
        let is_given = |key| self.text.split(',').any(|field| field.split('=').next().map(str::trim) == Some(key));
        self.ports.iter().any(|gone| {
            (gone.target, gone.protocol) == (port.target, port.protocol)
                && [0, port.published].contains(&gone.published)
                && [None, port.bind_address].contains(&gone.bind_address)
                && (gone.mode == port.mode || !is_given("mode"))
                && (gone.local_only == port.local_only || !is_given("scope"))
        })
    }

    /// Returns the error message for a `--publish-rm` value that matches no published port. If the
    /// user gave the published port instead of the target port, which is a common mistake, the
    /// message suggests the correct value.
    pub(crate) fn not_found_message(&self, there: &[PortConfig]) -> String {
        let meant = there
            .iter()
            .filter(|port| port.published != port.target)
            .find(|port| self.ports.iter().any(|gone| gone.published == 0 && gone.target == port.published));
        let hint = meant.map_or_else(String::new, |port| {
            let (published, target) = (port.published, port.target);
            format!("; port {published} of the nodes leads to port {target} of the containers, so use --publish-rm {published}:{target}")
        });
        format!("no published port {:?}, so none was removed{hint}", self.text)
    }
}

fn short(text: &str) -> Result<Vec<PortConfig>, String> {
    let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let mut port = PortConfig::new(protocol_of(protocol)?, 0, 0, PublishMode::Ingress);
    let Some((outside, targets)) = ports.rsplit_once(':') else { return paired(None, range(ports)?, port) };
    let Some((bind, published)) = outside.rsplit_once(':') else {
        return paired(Some(range(outside)?), range(targets)?, port);
    };
    port.bind_address = Some(address(bind)?);
    paired((!published.is_empty()).then(|| range(published)).transpose()?, range(targets)?, port)
}

fn paired(
    published: Option<RangeInclusive<u16>>,
    targets: RangeInclusive<u16>,
    like: PortConfig,
) -> Result<Vec<PortConfig>, String> {
    let port = |target, published| PortConfig { target, published, ..like };
    match published {
        None => Ok(targets.map(|target| port(target, 0)).collect()),
        Some(published) if published.len() == targets.len() => {
            Ok(targets.zip(published).map(|(target, published)| port(target, published)).collect())
        }
        Some(_) => Err("both ranges must have the same length".to_owned()),
    }
}

fn long(text: &str) -> Result<Vec<PortConfig>, String> {
    let mut port = PortConfig::new(Protocol::Tcp, 0, 0, PublishMode::Ingress);
    let (mut published, mut targets) = (None, None);
    for field in text.split(',') {
        match field.split_once('=').map(|(name, value)| (name.trim(), value.trim())) {
            Some(("target", value)) => targets = Some(range(value)?),
            Some(("published", value)) => published = Some(range(value)?),
            Some(("protocol", value)) => port.protocol = protocol_of(value)?,
            Some(("mode", value)) => port.mode = mode_of(value)?,
            Some(("address", value)) => port.bind_address = Some(address(value)?),
            Some(("clients", value @ ("private" | "all"))) => port.is_private = value == "private",
            Some(("clients", value)) => return Err(format!("clients={value} is unknown: use private or all")),
            Some(("scope", value @ ("local" | "cluster"))) => port.local_only = value == "local",
            Some(("scope", value)) => return Err(format!("the scope {value:?} is unknown: use cluster or local")),
            _ => {
                return Err(format!(
                    "{field:?} is not one of published=, target=, protocol=, mode=, address=, clients= and scope="
                ));
            }
        }
    }
    paired(published, targets.ok_or("target= is missing")?, port)
}

fn address(text: &str) -> Result<IpAddr, String> {
    let bare = text.strip_prefix('[').and_then(|text| text.strip_suffix(']'));
    bare.unwrap_or(text).parse().map_err(|_| format!("{text:?} is not an IP address"))
}

pub(crate) fn range(text: &str) -> Result<RangeInclusive<u16>, String> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last) = (number(first)?, number(last)?);
    if first <= last { Ok(first..=last) } else { Err(format!("the range {text} ends before it begins")) }
}

fn number(text: &str) -> Result<u16, String> {
    let read = text.parse::<u16>().ok().filter(|port| *port != 0);
    read.ok_or_else(|| format!("{text:?} is not a port number from 1 to 65535"))
}

fn protocol_of(word: &str) -> Result<Protocol, String> {
    match word.to_ascii_lowercase().as_str() {
        "tcp" => Ok(Protocol::Tcp),
        "udp" => Ok(Protocol::Udp),
        "sctp" => Ok(Protocol::Sctp),
        _ => Err(format!("the protocol {word:?} is unknown: use tcp, udp or sctp")),
    }
}

fn mode_of(word: &str) -> Result<PublishMode, String> {
    match word {
        "ingress" => Ok(PublishMode::Ingress),
        "host" => Ok(PublishMode::Host),
        _ => Err(format!("the mode {word:?} is unknown: use ingress or host")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Vec<String> {
        let mode_word = |mode| if mode == PublishMode::Host { "host" } else { "ingress" };
        let one = |p: PortConfig| format!("{}:{}/{}/{}", p.published, p.target, p.protocol, mode_word(p.mode));
        ports(text).unwrap().into_iter().map(one).collect()
    }

    #[test]
    fn short_port_notation_accepts_ranges() {
        assert_eq!(parsed("80"), ["0:80/tcp/ingress"]);
        assert_eq!(parsed("8080:80/udp"), ["8080:80/udp/ingress"]);
        assert_eq!(parsed("8000-8001:80-81"), ["8000:80/tcp/ingress", "8001:81/tcp/ingress"]);
    }

    #[test]
    fn long_port_notation_is_accepted() {
        assert_eq!(parsed("published=8080,target=80"), ["8080:80/tcp/ingress"]);
        assert_eq!(parsed("target=53,protocol=udp,mode=host"), ["0:53/udp/host"]);
    }

    #[test]
    fn port_can_have_an_address_and_a_scope() {
        let bind = |text: &str| ports(text).unwrap()[0].bind_address.unwrap().to_string();
        assert_eq!([bind("127.0.0.1:8080:80"), bind("[::1]::80/sctp")], ["127.0.0.1", "::1"]);
        assert_eq!(bind("target=80,address=10.0.0.1"), "10.0.0.1");
        assert!(ports("published=8000-8001,target=80-81,scope=local").unwrap()[1].local_only);
    }

    #[test]
    fn invalid_ports_are_rejected() {
        let bad =
            ["", "0", "65536", "80/icmp", "1.2.3:80:80", "8000-8001:80", "81-80", "published=80", "target=x", "a=b"];
        for text in bad {
            assert!(ports(text).is_err(), "{text}");
        }
    }

    #[test]
    fn only_matching_ports_are_removed() {
        let there = ["1:80", "127.0.0.1:2:80", "published=3,target=80,mode=host", "published=4,target=80,scope=local"];
        let there = there.map(|text| ports(text).unwrap()[0]);
        for (text, wanted) in [
            ("80", &[1, 2, 3, 4][..]),
            ("127.0.0.1::80", &[2]),
            ("10.0.0.1:2:80", &[]),
            ("target=80,mode=host", &[3]),
            ("target=80,mode=ingress,scope=cluster", &[1, 2]),
            ("target=80, scope=local", &[4]),
        ] {
            let gone = PortRemoval::read(text).unwrap();
            let covered: Vec<u16> = there.iter().filter(|port| gone.covers(port)).map(|port| port.published).collect();
            assert_eq!(covered, wanted, "{text}");
        }
    }

    #[test]
    fn published_port_can_be_removed_by_its_target_port() {
        let covered = |text: &str| {
            let there = [ports("8080:80").unwrap(), ports("9090:80/udp").unwrap()].concat();
            let gone = PortRemoval::read(text).unwrap();
            there.iter().filter(|port| gone.covers(port)).map(|port| port.published).collect::<Vec<_>>()
        };
        assert_eq!((covered("80"), covered("80/udp"), covered("8080:80")), (vec![8080], vec![9090], vec![8080]));
        assert!(covered("81").is_empty() && PortRemoval::read("x").is_err());
    }
}
