//! The rules for containers that users connect to attachable networks. These containers are listed
//! in the status of their node, so their addresses become free as soon as the node is removed.

use ipnet::IpNet;
use skep_proto::model::{AttachedContainer, NetworkAddress, Node, NodeId, one_off};

use super::super::apply::ApplyContext;
use super::super::error::{NetworkRefusal, Refusal};
use super::super::migrate::OldRule;
use crate::limits::ATTACHMENTS_MAX;
use crate::store::NetworkMember;

/// Prefix of the MAC addresses that nodes derive from IPv4 addresses.
const DERIVED_MAC: [u8; 2] = [0x02, 0x53];

impl ApplyContext<'_> {
    /// Connects a container to a network, replacing its previous attachment to that network. If the
    /// requested attachment has no DNS names, disconnects the container instead.
    pub(in super::super) fn set_attachment(
        &mut self,
        id: NodeId,
        mut wanted: AttachedContainer,
    ) -> Result<(), Refusal> {
        let mut node = Node::clone(self.state.node(id).ok_or(Refusal::NoNode(id))?);
        let containers = &mut node.status.containers;
        let before = containers.iter().position(|it| (&it.id, it.network) == (&wanted.id, wanted.network));
        let before = before.map(|position| containers.remove(position).addresses).unwrap_or_default();
        containers.retain(|container| self.state.network(container.network).is_some());
        if wanted.names.is_empty() {
            self.freed = true;
        } else {
            self.check_mac(id, &wanted)?;
            wanted.addresses = self.container_addresses(&wanted, &before, containers.len())?;
            containers.push(wanted);
        }
        self.write_node(id, Some(node));
        Ok(())
    }

    /// Returns whether an attachment belongs to a one-off container. Such a container may use any
    /// network, and does not prevent its removal.
    pub(super) fn is_one_off(&self, container: &AttachedContainer) -> bool {
        !self.state.follows(OldRule::NoOneOffs) && one_off::of_attachment(&container.id).is_some()
    }

    /// Refuses a user-specified MAC address that is invalid, reserved, or already in use on the
    /// network.
    fn check_mac(&self, node: NodeId, wanted: &AttachedContainer) -> Result<(), NetworkRefusal> {
        let Some((mac, (name, _))) = wanted.mac.zip(self.state.network(wanted.network)) else { return Ok(()) };
        let has_it = |member: NetworkMember| {
            let NetworkMember::Container(other, _) = member else { return false };
            let mut containers = self.state.node(other).into_iter().flat_map(|it| &it.status.containers);
            containers
                .any(|it| (it.network, it.mac) == (wanted.network, wanted.mac) && (other, &it.id) != (node, &wanted.id))
        };
        let why = if mac[0] & 1 == 1 || mac == [0; 6] {
            "the MAC address is zero or a multicast address; use one that begins with 02"
        } else if mac.starts_with(&DERIVED_MAC) {
            "MAC addresses that begin with 02:53 are reserved; use another one"
        } else if self.state.networks().containers(wanted.network).any(has_it) {
            "another container on it has the same MAC address; use another one"
        } else {
            return Ok(());
        };
        Err(NetworkRefusal::Attach { name: name.to_owned(), why: why.to_owned() })
    }

    /// Chooses one address in each subnet for a container. Prefers the requested address, then the
    /// container's previous address (`before`), and then the next free address. `others` is the
    /// number of other attachments on the node.
    fn container_addresses(
        &mut self,
        wanted: &AttachedContainer,
        before: &[NetworkAddress],
        others: usize,
    ) -> Result<Vec<NetworkAddress>, NetworkRefusal> {
        let id = wanted.network;
        let (name, network) = self.state.network(id).ok_or(NetworkRefusal::Missing(id))?;
        let refuse = |why: String| Err(NetworkRefusal::Attach { name: name.to_owned(), why });
        if !network.is_attachable && !self.is_one_off(wanted) {
            return refuse("it is only for services; create the network with --attachable".to_owned());
        }
        if others >= ATTACHMENTS_MAX {
            return refuse(format!("a node has at most {ATTACHMENTS_MAX} containers on overlay networks"));
        }
        let requested = || wanted.addresses.iter().map(|it| it.address.addr());
        if let Some(address) = requested().find(|it| !network.subnets.iter().any(|subnet| subnet.allows(*it))) {
            return refuse(format!("{address} is reserved or is not in its subnet; use another address"));
        }
        let (mut addresses, mut chosen) = (Vec::new(), Vec::new());
        for subnet in &network.subnets {
            let taken = self.state.networks.taken(id, subnet.cidr.addr());
            let own = before.iter().map(|it| it.address.addr()).find(|it| subnet.allows(*it));
            let fixed = requested().find(|it| subnet.allows(*it));
            if let Some(address) = fixed.filter(|it| taken.contains(it) && fixed != own) {
                return refuse(format!("{address} is in use; use another address"));
            }
            let address = fixed.or(own).or_else(|| subnet.next_free(taken));
            let Some(address) = address.and_then(|it| IpNet::new(it, subnet.cidr.prefix_len()).ok()) else {
                return Err(super::network::full(name, subnet));
            };
            addresses.push(NetworkAddress { network: id, address });
            chosen.extend(fixed.or(own).is_none().then_some(NetworkAddress { network: id, address }));
        }
        self.record_given(&chosen);
        Ok(addresses)
    }
}
