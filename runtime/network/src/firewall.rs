//! Decides which rules Skep needs in the table `filter` of iptables.
//!
//! **Accept rules** for each bridge must be in the FORWARD chain, because some programs, such as
//! Docker, make this chain drop packets by default. A rule in Skep's own table would not help: a
//! packet is lost if any nftables table drops it, even if another table accepts it.
//!
//! **The chain DOCKER-USER** holds the administrator's rules for containers. If it exists, FORWARD
//! must jump to it before the accept rules. The machine does not forward the connections of the
//! IPv6 relay, so INPUT needs a jump for them, too.
//!
//! Each of Skep's rules has a comment that identifies it. If another program flushes a chain, Skep
//! adds the rules again.

use std::collections::BTreeSet;

use super::nftables::ListedRule;

/// The nftables table that is used by `iptables`.
pub(crate) const TABLE: &str = "filter";
pub(crate) const FORWARD_CHAIN: &str = "FORWARD";
pub(crate) const INPUT_CHAIN: &str = "INPUT";
pub(crate) const USER_CHAIN: &str = "DOCKER-USER";

/// The mark of the relay's sockets, and of the packets that arrive for them.
pub(crate) const RELAY_MARK: u32 = 0x5b5a_0000;

/// The comment of an accept rule consists of this prefix and the name of the interface.
const ACCEPT_COMMENT: &str = "skep ";
const USER_JUMP_COMMENT: &str = "skep: rules of the administrator";
const RELAY_JUMP_COMMENT: &str = "skep: relayed ports";

/// A rule that Skep adds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum OwnRule {
    /// Accepts the packets from an interface.
    From(String),
    /// Accepts the packets to an interface.
    To(String),
    /// Passes all forwarded packets to [`USER_CHAIN`].
    UserJump,
    /// Passes the packets with [`RELAY_MARK`] to [`USER_CHAIN`].
    RelayJump,
}

impl OwnRule {
    fn of(rule: &ListedRule) -> Option<Self> {
        let accept = if rule.input_name.is_some() { Self::From } else { Self::To };
        let own = match rule.comment.as_str() {
            USER_JUMP_COMMENT => Self::UserJump,
            RELAY_JUMP_COMMENT => Self::RelayJump,
            comment => accept(comment.strip_prefix(ACCEPT_COMMENT)?.to_owned()),
        };
        (own.chain() == rule.chain).then_some(own)
    }

    pub(crate) const fn chain(&self) -> &'static str {
        if matches!(self, Self::RelayJump) { INPUT_CHAIN } else { FORWARD_CHAIN }
    }

    pub(crate) fn comment(&self) -> String {
        match self {
            Self::From(name) | Self::To(name) => format!("{ACCEPT_COMMENT}{name}"),
            Self::UserJump => USER_JUMP_COMMENT.to_owned(),
            Self::RelayJump => RELAY_JUMP_COMMENT.to_owned(),
        }
    }

    fn interface(&self) -> Option<&String> {
        match self {
            Self::From(name) | Self::To(name) => Some(name),
            Self::UserJump | Self::RelayJump => None,
        }
    }
}

/// One change of the table.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum FirewallEdit {
    /// Inserts a rule after the rule with this handle, or else at the start of its chain.
    Insert(OwnRule, Option<u64>),
    /// Deletes the rule with this handle.
    Delete(OwnRule, u64),
}

/// The part of the table that concerns Skep, for one IP version.
#[derive(Debug, Default)]
pub(crate) struct FilterTable {
    pub(crate) has_user_chain: bool,
    /// The rules of the three chains, each chain in its order.
    pub(crate) rules: Vec<ListedRule>,
}

impl FilterTable {
    /// Returns whether the administrator's chain does anything.
    pub(crate) fn has_user_rules(&self) -> bool {
        self.rules.iter().any(|rule| rule.chain == USER_CHAIN && (rule.has_conditions || !rule.returns))
    }

    fn own_rules(&self) -> impl Iterator<Item = (OwnRule, u64)> {
        self.rules.iter().filter_map(|rule| Some((OwnRule::of(rule)?, rule.handle)))
    }

    /// Returns the handle of the first jump that all forwarded packets take before Skep accepts
    /// them. The jump may belong to Docker.
    fn user_jump(&self) -> Option<u64> {
        let forward = self.rules.iter().filter(|rule| rule.chain == FORWARD_CHAIN);
        let mut early = forward.take_while(|rule| OwnRule::of(rule).is_none_or(|own| own.interface().is_none()));
        early.find(|rule| rule.jumps_to == USER_CHAIN && !rule.has_conditions).map(|rule| rule.handle)
    }

