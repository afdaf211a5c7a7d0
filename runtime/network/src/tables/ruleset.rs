//! Computes the desired state of the nftables table.

use std::collections::BTreeMap;

use ipnet::IpNet;

use super::rule::Rule;
use crate::bridge::Bridge;
use crate::error::protocol_name;
use crate::forwarding::ForeignTraffic;
use crate::nftables::{Chain, DSTNAT, FILTER, FORWARD, INPUT, OUTPUT, POSTROUTING, PREROUTING, RAW, SRCNAT};
use crate::ports::{ANY, PortKey, Ports};

/// The chains of a table, by name.
pub(crate) type Chains = BTreeMap<String, Chain<Rule>>;

/// Returns the chains that the table always has, even if no port is published. `foreign` describes
/// the allowed traffic between non-Skep interfaces. If it is `None`, the machine is a router, and
/// all such traffic is allowed.
pub(crate) fn base(bridges: &[Bridge], foreign: Option<&ForeignTraffic>) -> Chains {
    let mut chains = for_bridges(bridges, false, foreign);
    let arriving = vec![Rule::IgnoreLoopback, Rule::DispatchAddress, Rule::Dispatch];
    chains.extend([
        ("prerouting".into(), Chain::hooked(PREROUTING, DSTNAT, arriving)),
        ("output".into(), Chain::hooked(OUTPUT, DSTNAT, vec![Rule::DispatchAddress, Rule::Dispatch])),
    ]);
    chains
}

/// Returns the chains of the IPv6 table, or no chains if no bridge has an IPv6 address.
/// `foreign` is `None` if the machine is an IPv6 router.
pub(crate) fn ipv6(bridges: &[Bridge], foreign: Option<&ForeignTraffic>) -> Chains {
    if !bridges.iter().any(Bridge::routes_ipv6) {
        return BTreeMap::new();
    }
    for_bridges(bridges, true, foreign)
}

/// Returns the chains that isolate and masquerade the networks, for one address family. A forwarded
/// packet first passes the `from-` chain of its source bridge, which may drop it but never accepts
/// it. Then the `to-` chain of the destination bridge accepts or drops it.
fn for_bridges(bridges: &[Bridge], is_ipv6: bool, foreign: Option<&ForeignTraffic>) -> Chains {
    let mut chains = BTreeMap::new();
    let (mut input, mut masquerade) = (Vec::new(), Vec::new());
    // The jumps for internal networks come first, so that no other rule accepts their packets.
    // The jumps for overlays can come later, because their packets are not tracked.
    let (mut internal, mut others) = ([Vec::new(), Vec::new()], [Vec::new(), Vec::new()]);
    for bridge in bridges {
        let name = || bridge.name.clone();
        let [leaving, arriving] = if bridge.is_closed && !bridge.is_overlay { &mut internal } else { &mut others };
        if bridge.is_overlay {
            input.push(Rule::DropFrom { bridge: name() });
        } else if let Some(subnet) = subnet(bridge, is_ipv6) {
            masquerade.extend(masquerade_rules(bridge, subnet.trunc()));
        }
        if bridge.is_closed {
            let (chain, rules) = (format!("from-{}", bridge.name), vec![Rule::DropLeaving { bridge: name() }]);
            leaving.push(Rule::JumpFrom { bridge: name(), chain: chain.clone() });
            chains.insert(chain, Chain::plain(rules));
        }
        let chain = format!("to-{}", bridge.name);
        arriving.push(Rule::JumpTo { bridge: name(), chain: chain.clone() });
        chains.insert(chain, Chain::plain(arrival_rules(bridge)));
    }
    let mut forward = [internal.concat(), vec![Rule::AcceptTranslated], others.concat()].concat();
    if let Some(ForeignTraffic { before, bridges }) = foreign {
        forward.extend(bridges.iter().map(|name| Rule::AcceptWithin { bridge: name.clone() }));
        let exceptions = before.exceptions.iter().cloned();
        if before.is_on {
            forward.extend(exceptions.map(|interface| Rule::DropForeignFrom { interface }));
        } else {
            forward.extend(exceptions.map(|bridge| Rule::AcceptFrom { bridge }).chain([Rule::DropForeign]));
        }
    }
    chains.extend([
        ("guard".into(), Chain::hooked(PREROUTING, RAW, guard_rules(bridges, is_ipv6))),
        ("postrouting".into(), Chain::hooked(POSTROUTING, SRCNAT, masquerade)),
        ("forward".into(), Chain::hooked(FORWARD, FILTER, forward)),
    ]);
    chains.extend((!input.is_empty()).then(|| ("input".into(), Chain::hooked(INPUT, FILTER, input))));
    chains
}

