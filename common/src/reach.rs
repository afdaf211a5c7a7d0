//! The addresses that a confined container may reach as an exception.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// A network, or one port in it. Its text is `CIDR[:PORT]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReachTarget {
    /// An address of the network.
    pub address: IpAddr,
    /// The length of its prefix in bits.
    pub prefix: u8,
    /// A port of TCP and UDP. `None` means all ports and protocols.
    pub port: Option<u16>,
}

/// The rules for the connections of one container.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Reach {
    /// The exceptions.
    pub targets: Vec<ReachTarget>,
    /// Whether all other addresses are closed, and not only those of nodes and link-local services.
    pub is_sealed: bool,
}

impl ReachTarget {
    /// The advice for a text that is no target.
    pub const FORM: &str = "an address or a network with an optional port, such as 10.0.0.5:5432 or 10.0.0.0/24";

    fn parse(text: &str) -> Option<Self> {
        // The colons of a bare IPv6 address belong to it.
        let is_bare = text.parse::<IpAddr>().is_ok() || text.rsplit(':').next()?.contains(['/', ']']);
        let (network, port) = match text.rsplit_once(':').filter(|_| !is_bare) {
            Some((network, port)) => (network, Some(port.parse().ok().filter(|port| *port != 0)?)),
            None => (text, None),
        };
        let (address, prefix) = network.split_once('/').map_or((network, None), |(start, end)| (start, Some(end)));
        let address: IpAddr = address.trim_start_matches('[').trim_end_matches(']').parse().ok()?;
        let prefix = prefix.map_or(Some(bits(address)), |text| text.parse().ok())?;
        (prefix <= bits(address)).then_some(Self { address, prefix, port })
    }
}

const fn bits(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}

impl FromStr for ReachTarget {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::parse(text).ok_or(Self::FORM)
    }
}

impl fmt::Display for ReachTarget {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}", self.address)?;
        if self.prefix != 32 || self.address.is_ipv6() {
            write!(out, "/{}", self.prefix)?;
        }
        self.port.map_or(Ok(()), |port| write!(out, ":{port}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_has_one_spelling() {
        for (text, expected) in [
            ("10.0.0.5", Some("10.0.0.5")),
            ("10.0.0.5/32:5432", Some("10.0.0.5:5432")),
            ("10.0.0.0/24", Some("10.0.0.0/24")),
            ("fd00::1:80", Some("fd00::1:80/128")),
            ("[fd00::1]:80", Some("fd00::1/128:80")),
            ("fd00::/64", Some("fd00::/64")),
            ("fd00::/64:80", Some("fd00::/64:80")),
            ("10.0.0.5:0", None),
            ("10.0.0.5:65536", None),
            ("10.0.0.0/33", None),
            ("db.example.com:5432", None),
            ("", None),
        ] {
            let parsed = text.parse::<ReachTarget>().ok();
            assert_eq!(parsed.map(|it| it.to_string()).as_deref(), expected, "{text}");
            assert_eq!(expected.and_then(|text| text.parse().ok()), parsed, "{text}");
        }
    }
}
