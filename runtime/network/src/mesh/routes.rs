//! Keeps the address, the routes and the routing rules of the ingress device in their desired state.

use std::io;
use std::path::Path;

use super::model::LocalPeer;
use super::pass::{Depth, PartStatus, Pass};
use super::tables::listing::Tally;
use super::vxlan::LinkAccess;
use super::{MeshError, MeshPart, routing};
use crate::bridge;
use crate::netlink_socket::{Socket, is_missing};
use crate::nftables::IpVersion;

/// IPv4 sysctls of the device. `route_localnet` lets local programs reach other peers through
/// 127.0.0.1. `src_valid_mark` makes the reverse path filter respect packet marks, so that it finds
/// our route for reply packets.
const SETTINGS: [&str; 2] = ["route_localnet", "src_valid_mark"];

/// The number of wanted objects, and a description of each object that was missing.
type AddedRoutes = (usize, Vec<&'static str>);

/// The routes of one IP version.
#[derive(Debug)]
pub(super) struct IngressRoutes {
    version: IpVersion,
    /// The name of the device.
    name: String,
    /// Index of the device that has the routes. It is 0 if the routes were removed, and `None` if
    /// their state is unknown.
    routed: Option<u32>,
    status: PartStatus,
}

impl IngressRoutes {
    pub(super) fn new(version: IpVersion, name: String) -> Self {
        Self { version, name, routed: None, status: PartStatus::default() }
    }

    /// Returns the name of the routes as it appears in logs and reports.
    const fn part(&self) -> &'static str {
        match self.version {
            IpVersion::V4 => "ingress routes",
            IpVersion::V6 => "ingress routes for IPv6",
        }
    }

    pub(super) fn is_installed(&self) -> bool {
        self.routed.is_some_and(|index| index != 0)
    }

    /// Makes the next update set up the routes again.
    pub(super) fn forget(&mut self) {
        self.routed = None;
    }

    pub(super) fn problem(&self) -> Option<&String> {
        self.status.problem.as_ref()
    }

    pub(super) fn report(&self) -> Option<MeshPart> {
        self.status.report(self.part().into(), None)
    }

    /// Sets up the routes for the device with this index, or removes them if `device` is `None`.
    pub(super) fn update(
        &mut self,
        device: Option<u32>,
        local: LocalPeer,
        access: &mut LinkAccess<'_>,
        pass: &mut Pass<'_>,
    ) {
        let (index, part, notices) = (device.unwrap_or(0), self.part(), access.notices);
        let is_known = self.routed == Some(index);
        let is_suspect = pass.depth >= Depth::Devices || notices.has_routing || notices.has_link(&self.name);
        if is_known && (index == 0 || !is_suspect) {
            return;
        }
        let added = if index == 0 { self.remove_rules(access.socket) } else { self.add(access.socket, index, local) };
        self.routed = added.is_ok().then_some(index);
        let result = added.map(|(wanted, missing)| {
            self.status.tally = Tally { wanted, found: wanted - missing.len(), foreign: 0 };
            if is_known && !missing.is_empty() {
                pass.repaired(part, format!("missing: {}", missing.join(", ")));
            }
        });
        let result = result.map_err(|source| MeshError::Device { name: self.name.clone(), source });
        pass.finish(part, &mut self.status, result);
    }

    /// Adds the address, the routes, the routing rules and the settings of the device.
    fn add(&self, socket: &mut Socket, index: u32, local: LocalPeer) -> io::Result<AddedRoutes> {
        self.remove_old_addresses(socket, index, local)?;
        let requests = routing::ingress_routes(self.version, index, &self.name, local);
        let mut missing = Vec::new();
        for (description, request) in &requests {
            match socket.request(request) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                added => added.map(|()| missing.push(*description))?,
            }
        }
        let settings: &[&'static str] = if self.version == IpVersion::V4 { &SETTINGS } else { &[] };
        for &setting in settings {
            let path = Path::new("/proc/sys/net/ipv4/conf").join(&self.name).join(setting);
            if std::fs::read(&path)?.trim_ascii() != b"1" {
                std::fs::write(&path, "1")?;
                missing.push(setting);
            }
        }
        Ok((requests.len() + settings.len(), missing))
    }

    /// Removes the addresses of an earlier ingress network from the device. Their routes disappear
    /// with them.
    fn remove_old_addresses(&self, socket: &mut Socket, index: u32, local: LocalPeer) -> io::Result<()> {
        let own = routing::ingress_address(self.version, local);
        for (device, address, prefix_len) in
            socket.list(&bridge::list_all_addresses(), routing::parse_address_with_prefix)?
        {
            if device == index && IpVersion::of(address) == self.version && (address, prefix_len) != own {
                socket.request(&routing::delete_address(index, address, prefix_len))?;
            }
        }
        Ok(())
    }

    fn remove_rules(&self, socket: &mut Socket) -> io::Result<AddedRoutes> {
        for request in routing::delete_rules(self.version, &self.name) {
            match socket.request(&request) {
                // The kernel does not support routing rules, or does not support this IP version.
                Err(error) if matches!(error.raw_os_error(), Some(libc::EOPNOTSUPP | libc::EAFNOSUPPORT)) => {}
                Err(error) if is_missing(&error) => {}
                removed => removed?,
            }
        }
        Ok((0, Vec::new()))
    }
}
