//! Decides which interfaces must be added to a firewalld zone.
//!
//! Skep asks firewalld to put Skep's interfaces into the zone `trusted`. Otherwise, firewalld
//! rejects forwarded packets, even between two containers on one bridge. Skep cannot add its own
//! rules to firewalld's nftables table, because firewalld 2.2 and later locks this table against
//! other programs. Skep's own tables still isolate the networks from each other.
//!
//! Running `firewall-cmd` takes about a second, so Skep avoids it. To check which interfaces are in
//! a zone, Skep reads firewalld's rules from the kernel. Skep also adds two wildcard names that
//! match almost all of its interfaces, so a new network needs no `firewall-cmd` call. Skep does not
//! move an interface that the administrator has put into another zone.

use std::collections::BTreeSet;

use super::netlink::text;
use super::spec::BRIDGE_PREFIX;

/// The name of firewalld's nftables table, which is in the family `inet`.
pub(crate) const TABLE: &str = "firewalld";

/// At the end of an interface name, this character matches any text.
const WILDCARD: char = '+';

/// Returns firewalld's name for the interface that one of its rules compares with these bytes.
pub(crate) fn interface_name(bytes: &[u8]) -> String {
    // A name without a final zero byte is a wildcard: the kernel matches it as a prefix.
    if bytes.contains(&0) { text(bytes).to_owned() } else { format!("{}{WILDCARD}", text(bytes)) }
}

/// Returns the interface names and wildcards that must be added to the firewalld zone for
/// `interfaces`. One wildcard matches the main bridge and all mesh devices, because the mesh device
/// names start with the main bridge's name.
pub(crate) fn zone_names(main_bridge: &str, interfaces: &BTreeSet<String>) -> BTreeSet<String> {
    if interfaces.is_empty() {
        return BTreeSet::new();
    }
    let prefixes = [main_bridge, BRIDGE_PREFIX];
    let is_covered = |name: &str| prefixes.iter().any(|prefix| name.starts_with(*prefix));
    // Skip bridge names that contain a wildcard, because they could match unrelated interfaces.
    let others = interfaces.iter().filter(|name| !is_covered(name) && !name.contains([WILDCARD, '*']));
    others.cloned().chain(prefixes.map(|prefix| format!("{prefix}{WILDCARD}"))).collect()
}

/// Returns the arguments for each necessary `firewall-cmd` call. `found` lists the interfaces in
/// firewalld's rules. A running firewalld always has a rule for `lo`, so an empty `found` means
/// that firewalld is not running.
pub(crate) fn calls(
    found: &BTreeSet<String>,
    wanted: &BTreeSet<String>,
    unwanted: &BTreeSet<String>,
) -> Vec<Vec<String>> {
    if found.is_empty() {
        return Vec::new();
    }
    let add = wanted.difference(found).map(|name| format!("--add-interface={name}"));
    let remove = unwanted.difference(wanted).filter(|name| found.contains(*name));
    let remove = remove.map(|name| format!("--remove-interface={name}"));
    let both: [Vec<String>; 2] = [add.collect(), remove.collect()];
    let with_zone = |options: Vec<String>| [vec!["--zone=trusted".to_owned()], options].concat();
    both.into_iter().filter(|options| !options.is_empty()).map(with_zone).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(names: &str) -> BTreeSet<String> {
        names.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn interface_name_without_a_final_zero_is_a_wildcard() {
        assert_eq!(interface_name(b"lo\0\0\0\0"), "lo");
        assert_eq!(interface_name(b"sk-"), "sk-+");
    }

    #[test]
    fn zone_uses_wildcards_for_bridges_with_default_names() {
        assert_eq!(zone_names("skep0", &set("skep0 skep0-gw sk-abc lan eth+")), set("skep0+ sk-+ lan"));
        assert_eq!(zone_names("skep0", &set("")), set(""));
    }

    #[test]
    fn firewalld_is_called_only_if_the_zone_must_change() {
        let cases = [
            ("", "a", "b", vec![]),
            ("lo a", "a", "a b", vec![]),
            ("lo a", "a b c", "", vec!["--zone=trusted --add-interface=b --add-interface=c"]),
            ("lo a", "b", "a", vec!["--zone=trusted --add-interface=b", "--zone=trusted --remove-interface=a"]),
        ];
        for (found, wanted, unwanted, expected) in cases {
            let all = calls(&set(found), &set(wanted), &set(unwanted));
            assert_eq!(all.iter().map(|call| call.join(" ")).collect::<Vec<_>>(), expected);
        }
    }
}
