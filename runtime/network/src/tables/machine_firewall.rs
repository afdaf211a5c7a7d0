//! Keeps Skep's rules in the machine's firewall: iptables in both variants, and firewalld. The
//! module `firewall` explains the rules.

use std::collections::BTreeSet;
use std::io;
use std::time::{Duration, Instant};

use super::Table;
use super::rule::Rule;
use super::ruleset::Chains;
use crate::bridge::Bridge;
use crate::firewall::{self, FORWARD_CHAIN, FilterTable, FirewallEdit, INPUT_CHAIN, OwnRule, RELAY_MARK, USER_CHAIN};
use crate::netlink::Message;
use crate::netlink_socket::is_unsupported;
use crate::nftables::IpVersion::{self, V4, V6};
use crate::nftables::{
    BEFORE_FILTER, Chain, ChainHook, FILTER, FORWARD, INPUT, INPUT_NAME, OUTPUT_NAME, TableFamily, TableId,
    read_chains, rule,
};
use crate::{NetworkError, firewalld, legacy_iptables};

/// Interval between checks of legacy iptables. The kernel does not report its changes, and each
/// check starts a process.
const LEGACY_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// A variant of iptables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Iptables {
    Nftables,
    Legacy,
}

impl Table {
    /// Returns whether the administrator has rules for containers of this IP version.
    pub(crate) fn has_user_rules(&self, version: IpVersion) -> bool {
        self.user_rules.iter().any(|(_, found)| *found == version)
    }

    /// Updates iptables with nf_tables, and firewalld.
    pub(super) fn repair_firewall(&mut self) -> Result<(), NetworkError> {
        let wanted = self.interfaces();
        let unwanted: Vec<String> = self.forgotten.difference(&wanted).cloned().collect();
        let with_ipv6 = self.bridges.iter().filter(|bridge| bridge.subnets.len() > 1 && wanted.contains(&bridge.name));
        let routes_ipv6 = self.bridges.iter().any(Bridge::routes_ipv6);
        let allowed = self.allowed.iter().filter(|_| routes_ipv6);
        let with_ipv6: BTreeSet<String> = with_ipv6.map(|bridge| &bridge.name).chain(allowed).cloned().collect();
        self.repair_filter((Iptables::Nftables, V4), &wanted, &unwanted)?;
        self.repair_filter((Iptables::Nftables, V6), &with_ipv6, &unwanted)?;
        let rules = self.query(|socket| TableId::new(TableFamily::Inet, firewalld::TABLE).read_rules(socket, None))?;
        let zoned = rules.iter().filter_map(|rule| rule.input_name.as_deref()).map(firewalld::interface_name);
        self.firewalld.repair(&zoned.collect(), &wanted, &unwanted);
        if !unwanted.is_empty() {
            [V4, V6].into_iter().try_for_each(|it| self.repair_filter((Iptables::Legacy, it), &wanted, &unwanted))?;
        }
        self.forgotten.clear();
        self.repair_relay_marks();
        Ok(())
    }

    /// Updates legacy iptables if its check is due.
    pub(super) fn repair_legacy(&mut self) -> Result<(), NetworkError> {
        let now = Instant::now();
        if self.legacy_checked.is_some_and(|checked| now.duration_since(checked) < LEGACY_CHECK_INTERVAL) {
            return Ok(());
        }
        self.legacy_checked = Some(now);
        let (wanted, had_rules) = (self.interfaces(), self.has_user_rules(V6));
        let result = [V4, V6].into_iter().try_for_each(|it| self.repair_filter((Iptables::Legacy, it), &wanted, &[]));
        if had_rules != self.has_user_rules(V6) {
            self.repair_relay_marks();
        }
        self.legacy_error = result.as_ref().err().map(ToString::to_string);
        result
    }

    fn repair_filter(
        &mut self,
        place: (Iptables, IpVersion),
        wanted: &BTreeSet<String>,
        unwanted: &[String],
    ) -> Result<(), NetworkError> {
        let mut repair = || -> io::Result<bool> {
            let Some(mut filter) = self.read_filter(place)? else { return Ok(false) };
            let jumps = filter.jump_edits(!self.bridges.is_empty(), place.1 == V6);
            if !jumps.is_empty() {
                self.edit_filter(place, &jumps)?;
                filter = self.read_filter(place)?.unwrap_or_default();
            }
            self.edit_filter(place, &filter.accept_edits(wanted, unwanted))?;
            Ok(filter.has_user_rules())
        };
        let has_rules =
            repair().map_err(|source| NetworkError::Firewall { bridge: self.main_bridge.clone(), source })?;
        if has_rules {
            self.user_rules.insert(place);
        } else {
            self.user_rules.remove(&place);
        }
        Ok(())
    }

