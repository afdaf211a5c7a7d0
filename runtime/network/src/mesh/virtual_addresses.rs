//! Stores the virtual addresses of all overlays, and the changes that each container still needs.
//!
//! All containers on an overlay share one [`TableContent`]. Changes wait in a queue and are merged
//! there, so a burst of changes costs each container only a few batches.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;

use skep_common::ContainerId;

use super::claims::Claims;
use super::tables::balancer;
use super::tables::content::{ContentChanges, TableContent};

/// The addresses of a container, by the id of their overlay.
pub(super) type Interfaces = BTreeMap<String, Vec<IpAddr>>;

/// The virtual addresses of all overlays, and the local containers on these overlays.
#[derive(Debug, Default)]
pub(super) struct VirtualAddresses {
    overlays: BTreeMap<String, OverlayAddresses>,
    members: BTreeMap<ContainerId, OverlayMember>,
    /// The queue of containers with unsent changes.
    behind: VecDeque<ContainerId>,
    /// Whether an overlay has got a new address since the last [`Self::take_has_new`].
    has_new: bool,
}

/// The virtual addresses of one overlay.
#[derive(Debug, Default)]
struct OverlayAddresses {
    /// The desired backends of each virtual address.
    backends: Claims<IpAddr, Vec<IpAddr>>,
    /// Maps the address of a starting backend to its virtual address.
    starting: Claims<IpAddr, IpAddr>,
    /// The virtual addresses in `content`.
    known: BTreeSet<IpAddr>,
    content: TableContent,
}

/// A local container that is attached to at least one overlay.
#[derive(Debug, Default)]
struct OverlayMember {
    interfaces: Interfaces,
    /// The virtual addresses that lead this container to itself, each with the container's address.
    own: BTreeMap<IpAddr, IpAddr>,
    /// The table elements for `own`.
    content: TableContent,
    unsent: Option<UnsentChanges>,
}

/// Changes that are not yet applied to a container's nftables table.
#[derive(Debug, Default)]
pub(super) struct UnsentChanges {
    /// Whether the whole table must be replaced. `changes` is then empty.
    pub(super) replaces: bool,
    pub(super) changes: ContentChanges,
    /// The virtual addresses that can have stale flows after these changes.
    pub(super) stale: BTreeSet<IpAddr>,
}

impl VirtualAddresses {
    /// Replaces the virtual addresses that `owner` has set on an overlay.
    pub(super) fn set_backends(&mut self, network: &str, owner: &str, backends: BTreeMap<IpAddr, Vec<IpAddr>>) {
        if !backends.is_empty() || self.overlays.contains_key(network) {
            self.overlays.entry(network.to_owned()).or_default().backends.set(owner, backends);
        }
    }

    /// Replaces the starting backends that `owner` has set on an overlay. `starting` maps the
    /// address of each backend to its virtual address.
    pub(super) fn set_starting(&mut self, network: &str, owner: &str, starting: BTreeMap<IpAddr, IpAddr>) {
        if !starting.is_empty() || self.overlays.contains_key(network) {
            self.overlays.entry(network.to_owned()).or_default().starting.set(owner, starting);
        }
    }

    /// Removes an overlay with its virtual addresses.
    pub(super) fn remove_network(&mut self, network: &str) {
        if self.overlays.remove(network).is_some() {
            for (id, member) in self.members.iter_mut().filter(|(_, it)| it.interfaces.contains_key(network)) {
                member.replace_table(id, &self.overlays, &mut self.behind);
            }
        }
    }

    /// Removes all overlays.
    pub(super) fn remove_networks(&mut self) {
        self.overlays.keys().cloned().collect::<Vec<_>>().iter().for_each(|network| self.remove_network(network));
    }

