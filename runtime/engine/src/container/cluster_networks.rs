//! Gets the endpoints of containers on cluster networks. The engine itself does not know about
//! clusters, so the daemon registers an implementation of [`ClusterNetworks`].

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use async_trait::async_trait;
use parking_lot::Mutex;
use skep_network::{EndpointSpec, NetworkSpec};

use super::containers::Containers;
use crate::network::{NetworkRequest, NetworksError};

/// Allocates addresses on overlay networks for standalone containers.
#[async_trait]
pub trait ClusterNetworks: Debug + Send + Sync {
    /// Reserves addresses for a container on the requested network. Returns the endpoint (network,
    /// addresses and DNS names) for the runtime, or `None` if the cluster has no such network. A
    /// repeated call keeps the addresses but replaces the DNS names.
    ///
    /// # Errors
    /// A message that says why the container cannot use the network, and what the user can do.
    async fn attach(&self, id: &str, name: &str, request: &NetworkRequest) -> Result<Option<EndpointSpec>, String>;

    /// Frees a container's addresses on a network. Must not wait for the managers, because that
    /// would delay the exit notification to clients.
    async fn detach(&self, id: &str, network_id: &str);
}

impl Containers {
    /// Registers `cluster`. The engine asks `cluster` for each network that does not exist on this
    /// machine.
    pub fn set_cluster_networks(&self, cluster: Arc<dyn ClusterNetworks>) {
        *self.engine.attachments.cluster.lock() = Some(cluster);
    }
}

/// Tracks the cluster networks on which each container has addresses.
#[derive(Debug, Default)]
pub(super) struct Attachments {
    cluster: Mutex<Option<Arc<dyn ClusterNetworks>>>,
    by_container: Mutex<BTreeMap<String, Vec<NetworkSpec>>>,
}

impl Attachments {
    /// Returns a container's endpoint on a cluster network. The caller must call [`Self::detach`]
    /// later, even after an error.
    pub(super) async fn attach(
        &self,
        id: &str,
        name: &str,
        request: &NetworkRequest,
    ) -> Result<EndpointSpec, NetworksError> {
        let not_found = || NetworksError::NotFound { reference: request.network.clone() };
        let refused = |reason| NetworksError::Cluster { name: request.network.clone(), reason };
        let cluster = self.cluster.lock().clone().ok_or_else(not_found)?;
        let given = cluster.attach(id, name, request).await.map_err(refused)?.ok_or_else(not_found)?;
        self.remember(id, given.network.clone());
        let request = NetworkRequest { ipv4: given.ipv4, ipv6: given.ipv6, ..request.clone() };
        Ok(request.endpoint(given.network, given.names)?)
    }

    /// Replaces a container's DNS names on the cluster network in `request`. Does nothing if the
    /// container has no addresses on that network.
    pub(super) async fn rename(&self, id: &str, name: &str, request: &NetworkRequest) -> Result<(), String> {
        let cluster = self.cluster.lock().clone();
        let (Some(cluster), Some(network_id)) = (cluster, self.network_id(id, request)) else { return Ok(()) };
        let renamed = cluster.attach(id, name, request).await;
        // If the container exited during the call, `attach` has reserved its addresses a second
        // time. Free them, so that they do not leak.
        if self.network_id(id, request).is_none() {
            cluster.detach(id, &network_id).await;
        }
        renamed.map(drop)
    }

    /// Returns the id of the network in `request`, if the container has addresses on it.
    fn network_id(&self, id: &str, request: &NetworkRequest) -> Option<String> {
        let by_container = self.by_container.lock();
        by_container.get(id)?.iter().find(|network| request.is_for(network)).map(|network| network.id.clone())
    }

    /// Records that a container has addresses on a network.
    pub(super) fn remember(&self, id: &str, network: NetworkSpec) {
        self.by_container.lock().entry(id.to_owned()).or_default().push(network);
    }

    /// Frees the addresses of a container on the network in `request`, or on all networks if
    /// `request` is `None`.
    pub(super) async fn detach(&self, id: &str, request: Option<&NetworkRequest>) {
        let Some(networks) = self.by_container.lock().remove(id) else { return };
        let cluster = self.cluster.lock().clone();
        for network in networks {
            if request.is_some_and(|request| !request.is_for(&network)) {
                self.remember(id, network);
            } else if let Some(cluster) = &cluster {
                cluster.detach(id, &network.id).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records the calls.
    #[derive(Debug, Default)]
    struct FakeCluster(Mutex<Vec<String>>);

    #[async_trait]
    impl ClusterNetworks for FakeCluster {
        async fn attach(&self, id: &str, name: &str, request: &NetworkRequest) -> Result<Option<EndpointSpec>, String> {
            self.0.lock().push(format!("attach {id} {name} {}", request.network));
            Ok(None)
        }

        async fn detach(&self, id: &str, network_id: &str) {
            self.0.lock().push(format!("detach {id} {network_id}"));
        }
    }

    #[tokio::test]
    async fn renaming_a_container_notifies_only_its_cluster_networks() {
        let (attachments, cluster) = (Attachments::default(), Arc::new(FakeCluster::default()));
        let shared: Arc<dyn ClusterNetworks> = Arc::<FakeCluster>::clone(&cluster);
        *attachments.cluster.lock() = Some(shared);
        attachments.remember("c1", NetworkSpec { name: "back".into(), ..NetworkSpec::default() });
        for network in ["back", "bridge"] {
            attachments.rename("c1", "new", &NetworkRequest::named(network)).await.unwrap();
        }
        assert_eq!(*cluster.0.lock(), ["attach c1 new back"]);
    }
}
