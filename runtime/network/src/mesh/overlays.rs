//! Manages the VXLAN devices of the overlays.

use std::collections::{BTreeMap, BTreeSet};

use super::device::{DeviceRole, DeviceSpec, Transport, VXLAN};
use super::model::{MeshNames, Overlay};
use super::pass::Pass;
use super::tables::content::TableContent;
use super::tables::guard;
use super::vxlan::{LinkAccess, Locate, VxlanDevice};
use super::{MeshError, MeshPart, vxlan};
use crate::link;
use crate::netlink_socket::Socket;

/// The state of one overlay network.
#[derive(Debug)]
pub(super) struct OverlayState {
    /// The overlay's spec, or `None` if the caller has set only endpoints.
    pub(super) spec: Option<Overlay>,
    pub(super) device: VxlanDevice,
}

/// Describes how overlays reach the peers. Encrypted and unencrypted overlays have separate routes.
pub(super) struct PeerRoute<'a> {
    /// The transport to the peers. `Ok(None)` if there are no peers. The error describes the part
    /// that is missing.
    pub(super) transport: Result<Option<Transport>, &'static str>,
    pub(super) locate: Locate<'a>,
}

/// All overlays.
#[derive(Debug, Default)]
pub(super) struct Overlays {
    pub(super) by_id: BTreeMap<String, OverlayState>,
    /// Whether the devices of removed overlays have been deleted from the kernel.
    is_swept: bool,
}

impl Overlays {
    pub(super) fn entry(&mut self, id: &str) -> &mut OverlayState {
        self.by_id
            .entry(id.to_owned())
            .or_insert_with(|| OverlayState { spec: None, device: VxlanDevice::new(String::new()) })
    }

    pub(super) fn specs(&self) -> impl Iterator<Item = &Overlay> {
        self.by_id.values().filter_map(|overlay| overlay.spec.as_ref())
    }

    /// Returns the bridges to which a VXLAN device is attached.
    pub(super) fn connected_bridges(&self) -> impl Iterator<Item = &String> {
        let connected = self.by_id.values().filter(|overlay| overlay.device.index().is_some());
        connected.filter_map(|overlay| Some(&overlay.spec.as_ref()?.bridge))
    }

    /// Sets or removes an overlay, and updates its VXLAN network identifier in the guard table.
    pub(super) fn set(&mut self, id: &str, spec: Option<Overlay>, names: &MeshNames, guard: &mut TableContent) {
        let overlay = self.entry(id);
        let old = std::mem::replace(&mut overlay.spec, spec.clone());
        match &spec {
            Some(_) if spec == old => return,
            Some(spec) => {
                let entries = std::mem::take(&mut overlay.device.entries);
                overlay.device = VxlanDevice::new(names.overlay_device(spec.vni));
                overlay.device.entries = entries;
            }
            None => drop(self.by_id.remove(id)),
        }
        self.is_swept &= old.is_none();
        for Overlay { vni, is_encrypted, .. } in old.into_iter().chain(spec) {
            let is_used = self.specs().any(|other| (other.vni, other.is_encrypted) == (vni, is_encrypted));
            guard::set_vni(guard, vni, is_encrypted, is_used);
        }
    }

    /// Removes the devices of overlays that no longer exist, including devices that an earlier
    /// process has left behind.
    pub(super) fn sweep(&mut self, names: &MeshNames, socket: &mut Socket) -> Result<(), MeshError> {
        if self.is_swept {
            return Ok(());
        }
        let wanted: BTreeSet<&str> = self.by_id.values().map(|overlay| overlay.device.name()).collect();
        for link in socket.list(&link::list(), link::parse).map_err(MeshError::Netlink)? {
            if link.kind == VXLAN && names.is_overlay_device(&link.name) && !wanted.contains(link.name.as_str()) {
                vxlan::delete(socket, link.index).map_err(|source| MeshError::Device { name: link.name, source })?;
            }
        }
        self.is_swept = true;
        Ok(())
    }

    /// Updates the devices. `routes[0]` is for unencrypted overlays, and `routes[1]` for encrypted
    /// ones.
    pub(super) fn update_devices(
        &mut self,
        routes: &[PeerRoute<'_>; 2],
        access: &mut LinkAccess<'_>,
        pass: &mut Pass<'_>,
    ) {
        for OverlayState { spec, device } in self.by_id.values_mut() {
            let Some(Overlay { vni, bridge, is_encrypted, .. }) = spec else { continue };
            let route = &routes[usize::from(*is_encrypted)];
            let (name, role) = (device.name().to_owned(), DeviceRole::Port { bridge: bridge.clone() });
            let spec =
                route.transport.map(|found| found.map(|transport| DeviceSpec { name, vni: *vni, transport, role }));
            device.update(spec.map_err(|missing| MeshError::Dependency { missing }), route.locate, access, pass);
        }
    }

    pub(super) fn report(&self) -> impl Iterator<Item = MeshPart> {
        self.by_id.iter().filter_map(|(id, overlay)| overlay.device.report(Some(id)))
    }
}
