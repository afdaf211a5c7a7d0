//! Configures the interfaces and routes inside the network namespace of a container. This work
//! needs no lock, so it does not delay other containers.

use std::io;
use std::os::fd::BorrowedFd;
use std::time::Duration;

use ipnet::IpNet;
use skep_common::ContainerId;

use super::links::failed;
use crate::netlink::Message;
use crate::netlink_socket::Socket;
use crate::spec::gateway_endpoint;
use crate::{Endpoint, NetworkError, NetworkSpec, Subnet, bridge, kernel_settings, link, sys, veth};

/// Maximum number of attempts to set up a macvlan or ipvlan interface. Retries are needed because
/// the kernel removes the container's previous interface in the background, and that interface may
/// still hold the addresses. After the last attempt, the caller gets the error "address already in
/// use".
const ATTEMPTS: u32 = 200;
const ATTEMPT_PAUSE: Duration = Duration::from_millis(25);

/// The network namespace of a container.
pub(crate) struct ContainerNetns<'a> {
    id: &'a ContainerId,
    netns: BorrowedFd<'a>,
    socket: Socket,
}

impl<'a> ContainerNetns<'a> {
    /// Opens a socket in the namespace.
    pub(crate) fn enter(id: &'a ContainerId, netns: BorrowedFd<'a>) -> Result<Self, NetworkError> {
        let socket = sys::in_namespace(netns, || Socket::open(sys::Family::Route));
        Ok(Self { id, netns, socket: socket.map_err(failed("enter the network namespace", id))? })
    }

    /// Prepares the namespace for new interfaces, and enables its loopback interface.
    pub(crate) fn prepare(&mut self) -> Result<(), NetworkError> {
        self.change_settings(kernel_settings::harden_namespace)?;
        self.request("switch on the loopback", &link::set_link_up(veth::LOOPBACK))
    }

    fn change_settings(&self, change: impl FnOnce() -> Result<(), NetworkError> + Send) -> Result<(), NetworkError> {
        sys::in_namespace(self.netns, || Ok(change())).map_err(failed("enter the network namespace", self.id))?
    }

    /// Configures the new interface `name` for the endpoint: renames the interface, adds the
    /// addresses, and brings the interface up.
    pub(crate) fn configure(&mut self, endpoint: &Endpoint, name: &str) -> Result<(), NetworkError> {
        let index = self.index(name)?;
        if name != endpoint.interface {
            self.request("rename the interface", &veth::rename(index, &endpoint.interface))?;
        }
        if endpoint.ipv6.is_some() {
            self.change_settings(|| kernel_settings::enable_ipv6(&endpoint.interface))?;
        }
        for (address, subnet) in endpoint.addresses().zip(endpoint.network().subnets()) {
            let net = IpNet::new(address, subnet.net.prefix_len()).unwrap_or(address.into());
            self.request("add the address", &bridge::add_any_address(index, net))?;
        }
        for address in &endpoint.spec.link_local {
            let net = IpNet::new(*address, if address.is_ipv4() { 16 } else { 64 }).unwrap_or((*address).into());
            self.request("add the link-local address", &bridge::add_any_address(index, net))?;
        }
        self.request("switch on the interface", &link::set_link_up(index))
    }

    /// Updates the default routes for IPv4 and IPv6 after the endpoints have changed from `before`
    /// to `after`. The interfaces must be up and must have their addresses.
    pub(crate) fn move_routes(&mut self, before: &[Endpoint], after: &[Endpoint]) -> Result<(), NetworkError> {
        let families: [fn(&NetworkSpec) -> Option<&Subnet>; 2] = [|n| Some(&n.ipv4), |n| n.ipv6.as_ref()];
        for subnet in families {
            let gateway = |network: &NetworkSpec| subnet(network)?.gateway;
            let [old, new] = [before, after].map(|all| gateway_endpoint(all, |network| gateway(network).is_some()));
            if let Some((endpoint, gateway)) = new.filter(|_| new != old).and_then(|e| Some((e, gateway(e.network())?)))
            {
                let index = self.index(&endpoint.interface)?;
                self.request("add the default route", &veth::default_route(gateway, index))?;
            }
        }
        Ok(())
    }

    /// Sets the MTU of an interface. Returns `false` if the interface does not exist, for example
    /// because the container has renamed it.
    pub(crate) fn set_mtu(&mut self, name: &str, mtu: u32) -> Result<bool, NetworkError> {
        let found = self.socket.get(&link::get(name), link::parse).map_err(failed("find the interface", self.id))?;
        let Some(found) = found else { return Ok(false) };
        self.request("set the MTU of the interface", &link::set_mtu(found.index, mtu)).map(|()| true)
    }

    /// Removes an interface. Does nothing if it does not exist.
    pub(crate) fn remove(&mut self, name: &str) -> Result<(), NetworkError> {
        match self.socket.request(&veth::delete(name)) {
            Err(error) if !crate::netlink_socket::is_missing(&error) => {
                Err(failed("remove the interface", self.id)(error))
            }
            _ => Ok(()),
        }
    }

    fn index(&self, name: &str) -> Result<u32, NetworkError> {
        self.socket.interface_index(name).map_err(failed("find the interface", self.id))
    }

    fn request(&mut self, action: &'static str, message: &Message) -> Result<(), NetworkError> {
        for _ in 1..ATTEMPTS {
            match self.socket.request(message) {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => std::thread::sleep(ATTEMPT_PAUSE),
                result => return result.map_err(failed(action, self.id)),
            }
        }
        self.socket.request(message).map_err(failed(action, self.id))
    }
}