    /// Returns the table, or `None` if it has no chain that concerns forwarded packets.
    fn read_filter(&mut self, (variant, version): (Iptables, IpVersion)) -> io::Result<Option<FilterTable>> {
        if variant == Iptables::Legacy {
            return legacy_iptables::read(version);
        }
        let names = self.filter_chains(version)?;
        let mut filter = FilterTable { has_user_chain: names.contains(USER_CHAIN), rules: Vec::new() };
        if !filter.has_user_chain && !names.contains(FORWARD_CHAIN) {
            return Ok(None);
        }
        for name in [FORWARD_CHAIN, INPUT_CHAIN, USER_CHAIN].into_iter().filter(|name| names.contains(*name)) {
            filter.rules.extend(filter_id(version).read_rules(self.socket()?, Some(name))?);
        }
        Ok(Some(filter))
    }

    fn filter_chains(&mut self, version: IpVersion) -> io::Result<BTreeSet<String>> {
        let chains = read_chains(self.socket()?, family(version))?;
        Ok(chains.into_iter().filter(|chain| chain.table == firewall::TABLE).map(|chain| chain.name).collect())
    }

    fn edit_filter(&mut self, (variant, version): (Iptables, IpVersion), edits: &[FirewallEdit]) -> io::Result<()> {
        if variant == Iptables::Legacy || edits.is_empty() {
            return edits.iter().try_for_each(|edit| legacy_iptables::apply(version, edit));
        }
        // With nf_tables, iptables creates a built-in chain only for its first rule.
        let (table, names, mut messages) = (filter_id(version), self.filter_chains(version)?, Vec::new());
        for (name, hook) in [(FORWARD_CHAIN, FORWARD), (INPUT_CHAIN, INPUT)] {
            let is_needed =
                edits.iter().any(|edit| matches!(edit, FirewallEdit::Insert(own, _) if own.chain() == name));
            if is_needed && !names.contains(name) {
                messages.push(table.add_missing_chain(name, &ChainHook::new(hook, FILTER)));
            }
        }
        messages.extend(edits.iter().map(|edit| encode(&table, edit)));
        self.send(&messages).map_err(|(_, error)| error)
    }

    /// Marks the packets for the relay while the administrator has rules for IPv6. An error is only
    /// logged, because the networks work without the marks.
    fn repair_relay_marks(&mut self) {
        let (table, mut chains) = (TableId::new(TableFamily::Ip6, format!("{}-relay", self.name)), Chains::new());
        if self.has_user_rules(V6) && !self.bridges.is_empty() {
            chains.insert("input".into(), Chain::hooked(INPUT, BEFORE_FILTER, vec![Rule::MarkRelayed]));
        }
        let result = if self.has_rules(&table, &chains) { Ok(()) } else { self.replace(&table, Vec::new(), &chains) };
        if let Err(error) = &result
            && !self.lacks_relay_marks
        {
            let advice = if is_unsupported(error) { "; load the kernel module nft_socket" } else { "" };
            tracing::warn!(%error, "the rules in DOCKER-USER do not apply to relayed IPv6 clients{advice}");
        }
        self.lacks_relay_marks = result.is_err();
    }
}

const fn family(version: IpVersion) -> TableFamily {
    match version {
        V4 => TableFamily::Ip,
        V6 => TableFamily::Ip6,
    }
}

fn filter_id(version: IpVersion) -> TableId {
    TableId::new(family(version), firewall::TABLE)
}

fn encode(table: &TableId, edit: &FirewallEdit) -> Message {
    let (own, after) = match edit {
        FirewallEdit::Delete(own, handle) => return table.delete_rule(own.chain(), *handle),
        FirewallEdit::Insert(own, after) => (own, *after),
    };
    let expressions = match own {
        OwnRule::From(name) => rule().interface(INPUT_NAME, name).accept(),
        OwnRule::To(name) => rule().interface(OUTPUT_NAME, name).accept(),
        OwnRule::UserJump => rule().jump(USER_CHAIN),
        OwnRule::RelayJump => rule().iptables_mark(RELAY_MARK).jump(USER_CHAIN),
    };
    table.insert_rule(own.chain(), &expressions, &own.comment(), after)
}
