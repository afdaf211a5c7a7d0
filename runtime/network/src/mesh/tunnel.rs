//! Keeps the encrypted tunnel in its desired state. The tunnel is either a kernel WireGuard device
//! or a TUN device. With a TUN device, this process implements WireGuard itself. The two kinds of
//! tunnel are compatible.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use super::key::KeyFile;
use super::model::{PublicKey, TunnelPeer, tunnel_address};
use super::pass::{Depth, PartStatus, Pass};
use super::tables::listing::Tally;
use super::user_tunnel::UserTunnel;
use super::vxlan::{LinkAccess, delete};
use super::wireguard::{WIREGUARD, WireguardDevice};
use super::{MeshError, MeshPart, device, routing, wireguard};
use crate::link::Link;
use crate::netlink_socket::Socket;
use crate::sys::Family;
use crate::{bridge, link};

/// The kernel's name for the type of TUN devices.
const TUN: &str = "tun";

/// The desired properties of the tunnel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TunnelSpec {
    /// Number of this machine.
    pub(super) number: u16,
    /// The address and port of the encrypted packets.
    pub(super) listen: SocketAddr,
    pub(super) mtu: u32,
}

/// The implementation of WireGuard.
#[derive(Debug)]
enum TunnelBackend {
    Kernel(Socket, WireguardDevice),
    User(UserTunnel),
}

#[derive(Debug)]
struct Running {
    spec: TunnelSpec,
    index: u32,
    cipher: TunnelBackend,
}

/// The tunnel to all peers that have a key.
#[derive(Debug)]
pub(super) struct Tunnel {
    name: String,
    pub(super) key: KeyFile,
    peers: BTreeMap<u16, TunnelPeer>,
    /// The peers that have changed since the last update, each with its previous key.
    changed: BTreeMap<u16, Option<PublicKey>>,
    running: Option<Running>,
    /// True if this process knows that the kernel has no such device.
    is_absent: bool,
    status: PartStatus,
}

impl Tunnel {
    pub(super) fn new(name: String, key_file: PathBuf) -> Self {
        let (key, (peers, changed, status)) = (KeyFile::new(key_file), Default::default());
        Self { name, key, peers, changed, running: None, is_absent: false, status }
    }

    pub(super) fn set_peer(&mut self, number: u16, peer: Option<TunnelPeer>) {
        let old = match peer {
            Some(peer) => self.peers.insert(number, peer),
            None => self.peers.remove(&number),
        };
        if old != peer {
            self.changed.entry(number).or_insert(old.map(|old| old.key));
        }
    }

    pub(super) fn has_peer(&self, number: u16) -> bool {
        self.peers.contains_key(&number)
    }

    /// Returns the index of the device, or `None` if the tunnel does not work.
    pub(super) fn index(&self) -> Option<u32> {
        self.running.as_ref().map(|running| running.index)
    }

    pub(super) fn problem(&self) -> Option<&String> {
        self.status.problem.as_ref()
    }

    pub(super) fn report(&self) -> Option<MeshPart> {
        let place = match self.running.as_ref().map(|running| &running.cipher) {
            Some(TunnelBackend::Kernel(..)) => " (kernel)",
            Some(TunnelBackend::User(_)) => " (daemon)",
            None => "",
        };
        self.status.report(format!("{}{place}", self.part()), None)
    }

    fn part(&self) -> String {
        format!("tunnel {}", self.name)
    }

    /// Updates the tunnel, or removes it if `spec` is `None`.
    pub(super) fn update(&mut self, spec: Option<TunnelSpec>, access: &mut LinkAccess<'_>, pass: &mut Pass<'_>) {
        let result = match spec {
            Some(spec) => self.install(spec, access, pass),
            None => self.remove(access.socket),
        };
        self.changed.clear();
        let result = result.map_err(|source| MeshError::Tunnel { name: self.name.clone(), source });
        pass.finish(&self.part(), &mut self.status, result);
    }

    fn remove(&mut self, socket: &mut Socket) -> io::Result<()> {
        (self.running, self.status.tally) = (None, Tally::default());
        if !self.is_absent {
            let own = self.find(socket)?.filter(|link| [WIREGUARD, TUN].contains(&link.kind.as_str()));
            own.map_or(Ok(()), |link| delete(socket, link.index))?;
            self.is_absent = true;
        }
        Ok(())
    }

    fn find(&self, socket: &mut Socket) -> io::Result<Option<Link>> {
        socket.get(&link::get(&self.name), link::parse)
    }

