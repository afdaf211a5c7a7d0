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

use super::netlink::{Message, attribute, attributes, text};
use super::nftables::snapshot::list_rules;
use super::nftables::wire::{NFTA_DATA_VALUE, NFTA_RULE_EXPRESSIONS, NFTA_RULE_TABLE};
use super::spec::BRIDGE_PREFIX;

/// The name and the family (`inet`) of firewalld's nftables table.
const TABLE: &str = "firewalld";
const FAMILY: u8 = 1;

/// At the end of an interface name, this character matches any text.
const WILDCARD: char = '+';

// Source: `linux/netfilter/nf_tables.h`.
const NFTA_EXPR_NAME: u16 = 1;
const NFTA_EXPR_DATA: u16 = 2;
const NFTA_META_KEY: u16 = 2;
const NFTA_CMP_DATA: u16 = 3;
const NFT_META_IIFNAME: u32 = 6;

/// Creates a request that lists the rules of firewalld.
pub(crate) fn list() -> Message {
    list_rules(TABLE, None).with_family(FAMILY)
}

/// Parses a rule of firewalld, and returns the input interface that the rule matches.
pub(crate) fn parse_interface(body: &[u8]) -> Option<String> {
    let rule = body.get(4..).filter(|rule| attribute(rule, NFTA_RULE_TABLE).map(text) == Some(TABLE))?;
    let mut expressions = attributes(attribute(rule, NFTA_RULE_EXPRESSIONS)?).map(|(_, expression)| expression);
    let key = NFT_META_IIFNAME.to_be_bytes();
    expressions.find(|expression| field(expression, "meta", NFTA_META_KEY) == Some(key.as_slice()))?;
    let name = attribute(field(expressions.next()?, "cmp", NFTA_CMP_DATA)?, NFTA_DATA_VALUE)?;
    // A name without a final zero byte is a wildcard: the kernel matches it as a prefix.
    Some(if name.contains(&0) { text(name).to_owned() } else { format!("{}{WILDCARD}", text(name)) })
}

/// Returns the attribute `kind` of an nftables expression, if the expression is called `name`.
fn field<'a>(expression: &'a [u8], name: &str, kind: u16) -> Option<&'a [u8]> {
    attribute(expression, NFTA_EXPR_NAME).filter(|found| text(found) == name)?;
    attribute(attribute(expression, NFTA_EXPR_DATA)?, kind)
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
    use super::super::netlink::Attributes;
    use super::super::nftables::wire::message;
    use super::*;

    fn set(names: &str) -> BTreeSet<String> {
        names.split_whitespace().map(str::to_owned).collect()
    }

    fn parse(table: &str, key: u32, name: &[u8]) -> Option<String> {
        let expression =
            |name: &str, data: &Attributes| Attributes::new().text(NFTA_EXPR_NAME, name).nest(NFTA_EXPR_DATA, data);
        let meta = Attributes::new().bytes(NFTA_META_KEY, &key.to_be_bytes());
        let compare = Attributes::new().nest(NFTA_CMP_DATA, &Attributes::new().bytes(NFTA_DATA_VALUE, name));
        let both = Attributes::new().nest(1, &expression("meta", &meta)).nest(1, &expression("cmp", &compare));
        let rule = Attributes::new().text(NFTA_RULE_TABLE, table).nest(NFTA_RULE_EXPRESSIONS, &both);
        parse_interface(&message(0, 0, &rule).to_bytes(0, 0)[16..])
    }

    #[test]
    fn input_interfaces_are_parsed_from_firewalld_rules() {
        assert_eq!(parse(TABLE, NFT_META_IIFNAME, b"lo\0\0\0\0").as_deref(), Some("lo"));
        assert_eq!(parse(TABLE, NFT_META_IIFNAME, b"sk-").as_deref(), Some("sk-+"));
        assert_eq!(parse(TABLE, NFT_META_IIFNAME + 1, b"sk-"), None);
        assert_eq!(parse("filter", NFT_META_IIFNAME, b"sk-"), None);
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