    /// Gives a container the virtual addresses of exactly these overlays.
    pub(super) fn attach(&mut self, id: &ContainerId, interfaces: Interfaces) {
        let member = self.members.entry(id.clone()).or_default();
        if member.interfaces != interfaces {
            member.interfaces = interfaces;
            member.replace_table(id, &self.overlays, &mut self.behind);
        }
    }

    /// Forgets a container.
    pub(super) fn detach(&mut self, id: &ContainerId) {
        self.members.remove(id);
    }

    /// Passes the changes of each overlay to its containers.
    pub(super) fn distribute(&mut self) {
        let mut changed = Vec::new();
        for (network, overlay) in &mut self.overlays {
            let mut stale = Vec::new();
            for address in overlay.backends.take_changed() {
                let backends = overlay.backends.get(&address).map(Vec::as_slice);
                if balancer::set(&mut overlay.content, address, backends) {
                    stale.push(address);
                }
                if backends.is_some() {
                    self.has_new |= overlay.known.insert(address);
                } else {
                    overlay.known.remove(&address);
                }
            }
            let changes = overlay.content.take_changes();
            if !overlay.starting.take_changed().is_empty() || !changes.is_empty() {
                changed.push((network.clone(), changes, stale));
            }
        }
        for (network, changes, stale) in changed {
            for (id, member) in self.members.iter_mut().filter(|(_, it)| it.interfaces.contains_key(&network)) {
                let own = member.update_own(&self.overlays);
                if !changes.is_empty() || !own.is_empty() {
                    member.unsent(id, &mut self.behind).add([&changes, &own], &stale);
                }
            }
        }
    }

    /// Returns whether an overlay has got a new virtual address since the last call.
    pub(super) fn take_has_new(&mut self) -> bool {
        std::mem::take(&mut self.has_new)
    }

    /// Returns the length of the queue of containers with unsent changes.
    pub(super) fn behind(&self) -> usize {
        self.behind.len()
    }

    /// Returns whether a container has unsent changes.
    pub(super) fn is_behind(&self, id: &ContainerId) -> bool {
        self.members.get(id).is_some_and(|member| member.unsent.is_some())
    }

    /// Removes the container that has waited longest from the queue, and returns it.
    pub(super) fn next_behind(&mut self) -> Option<ContainerId> {
        while let Some(id) = self.behind.pop_front() {
            if self.is_behind(&id) {
                return Some(id);
            }
        }
        None
    }

    /// Returns the changes of a container's table since the last call.
    pub(super) fn take_unsent(&mut self, id: &ContainerId) -> Option<UnsentChanges> {
        self.members.get_mut(id)?.unsent.take()
    }

    /// Returns the elements of a container's table.
    pub(super) fn contents(&self, id: &ContainerId) -> Vec<&TableContent> {
        let Some(member) = self.members.get(id) else { return Vec::new() };
        let shared = member.interfaces.keys().filter_map(|network| self.overlays.get(network));
        shared.map(|overlay| &overlay.content).chain([&member.content]).collect()
    }

    /// Returns the addresses to which a virtual address leads a container.
    pub(super) fn backends(&self, id: &ContainerId, address: IpAddr) -> Option<&[IpAddr]> {
        let member = self.members.get(id)?;
        if let Some(own) = member.own.get(&address) {
            return Some(std::slice::from_ref(own));
        }
        member.interfaces.keys().find_map(|it| self.overlays.get(it)?.backends.get(&address)).map(Vec::as_slice)
    }
}

impl OverlayMember {
    /// Returns the unsent changes, and puts the container into the queue if it had none.
    fn unsent(&mut self, id: &ContainerId, behind: &mut VecDeque<ContainerId>) -> &mut UnsentChanges {
        if self.unsent.is_none() {
            behind.push_back(id.clone());
        }
        self.unsent.get_or_insert_default()
    }

    fn replace_table(
        &mut self,
        id: &ContainerId,
        overlays: &BTreeMap<String, OverlayAddresses>,
        behind: &mut VecDeque<ContainerId>,
    ) {
        self.update_own(overlays);
        let unsent = self.unsent(id, behind);
        (unsent.replaces, unsent.changes) = (true, ContentChanges::default());
    }

