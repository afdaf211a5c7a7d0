//! Provides images and network to the containers.

use std::net::Ipv4Addr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use skep_common::task::blocking;
use skep_image::{Image, ImageStore};
use skep_network::mesh::Mesh;
use skep_network::{Network, NetworkConfig, NetworkSettings};
use tokio::time::{MissedTickBehavior, interval};

use super::runtime::Runtime;
use super::{RuntimeError, endpoints};
use crate::container::{ContainerId, PublishedPort, RuntimeConfig};

/// Provides images and networking to containers. Normally, the backend consists of the image store
/// and the real network. In tests and measurements, it has a single image and no network.
#[derive(Debug)]
pub(crate) enum Backend {
    Full { images: ImageStore, network: Arc<Network>, mesh: Mesh },
    Bare(Box<Image>),
}

impl Backend {
    pub(crate) fn full(config: &RuntimeConfig, settings: NetworkSettings) -> Result<Self, RuntimeError> {
        let images = ImageStore::open(&config.data_dir, &config.builtin_executable)?;
        let names = NetworkConfig {
            bridge_name: config.bridge_name.clone(),
            bridge_address: config.bridge_address,
            nft_table: config.nft_table.clone(),
        };
        let network = Arc::new(Network::with_settings(names, settings));
        Ok(Self::Full { images, mesh: Mesh::new(Arc::clone(&network), config.run_dir.join("network.key")), network })
    }

    pub(crate) fn mesh(&self) -> Option<&Mesh> {
        match self {
            Self::Full { mesh, .. } => Some(mesh),
            Self::Bare(_) => None,
        }
    }

    pub(crate) fn network(&self) -> Option<&Network> {
        match self {
            Self::Full { network, .. } => Some(network),
            Self::Bare(_) => None,
        }
    }

    pub(crate) fn pin(&self, reference: &str, id: &ContainerId) -> Result<Image, RuntimeError> {
        match self {
            Self::Bare(image) => Ok(Image::clone(image)),
            Self::Full { images, .. } => Ok(images.pin(reference, id.as_str())?),
        }
    }

    pub(crate) fn unpin(&self, id: &ContainerId) {
        if let Self::Full { images, .. } = self {
            images.unpin(id.as_str());
        }
    }

    pub(crate) fn publish(
        &self,
        id: &ContainerId,
        address: Option<Ipv4Addr>,
        ports: &[PublishedPort],
    ) -> Result<Vec<PublishedPort>, RuntimeError> {
        match (self.network(), address) {
            (Some(network), Some(address)) if !ports.is_empty() => Ok(network.publish_at(id, address, ports)?),
            _ => Ok(ports.to_vec()),
        }
    }

    pub(crate) fn unpublish(&self, id: &ContainerId, ports: &[PublishedPort]) -> Result<(), RuntimeError> {
        match self.network() {
            Some(network) if !ports.is_empty() => Ok(network.unpublish(id)?),
            _ => Ok(()),
        }
    }

    pub(crate) fn release(&self, id: &ContainerId) -> Result<(), RuntimeError> {
        Ok(self.network().map_or(Ok(()), |n| n.release(id))?)
    }

    pub(crate) fn remove_all(&self) -> Result<(), RuntimeError> {
        let mesh = self.mesh().map_or(Ok(()), Mesh::remove_all);
        self.network().map_or(Ok(()), Network::remove_all)?;
        Ok(mesh?)
    }
}

/// Interval between checks of the node's network. The interval is short, so that the network is
/// repaired before TCP retransmits a lost SYN packet (after one second). Frequent checks are cheap:
/// a check that finds no problem takes about 30 µs.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(400);

/// Periodically checks and repairs the node's network until the runtime is dropped. For example,
/// another program may have removed the network's nftables table or bridge.
pub(crate) async fn reconcile_network(runtime: Weak<Runtime>) {
    let mut ticks = interval(RECONCILE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut failing = false;
    loop {
        ticks.tick().await;
        let Some(runtime) = runtime.upgrade() else { return };
        let result = blocking(move || endpoints::reconcile(&runtime)).await;
        // A failure is logged once, until a repair succeeds.
        match &result {
            Ok(()) if failing => tracing::info!("the node's network works again"),
            Err(error) if !failing => {
                tracing::warn!(%error, source = ?std::error::Error::source(error), "the node's network cannot be repaired");
            }
            _ => {}
        }
        failing = result.is_err();
    }
}
