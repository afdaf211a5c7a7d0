//! Creates netlink requests for VXLAN devices, and compares the devices in the kernel with the
//! desired devices. *Source:* `linux/if_link.h`.

use std::net::IpAddr;

use super::model::{MacAddress, SOURCE_PORTS};
use crate::bridge::octets;
use crate::link;
use crate::link::Link;
use crate::netlink::wire::{
    AF_INET6, IFLA_ADDRESS, IFLA_AF_SPEC, IFLA_GROUP, IFLA_IFNAME, IFLA_INET6_ADDR_GEN_MODE, IFLA_INFO_DATA,
    IFLA_INFO_KIND, IFLA_INFO_SLAVE_DATA, IFLA_INFO_SLAVE_KIND, IFLA_LINKINFO, IFLA_MASTER, IFLA_MTU,
    IN6_ADDR_GEN_MODE_NONE, NLM_F_CREATE, NLM_F_EXCL, RTM_DELLINK, RTM_NEWLINK,
};
use crate::netlink::{Attributes, Message, attribute, attributes};

/// The kernel's name for the type of VXLAN devices.
pub(super) const VXLAN: &str = "vxlan";

const IFLA_VXLAN_ID: u16 = 1;
const IFLA_VXLAN_LINK: u16 = 3;
const IFLA_VXLAN_LOCAL: u16 = 4;
const IFLA_VXLAN_LEARNING: u16 = 7;
const IFLA_VXLAN_PORT_RANGE: u16 = 10;
const IFLA_VXLAN_PROXY: u16 = 11;
const IFLA_VXLAN_PORT: u16 = 15;
const IFLA_VXLAN_LOCAL6: u16 = 17;
const IFLA_BRPORT_LEARNING: u16 = 8;

/// Describes how the packets of a device are sent to the peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Transport {
    /// Source address of the packets. If it is unspecified, the kernel chooses one.
    pub(super) source: IpAddr,
    pub(super) port: u16,
    /// Index of the encrypted tunnel, or `None` if the packets do not use the tunnel.
    pub(super) tunnel: Option<u32>,
}

/// The purpose of a device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum DeviceRole {
    /// The device is a port of this bridge, and has the same MTU as the bridge.
    Port { bridge: String },
    /// The machine routes packets over the device.
    Routed { hardware: MacAddress, mtu: u32, group: u32 },
}

/// The desired properties of a VXLAN device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DeviceSpec {
    pub(super) name: String,
    pub(super) vni: u32,
    pub(super) transport: Transport,
    pub(super) role: DeviceRole,
}

/// A device in the kernel.
#[derive(Debug)]
pub(super) struct KernelDevice {
    pub(super) link: Link,
    /// The encoded attributes that are specific to the device type.
    settings: Vec<u8>,
}

/// Parses the body of a link message.
pub(super) fn parse(body: &[u8]) -> Option<KernelDevice> {
    let settings = attribute(body.get(16..)?, IFLA_LINKINFO).and_then(|info| attribute(info, IFLA_INFO_DATA));
    Some(KernelDevice { link: link::parse(body)?, settings: settings.unwrap_or_default().to_vec() })
}

impl DeviceSpec {
    fn settings(&self) -> Attributes {
        let Transport { source, port, tunnel } = self.transport;
        // Subtract 1, because newer kernels treat the end of the port range as inclusive.
        let range = [SOURCE_PORTS.start.to_be_bytes(), (SOURCE_PORTS.end - 1).to_be_bytes()].concat();
        Attributes::new()
            .u32(IFLA_VXLAN_ID, self.vni)
            .u32(IFLA_VXLAN_LINK, tunnel.unwrap_or(0))
            .bytes(if source.is_ipv4() { IFLA_VXLAN_LOCAL } else { IFLA_VXLAN_LOCAL6 }, &octets(source))
            .bytes(IFLA_VXLAN_PORT, &port.to_be_bytes())
            .bytes(IFLA_VXLAN_PORT_RANGE, &range)
            .u8(IFLA_VXLAN_LEARNING, 0)
            .u8(IFLA_VXLAN_PROXY, u8::from(matches!(self.role, DeviceRole::Port { .. })))
    }

