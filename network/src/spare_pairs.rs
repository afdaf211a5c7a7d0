//! Creates the veth pairs of a spare network namespace, before any container needs them.
//!
//! A task on an overlay network has at least two pairs. The kernel creates them under a lock for the
//! whole machine, so more processors do not make this step faster. A spare pair is already up, but
//! has no IP address and no bridge. So it carries no traffic. The kernel deletes the pair together
//! with its namespace, even after a crash of the daemon.
//!
//! A container must use all pairs of its namespace, because a pair without a bridge has no
//! anti-spoofing rules.

use std::io;
use std::os::fd::BorrowedFd;

use super::network::Network;
use crate::namespace::SpareNetwork;
use crate::netlink_socket::Socket;
use crate::{Endpoint, NetworkDriver, link};

/// Names of the interfaces in a spare namespace. Renaming an interface is slow, so these are the
/// names that most containers use.
const INTERFACES: [&str; 2] = ["eth0", "eth1"];

/// A veth pair that no endpoint uses yet.
#[derive(Debug)]
pub(crate) struct SparePair {
    /// Name of the end in the spare namespace.
    pub(crate) interface: &'static str,
    pub(crate) host_name: String,
    pub(crate) host_index: u32,
}

/// Returns whether a container with these endpoints would use all pairs of a spare namespace.
pub fn can_use_spare_pairs(endpoints: &[Endpoint]) -> bool {
    INTERFACES.iter().all(|interface| pair_user(endpoints, interface).is_some())
}

/// Returns the endpoint that needs a veth pair with the name `interface`.
fn pair_user<'a>(endpoints: &'a [Endpoint], interface: &str) -> Option<&'a Endpoint> {
    let endpoint = endpoints.iter().find(|endpoint| endpoint.interface == interface)?;
    matches!(endpoint.network().driver, NetworkDriver::Bridge | NetworkDriver::Overlay).then_some(endpoint)
}

impl Network {
    /// Adds the pairs to a spare namespace. They get the settings that the endpoints in `example`
    /// need. If a later container needs other settings, the pairs are changed then.
    ///
    /// # Errors
    /// If `example` cannot use spare pairs, or if the kernel refuses a change. The caller must then
    /// drop the namespace.
    pub fn add_spare_pairs(
        &self,
        netns: BorrowedFd<'_>,
        spare: &mut SpareNetwork,
        example: &[Endpoint],
    ) -> io::Result<()> {
        let mut inside = Socket::from_fd(spare.socket.try_clone()?);
        for interface in INTERFACES {
            let example = pair_user(example, interface).ok_or(io::ErrorKind::InvalidInput)?;
            spare.pairs.push(self.state.lock().make_spare_pair(netns, interface, example.network())?);
            inside.request(&link::set_link_up(inside.interface_index(interface)?))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{EndpointSpec, NetworkSpec};

    fn endpoint(interface: &str, driver: NetworkDriver) -> Endpoint {
        let spec = EndpointSpec { network: NetworkSpec { driver, ..NetworkSpec::default() }, ..Default::default() };
        Endpoint { spec, ipv4: [10, 0, 0, 2].into(), ipv6: None, mac: [2; 6], interface: interface.into() }
    }

    #[test]
    fn container_gets_spare_pairs_only_if_it_uses_all_of_them() {
        let pair = |interface| endpoint(interface, NetworkDriver::Overlay);
        let child = endpoint("eth1", NetworkDriver::Ipvlan { parent: "uplink".into() });
        assert!(can_use_spare_pairs(&[pair("eth0"), pair("eth1")]));
        assert!(can_use_spare_pairs(&[pair("eth2"), pair("eth1"), pair("eth0")]));
        assert!(!can_use_spare_pairs(&[pair("eth0")]));
        assert!(!can_use_spare_pairs(&[pair("eth0"), pair("lan")]));
        assert!(!can_use_spare_pairs(&[pair("eth0"), child]));
    }
}
