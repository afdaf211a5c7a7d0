//! Reads and changes the interfaces, addresses and routes in the namespace of the daemon.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::ipv6::{IPV6_MTU_MIN, is_routable};
use crate::link::Link;
use crate::mesh::routing;
use crate::netlink::Message;
use crate::netlink_socket::{Socket, explained};
use crate::sys::Family;
use crate::{NetworkError, bridge, link};

/// A netlink socket that is opened when it is first needed.
#[derive(Debug, Default)]
pub(crate) struct MachineLinks(Option<Socket>);

impl MachineLinks {
    pub(crate) fn socket(&mut self) -> io::Result<&mut Socket> {
        if self.0.is_none() {
            self.0 = Some(Socket::open(Family::Route)?);
        }
        self.0.as_mut().ok_or_else(|| io::ErrorKind::NotConnected.into())
    }

    /// Returns the interface called `name`.
    pub(crate) fn get(&mut self, name: &str) -> Result<Option<Link>, NetworkError> {
        let found = self.socket().and_then(|socket| socket.get(&link::get(name), link::parse));
        found.map_err(NetworkError::ReadLinks)
    }

    pub(crate) fn list<T>(&mut self, message: &Message, parse: fn(&[u8]) -> Option<T>) -> Result<Vec<T>, NetworkError> {
        let found = self.socket().and_then(|socket| socket.list(message, parse));
        found.map_err(NetworkError::ReadLinks)
    }

    /// Sends a request that changes a bridge. `action` describes the request in error messages.
    pub(crate) fn change(&mut self, action: &'static str, bridge: &str, message: &Message) -> Result<(), NetworkError> {
        let done = self.socket().and_then(|socket| socket.request(message));
        done.map_err(|source| NetworkError::Bridge { action, bridge: bridge.to_owned(), source: explained(source) })
    }

    /// Returns the routable IPv6 addresses of non-Skep interfaces, in ascending order. The list is
    /// empty if the bridge MTU is too small for IPv6.
    pub(crate) fn ipv6_addresses(&mut self) -> Result<Vec<Ipv6Addr>, NetworkError> {
        let mut found = Vec::new();
        for (index, address) in self.list(&bridge::list_all_addresses(), bridge::parse_any_address)? {
            let IpAddr::V6(address) = address else { continue };
            if is_routable(address) {
                let link = self.socket().and_then(|socket| socket.get(&link::get_index(index), link::parse));
                let link = link.map_err(NetworkError::ReadLinks)?;
                found.extend(link.filter(|link| link.group != bridge::GROUP).map(|_| address));
            }
        }
        if !found.is_empty() && self.mtu().is_some_and(|mtu| mtu < IPV6_MTU_MIN) {
            found.clear();
        }
        found.sort_unstable();
        Ok(found)
    }

    /// Returns the addresses that the internet can reach, in ascending order. Those of Skep's interfaces are left out.
    pub(crate) fn public_addresses(&mut self) -> Result<Vec<IpAddr>, NetworkError> {
        let mut found = Vec::new();
        for (index, address) in self.list(&bridge::list_all_addresses(), bridge::parse_any_address)? {
            if skep_common::address::is_public(address) {
                let link = self.socket().and_then(|socket| socket.get(&link::get_index(index), link::parse));
                let link = link.map_err(NetworkError::ReadLinks)?;
                found.extend(link.filter(|link| link.group != bridge::GROUP).map(|_| address));
            }
        }
        found.sort_unstable();
        Ok(found)
    }

    /// Returns the MTU of the route to the Internet, or `None` if there is no such route.
    pub(crate) fn mtu(&mut self) -> Option<u32> {
        let socket = self.socket().ok()?;
        let index = socket.get(&routing::default_route(Ipv4Addr::UNSPECIFIED.into()), bridge::parse_route).ok()??;
        socket.get(&link::get_index(index), link::parse).ok()?.map(|link| link.mtu)
    }
}
