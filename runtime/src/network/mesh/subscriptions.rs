//! Records which container uses which virtual address, and which changes it still needs.
//!
//! A container *subscribes* to a virtual address when it first uses the address. Its table contains
//! only these addresses. So a change of an address causes no work for the other containers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;

use super::claims::Claims;
use super::model::{MacAddress, OverlayInterface};
use super::tables::balancer;
use super::tables::content::{ContentChanges, TableContent};
use crate::container::ContainerId;

/// Maximum number of container addresses that are remembered for one overlay. At this limit, every
/// new virtual address is treated as the former address of a container.
const CONTAINER_ADDRESSES_MAX: usize = 1 << 16;

/// The virtual addresses of all overlays, and the local containers on these overlays.
#[derive(Debug, Default)]
pub(super) struct Subscriptions {
    networks: BTreeMap<String, OverlayAddresses>,
    members: BTreeMap<ContainerId, Subscriber>,
    by_hardware: BTreeMap<MacAddress, BTreeSet<ContainerId>>,
    /// The queue of containers with unsent changes.
    behind: VecDeque<ContainerId>,
}

/// The addresses of one overlay.
#[derive(Debug, Default)]
struct OverlayAddresses {
    /// The desired backends of each virtual address.
    backends: Claims<IpAddr, Vec<IpAddr>>,
    /// The virtual addresses after the last [`Subscriptions::distribute`].
    addresses: BTreeMap<IpAddr, VirtualAddress>,
    /// All addresses that containers have had.
    of_containers: BTreeSet<IpAddr>,
}

#[derive(Debug, Default)]
struct VirtualAddress {
    /// The table elements of this address.
    content: TableContent,
    subscribers: BTreeSet<ContainerId>,
}

/// A local container that is attached to at least one overlay.
#[derive(Debug, Default)]
struct Subscriber {
    interfaces: Vec<OverlayInterface>,
    /// The subscribed addresses, each with the id of its overlay.
    addresses: BTreeMap<IpAddr, String>,
    unsent: Option<UnsentChanges>,
}

/// Changes that are not yet applied to a container's nftables table.
#[derive(Debug, Default)]
pub(super) struct UnsentChanges {
    pub(super) changes: ContentChanges,
    /// The virtual addresses that can have stale flows after these changes.
    pub(super) stale: BTreeSet<IpAddr>,
}

impl Subscriptions {
    /// Replaces the virtual addresses that `owner` has set on an overlay.
    pub(super) fn set_backends(&mut self, network: &str, owner: &str, backends: BTreeMap<IpAddr, Vec<IpAddr>>) {
        if !backends.is_empty() || self.networks.contains_key(network) {
            self.networks.entry(network.to_owned()).or_default().backends.set(owner, backends);
        }
    }

    /// Remembers that containers have these addresses.
    pub(super) fn add_container_addresses(&mut self, network: &str, addresses: impl Iterator<Item = IpAddr>) {
        let mut addresses = addresses.peekable();
        if addresses.peek().is_some() {
            let known = &mut self.networks.entry(network.to_owned()).or_default().of_containers;
            addresses.for_each(|address| known.extend((known.len() < CONTAINER_ADDRESSES_MAX).then_some(address)));
        }
    }

    /// Removes an overlay with its virtual addresses.
    pub(super) fn remove_network(&mut self, network: &str) {
        let addresses = self.networks.get(network).into_iter().flat_map(|overlay| &overlay.addresses);
        let used = addresses.flat_map(|(address, it)| it.subscribers.iter().map(|id| (id.clone(), *address)));
        used.collect::<Vec<_>>().into_iter().for_each(|(id, address)| self.unsubscribe(&id, address));
        self.networks.remove(network);
    }

    /// Removes all overlays.
    pub(super) fn remove_networks(&mut self) {
        self.networks.keys().cloned().collect::<Vec<_>>().iter().for_each(|network| self.remove_network(network));
    }

    /// Sets the interfaces of a container. The container loses the addresses of all other overlays.
    pub(super) fn attach(&mut self, id: &ContainerId, interfaces: Vec<OverlayInterface>) {
        let member = self.members.entry(id.clone()).or_default();
        for old in &member.interfaces {
            if self.by_hardware.get_mut(&old.hardware).is_some_and(|owners| owners.remove(id) && owners.is_empty()) {
                self.by_hardware.remove(&old.hardware);
            }
        }
        for new in &interfaces {
            self.by_hardware.entry(new.hardware).or_default().insert(id.clone());
        }
        let is_left = |network: &String| interfaces.iter().all(|interface| interface.network_id != *network);
        let lost: Vec<IpAddr> = member.addresses.iter().filter(|(_, it)| is_left(it)).map(|(it, _)| *it).collect();
        member.interfaces = interfaces;
        lost.into_iter().for_each(|address| self.unsubscribe(id, address));
    }

