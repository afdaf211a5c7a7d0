//! Remembers the original forwarding settings of the machine's interfaces.
//!
//! Containers need forwarding on every interface, because replies to containers can arrive at any
//! interface. But a machine that did not forward packets before must not become a router for other
//! machines. So Skep leaves the global setting `ip_forward` off, and enables forwarding for each
//! interface separately. Skep's nftables table then drops the packets between non-Skep interfaces
//! that the machine would not have forwarded. Frames within a non-Skep bridge are not dropped,
//! because the machine does not route such frames.
//!
//! If `ip_forward` is already on, the operator or another program uses this machine as a router. In
//! this case, Skep drops no packets between other interfaces.
//!
//! Skep records the settings that it has found. The record is stored in the alias (a free text
//! field) of the default network's bridge, so it disappears with that bridge. A restarted daemon,
//! or the command that removes the network, uses the record to restore the old settings.

use std::collections::BTreeSet;

use super::bridge::IPV6_MARK;
use super::link::Link;

/// The name under which the kernel keeps the settings for new interfaces.
pub(crate) const NEW_INTERFACES: &str = "default";

/// The interfaces whose packets the machine forwards without Skep.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Forwarding {
    /// Whether the machine forwards the packets of all interfaces that are not in `exceptions`.
    /// This includes new interfaces.
    pub(crate) is_on: bool,
    pub(crate) exceptions: BTreeSet<String>,
}

/// Describes the allowed traffic between interfaces that do not belong to Skep. It is needed only
/// on a machine that is not a router.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ForeignTraffic {
    /// The settings before Skep changed them. All packets that they forward are allowed.
    pub(crate) before: Forwarding,
    /// Bridges that do not belong to Skep, for example bridges for virtual machines. Frames within
    /// such a bridge are allowed.
    pub(crate) bridges: BTreeSet<String>,
}

/// Prefix of the alias text of a bridge.
const PREFIX: &str = "skep switched forwarding on; before:";

/// Stands for all interfaces in the alias text.
const ALL: &str = " *";

/// Stands between [`ALL`] and the exceptions.
const EXCEPT: &str = " except";

/// Stands before the interfaces whose IPv6 setting `forwarding` was on.
const IPV6_PREFIX: &str = "; IPv6:";

/// The kernel's maximum alias length, minus the space for [`IPV6_MARK`].
const TEXT_MAX: usize = 255 - IPV6_MARK.len();

impl Forwarding {
    /// Returns the settings of a machine that forwards all packets.
    pub(crate) fn all() -> Self {
        Self { is_on: true, exceptions: BTreeSet::new() }
    }

    /// Returns whether the machine forwards the packets of an interface, or of [`NEW_INTERFACES`].
    pub(crate) fn has(&self, interface: &str) -> bool {
        self.is_on != self.exceptions.contains(interface)
    }

    /// Records that forwarding is off wherever `is_off` says so. Skep only switches forwarding on,
    /// so such a setting is always the machine's own.
    pub(crate) fn record_off(&mut self, interfaces: &[&str], is_off: impl Fn(&str) -> bool) {
        if self.is_on && is_off(NEW_INTERFACES) {
            let on = interfaces.iter().filter(|name| self.has(name)).map(|name| (*name).to_owned());
            *self = Self { is_on: false, exceptions: on.collect() };
        }
        for name in interfaces.iter().filter(|name| is_off(name)) {
            if self.is_on {
                self.exceptions.insert((*name).to_owned());
            } else {
                self.exceptions.remove(*name);
            }
        }
    }
}

fn listed(prefix: String, names: &BTreeSet<String>) -> String {
    names.iter().fold(prefix, |text, name| format!("{text} {name}"))
}

fn names(text: &str) -> BTreeSet<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

