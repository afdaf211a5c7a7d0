//! Adds rules to the machine's own firewall, so that the firewall accepts the traffic of the
//! bridge.
//!
//! Skep's accept rules must be in the FORWARD chain of iptables, because some programs, such as
//! Docker, make this chain drop packets by default. A rule in Skep's own table would not help: a
//! packet is lost if any nftables table drops it, even if another table accepts it. Each of Skep's
//! rules has a comment that identifies it. If another program flushes the chain, Skep adds the
//! rules again. Skep removes the rules together with the bridge.

use super::netlink::Message;
use super::nftables::{FORWARD, INPUT_NAME, ListedChain, ListedRule, OUTPUT_NAME, TableId, rule};

/// The nftables table that is used by `iptables`.
pub(crate) const TABLE: &str = "filter";
/// The chain for forwarded packets in [`TABLE`].
pub(crate) const CHAIN: &str = "FORWARD";
/// The chain that Docker provides for the administrator's own rules. It runs before Docker's rules.
const ADMINISTRATOR: &str = "DOCKER-USER";

/// Returns the comment that marks our firewall rules in chains of other programs.
pub(crate) fn rule_comment(bridge: &str) -> String {
    format!("skep {bridge}")
}

/// Returns whether `chains` contains the FORWARD chain of `iptables`.
pub(crate) fn has_forward_chain(chains: &[ListedChain]) -> bool {
    chains
        .iter()
        .any(|c| c.table == TABLE && c.name == CHAIN && c.hook.as_ref().is_some_and(|hook| hook.number == FORWARD))
}

/// Returns the rules that Skep has added for this bridge. These rules are recognised by their
/// comment.
fn own_rules<'a>(rules: &'a [ListedRule], bridge: &str) -> impl Iterator<Item = &'a ListedRule> {
    let tag = rule_comment(bridge);
    rules.iter().filter(move |rule| rule.comment == tag)
}

/// Returns the requests that add our two rules, or an empty list if both rules exist. Our rules go
/// after the jump to the [`ADMINISTRATOR`] chain, because the administrator's rules must be checked
/// first. Without such a jump, our rules go at the start of the FORWARD chain.
pub(crate) fn repair(table: &TableId, rules: &[ListedRule], bridge: &str) -> Vec<Message> {
    if own_rules(rules, bridge).count() == 2 {
        return Vec::new();
    }
    let after = rules.iter().find(|rule| rule.jumps_to == ADMINISTRATOR).map(|rule| rule.handle);
    // Accepting all packets to containers is safe, because our own table drops forbidden packets.
    let both = [INPUT_NAME, OUTPUT_NAME].map(|side| rule().interface(side, bridge).accept());
    let add = both.iter().map(|rule| table.insert_rule(CHAIN, rule, &rule_comment(bridge), after));
    remove(table, rules, bridge).into_iter().chain(add).collect()
}

/// Returns the requests that remove our rules.
pub(crate) fn remove(table: &TableId, rules: &[ListedRule], bridge: &str) -> Vec<Message> {
    own_rules(rules, bridge).map(|rule| table.delete_rule(CHAIN, rule.handle)).collect()
}

/// Returns whether legacy iptables (the variant without nf_tables) is active in this namespace.
/// `ip_tables_names` lists the loaded legacy tables.
pub(crate) fn is_legacy_active(ip_tables_names: &str) -> bool {
    ip_tables_names.lines().any(|line| line == TABLE)
}

/// Returns the `iptables-legacy` arguments that check (`-C`), insert (`-I`) or delete (`-D`) our
/// two rules.
pub(crate) fn legacy_rules(verb: &'static str, bridge: &str) -> [Vec<String>; 2] {
    ["-i", "-o"].map(|side| {
        let tag = rule_comment(bridge);
        ["-w", "2", verb, CHAIN, side, bridge, "-m", "comment", "--comment", &tag, "-j", "ACCEPT"]
            .map(str::to_owned)
            .to_vec()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nftables::TableFamily;

    fn listed(handle: u64, comment: &str, jumps_to: &str) -> ListedRule {
        ListedRule { handle, comment: comment.to_owned(), jumps_to: jumps_to.to_owned(), ..ListedRule::default() }
    }

    fn table() -> TableId {
        TableId::new(TableFamily::Ip, TABLE)
    }

    #[test]
    fn missing_firewall_rules_are_added_again() {
        let both = [listed(1, "skep br0", ""), listed(2, "skep br0", "")];
        assert_eq!(repair(&table(), &both, "br0").len(), 0);
        assert_eq!(repair(&table(), &both[..1], "br0").len(), 3);
        assert_eq!(repair(&table(), &both, "br1").len(), 2);
    }

    #[test]
    fn skep_inserts_its_firewall_rules_after_the_user_rules() {
        let rules = [listed(7, "", "DOCKER-USER"), listed(8, "", "DOCKER")];
        let accept = rule().interface(INPUT_NAME, "br0").accept();
        let after = |handle| table().insert_rule(CHAIN, &accept, "skep br0", handle);
        assert_eq!(repair(&table(), &rules, "br0")[0], after(Some(7)));
        assert_eq!(repair(&table(), &rules[1..], "br0")[0], after(None));
    }
}
