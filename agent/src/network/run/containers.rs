//! Connects the standalone containers of users to attachable overlay networks.
//!
//! The managers store which containers of each node are attached to overlay networks. Each
//! attachment holds an IP address. A daemon crash can leave unused attachments behind, so this node
//! regularly releases the attachments that its containers no longer use.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use async_trait::async_trait;
use skep_engine::container::ClusterNetworks;
use skep_engine::network::NetworkRequest;
use skep_network::{EndpointSpec, NetworkDriver};
use skep_proto::chain::chain;
use skep_proto::model::ObjectId;
use skep_proto::pb;
use skep_proto::pb::task_access_client::TaskAccessClient;
use skep_runtime::ContainerInfo;
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::apply::NodeNetworks;
use crate::task_container::task_id;

/// Timeout for attaching a container to a network. The timeout is long enough for a leader
/// election. After a timeout, the container does not start.
const ATTACH_TIME_MAX: Duration = Duration::from_secs(15);
/// Delay before a call is retried after the connection to the leader was lost.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Interval between checks for unused attachments. The node also checks whenever a container exits,
/// so this interval matters only after a failed call.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Length of a short container id. The short id is one of the DNS names of the container.
const SHORT_ID_LEN: usize = 12;

/// The attachments of this node's containers.
#[derive(Debug, Default)]
pub(super) struct ContainerAttachments {
    /// The attachments that are in use, as pairs of container id and network. `None` while the node
    /// is not part of a swarm.
    held: parking_lot::Mutex<Option<BTreeSet<(String, ObjectId)>>>,
    /// This lock is held during each call to the manager. So the manager receives the attach and
    /// release requests in the order in which they were made.
    calls: Mutex<()>,
    /// The connection of the newest session.
    session: watch::Sender<Option<Channel>>,
    released: Notify,
    /// Notifies its receivers of each update of the network view.
    pub(super) updates: watch::Sender<()>,
}

impl ContainerAttachments {
    /// Records the attachments of the existing containers.
    pub(super) fn restore(&self, containers: &[ContainerInfo]) {
        let of_users = containers.iter().filter(|info| task_id(info).is_none() && info.exit.is_none());
        let held = of_users.flat_map(|info| {
            let networks = info.endpoints.iter().map(|endpoint| &endpoint.spec.network);
            let overlays = networks.filter(|network| network.driver == NetworkDriver::Overlay);
            overlays.filter_map(|network| Some((info.id.to_string(), network.id.parse().ok()?)))
        });
        *self.held.lock() = Some(held.collect());
    }

    /// Forgets all attachments, because the node has left the swarm.
    pub(super) fn clear(&self) {
        *self.held.lock() = None;
        self.session.send_replace(None);
    }

    fn set_held(&self, key: (String, ObjectId), is_held: bool) {
        if let Some(held) = &mut *self.held.lock() {
            if is_held {
                held.insert(key)
            } else {
                held.remove(&key)
            };
        }
    }

    /// Sends a request until a leader answers it.
    async fn ask(&self, request: &pb::AttachmentRequest) -> Result<pb::AttachmentReply, Status> {
        loop {
            let channel = self.session.borrow().clone();
            if let Some(channel) = channel {
                match TaskAccessClient::new(channel).set_attachment(request.clone()).await {
                    Err(status) if matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Cancelled) => {}
                    answer => return answer.map(tonic::Response::into_inner),
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

impl NodeNetworks {
    /// Returns the connection of this node's newest session with a manager.
    #[must_use]
    pub fn manager_channel(&self) -> Option<Channel> {
        self.0.attachments.session.borrow().clone()
    }

    /// Frees all addresses that were reserved under this id.
    pub(crate) fn release_attachments(&self, id: &str) {
        if let Some(held) = &mut *self.0.attachments.held.lock() {
            held.retain(|(other, _)| other != id);
        }
        self.0.attachments.released.notify_one();
    }

    /// Sends the requests for network attachments over `channel`, until the caller drops the
    /// future.
    pub(crate) async fn serve_attachments(&self, channel: Channel) -> Infallible {
        let attachments = &self.0.attachments;
        attachments.session.send_replace(Some(channel));
        loop {
            let _ = timeout(CHECK_INTERVAL, attachments.released.notified()).await;
            let own = self.0.wanted.lock().view.own_containers();
            for key in own {
                let _call = attachments.calls.lock().await;
                if attachments.held.lock().as_ref().is_some_and(|held| !held.contains(&key)) {
                    let (container_id, network) = (key.0, key.1.to_string());
                    let request = pb::AttachmentRequest { container_id, network, ..Default::default() };
                    // If this call fails, the next check tries again.
                    let _ = timeout(ATTACH_TIME_MAX, attachments.ask(&request)).await;
                }
            }
        }
    }

    /// Requests the addresses for a container, and waits until the network view contains the
    /// container's network.
    async fn attach_container(&self, request: &pb::AttachmentRequest) -> Result<Option<EndpointSpec>, String> {
        let attachments = &self.0.attachments;
        let _call = attachments.calls.lock().await;
        let mut updates = attachments.updates.subscribe();
        let reply = match attachments.ask(request).await {
            Err(status) if status.code() == Code::NotFound => return Ok(None),
            answer => answer.map_err(|status| status.message().trim_start_matches("failed to ").to_owned())?,
        };
        let endpoint = reply.endpoint.unwrap_or_default();
        let network = ObjectId::from_bytes(&endpoint.network_id).map_err(|error| error.to_string())?;
        let key = loop {
            if let Some(key) = self.0.wanted.lock().view.find_endpoint(network, &endpoint) {
                break key;
            }
            let _ = updates.changed().await;
        };
        self.apply().await;
        let spec = self.blocking(move |shared| shared.endpoint(network, key)).await;
        let spec = spec.map_err(|error| chain(&error).to_string())?;
        attachments.set_held((request.container_id.clone(), network), true);
        Ok(Some(spec))
    }
}

#[async_trait]
impl ClusterNetworks for NodeNetworks {
    async fn attach(&self, id: &str, name: &str, request: &NetworkRequest) -> Result<Option<EndpointSpec>, String> {
        if self.0.attachments.held.lock().is_none() {
            return Ok(None);
        }
        let own = [name.trim_start_matches('/'), id.get(..SHORT_ID_LEN).unwrap_or(id)].map(str::to_owned);
        let addresses = [request.ipv4.map(|it| it.to_string()), request.ipv6.map(|it| it.to_string())];
        let request = pb::AttachmentRequest {
            container_id: id.to_owned(),
            network: request.network.clone(),
            names: own.into_iter().chain(request.aliases.iter().cloned()).collect(),
            addresses: addresses.into_iter().flatten().collect(),
            mac: request.mac.map(Vec::from).unwrap_or_default(),
        };
        let late = |_| Err("the managers of the swarm do not answer; see `skep info`".to_owned());
        timeout(ATTACH_TIME_MAX, self.attach_container(&request)).await.unwrap_or_else(late)
    }

    async fn detach(&self, id: &str, network_id: &str) {
        if let Ok(network) = network_id.parse() {
            self.0.attachments.set_held((id.to_owned(), network), false);
            self.0.attachments.released.notify_one();
        }
    }
}
