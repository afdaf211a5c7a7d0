//! Computes the desired state of the nftables table.

use std::collections::BTreeMap;

use ipnet::IpNet;

use super::super::bridge::Bridge;
use super::super::error::protocol_name;
use super::super::forwarding::ForeignTraffic;
use super::super::ports::{ANY, PortKey, Ports};
use super::rule::Rule;
use super::wire::{NF_INET_FORWARD, NF_INET_LOCAL_OUT, NF_INET_POST_ROUTING, NF_INET_PRE_ROUTING};

/// The hook of a base chain, which determines when the kernel runs the chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NetfilterHook {
    /// Type of the chain: `nat` or `filter`.
    pub(crate) kind: String,
    /// Number of the netfilter hook.
    pub(crate) number: u32,
    /// Priority among the chains of the hook. Lower numbers run earlier.
    pub(crate) priority: i32,
    /// Whether the chain accepts a packet if none of its rules matches.
    pub(crate) accepts: bool,
}

/// A chain and its rules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Chain {
    /// The hook, or `None` for a chain that runs only when another chain jumps to it.
    pub(crate) hook: Option<NetfilterHook>,
    /// The rules in their order.
    pub(crate) rules: Vec<Rule>,
}

/// Number of the hook for packets that are addressed to this machine.
const INPUT: u32 = 1;

/// Priority of chains that run before connection tracking.
const RAW: i32 = -300;
/// Priority of chains that rewrite destination addresses.
const DSTNAT: i32 = -100;
/// Priority of chains that accept or drop packets.
const FILTER: i32 = 0;
/// Priority of chains that rewrite source addresses.
const SRCNAT: i32 = 100;

/// Returns the chains that the table always has, even if no port is published. `foreign` describes
/// the allowed traffic between non-Skep interfaces. If it is `None`, the machine is a router, and
/// all such traffic is allowed.
pub(crate) fn base(bridges: &[Bridge], foreign: Option<&ForeignTraffic>) -> BTreeMap<String, Chain> {
    let mut chains = for_bridges(bridges, false, foreign);
    let arriving = vec![Rule::IgnoreLoopback, Rule::DispatchAddress, Rule::Dispatch];
    chains.extend([
        hooked("prerouting", "nat", (NF_INET_PRE_ROUTING, DSTNAT), arriving),
        hooked("output", "nat", (NF_INET_LOCAL_OUT, DSTNAT), vec![Rule::DispatchAddress, Rule::Dispatch]),
    ]);
    chains
}

/// Returns the chains of the IPv6 table, or no chains if no bridge has an IPv6 address.
/// `foreign` is `None` if the machine is an IPv6 router.
pub(crate) fn ipv6(bridges: &[Bridge], foreign: Option<&ForeignTraffic>) -> BTreeMap<String, Chain> {
    if !bridges.iter().any(Bridge::routes_ipv6) {
        return BTreeMap::new();
    }
    for_bridges(bridges, true, foreign)
}

/// Returns the chains that isolate and masquerade the networks, for one address family. A forwarded
/// packet first passes the `from-` chain of its source bridge, which may drop it but never accepts
/// it. Then the `to-` chain of the destination bridge accepts or drops it.
fn for_bridges(bridges: &[Bridge], is_ipv6: bool, foreign: Option<&ForeignTraffic>) -> BTreeMap<String, Chain> {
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
            chains.insert(chain, Chain { hook: None, rules });
        }
        let chain = format!("to-{}", bridge.name);
        arriving.push(Rule::JumpTo { bridge: name(), chain: chain.clone() });
        chains.insert(chain, Chain { hook: None, rules: arrival_rules(bridge) });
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
        hooked("guard", "filter", (NF_INET_PRE_ROUTING, RAW), guard_rules(bridges, is_ipv6)),
        hooked("postrouting", "nat", (NF_INET_POST_ROUTING, SRCNAT), masquerade),
        hooked("forward", "filter", (NF_INET_FORWARD, FILTER), forward),
    ]);
    chains.extend((!input.is_empty()).then(|| hooked("input", "filter", (INPUT, FILTER), input)));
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
pub(crate) fn port(ports: &Ports, key: PortKey) -> Option<Chain> {
    let backends = if key.address.is_ipv4() { ports.backends(key) } else { Vec::new() };
    (!backends.is_empty()).then(|| Chain { hook: None, rules: vec![Rule::Balance { key, backends }] })
}

/// Returns the chain name for a published port, for example `tcp-8080` or `tcp-127.0.0.1-8080`.
pub(crate) fn chain_name(key: PortKey) -> String {
    let PortKey { protocol, port, address } = key;
    let protocol = protocol_name(protocol);
    if address == ANY { format!("{protocol}-{port}") } else { format!("{protocol}-{address}-{port}") }
}

fn hooked(name: &str, kind: &str, (number, priority): (u32, i32), rules: Vec<Rule>) -> (String, Chain) {
    let hook = NetfilterHook { kind: kind.to_owned(), number, priority, accepts: true };
    (name.to_owned(), Chain { hook: Some(hook), rules })
}
