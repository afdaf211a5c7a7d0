//! Defines the table for virtual addresses in the network namespace of a container.
//!
//! This example shows one virtual address with two backends, and one without backends. A third one
//! leads the container to itself, because the container is a backend that is still starting:
//! ```text
//! table inet skep-balancer {
//!   map own4            { 10.0.1.7 : 10.0.1.8 }
//!   set virtual4_with_0 { 10.0.1.7, 10.0.1.9 }
//!   set virtual4_with_2 { 10.0.1.2 }
//!   map backends4       { 10.0.1.2 . 0 : 10.0.1.3, 10.0.1.2 . 1 : 10.0.1.4 }
//!   chain output { hook output, dstnat:
//!     dnat to ip daddr map @own4
//!     ip daddr @virtual4_with_0 reject
//!     ip daddr @virtual4_with_2 dnat to ip daddr . numgen random mod 2 map @backends4 }
//! }
//! ```
//! The table has one rule for each backend count that is in use, and no jumps. One chain per
//! address would not scale, because the kernel checks all jumps of a table whenever a jump is
//! added. Rules for small backend counts are kept even while unused, because adding a rule is slow:
//! the kernel reads the whole backend map.
//!
//! The backend is chosen at random, and not by round robin. Addresses with the same backend count
//! share a rule, so they would also share the round-robin counter. A client that alternates between
//! two such addresses would then always get the same backends.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::content::TableContent;
use super::layout::{Set, TableLayout};
use crate::bridge::octets;
use crate::nftables::{Chain, DSTNAT, IpVersion, OUTPUT, PacketField, destination, rule};

/// Highest backend count for which the table keeps an unused rule. The table has one rule per
/// backend count, and a new service needs the rules for 0, 1, 2, ... backends as its tasks start.
/// The rules for 0 and 1 are kept while any virtual address exists. The rules for 2 and 3 are kept
/// while some address has at least that many backends.
const KEPT_COUNT_MAX: u32 = 3;

/// Returns the sets that a container's table needs for `contents`.
pub(crate) fn sets(contents: &[&TableContent]) -> BTreeSet<Set> {
    let mut sets = BTreeSet::from([Set::Backends(IpVersion::V4), Set::Backends(IpVersion::V6)]);
    for set in contents.iter().flat_map(|content| content.elements.keys()) {
        sets.insert(*set);
        let Set::Virtual(version, count) = *set else { continue };
        sets.insert(Set::Own(version));
        sets.extend((0..=count.clamp(1, KEPT_COUNT_MAX)).map(|smaller| Set::Virtual(version, smaller)));
    }
    sets
}

/// Returns the layout of a table that contains the given [`sets`].
pub(crate) fn layout(sets: BTreeSet<Set>) -> TableLayout {
    let mut layout = TableLayout { sets, ..TableLayout::default() };
    // This rule keeps connection tracking on, because the kernel turns tracking off if no rule uses
    // it. Without this rule, open connections would lose their address translation when the last
    // backend is removed.
    let mut rules = vec![rule().translated().accept()];
    for set in layout.sets() {
        // These sets are sorted before the others, so their rules take precedence.
        if let Set::Own(version) = set {
            rules.push(rule().version(version).load(&[destination(version)]).map(set).translate(version));
        }
        let Set::Virtual(version, count) = set else { continue };
        let called = rule().version(version).load(&[destination(version)]).within(set);
        if count == 0 {
            rules.extend([called.clone().reset(), called.refuse(version)]);
        } else {
            let backend = called.load(&[destination(version), PacketField::Random(count)]).map(Set::Backends(version));
            rules.push(backend.translate(version));
        }
    }
    layout.chains.insert("output", Chain::hooked(OUTPUT, DSTNAT, rules));
    layout
}

/// Sets the backends of a virtual address, or removes the address. Returns whether UDP flows may
/// now be stale. This is the case if a backend was removed or the address is new.
pub(crate) fn set(content: &mut TableContent, address: IpAddr, backends: Option<&[IpAddr]>) -> bool {
    let (version, key) = (IpVersion::of(address), octets(address));
    let usable = backends.unwrap_or_default().iter().filter(|backend| IpVersion::of(**backend) == version);
    let mut values: Vec<_> = usable.map(|backend| octets(*backend)).collect();
    values.sort_unstable();
    let old = content.list(Set::Backends(version), &key);
    // The table refuses all packets for an address without backends, so such an address has no flows.
    let was_refused = content.elements.get(&Set::Virtual(version, 0)).is_some_and(|set| set.contains_key(&key));
    let has_stale_flows =
        (old.is_empty() && !was_refused) || old.iter().any(|value| values.binary_search(value).is_err());
    let count = u32::try_from(values.len()).unwrap_or(u32::MAX);
    let old_count = content.put_list(Set::Backends(version), &key, values);
    content.include(Set::Virtual(version, old_count), key.clone(), false);
    content.include(Set::Virtual(version, count), key, backends.is_some());
    has_stale_flows
}

/// Leads a virtual address to the container's `own` address, or back to its backends.
pub(crate) fn set_own(content: &mut TableContent, address: IpAddr, own: Option<IpAddr>) {
    content.put(Set::Own(IpVersion::of(address)), octets(address), own.map(octets));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(number: u16) -> IpAddr {
        let [high, low] = number.to_be_bytes();
        [10, 0, high, low].into()
    }

    #[test]
    fn adding_a_virtual_address_changes_a_fixed_number_of_entries() {
        let mut content = TableContent::default();
        set(&mut content, address(0), Some(&[address(1), address(2)]));
        content.take_changes();
        let first = layout(sets(&[&content]));
        for number in 1..1000 {
            set(&mut content, address(3 * number), Some(&[address(3 * number + 1), address(3 * number + 2)]));
            assert_eq!(content.take_changes().elements.len(), 3);
        }
        assert_eq!(layout(sets(&[&content])), first);
    }

    #[test]
    fn starting_a_service_does_not_change_the_nftables_rules() {
        let (mut content, backends) = (TableContent::default(), [address(1), address(2), address(3)]);
        set(&mut content, address(10), Some(&backends));
        let first = layout(sets(&[&content]));
        for ready in 0..=backends.len() {
            set(&mut content, address(11), Some(&backends[..ready]));
            assert_eq!(layout(sets(&[&content])), first);
        }
    }

    #[test]
    fn removing_a_virtual_address_leaves_no_entries() {
        let mut content = TableContent::default();
        assert!(set(&mut content, address(1), Some(&[address(2)])));
        assert!(!set(&mut content, address(1), Some(&[address(3), address(2)])));
        assert!(set(&mut content, address(1), Some(&[])));
        assert_eq!(content.elements.keys().collect::<Vec<_>>(), [&Set::Virtual(IpVersion::V4, 0)]);
        set(&mut content, address(1), None);
        assert!(content.elements.is_empty());
    }
}