    /// Finds the virtual addresses that lead this container to itself, and returns the changes.
    fn update_own(&mut self, overlays: &BTreeMap<String, OverlayAddresses>) -> ContentChanges {
        let mut own = BTreeMap::new();
        for (network, addresses) in &self.interfaces {
            let Some(overlay) = overlays.get(network) else { continue };
            own.extend(addresses.iter().filter_map(|address| Some((*overlay.starting.get(address)?, *address))));
        }
        for address in self.own.keys().chain(own.keys()) {
            balancer::set_own(&mut self.content, *address, own.get(address).copied());
        }
        self.own = own;
        self.content.take_changes()
    }
}

impl UnsentChanges {
    fn add(&mut self, changes: [&ContentChanges; 2], stale: &[IpAddr]) {
        if !self.replaces {
            changes.into_iter().for_each(|changes| self.changes.append(changes));
        }
        self.stale.extend(stale);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(host: u8) -> IpAddr {
        [10, 0, 0, host].into()
    }

    /// Attaches the containers `a` (host 11) and `b` (host 12) to the overlay `front`.
    fn attached() -> (VirtualAddresses, [ContainerId; 2]) {
        let (mut all, ids) = (VirtualAddresses::default(), ["a", "b"].map(|id| ContainerId::new(id).unwrap()));
        for (host, id) in (11..).zip(&ids) {
            all.attach(id, [("front".into(), vec![address(host)])].into());
        }
        send(&mut all);
        (all, ids)
    }

    fn set(all: &mut VirtualAddresses, network: &str, host: u8, backend: u8) {
        all.set_backends(network, &host.to_string(), [(address(host), vec![address(backend)])].into());
        all.distribute();
    }

    /// Returns the containers with unsent changes, and marks their changes as sent.
    fn send(all: &mut VirtualAddresses) -> Vec<ContainerId> {
        std::iter::from_fn(|| all.next_behind().inspect(|id| drop(all.take_unsent(id)))).collect()
    }

    #[test]
    fn burst_of_changes_reaches_each_container_of_the_overlay_once() {
        let (mut all, ids) = attached();
        set(&mut all, "back", 2, 3);
        assert_eq!(send(&mut all), []);
        (100..150).for_each(|host| set(&mut all, "front", host, 3));
        assert_eq!(send(&mut all), ids);
    }

    #[test]
    fn changed_backend_is_no_new_address() {
        let (mut all, _) = attached();
        set(&mut all, "front", 2, 3);
        assert!(all.take_has_new());
        set(&mut all, "front", 2, 4);
        assert!(!all.take_has_new());
    }

    #[test]
    fn container_loses_the_addresses_of_an_overlay_that_it_has_left() {
        let (mut all, [a, b]) = attached();
        set(&mut all, "front", 2, 3);
        send(&mut all);
        all.attach(&a, Interfaces::new());
        assert!(all.take_unsent(&a).unwrap().replaces && !all.is_behind(&b));
        assert_eq!([&a, &b].map(|id| all.backends(id, address(2))), [None, Some(&[address(3)][..])]);
        all.remove_network("front");
        assert!(all.take_unsent(&b).unwrap().replaces && all.backends(&b, address(2)).is_none());
    }

    #[test]
    fn starting_backend_changes_only_its_own_table() {
        let (mut all, [a, _]) = attached();
        set(&mut all, "front", 2, 3);
        send(&mut all);
        for (starting, reached) in [(Some((address(11), address(2))), 11), (None, 3)] {
            all.set_starting("front", "2", starting.into_iter().collect());
            all.distribute();
            assert_eq!(send(&mut all), std::slice::from_ref(&a));
            assert_eq!(all.backends(&a, address(2)), Some(&[address(reached)][..]));
        }
    }
}