/// Encodes the original settings as the alias text of a bridge. `ipv6` is `None` if Skep has not
/// switched IPv6 forwarding on. The text has room for about twenty interfaces. With more, it says
/// that the machine forwards everything, so that a later process stops no forwarding.
pub(crate) fn to_alias(ipv4: Option<&Forwarding>, ipv6: Option<&BTreeSet<String>>) -> String {
    let mut text = match ipv4 {
        None => String::new(),
        Some(Forwarding { is_on: false, exceptions }) => listed(PREFIX.to_owned(), exceptions),
        Some(Forwarding { exceptions, .. }) if exceptions.is_empty() => format!("{PREFIX}{ALL}"),
        Some(Forwarding { exceptions, .. }) => listed(format!("{PREFIX}{ALL}{EXCEPT}"), exceptions),
    };
    if text.len() > TEXT_MAX {
        text = format!("{PREFIX}{ALL}");
    }
    let Some(ipv6) = ipv6 else { return text };
    let both = listed(format!("{text}{IPV6_PREFIX}"), ipv6);
    (if ipv6.is_empty() || both.len() > TEXT_MAX { text } else { both }) + IPV6_MARK
}

/// Returns the IPv4 part and the IPv6 part of a bridge's alias text.
fn parts(link: &Link) -> (&str, &str) {
    let text = link.alias.trim_end_matches(IPV6_MARK);
    text.split_once(IPV6_PREFIX).unwrap_or((text, ""))
}

/// Decodes the IPv4 settings from the alias text of a bridge. Returns `None` if Skep has not set
/// this text.
pub(crate) fn from_alias(link: &Link) -> Option<Forwarding> {
    let text = parts(link).0.strip_prefix(PREFIX)?;
    Some(match text.strip_prefix(ALL) {
        Some(rest) => Forwarding { is_on: true, exceptions: names(rest.strip_prefix(EXCEPT).unwrap_or(rest)) },
        None => Forwarding { is_on: false, exceptions: names(text) },
    })
}

/// Decodes the interfaces whose IPv6 setting was on from the alias text of a bridge.
pub(crate) fn ipv6_from_alias(link: &Link) -> BTreeSet<String> {
    names(parts(link).1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bridge(alias: String) -> Link {
        Link { alias, ..Link::default() }
    }

    #[test]
    fn bridge_alias_stores_the_original_forwarding_settings() {
        for (is_on, list) in [(false, ""), (false, "eth1 wg0"), (true, ""), (true, "eth1 wg0")] {
            let before = Forwarding { is_on, exceptions: names(list) };
            for ipv6 in [None, Some(names("")), Some(names("default eth2"))] {
                let link = bridge(to_alias(Some(&before), ipv6.as_ref()));
                assert_eq!(link.alias.ends_with(IPV6_MARK), ipv6.is_some());
                assert_eq!(
                    (from_alias(&link), ipv6_from_alias(&link)),
                    (Some(before.clone()), ipv6.unwrap_or_default())
                );
            }
        }
        assert_eq!(from_alias(&bridge(to_alias(None, Some(&names("eth2"))))), None);
        let many = Forwarding { is_on: false, exceptions: (10..40).map(|n| format!("interface{n}")).collect() };
        assert_eq!(from_alias(&bridge(to_alias(Some(&many), None))), Some(Forwarding::all()));
    }

    #[test]
    fn alias_of_a_released_version_is_understood() {
        let link = bridge("skep switched forwarding on; before: eth1; IPv6 forwarding was off".into());
        assert_eq!(from_alias(&link), Some(Forwarding { is_on: false, exceptions: names("eth1") }));
    }

    #[test]
    fn setting_that_was_switched_off_stays_off_in_the_record() {
        let (mut found, interfaces) = (Forwarding::all(), ["eth0", "eth1", "eth2"]);
        let on = |found: &Forwarding| ["eth0", "eth1", "eth2", "new"].map(|name| found.has(name));
        found.record_off(&interfaces, |name| name == "eth0");
        assert_eq!(on(&found), [false, true, true, true]);
        found.record_off(&interfaces, |name| [NEW_INTERFACES, "eth1"].contains(&name));
        assert_eq!(on(&found), [false, false, true, false]);
    }
}