    /// Returns whether the device matches this spec. Compares only the properties that cannot be
    /// changed after the device is created.
    pub(super) fn is_met_by(&self, device: &KernelDevice) -> bool {
        // The kernel omits some attributes if they are zero.
        let has = |(kind, wanted): (u16, &[u8])| match attribute(&device.settings, kind) {
            Some(found) => found == wanted,
            None => wanted.iter().all(|byte| *byte == 0),
        };
        let has_hardware = match &self.role {
            DeviceRole::Port { .. } => true,
            DeviceRole::Routed { hardware, group, .. } => {
                device.link.hardware == hardware && device.link.group == *group
            }
        };
        device.link.kind == VXLAN && has_hardware && attributes(self.settings().as_bytes()).all(has)
    }

    /// Returns the request that creates the device. The new device is in the state "down".
    pub(super) fn create(&self) -> Message {
        let info = Attributes::new().text(IFLA_INFO_KIND, VXLAN).nest(IFLA_INFO_DATA, &self.settings());
        let list = Attributes::new().text(IFLA_IFNAME, &self.name).nest(IFLA_LINKINFO, &info);
        let list = match &self.role {
            DeviceRole::Port { .. } => list,
            DeviceRole::Routed { hardware, group, .. } => list.bytes(IFLA_ADDRESS, hardware).u32(IFLA_GROUP, *group),
        };
        Message::new(RTM_NEWLINK, NLM_F_CREATE | NLM_F_EXCL, &link::header(0, false), &list)
    }
}

/// Returns the request that removes a device.
pub(super) fn delete(index: u32) -> Message {
    Message::new(RTM_DELLINK, 0, &link::header(index, false), &Attributes::new())
}

/// Returns the request that disables automatic IPv6 addresses on a device.
pub(super) fn without_automatic_address(index: u32) -> Message {
    let mode = Attributes::new().u8(IFLA_INET6_ADDR_GEN_MODE, IN6_ADDR_GEN_MODE_NONE);
    let list = Attributes::new().nest(IFLA_AF_SPEC, &Attributes::new().nest(AF_INET6, &mode));
    Message::new(RTM_NEWLINK, 0, &link::header(index, false), &list)
}

/// Returns the request that sets the MTU and the bridge of a device. If `bridge` is 0, the device
/// belongs to no bridge.
pub(super) fn place(index: u32, mtu: u32, bridge: u32) -> Message {
    let list = Attributes::new().u32(IFLA_MTU, mtu).u32(IFLA_MASTER, bridge);
    Message::new(RTM_NEWLINK, 0, &link::header(index, false), &list)
}

/// Returns the request that turns off address learning on this bridge port. Learning is unsafe when
/// an address moves from a remote container to a local one. A delayed frame from the old container
/// would make the bridge send the new container's traffic to the wrong port.
pub(super) fn without_learning(index: u32) -> Message {
    let port = Attributes::new().u8(IFLA_BRPORT_LEARNING, 0);
    let info = Attributes::new().text(IFLA_INFO_SLAVE_KIND, "bridge").nest(IFLA_INFO_SLAVE_DATA, &port);
    Message::new(RTM_NEWLINK, 0, &link::header(index, false), &Attributes::new().nest(IFLA_LINKINFO, &info))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netlink::replies;

    #[test]
    fn vxlan_device_is_outdated_if_its_transport_settings_differ() {
        let transport = Transport { source: [10, 0, 0, 1].into(), port: 4789, tunnel: None };
        let role = DeviceRole::Port { bridge: "br0".into() };
        let spec = DeviceSpec { name: "v".into(), vni: 5000, transport, role };
        let bytes = spec.create().to_bytes(1, 0);
        let device = parse(replies(&bytes).next().unwrap().body).unwrap();
        assert!(spec.is_met_by(&device));
        for transport in [
            Transport { source: [10, 0, 0, 2].into(), ..transport },
            Transport { port: 4790, ..transport },
            Transport { tunnel: Some(7), ..transport },
        ] {
            assert!(!DeviceSpec { transport, ..spec.clone() }.is_met_by(&device), "{transport:?}");
        }
    }
}