    /// Returns the edits that leave exactly the necessary jumps. `is_active` is false if Skep has
    /// no network.
    pub(crate) fn jump_edits(&self, is_active: bool, is_ipv6: bool) -> Vec<FirewallEdit> {
        let relay_jump = self.own_rules().find(|(own, _)| *own == OwnRule::RelayJump).map(|(_, handle)| handle);
        let mut edits = Vec::new();
        for (jump, is_needed, found) in [
            (OwnRule::UserJump, is_active && self.has_user_chain, self.user_jump()),
            (OwnRule::RelayJump, is_active && is_ipv6 && self.has_user_rules(), relay_jump),
        ] {
            let kept = found.filter(|_| is_needed);
            let others = self.own_rules().filter(|(own, handle)| *own == jump && Some(*handle) != kept);
            edits.extend(others.map(|(own, handle)| FirewallEdit::Delete(own, handle)));
            if is_needed && found.is_none() {
                edits.push(FirewallEdit::Insert(jump, None));
            }
        }
        edits
    }

    /// Returns the edits that accept the packets of the `wanted` interfaces, and remove the rules
    /// of the `unwanted` ones. Accepting is safe, because Skep's own table drops forbidden packets.
    pub(crate) fn accept_edits(&self, wanted: &BTreeSet<String>, unwanted: &[String]) -> Vec<FirewallEdit> {
        let (own, after): (Vec<_>, _) = (self.own_rules().collect(), self.user_jump());
        let rules = wanted.iter().flat_map(|name| [OwnRule::From(name.clone()), OwnRule::To(name.clone())]);
        let missing = rules.filter(|rule| own.iter().all(|(found, _)| found != rule));
        let stale = own.iter().filter(|(rule, _)| rule.interface().is_some_and(|name| unwanted.contains(name)));
        let deletions = stale.map(|(rule, handle)| FirewallEdit::Delete(rule.clone(), *handle));
        missing.map(|rule| FirewallEdit::Insert(rule, after)).chain(deletions).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::FirewallEdit::{Delete, Insert};
    use super::*;
    use crate::legacy_iptables::parse;

    const FROM: &str = "-A FORWARD -i br0 -m comment --comment \"skep br0\" -j ACCEPT";
    const TO: &str = "-A FORWARD -o br0 -m comment --comment \"skep br0\" -j ACCEPT";
    const CHAIN: &str = "-N DOCKER-USER";
    const JUMP: &str = "-A FORWARD -j DOCKER-USER";
    const OWN_JUMP: &str = "-A FORWARD -m comment --comment \"skep: rules of the administrator\" -j DOCKER-USER";

    fn accept_edits(lines: &[&str], bridge: &str) -> Vec<FirewallEdit> {
        parse(&lines.join("\n")).accept_edits(&[bridge.to_owned()].into(), &[])
    }

    #[test]
    fn missing_firewall_rules_are_added_again() {
        assert_eq!(accept_edits(&[FROM, TO], "br0"), []);
        assert_eq!(accept_edits(&[FROM], "br0"), [Insert(OwnRule::To("br0".into()), None)]);
        assert_eq!(accept_edits(&[FROM, TO], "br1").len(), 2);
    }

    #[test]
    fn skep_inserts_its_firewall_rules_after_the_user_rules() {
        let (from, docker) = (|| OwnRule::From("br0".into()), "-A FORWARD -j DOCKER");
        assert_eq!(accept_edits(&[docker, JUMP, docker], "br0")[0], Insert(from(), Some(2)));
        assert_eq!(accept_edits(&[docker], "br0")[0], Insert(from(), None));
    }

    #[test]
    fn one_jump_to_the_user_rules_comes_before_the_accept_rules() {
        let add = || Insert(OwnRule::UserJump, None);
        let cases: [(&[&str], _); 7] = [
            (&[FROM], vec![]),
            (&[CHAIN, FROM], vec![add()]),
            (&[CHAIN, JUMP, FROM], vec![]),
            (&[CHAIN, FROM, JUMP], vec![add()]),
            (&[CHAIN, "-A FORWARD -i eth1 -j DOCKER-USER", FROM], vec![add()]),
            (&[CHAIN, JUMP, OWN_JUMP, FROM], vec![Delete(OwnRule::UserJump, 2)]),
            (&[CHAIN, FROM, OWN_JUMP], vec![Delete(OwnRule::UserJump, 2), add()]),
        ];
        for (lines, expected) in cases {
            assert_eq!(parse(&lines.join("\n")).jump_edits(true, true), expected, "{lines:?}");
        }
    }

    #[test]
    fn chain_that_only_returns_has_no_user_rules() {
        let rules = ["-j RETURN", "-j DROP", "-s 10.0.0.1/32 -j RETURN"];
        assert_eq!(rules.map(|rule| parse(&format!("-A DOCKER-USER {rule}")).has_user_rules()), [false, true, true]);
    }
}