fn subnet(bridge: &Bridge, is_ipv6: bool) -> Option<IpNet> {
    bridge.addresses().find(|address| address.addr().is_ipv6() == is_ipv6)
}

/// Returns the rules that check the addresses in the packets of containers. Every packet of the
/// machine passes these rules, so the rules for common packets come first.
fn guard_rules(bridges: &[Bridge], is_ipv6: bool) -> Vec<Rule> {
    let (overlays, local): (Vec<&Bridge>, _) = bridges.iter().partition(|bridge| bridge.is_overlay);
    let local = || local.iter().filter_map(|bridge| Some((bridge.name.clone(), subnet(bridge, is_ipv6)?)));
    let mut rules = vec![Rule::AcceptForeign];
    if !is_ipv6 {
        rules.push(Rule::GuardLoopback);
        rules.extend(local().map(|(bridge, address)| Rule::AcceptSubnet { bridge, address }));
    }
    rules.extend(local().map(|(bridge, _)| Rule::GuardSource { bridge }));
    rules.extend(overlays.iter().map(|bridge| Rule::AcceptUntracked { bridge: bridge.name.clone() }));
    rules
}

/// Returns the rules for packets that the machine forwards to a bridge.
fn arrival_rules(bridge: &Bridge) -> Vec<Rule> {
    let name = || bridge.name.clone();
    let mut rules = Vec::new();
    rules.extend((!bridge.isolates_containers).then(|| Rule::AcceptWithin { bridge: name() }));
    if !bridge.is_closed {
        rules.extend([Rule::AcceptKnown { bridge: name() }, Rule::AcceptPublished { bridge: name() }]);
    }
    rules.push(Rule::DropTo { bridge: name() });
    rules
}

fn masquerade_rules(bridge: &Bridge, subnet: IpNet) -> Vec<Rule> {
    let name = || bridge.name.clone();
    let mut rules = Vec::new();
    if !bridge.is_closed && !bridge.keeps_source_address {
        rules.push(Rule::MasqueradeOut { bridge: name(), subnet });
    }
    if !bridge.is_closed {
        rules.push(Rule::MasqueradeBack { bridge: name(), subnet });
        rules.extend(subnet.addr().is_ipv4().then(|| Rule::MasqueradeLoopback { bridge: name() }));
    }
    rules
}

/// Returns the chain of a published port, or `None` if no container publishes the port. IPv6 ports
/// have no chain, because the relay serves these ports.
pub(crate) fn port(ports: &Ports, key: PortKey) -> Option<Chain<Rule>> {
    let backends = if key.address.is_ipv4() { ports.backends(key) } else { Vec::new() };
    (!backends.is_empty()).then(|| Chain::plain(vec![Rule::Balance { key, backends }]))
}

/// Returns the chain name for a published port, for example `tcp-8080` or `tcp-127.0.0.1-8080`.
pub(crate) fn chain_name(key: PortKey) -> String {
    let PortKey { protocol, port, address } = key;
    let protocol = protocol_name(protocol);
    if address == ANY { format!("{protocol}-{port}") } else { format!("{protocol}-{address}-{port}") }
}
