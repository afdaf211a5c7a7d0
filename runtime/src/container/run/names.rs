//! Registers the names of containers with the DNS server, and starts a DNS listener in the network
//! namespace of each container.
//!
//! A link (`--link`) is a name that only one container can resolve. The DNS server stores the
//! records of a link in a private network, which only this container sees. The records are updated
//! when the target of the link restarts with another address.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::BorrowedFd;

use parking_lot::Mutex;

use crate::container::{ContainerId, ContainerSpec};
use crate::dns::{DnsError, DnsListener, DnsNetwork, DnsView, NameRecord, NameServer, Upstreams};
use crate::network::Endpoint;

/// The names of this node's containers.
#[derive(Default)]
pub(crate) struct ContainerNames {
    server: NameServer,
    listeners: Mutex<BTreeMap<ContainerId, DnsListener>>,
    published: Mutex<PublishedNames>,
}

#[derive(Default)]
struct PublishedNames {
    /// The endpoints of running containers that have names or links.
    endpoints: BTreeMap<ContainerId, Vec<Endpoint>>,
    /// The containers that have links.
    linking: BTreeSet<ContainerId>,
}

impl std::fmt::Debug for ContainerNames {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ContainerNames").finish_non_exhaustive()
    }
}

impl ContainerNames {
    pub(crate) fn server(&self) -> &NameServer {
        &self.server
    }

    /// Starts to answer the DNS queries of a container. The container can resolve only the names on
    /// the networks of `endpoints`.
    pub(crate) fn serve(
        &self,
        id: &ContainerId,
        netns: BorrowedFd<'_>,
        spec: &ContainerSpec,
        endpoints: &[Endpoint],
    ) -> Result<(), DnsError> {
        let view = view(id, spec, endpoints);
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
        let old = published.endpoints.remove(id).unwrap_or_default();
        if old.is_empty() && new.is_empty() {
            return;
        }
        for gone in old.iter().filter(|old| new.iter().all(|new| new.network().id != old.network().id)) {
            self.server.set_records(&gone.network().id, id.as_str(), Vec::new());
        }
        new.iter().for_each(|endpoint| self.server.set_records(&endpoint.network().id, id.as_str(), records(endpoint)));
        if new.iter().any(|endpoint| !endpoint.spec.links.is_empty()) {
            published.linking.insert(id.clone());
        } else if published.linking.remove(id) {
            self.server.remove_network(&link_network(id));
        }
        if !new.is_empty() {
            published.endpoints.insert(id.clone(), new);
        }
        for id in &published.linking {
            self.server.set_records(&link_network(id), id.as_str(), published.link_records(id));
        }
    }

    /// Removes the names of a container, and stops answering its queries.
    pub(crate) fn remove(&self, id: &ContainerId) {
        let listener = self.listeners.lock().remove(id);
        drop(listener);
        self.publish(id, &[]);
    }
}

impl PublishedNames {
    fn link_records(&self, id: &ContainerId) -> Vec<NameRecord> {
        let own = self.endpoints.get(id).into_iter().flatten();
        let links = own.flat_map(|endpoint| endpoint.spec.links.iter().map(move |link| (endpoint.network(), link)));
        let records = links.map(|(network, link)| {
            let is_target = |e: &&Endpoint| e.network().id == network.id && e.spec.names.contains(&link.target);
            let addresses = self.endpoints.values().flatten().filter(is_target).flat_map(Endpoint::addresses).collect();
            NameRecord { name: link.alias.clone(), addresses, has_reverse: false }
        });
        records.filter(|record| !record.addresses.is_empty()).collect()
    }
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

/// Returns the names that a container can resolve. A container without external access must not use
/// the machine's name servers, because the container could leak data through DNS queries.
fn view(id: &ContainerId, spec: &ContainerSpec, endpoints: &[Endpoint]) -> DnsView {
    let has_links = endpoints.iter().any(|endpoint| !endpoint.spec.links.is_empty());
    let links = has_links.then(|| DnsNetwork { id: link_network(id), name: "links".to_owned() });
    let named = endpoints.iter().map(Endpoint::network).filter(|network| network.has_names());
    let networks = named.map(|network| DnsNetwork { id: network.id.clone(), name: network.name.clone() });
    let upstreams = if !spec.dns.is_empty() {
        Upstreams::Servers(spec.dns.iter().filter_map(|server| server.parse().ok()).collect())
    } else if endpoints.iter().any(|endpoint| endpoint.network().has_way_out()) {
        Upstreams::Machine
    } else {
        Upstreams::None
    };
    DnsView { networks: links.into_iter().chain(networks).collect(), upstreams }
}