    /// Forgets a container.
    pub(super) fn detach(&mut self, id: &ContainerId) {
        self.attach(id, Vec::new());
        self.members.remove(id);
    }

    /// Returns the containers that have an interface with this hardware address.
    pub(super) fn owners(&self, hardware: MacAddress) -> Vec<ContainerId> {
        self.by_hardware.get(&hardware).into_iter().flatten().cloned().collect()
    }

    /// Returns the interface through which a container reaches a virtual address. Returns `None` if
    /// the container's overlays have no such address.
    pub(super) fn interface(&self, id: &ContainerId, address: IpAddr) -> Option<&OverlayInterface> {
        let has_address = |overlay: &OverlayAddresses| overlay.backends.get(&address).is_some();
        self.members.get(id)?.interfaces.iter().find(|it| self.networks.get(&it.network_id).is_some_and(has_address))
    }

    /// Returns whether `address` is a virtual address that may be missing in a container's table.
    pub(super) fn lacks(&self, id: &ContainerId, address: IpAddr) -> bool {
        let is_current = |member: &Subscriber| member.unsent.is_none() && member.addresses.contains_key(&address);
        self.interface(id, address).is_some() && !self.members.get(id).is_some_and(is_current)
    }

    /// Subscribes a container to a virtual address. Ignores other addresses. Call
    /// [`Self::distribute`] first.
    pub(super) fn subscribe(&mut self, id: &ContainerId, address: IpAddr) {
        // Older flows cause an ARP request, and `first_use` deletes them then.
        self.add_subscription(id, address, None);
    }

    /// Like [`Self::subscribe`], but for an address to which the container may already have flows.
    pub(super) fn resubscribe(&mut self, id: &ContainerId, address: IpAddr) {
        self.add_subscription(id, address, Some(address));
    }

    fn add_subscription(&mut self, id: &ContainerId, address: IpAddr, stale: Option<IpAddr>) {
        let Some(network) = self.interface(id, address).map(|interface| interface.network_id.clone()) else { return };
        let found = self.networks.get_mut(&network).and_then(|overlay| overlay.addresses.get_mut(&address));
        let Some((found, member)) = found.zip(self.members.get_mut(id)) else { return };
        if found.subscribers.insert(id.clone()) {
            member.addresses.insert(address, network);
            member.add_changes(id, &found.content.additions(), stale, &mut self.behind);
        }
    }

    fn unsubscribe(&mut self, id: &ContainerId, address: IpAddr) {
        let Some(member) = self.members.get_mut(id) else { return };
        let overlay = member.addresses.remove(&address).and_then(|network| self.networks.get_mut(&network));
        if let Some(found) = overlay.and_then(|overlay| overlay.addresses.get_mut(&address)) {
            found.subscribers.remove(id);
            member.add_changes(id, &found.content.additions().reversed(), Some(address), &mut self.behind);
        }
    }

    /// Passes the changes of all virtual addresses to their subscribers.
    pub(super) fn distribute(&mut self) {
        let mut reused = Vec::new();
        for overlay in self.networks.values_mut() {
            for address in overlay.backends.take_changed() {
                let backends = overlay.backends.get(&address).map(Vec::as_slice);
                if backends.is_some() && !overlay.addresses.contains_key(&address) && overlay.was_container(address) {
                    reused.push(address);
                }
                let found = overlay.addresses.entry(address).or_default();
                let stale = balancer::set(&mut found.content, address, backends).then_some(address);
                let changes = found.content.take_changes();
                for id in found.subscribers.iter().filter(|_| !changes.is_empty()) {
                    let Some(member) = self.members.get_mut(id) else { continue };
                    member.add_changes(id, &changes, stale, &mut self.behind);
                    if backends.is_none() {
                        member.addresses.remove(&address);
                    }
                }
                if backends.is_none() {
                    overlay.addresses.remove(&address);
                }
            }
        }
        // A client may still know the hardware address of the former container. It would then send
        // no ARP request, and its first use of the virtual address would go unnoticed.
        for address in reused {
            self.members.keys().cloned().collect::<Vec<_>>().iter().for_each(|id| self.resubscribe(id, address));
        }
    }

    /// Returns the length of the queue of containers with unsent changes.
    pub(super) fn behind(&self) -> usize {
        self.behind.len()
    }

    /// Removes the container that has waited longest from the queue, and returns it.
    pub(super) fn next_behind(&mut self) -> Option<ContainerId> {
        std::iter::from_fn(|| self.behind.pop_front())
            .find(|id| self.members.get(id).is_some_and(|it| it.unsent.is_some()))
    }