    /// Sets up the tunnel. After an error, `running` is `None`, so that the next pass sets up
    /// everything.
    fn install(&mut self, spec: TunnelSpec, access: &mut LinkAccess<'_>, pass: &mut Pass<'_>) -> io::Result<()> {
        let is_suspect =
            pass.depth >= Depth::Devices || access.notices.has_routing || access.notices.has_link(&self.name);
        let mut running = self.running.take().filter(|running| running.spec == spec);
        let mut damage = None;
        if let Some(Running { index, .. }) = running.as_ref().filter(|_| is_suspect) {
            damage = match self.find(access.socket)?.filter(|link| link.index == *index) {
                Some(link) => self.set_up(&link, spec, access.socket)?,
                None => running.take().map(|_| "the device was missing"),
            };
        }
        let is_new = running.is_none();
        let mut running = running.map_or_else(|| self.start(spec, access.socket), Ok)?;
        self.send_peers(&mut running, is_new || pass.depth >= Depth::Devices)?;
        self.status.tally = Tally { wanted: 1, found: usize::from(damage.is_none()), foreign: 0 };
        damage.into_iter().for_each(|damage| pass.repaired(&self.part(), damage.to_owned()));
        self.running = Some(running);
        Ok(())
    }

    /// Reuses an existing device, or creates a new one. Prefers a kernel WireGuard device to a TUN
    /// device.
    fn start(&mut self, spec: TunnelSpec, socket: &mut Socket) -> io::Result<Running> {
        self.is_absent = false;
        let in_kernel = match self.find(socket)? {
            Some(link) => link.kind == WIREGUARD,
            None => socket.request(&wireguard::create(&self.name)).is_ok(),
        };
        let user = if in_kernel { None } else { Some(UserTunnel::start(&self.name, self.key.get()?, spec.listen)?) };
        let link = self.find(socket)?.ok_or(io::ErrorKind::NotFound)?;
        let cipher = match user {
            Some(user) => TunnelBackend::User(user),
            None => {
                let mut generic = Socket::open(Family::Generic)?;
                let family = generic.get(&wireguard::get_family(), wireguard::parse_family)?;
                let device = WireguardDevice { family: family.ok_or(io::ErrorKind::Unsupported)?, index: link.index };
                generic.request(&device.configure(self.key.get()?.as_bytes(), spec.listen.port()))?;
                TunnelBackend::Kernel(generic, device)
            }
        };
        // A device that was created before a daemon restart may still have an address that was
        // derived from an old peer number.
        let addresses = socket.list(&bridge::list_all_addresses(), bridge::parse_any_address)?;
        let is_foreign = |(index, address): &(u32, _)| *index == link.index && *address != tunnel_address(spec.number);
        for (_, address) in addresses.into_iter().filter(is_foreign) {
            socket.request(&routing::delete_address(link.index, address, 64))?;
        }
        self.set_up(&link, spec, socket)?;
        Ok(Running { spec, index: link.index, cipher })
    }

    /// Sets the MTU and the address, and brings the device up. If something had to be repaired,
    /// returns a description of the damage.
    fn set_up(&self, link: &Link, spec: TunnelSpec, socket: &mut Socket) -> io::Result<Option<&'static str>> {
        let is_ready = link.up && link.mtu == spec.mtu;
        if !is_ready {
            socket.request(&device::place(link.index, spec.mtu, 0))?;
            socket.request(&device::without_automatic_address(link.index))?;
            socket.request(&link::set_link_up(link.index))?;
        }
        // Enable IPv6 on every call, because some machines disable it on all interfaces while the
        // daemon is running.
        std::fs::write(Path::new("/proc/sys/net/ipv6/conf").join(&self.name).join("disable_ipv6"), "0")?;
        match socket.request(&routing::add_address(link.index, tunnel_address(spec.number).into(), 64)) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            _ if !is_ready => Ok(Some("the device was switched off or had another MTU")),
            added => Ok(added.is_ok().then_some("the address was missing")),
        }
    }

    /// Sends the changed peers to the device, or all peers if `is_all` is true.
    fn send_peers(&self, running: &mut Running, is_all: bool) -> io::Result<()> {
        let all = is_all.then(|| self.peers.keys()).into_iter().flatten();
        let numbers: BTreeSet<u16> = self.changed.keys().chain(all).copied().collect();
        match &mut running.cipher {
            TunnelBackend::User(user) => {
                numbers.into_iter().for_each(|number| user.set_peer(number, self.peers.get(&number)))
            }
            TunnelBackend::Kernel(socket, device) if !numbers.is_empty() || is_all => {
                let mut old: BTreeSet<PublicKey> = self.changed.values().flatten().copied().collect();
                if is_all {
                    old.extend(socket.list(&device.list_peers(), wireguard::parse_peers)?.into_iter().flatten());
                }
                if !old.is_empty() {
                    self.peers.values().for_each(|peer| _ = old.remove(&peer.key));
                }
                old.iter().try_for_each(|key| socket.request(&device.remove_peer(key)))?;
                for (number, peer) in numbers.iter().filter_map(|number| self.peers.get_key_value(number)) {
                    socket.request(&device.set_peer(*number, *peer))?;
                }
            }
            TunnelBackend::Kernel(..) => {}
        }
        Ok(())
    }
}
