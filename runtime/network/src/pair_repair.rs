//! The methods of [`Network`] that repair the interface pairs of running containers.
//!
//! A reconcile only detects which containers need a repair, because it cannot access their network
//! namespaces. The caller then passes each container's namespace to [`Network::reattach`], which
//! does the repair.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::BorrowedFd;

use skep_common::ContainerId;

use super::network::Network;
use crate::NetworkError;
use crate::namespace::ContainerNetns;

impl Network {
    /// Sets the MTUs of the overlays, by bridge name. The next reconcile applies them.
    pub(crate) fn set_overlay_mtus(&self, mtus: BTreeMap<String, u32>) {
        self.state.lock().bridges.set_overlay_mtus(mtus);
    }

    /// Sets the interface indexes of the overlays' VXLAN devices, which the fast path needs.
    pub(crate) fn set_uplinks(&self, uplinks: BTreeSet<u32>) {
        self.state.lock().fast_path.set_uplinks(uplinks);
    }

    /// Makes all packets between containers take their bridge, and so pass the machine's firewall.
    pub fn turn_off_fast_path(&self) {
        self.state.lock().fast_path.turn_off();
    }

    /// Returns the containers that need a repair with [`Self::reattach`]. Such a container has a
    /// wrong MTU, or has lost a veth pair since the last call. For example, somebody may have
    /// deleted the host end of the pair.
    #[must_use]
    pub fn take_damaged(&self) -> Vec<ContainerId> {
        self.state.lock().take_damaged()
    }

    /// Makes the next [`Self::take_damaged`] look for damaged containers again. Call this if a
    /// repair has failed.
    pub fn keep_damaged(&self) {
        self.state.lock().keep_damaged();
    }

    /// Recreates a container's missing veth pairs, and corrects the MTU of its other pairs.
    ///
    /// # Errors
    /// Returns the error of the kernel.
    pub fn reattach(&self, id: &ContainerId, netns: BorrowedFd<'_>) -> Result<(), NetworkError> {
        let lost = self.state.lock().lost_endpoints(id);
        if !lost.is_empty() {
            self.attach_endpoints(id, netns, &lost)?;
            self.state.lock().repairs.add(format!("interfaces of {id}"), "an interface was missing");
        }
        self.repair_mtus(id, netns)
    }

    /// Sets the network's MTU on both ends of each veth pair. A reconcile checks only the host end,
    /// so the host end is updated last. If this function is interrupted, the host end still has the
    /// wrong MTU, and the next reconcile detects that the repair is incomplete.
    fn repair_mtus(&self, id: &ContainerId, netns: BorrowedFd<'_>) -> Result<(), NetworkError> {
        let endpoints = self.state.lock().endpoints.of(id).to_vec();
        for endpoint in &endpoints {
            let missing = self.state.lock().links.missing_mtu(id, endpoint);
            let Some(mtu) = missing else { continue };
            if ContainerNetns::enter(id, netns)?.set_mtu(&endpoint.interface, mtu)? {
                let mut state = self.state.lock();
                state.links.set_mtu(id, endpoint, mtu)?;
                state.repairs.add(format!("interfaces of {id}"), "an interface had another MTU than its network");
            }
        }
        Ok(())
    }
}