    /// Returns the changes of a container's table since the last call.
    pub(super) fn take_unsent(&mut self, id: &ContainerId) -> Option<UnsentChanges> {
        self.members.get_mut(id)?.unsent.take()
    }

    /// Returns the table elements of each address to which a container has subscribed.
    pub(super) fn contents(&self, id: &ContainerId) -> Vec<&TableContent> {
        let addresses = self.members.get(id).into_iter().flat_map(|member| &member.addresses);
        addresses
            .filter_map(|(address, network)| Some(&self.networks.get(network)?.addresses.get(address)?.content))
            .collect()
    }

    /// Returns the backends of a virtual address to which a container has subscribed.
    pub(super) fn backends(&self, id: &ContainerId, address: IpAddr) -> Option<&[IpAddr]> {
        let network = self.members.get(id)?.addresses.get(&address)?;
        self.networks.get(network)?.backends.get(&address).map(Vec::as_slice)
    }
}

impl OverlayAddresses {
    fn was_container(&self, address: IpAddr) -> bool {
        self.of_containers.len() == CONTAINER_ADDRESSES_MAX || self.of_containers.contains(&address)
    }
}

impl Subscriber {
    fn add_changes(
        &mut self,
        id: &ContainerId,
        changes: &ContentChanges,
        stale: Option<IpAddr>,
        behind: &mut VecDeque<ContainerId>,
    ) {
        behind.extend(self.unsent.is_none().then(|| id.clone()));
        let unsent = self.unsent.get_or_insert_default();
        unsent.changes.append(changes);
        unsent.stale.extend(stale);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(host: u8) -> IpAddr {
        [10, 0, 0, host].into()
    }

    /// Attaches the containers `a` and `b` to the overlay `front`.
    fn attached() -> (Subscriptions, [ContainerId; 2]) {
        let (mut all, ids) = (Subscriptions::default(), ["a", "b"].map(|id| ContainerId::new(id).unwrap()));
        for (number, id) in (1..).zip(&ids) {
            all.attach(
                id,
                vec![OverlayInterface { network_id: "front".into(), name: "eth0".into(), hardware: [number; 6] }],
            );
        }
        (all, ids)
    }

    fn set(all: &mut Subscriptions, network: &str, host: u8, backend: Option<u8>) {
        let backends = backend.map(|backend| (address(host), vec![address(backend)]));
        all.set_backends(network, &host.to_string(), backends.into_iter().collect());
        all.distribute();
    }

    /// Returns the containers with unsent changes, and marks their changes as sent.
    fn send(all: &mut Subscriptions) -> Vec<ContainerId> {
        std::iter::from_fn(|| all.next_behind().inspect(|id| drop(all.take_unsent(id)))).collect()
    }

    #[test]
    fn changed_virtual_address_is_sent_only_to_its_subscribers() {
        let (mut all, [a, b]) = attached();
        set(&mut all, "front", 2, Some(3));
        assert!(send(&mut all).is_empty() && all.lacks(&a, address(2)) && !all.lacks(&a, address(3)));
        all.subscribe(&a, address(2));
        assert_eq!(send(&mut all), std::slice::from_ref(&a));
        assert!(!all.lacks(&a, address(2)) && all.lacks(&b, address(2)));
        for backend in [Some(4), None] {
            set(&mut all, "front", 2, backend);
            assert_eq!(send(&mut all), std::slice::from_ref(&a));
        }
        set(&mut all, "front", 2, Some(3));
        assert!(send(&mut all).is_empty() && all.lacks(&a, address(2)));
    }

    #[test]
    fn container_cannot_subscribe_to_an_address_of_another_overlay() {
        let (mut all, [a, _]) = attached();
        set(&mut all, "back", 2, Some(3));
        all.subscribe(&a, address(2));
        assert!(send(&mut all).is_empty() && all.contents(&a).is_empty() && !all.lacks(&a, address(2)));
    }

    #[test]
    fn container_loses_the_addresses_of_an_overlay_that_it_has_left() {
        let (mut all, [a, b]) = attached();
        set(&mut all, "front", 2, Some(3));
        [&a, &b].into_iter().for_each(|id| all.subscribe(id, address(2)));
        send(&mut all);
        all.attach(&a, Vec::new());
        assert_eq!((send(&mut all), all.owners([1; 6]), all.owners([2; 6])), (vec![a], vec![], vec![b.clone()]));
        all.remove_network("front");
        assert!(all.contents(&b).is_empty() && !all.take_unsent(&b).unwrap().changes.is_empty());
    }

    #[test]
    fn all_containers_get_a_virtual_address_that_belonged_to_a_container() {
        let (mut all, ids) = attached();
        all.add_container_addresses("front", [address(2)].into_iter());
        set(&mut all, "front", 2, Some(3));
        assert_eq!(send(&mut all), ids);
    }
}
