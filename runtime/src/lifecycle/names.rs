//! Registers the names of containers with the DNS server, and starts a DNS listener in the network
//! namespace of each container.
//!
//! A link (`--link`) gives one container an alias for another container, the target. The DNS server
//! stores the alias in a private network, so other containers cannot resolve it. The DNS records of
//! the alias are updated when the target restarts with another address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::BorrowedFd;

use parking_lot::Mutex;
use skep_network::dns::{DnsError, DnsListener, DnsNetwork, DnsView, NameRecord, NameServer, Upstreams};
use skep_network::{Endpoint, NetworkDriver};

use crate::container::{ContainerId, ContainerSpec};
use crate::keeper::Keeper;

/// The DNS names of this node's containers.
#[derive(Debug, Default)]
pub(crate) struct ContainerNames {
    pub(super) server: NameServer,
    pub(super) keeper: Option<Keeper>,
    listeners: Mutex<BTreeMap<ContainerId, DnsListener>>,
    published: Mutex<PublishedNames>,
}

#[derive(Debug, Default)]
struct PublishedNames {
    /// The endpoints of running containers that have names or links.
    endpoints: BTreeMap<ContainerId, Vec<Endpoint>>,
    /// Maps a name to the containers with this name, and to their addresses.
    owners: BTreeMap<NetworkName, BTreeMap<ContainerId, Vec<IpAddr>>>,
    /// Maps a name to the containers that refer to it with `--link`.
    linking: BTreeMap<NetworkName, BTreeSet<ContainerId>>,
}

/// The id of a network, and a name on this network.
type NetworkName = (String, String);

impl ContainerNames {
    pub(crate) fn new(keeper: Option<Keeper>) -> Self {
        Self { server: keeper.clone().map(NameServer::in_keeper).unwrap_or_default(), keeper, ..Self::default() }
    }

    /// Starts answering a container's DNS queries. The container can resolve only the names on the
    /// networks of `endpoints`.
    pub(crate) fn serve(
        &self,
        (id, spec): (&ContainerId, &ContainerSpec),
        netns: BorrowedFd<'_>,
        endpoints: &[Endpoint],
    ) -> Result<(), DnsError> {
        let view = view(id, spec, endpoints);
        if let Some(keeper) = &self.keeper {
            let has_overlay = endpoints.iter().any(|endpoint| endpoint.network().driver == NetworkDriver::Overlay);
            return Ok(keeper.listen(id, netns, view, has_overlay)?);
        }
        if let Some(listener) = self.listeners.lock().get(id) {
            listener.set_view(view);
            return Ok(());
        }
        let listener = self.server.serve(netns, view)?;
        self.listeners.lock().insert(id.clone(), listener);
        Ok(())
    }

    /// Replaces the names of a running container.
    pub(crate) fn publish(&self, id: &ContainerId, endpoints: &[Endpoint]) {
        let has_names =
            |e: &&Endpoint| e.network().has_names() && !(e.spec.names.is_empty() && e.spec.links.is_empty());
        let new: Vec<Endpoint> = endpoints.iter().filter(has_names).cloned().collect();
        let mut published = self.published.lock();
        let old = published.remove(id);
        if old.is_empty() && new.is_empty() {
            return;
        }
        for gone in old.iter().filter(|old| new.iter().all(|new| new.network().id != old.network().id)) {
            self.server.set_records(&gone.network().id, id.as_str(), Vec::new());
        }
        new.iter().for_each(|endpoint| self.server.set_records(&endpoint.network().id, id.as_str(), records(endpoint)));
        let mut affected = published.linking_to(old.iter().chain(&new));
        if old.iter().chain(&new).any(|endpoint| !endpoint.spec.links.is_empty()) {
            affected.insert(id.clone());
        }
        published.insert(id, new);
        for id in &affected {
            self.server.set_records(&link_network(id), id.as_str(), published.link_records(id));
        }
    }

    /// Removes the names of a container, and stops answering its queries.
    pub(crate) fn remove(&self, id: &ContainerId) {
        let listener = self.listeners.lock().remove(id);
        drop(listener);
        self.keeper.iter().for_each(|keeper| keeper.close(id));
        self.publish(id, &[]);
    }
}

impl PublishedNames {
    fn insert(&mut self, id: &ContainerId, endpoints: Vec<Endpoint>) {
        for endpoint in &endpoints {
            for name in own_names(endpoint) {
                self.owners.entry(name).or_default().insert(id.clone(), endpoint.addresses().collect());
            }
            for target in link_targets(endpoint) {
                self.linking.entry(target).or_default().insert(id.clone());
            }
        }
        if !endpoints.is_empty() {
            self.endpoints.insert(id.clone(), endpoints);
        }
    }

    /// Removes a container's entries, and returns its endpoints.
    fn remove(&mut self, id: &ContainerId) -> Vec<Endpoint> {
        let endpoints = self.endpoints.remove(id).unwrap_or_default();
        for name in endpoints.iter().flat_map(own_names) {
            if self.owners.get_mut(&name).is_some_and(|owners| owners.remove(id).is_some() && owners.is_empty()) {
                self.owners.remove(&name);
            }
        }
        for target in endpoints.iter().flat_map(link_targets) {
            if self.linking.get_mut(&target).is_some_and(|linking| linking.remove(id) && linking.is_empty()) {
                self.linking.remove(&target);
            }
        }
        endpoints
    }

