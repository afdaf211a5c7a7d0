//! Remembers the original forwarding settings of the machine's interfaces.
//!
//! Containers need forwarding on every interface, because replies to containers can arrive at any
//! interface. But a machine that did not forward packets before must not become a router for other
//! machines. So Skep leaves the global setting `ip_forward` off, and enables forwarding for each
//! interface separately. Skep's nftables table then drops packets between non-Skep interfaces.
//! Frames within a non-Skep bridge are not dropped, because the machine does not route such frames.
//!
//! If `ip_forward` is already on, the operator or another program uses this machine as a router. In
//! this case, Skep drops no packets between other interfaces.
//!
//! Skep records which interfaces already had forwarding enabled. The list is stored in the alias (a
//! free text field) of the default network's bridge, so it disappears with that bridge. A restarted
//! daemon, or the command that removes the network, uses this list to restore the old settings.

use std::collections::BTreeSet;

use super::bridge::IPV6_MARK;
use super::link::Link;

/// Describes the allowed traffic between interfaces that do not belong to Skep. It is needed only
/// on a machine that is not a router.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ForeignTraffic {
    /// Interfaces that already forwarded packets before Skep changed the settings. All packets from
    /// these interfaces are allowed.
    pub(crate) before: BTreeSet<String>,
    /// Bridges that do not belong to Skep, for example bridges for virtual machines. Frames within
    /// such a bridge are allowed.
    pub(crate) bridges: BTreeSet<String>,
}

/// Prefix of the alias text of a bridge.
const PREFIX: &str = "skep switched forwarding on; before:";

/// The kernel's maximum alias length, minus the space for [`IPV6_MARK`].
const TEXT_MAX: usize = 255 - IPV6_MARK.len();

/// A wildcard for all interfaces. The wildcard is stored if the list of names is too long for the
/// alias text. This happens with more than about twenty interfaces.
pub(crate) const ALL: &str = "*";

/// Encodes the interface names in `before` as the alias text of a bridge.
pub(crate) fn to_alias(before: &BTreeSet<String>) -> String {
    let text = before.iter().fold(PREFIX.to_owned(), |text, name| format!("{text} {name}"));
    if text.len() <= TEXT_MAX { text } else { format!("{PREFIX} {ALL}") }
}

/// Decodes the interface names from the alias text of a bridge. Returns `None` if Skep has not set
/// this text.
pub(crate) fn from_alias(link: &Link) -> Option<BTreeSet<String>> {
    Some(link.alias.trim_end_matches(IPV6_MARK).strip_prefix(PREFIX)?.split_whitespace().map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bridge_alias_stores_the_original_forwarding_settings() {
        for names in [&[][..], &["eth1"], &["eth1", "wg0"]] {
            let before: BTreeSet<String> = names.iter().map(|name| (*name).to_owned()).collect();
            let bridge = Link { alias: to_alias(&before), ..Link::default() };
            let marked = Link { alias: to_alias(&before) + IPV6_MARK, ..Link::default() };
            assert_eq!([from_alias(&bridge), from_alias(&marked)], [Some(before.clone()), Some(before)]);
        }
        assert_eq!(from_alias(&Link::default()), None);
        let many = Link { alias: to_alias(&(10..40).map(|n| format!("interface{n}")).collect()), ..Link::default() };
        assert_eq!(from_alias(&many), Some([ALL.to_owned()].into()));
    }
}
