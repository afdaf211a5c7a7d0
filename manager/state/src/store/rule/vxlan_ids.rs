//! Chooses the VXLAN network identifiers of a swarm.
//!
//! The kernel refuses two devices with the same identifier on one port, and Docker counts from 4096.
//! So a new swarm counts from [`OWN_VNI`]. Its ingress network has the first identifier. Agents of
//! the releases always use 4096 for the ingress network, so a swarm with such a node does, too.

use std::collections::BTreeSet;

use skep_proto::model::network::INGRESS_VNI;
use skep_proto::model::{NetworkContent, NodeDescription, Object, ObjectContent, ObjectKind};

use super::super::apply::ApplyContext;
use super::network::ingress_subnets;

/// The first identifier of a swarm that can run beside a Docker swarm.
const OWN_VNI: u32 = 1 << 23;

/// A VXLAN network identifier has 24 bits.
const VNI_END: u32 = 1 << 24;

/// Returns whether the node's agent takes the identifier of the ingress network from the managers.
/// Exactly these agents report ranges.
fn follows_ingress_vni(node: &NodeDescription) -> bool {
    !node.used_ranges.is_empty()
}

impl ApplyContext<'_> {
    /// Returns the identifier that the ingress network has, or that a new one gets.
    pub(super) fn ingress_vni(&self) -> u32 {
        if let Some((_, ingress)) = self.state.ingress_network() {
            return ingress.vni;
        }
        let mut nodes = self.state.nodes().peekable();
        let all_follow = nodes.peek().is_some() && nodes.all(|node| follows_ingress_vni(&node.description));
        if all_follow && self.state.all_networks().all(|(_, it)| it.vni != OWN_VNI) { OWN_VNI } else { INGRESS_VNI }
    }

    /// Returns an unused identifier. The identifier of a recently removed network should not be
    /// reused, because that network's last tasks may still be stopping. So the search starts at a
    /// number derived from the Raft index, which keeps growing.
    pub(super) fn free_vni(&self) -> u32 {
        let used: BTreeSet<u32> = self.state.all_networks().map(|(_, network)| network.vni).collect();
        let first = self.ingress_vni().max(INGRESS_VNI) + 1;
        let start = first + u32::try_from(self.state.index % u64::from(VNI_END - first)).unwrap_or(0);
        (start..VNI_END).chain(first..start).find(|vni| !used.contains(vni)).expect("there are fewer networks")
    }

    /// Adapts the ingress network to a node that is about to be written.
    pub(super) fn adapt_ingress(&mut self, node: &NodeDescription) {
        let Some(object) = self.state.objects.ingress.and_then(|id| self.state.object(ObjectKind::Network, id)) else {
            return;
        };
        let Some(ingress) = object.spec.content.network() else { return };
        let is_new_swarm = self.state.nodes().next().is_none() && object.meta.version == self.state.index;
        let ingress = match follows_ingress_vni(node) {
            true if is_new_swarm => {
                NetworkContent { vni: OWN_VNI, subnets: ingress_subnets(&node.used_ranges), ..ingress.clone() }
            }
            // A description without a version does not come from an agent.
            false if ingress.vni == OWN_VNI && !node.engine_version.is_empty() => {
                NetworkContent { vni: INGRESS_VNI, ..ingress.clone() }
            }
            _ => return,
        };
        let mut object = Object { meta: self.new_meta(Some(&object.meta)), ..Object::clone(object) };
        object.spec.content = ObjectContent::Network(ingress);
        self.write_object((ObjectKind::Network, object.id), Some(object));
        self.state.networks.record_data_path();
    }
}