    /// Returns the containers that have a link (`--link`) to one of these endpoints.
    fn linking_to<'a>(&self, endpoints: impl Iterator<Item = &'a Endpoint>) -> BTreeSet<ContainerId> {
        endpoints.flat_map(own_names).filter_map(|name| self.linking.get(&name)).flatten().cloned().collect()
    }

    fn link_records(&self, id: &ContainerId) -> Vec<NameRecord> {
        let own = self.endpoints.get(id).into_iter().flatten();
        let links = own.flat_map(|endpoint| endpoint.spec.links.iter().map(move |link| (endpoint.network(), link)));
        let records = links.map(|(network, link)| {
            let owners = self.owners.get(&(network.id.clone(), link.target.clone()));
            let addresses = owners.into_iter().flat_map(BTreeMap::values).flatten().copied().collect();
            NameRecord { name: link.alias.clone(), addresses, has_reverse: false }
        });
        records.filter(|record| !record.addresses.is_empty()).collect()
    }
}

fn own_names(endpoint: &Endpoint) -> impl Iterator<Item = NetworkName> {
    endpoint.spec.names.iter().map(|name| (endpoint.network().id.clone(), name.clone()))
}

fn link_targets(endpoint: &Endpoint) -> impl Iterator<Item = NetworkName> {
    endpoint.spec.links.iter().map(|link| (endpoint.network().id.clone(), link.target.clone()))
}

/// Returns the DNS records of an endpoint. A reverse lookup returns the first name of the endpoint.
fn records(endpoint: &Endpoint) -> Vec<NameRecord> {
    let record = |(position, name): (usize, &String)| NameRecord {
        name: name.clone(),
        addresses: endpoint.addresses().collect(),
        has_reverse: position == 0,
    };
    let names = &endpoint.spec.names;
    names.iter().enumerate().filter(|(position, name)| !names[..*position].contains(name)).map(record).collect()
}

fn link_network(id: &ContainerId) -> String {
    format!("links of {id}")
}

/// Returns the networks and upstream servers for a container's DNS queries. A container without
/// external access must not use the machine's name servers, because the container could send data
/// to the outside in its DNS queries.
fn view(id: &ContainerId, spec: &ContainerSpec, endpoints: &[Endpoint]) -> DnsView {
    let has_links = endpoints.iter().any(|endpoint| !endpoint.spec.links.is_empty());
    let links = has_links.then(|| DnsNetwork { id: link_network(id), name: "links".to_owned() });
    let named = endpoints.iter().map(Endpoint::network).filter(|network| network.has_names());
    let networks = named.map(|network| DnsNetwork { id: network.id.clone(), name: network.name.clone() });
    let networks = skep_network::dns::with_scopes(networks.collect(), &spec.labels);
    let upstreams = if !spec.dns.is_empty() {
        Upstreams::Servers(spec.dns.iter().filter_map(|server| server.parse().ok()).collect())
    } else if endpoints.iter().any(|endpoint| endpoint.network().has_default_route()) {
        Upstreams::Machine
    } else {
        Upstreams::None
    };
    DnsView { networks: links.into_iter().chain(networks).collect(), upstreams }
}

#[cfg(test)]
mod tests {
    use skep_network::{EndpointSpec, NameLink, NetworkSpec};

    use super::*;

    fn endpoint(name: &str, host: u8, target: Option<&str>) -> Endpoint {
        let link = |target: &str| NameLink { target: target.into(), alias: "alias".into() };
        let spec = EndpointSpec {
            network: NetworkSpec { id: "front".into(), ..NetworkSpec::default() },
            names: vec![name.into()],
            links: target.map(link).into_iter().collect(),
            ..EndpointSpec::default()
        };
        Endpoint { spec, ipv4: [10, 0, 0, host].into(), ipv6: None, mac: [0; 6], interface: "eth0".into() }
    }

    #[test]
    fn container_link_resolves_to_the_current_address_of_its_target() {
        let [web, db] = ["web", "db"].map(|id| ContainerId::new(id).unwrap());
        let names = ContainerNames::default();
        names.publish(&web, &[endpoint("web", 2, Some("db"))]);
        let affected = |name| names.published.lock().linking_to([endpoint(name, 9, None)].iter());
        assert_eq!((affected("db"), affected("other")), ([web.clone()].into(), [].into()));
        for host in [3, 4] {
            names.publish(&db, &[endpoint("db", host, None)]);
            assert_eq!(names.published.lock().link_records(&web)[0].addresses, [IpAddr::from([10, 0, 0, host])]);
        }
        names.remove(&db);
        assert!(names.published.lock().link_records(&web).is_empty());
        names.remove(&web);
        let published = names.published.lock();
        assert!(published.endpoints.is_empty() && published.owners.is_empty() && published.linking.is_empty());
    }
}
