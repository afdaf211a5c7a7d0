//! Creates, repairs and removes the bridges, and enables forwarding for them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use super::forwarding_switch::ForwardingSwitch;
use super::link_remover;
use super::machine_links::MachineLinks;
use super::repair_log::RepairLog;
use crate::bridge::{Bridge, MTU_DEFAULT};
use crate::changed_links::ChangedLinks;
use crate::forwarding::ForeignTraffic;
use crate::link::Link;
use crate::mesh::MeshPart;
use crate::netlink::wire::{
    RTMGRP_IPV4_IFADDR, RTMGRP_IPV4_NETCONF, RTMGRP_IPV4_ROUTE, RTMGRP_IPV6_IFADDR, RTMGRP_IPV6_ROUTE, RTMGRP_LINK,
};
use crate::netlink_socket::ChangeListener;
use crate::{NetworkError, bridge, kernel_settings, link, veth};

/// Maximum number of steps in one repair of a bridge. Creating a bridge takes six steps: five
/// changes and a final check. If a repair exceeds this maximum, another program probably reverts
/// the changes. The repair then stops, and the next reconcile tries again.
const REPAIR_STEPS: u32 = 8;

/// A bridge that exists in the kernel.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FoundBridge {
    pub(crate) index: u32,
    /// The MTU for the veth pairs on this bridge.
    pub(crate) mtu: u32,
}

/// The bridges of this node.
#[derive(Debug, Default)]
pub(crate) struct Bridges {
    /// Name of the default network's bridge. The other bridges store this name in their alias text.
    main: String,
    wanted: Vec<Bridge>,
    found: BTreeMap<String, FoundBridge>,
    /// The errors of the bridges that could not be created or repaired, by bridge name.
    failures: BTreeMap<String, NetworkError>,
    /// Names that Skep needs for its bridges, but that non-Skep interfaces already use.
    refused: BTreeSet<String>,
    /// Names of removed bridges that may still have rules in the machine's firewall.
    removed: Vec<String>,
    kernel: MachineLinks,
    listener: Option<ChangeListener>,
    needs_repair: bool,
    /// The machine's interfaces at the last repair, except loopback and the containers' veth pairs.
    others: Vec<Link>,
    forwarding: ForwardingSwitch,
    /// The last known MTU of the default route. It is cached so that interfaces keep their MTU if
    /// the route disappears briefly.
    outside_mtu: u32,
    /// The MTU that the operator has chosen instead of the MTU of the default route.
    chosen_mtu: Option<u32>,
    /// The MTUs that the mesh has computed for the overlays, by bridge name.
    overlay_mtus: BTreeMap<String, u32>,
}

impl Bridges {
    pub(crate) fn new(main: String, chosen_mtu: Option<u32>) -> Self {
        Self { main, needs_repair: true, outside_mtu: MTU_DEFAULT, chosen_mtu, ..Self::default() }
    }

    /// Replaces the desired bridges. The change takes effect at the next repair.
    pub(crate) fn want(&mut self, bridges: Vec<Bridge>) {
        (self.wanted, self.needs_repair) = (bridges, true);
    }

    /// Replaces the MTUs of the overlays. The change takes effect at the next repair.
    pub(crate) fn set_overlay_mtus(&mut self, mtus: BTreeMap<String, u32>) {
        let differs = mtus.iter().any(|(name, mtu)| self.found.get(name).is_some_and(|found| found.mtu != *mtu));
        self.needs_repair |= differs;
        self.overlay_mtus = mtus;
    }

    /// Returns the desired MTU of a bridge. After a daemon restart, the MTU in an overlay's spec
    /// can be stale. So an overlay bridge keeps its current MTU until the mesh sets a new one.
    fn wanted_mtu(&self, want: &Bridge, have: Option<&Link>) -> u32 {
        let kept = have.filter(|link| want.is_overlay && link.up).map(|link| link.mtu);
        want.mtu(self.outside_mtu, self.overlay_mtus.get(&want.name).copied().or(kept))
    }

    /// Returns a bridge, or `None` if the last repair could not create the bridge.
    pub(crate) fn found(&self, name: &str) -> Option<FoundBridge> {
        self.found.get(name).copied()
    }

