//! Gets the endpoints of containers on cluster networks. The engine itself does not know about
//! clusters, so the daemon registers an implementation of [`ClusterNetworks`].

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use async_trait::async_trait;
use parking_lot::Mutex;
use skep_runtime::network::{EndpointSpec, NetworkSpec};

use super::containers::Containers;
use crate::network::{NetworkRequest, NetworksError};

/// Allocates addresses on overlay networks for standalone containers.
#[async_trait]
pub trait ClusterNetworks: Debug + Send + Sync {
    /// Reserves the addresses of a container on the requested network. Returns the network, the
    /// addresses and the DNS names that the runtime should set. Returns `None` if the cluster has
    /// no such network.
    ///
    /// # Errors
    /// A message that says why the container cannot use the network, and what the user can do.
    async fn attach(&self, id: &str, name: &str, request: &NetworkRequest) -> Result<Option<EndpointSpec>, String>;

    /// Frees the addresses of a container on a network. Must not wait for the managers, because
    /// clients are told of the container's exit only after this call.
    async fn detach(&self, id: &str, network_id: &str);
}

impl Containers {
    /// Registers `cluster`. The engine asks `cluster` for each network that does not exist on this
    /// machine.
    pub fn set_cluster_networks(&self, cluster: Arc<dyn ClusterNetworks>) {
        *self.engine.attachments.cluster.lock() = Some(cluster);
    }
}

/// The networks of the cluster on which containers have addresses.
#[derive(Debug, Default)]
pub(super) struct Attachments {
    cluster: Mutex<Option<Arc<dyn ClusterNetworks>>>,
    by_container: Mutex<BTreeMap<String, Vec<NetworkSpec>>>,
}

impl Attachments {
    /// Returns the endpoint of a container on a network of the cluster. The caller must call
    /// [`Self::detach`] later, even after an error.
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