    /// Returns the interfaces in `links` that are ports of these bridges, or should be.
    pub(crate) fn ports<'a>(&self, links: &'a [Link]) -> Vec<&'a Link> {
        let bridges: BTreeSet<u32> = self.found.values().map(|bridge| bridge.index).collect();
        let is_own = |link: &Link| veth::owner(link).is_some_and(|(bridge, _)| self.found.contains_key(bridge));
        links.iter().filter(|link| bridges.contains(&link.master) || is_own(link)).collect()
    }

    /// Returns the state of each wanted bridge after the last repair.
    pub(crate) fn report(&self) -> impl Iterator<Item = MeshPart> {
        self.wanted.iter().map(|Bridge { name, .. }| {
            let is_found = self.found.contains_key(name);
            let problem = (!is_found).then(|| format!("failed to create the bridge {name}: see the log of the daemon"));
            MeshPart { name: format!("bridge {name}"), network_id: None, wanted: 1, found: is_found.into(), problem }
        })
    }

    /// Returns the error of the last repair for a bridge, or for any bridge if `name` is `None`.
    pub(crate) fn take_failure(&mut self, name: Option<&str>) -> Result<(), NetworkError> {
        let failure = match name {
            Some(name) => self.failures.remove(name),
            None => self.failures.pop_first().map(|(_, error)| error),
        };
        failure.map_or(Ok(()), Err)
    }

    /// Returns the bridge names that Skep could not use at the last repair, because non-Skep
    /// interfaces already had them.
    pub(crate) fn refused(&self) -> BTreeSet<String> {
        self.refused.clone()
    }

    /// Returns the names of the bridges that were removed since the last call.
    pub(crate) fn take_removed(&mut self) -> Vec<String> {
        std::mem::take(&mut self.removed)
    }

    /// Returns the indexes of the interfaces that changed since the last call. Returns `None` if
    /// the changes may affect more than the containers' veth interfaces. The caller must then do a
    /// full repair. The first call starts to listen for changes.
    pub(crate) fn take_changed_ports(&mut self) -> Result<Option<BTreeSet<u32>>, NetworkError> {
        if self.listener.is_none() {
            let groups = RTMGRP_LINK
                | RTMGRP_IPV4_IFADDR
                | RTMGRP_IPV4_NETCONF
                | RTMGRP_IPV4_ROUTE
                | RTMGRP_IPV6_IFADDR
                | RTMGRP_IPV6_ROUTE;
            self.listener = Some(ChangeListener::open(groups).map_err(NetworkError::Socket)?);
        }
        let changed = self.listener.as_ref().map(ChangeListener::take).unwrap_or_default();
        let ChangedLinks { mut up, mut others, is_incomplete } = changed;
        self.needs_repair |= is_incomplete || others.contains(&veth::LOOPBACK);
        for known in &self.others {
            self.needs_repair |= others.contains(&known.index);
            // The kernel reports a bridge as changed even if it only gains or loses a port.
            if !self.needs_repair && up.remove(&known.index) {
                self.needs_repair = !self.kernel.get(&known.name).is_ok_and(|found| found.as_ref() == Some(known));
            }
        }
        others.append(&mut up);
        Ok((!self.needs_repair).then_some(others))
    }

    /// Creates or repairs the wanted bridges, and removes Skep's other bridges. Returns all
    /// interfaces of the machine. If one bridge cannot be repaired, the other bridges are not
    /// affected. See [`Self::take_failure`].
    pub(crate) fn repair(&mut self, log: &mut RepairLog) -> Result<Vec<Link>, NetworkError> {
        self.needs_repair = true;
        let mut links = self.kernel.list(&link::list(), link::parse)?;
        self.remove_unwanted(&mut links)?;
        self.outside_mtu = self.chosen_mtu.or_else(|| self.kernel.mtu()).unwrap_or(self.outside_mtu);
        let mut addresses = self.kernel.list(&bridge::list_all_addresses(), bridge::parse_any_address)?;
        let before = std::mem::take(&mut self.found);
        self.failures.clear();
        for want in self.wanted.clone() {
            let have = links.iter().position(|link| link.name == want.name).map(|at| links.remove(at));
            let mtu = self.wanted_mtu(&want, have.as_ref());
            match self.repair_one(&want, have.clone(), &mut addresses, mtu) {
                Ok((link, was_wrong)) => {
                    if was_wrong && before.contains_key(&want.name) {
                        let wrong = "a setting, an address or the route was wrong";
                        let damage = if have.is_none() { "the bridge was missing" } else { wrong };
                        log.add(format!("bridge {}", want.name), damage);
                    }
                    self.found.insert(want.name.clone(), FoundBridge { index: link.index, mtu });
                    links.push(link);
                }
                Err(error) => {
                    self.failures.insert(want.name, error);
                    links.extend(have);
                }
            }
        }
        self.others = links.iter().filter(|link| is_other(link)).cloned().collect();
        let taken = self.failures.iter().filter(|(_, error)| matches!(error, NetworkError::NameTaken { .. }));
        self.refused = taken.map(|(name, _)| name.clone()).collect();
        self.needs_repair = !self.failures.is_empty();
        Ok(links)
    }

    /// Returns the repaired bridge, and whether it needed a change.
    fn repair_one(
        &mut self,
        want: &Bridge,
        mut have: Option<Link>,
        addresses: &mut Vec<(u32, IpAddr)>,
        mtu: u32,
    ) -> Result<(Link, bool), NetworkError> {
        let has_mark = want.routes_ipv6() && self.forwarding.restricts_ipv6();
        let alias = (want.name != self.main).then(|| bridge::alias(&self.main, has_mark));
        for steps in 0..REPAIR_STEPS {
            if let Some(have) = &have {
                let is_ours = alias.is_none() || have.group == bridge::GROUP || bridge::belongs_to(have, &self.main);
                if have.kind != "bridge" || !is_ours {
                    return Err(NetworkError::NameTaken { bridge: want.name.clone() });
                }
                kernel_settings::configure_bridge(want)?;
            }
            match (bridge::next_change((want, alias.as_deref()), have.as_ref(), addresses, mtu), have) {
                (Some(step), _) => self.kernel.change(step.action, &want.name, &step.message)?,
                (None, Some(have)) => {
                    return self.repair_route(want, have.index).map(|added| (have, added || steps > 0));
                }
                (None, None) => break,
            }
            have = self.kernel.get(&want.name)?;
            *addresses = self.kernel.list(&bridge::list_all_addresses(), bridge::parse_any_address)?;
        }
        let source = io::Error::other("another program keeps changing it");
        Err(NetworkError::Bridge { action: "set up", bridge: want.name.clone(), source })
    }

    /// If the route to a bridge's subnet was deleted, adds this route again and returns `true`.
    fn repair_route(&mut self, want: &Bridge, index: u32) -> Result<bool, NetworkError> {
        let mut was_missing = false;
        for address in want.addresses() {
            match self.kernel.change("add the route of", &want.name, &bridge::subnet_route(address, index)) {
                Err(NetworkError::Bridge { source, .. }) if source.kind() == io::ErrorKind::AlreadyExists => {}
                result => was_missing = result.map(|()| true)?,
            }
        }
        Ok(was_missing)
    }

    /// Removes the bridges of deleted networks from the kernel and from `links`. Also disables IPv6
    /// forwarding if Skep enabled it and no remaining network needs it.
    fn remove_unwanted(&mut self, links: &mut Vec<Link>) -> Result<(), NetworkError> {
        let is_ours = |link: &Link| bridge::belongs_to(link, &self.main);
        let others: Vec<Link> = links.iter().filter(|link| is_other(link)).cloned().collect();
        self.forwarding.need_ipv6(self.wanted.iter().any(Bridge::routes_ipv6), &others, &self.main)?;
        let is_unwanted = |link: &mut Link| is_ours(link) && !self.wanted.iter().any(|want| want.name == link.name);
        let unwanted: Vec<Link> = links.extract_if(.., is_unwanted).collect();
        self.removed.extend(unwanted.iter().map(|link| link.name.clone()));
        self.delete(&unwanted.iter().map(|link| link.index).collect())
    }

    fn delete(&self, links: &BTreeSet<u32>) -> Result<(), NetworkError> {
        let failed = |source| NetworkError::Bridge { action: "remove", bridge: self.main.clone(), source };
        link_remover::delete(links).map_err(failed)
    }

    /// Returns the allowed IPv4 and IPv6 traffic between interfaces that do not belong to Skep. Also
    /// records the original forwarding settings in the alias of the default network's bridge.
    pub(crate) fn foreign_traffic(
        &mut self,
        has_table: impl FnOnce() -> Result<bool, NetworkError>,
    ) -> Result<[Option<ForeignTraffic>; 2], NetworkError> {
        self.forwarding.read(&self.others, has_table)?;
        let text = self.forwarding.alias();
        let bridge = self.others.iter_mut().find(|link| link.name == self.main);
        if let Some(bridge) = bridge.filter(|bridge| bridge.alias != text) {
            bridge.alias.clone_from(&text);
            self.kernel.change("set the alias of", &self.main, &link::set_alias(bridge.index, &text))?;
        }
        Ok(self.forwarding.foreign_traffic(&self.others))
    }

    pub(crate) fn enable_forwarding(&self) -> Result<(), NetworkError> {
        self.forwarding.enable(&self.others)
    }

    /// Removes all bridges and their interface pairs, even if an earlier daemon has created them.
    /// Waits until the removal is complete.
    pub(crate) fn remove_all(&mut self) -> Result<(), NetworkError> {
        let wanted = std::mem::take(&mut self.wanted);
        self.removed.extend(wanted.into_iter().map(|bridge| bridge.name));
        let mut links = self.kernel.list(&link::list(), link::parse)?;
        let others: Vec<Link> = links.iter().filter(|link| is_other(link)).cloned().collect();
        let restored = self.forwarding.restore(&others, &self.main).and(self.remove_unwanted(&mut links));
        let is_port = |link: &Link| veth::owner(link).is_some_and(|(of, _)| self.removed.iter().any(|name| name == of));
        let is_main = |link: &Link| link.name == self.main && link.kind == "bridge";
        let ours = links.iter().filter(|link| is_port(link) || is_main(link));
        self.delete(&ours.map(|link| link.index).collect()).and(restored)
    }
}

/// Returns true for all interfaces except loopback and the host ends of Skep's veth pairs.
fn is_other(link: &Link) -> bool {
    link.index != veth::LOOPBACK && veth::owner(link).is_none()
}
