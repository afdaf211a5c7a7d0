//! Answers the leader's calls about images.
#![expect(clippy::missing_errors_doc, reason = "each error is the reply to the leader")]

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::net::SocketAddr;
use std::sync::Arc;

use skep_image::blobs::{BlobSource, ImageParts};
use skep_image::{Digest, ImageStore};
use skep_proto::chain::chain;
use skep_proto::model::NodeId;
use skep_proto::pb;
use skep_proto::pb::image_agent_client::ImageAgentClient;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::transport::Channel;

use super::{CONNECT_TIME_MAX, ExchangeError, ImageExchange, SILENCE_MAX};
use crate::executor::peer::{blocking_socket, secure_as_source};

impl ImageExchange {
    /// Looks up a name in the node's own store.
    pub async fn find(&self, name: String) -> Result<pb::NodeImage, ExchangeError> {
        let found = self.with_store(move |images| Ok(images.own_image(&name))).await?;
        Ok(found.filter(|it| it.can_export).map_or_else(Default::default, |image| pb::NodeImage {
            id: image.id.to_string(),
            named_at: image.named_ms,
            is_loaded: self.images.is_loaded(&image.id),
        }))
    }

    /// Stores the blobs of an image of the node's own store.
    pub async fn export(&self, id: String) -> Result<pb::ImageParts, ExchangeError> {
        self.with_store(move |images| export(&images, &id)).await
    }

    /// Gets the missing blobs from other nodes, or else from this node's own copy of the image.
    pub async fn keep(&self, leader: Channel, places: pb::ImagePlaces) -> Result<(), ExchangeError> {
        let parts = Arc::new(places.parts.clone().unwrap_or_default());
        let [checked, wanted] = [(); 2].map(|()| Arc::clone(&parts));
        if self.with_store(move |images| missing(&images, &checked)).await?.is_empty() {
            return Ok(());
        }
        let store = move |images: &ImageStore, source: &mut dyn BlobSource| {
            for (digest, size) in missing(images, &wanted)? {
                images.cluster_blobs().check_room(size)?;
                images.cluster_blobs().write(&digest, source.open(&digest)?.take(size))?;
            }
            Ok(())
        };
        let claim = pb::ImageClaim { blobs: parts.blobs.keys().cloned().collect(), ..Default::default() };
        let Err(error) = self.receive(&ImageAgentClient::new(leader), &claim, &places, Arc::new(store)).await else {
            return Ok(());
        };
        let rebuild =
            move |images| Ok(export(&images, &parts.image_id).is_ok() && missing(&images, &parts)?.is_empty());
        if self.with_store(rebuild).await? { Ok(()) } else { Err(error) }
    }

    /// Connects to another node, and serves it in the background. Returns false if this node is busy.
    pub async fn send(&self, delivery: pb::BlobDelivery) -> Result<bool, ExchangeError> {
        let Ok(permit) = Arc::clone(&self.sends).try_acquire_owned() else { return Ok(false) };
        let pb::BlobDelivery { target, address, blobs } = delivery;
        let (own, target) = (self.identity()?, NodeId::from_bytes(&target).map_err(io::Error::other)?);
        let offered = blobs.iter().map(|digest| Digest::parse(digest)).collect::<Result<_, _>>()?;
        let connecting = TcpStream::connect(address.parse::<SocketAddr>().map_err(io::Error::other)?);
        let connected = timeout(CONNECT_TIME_MAX, connecting).await.unwrap_or(Err(io::ErrorKind::TimedOut.into()));
        let socket = connected
            .and_then(|it| blocking_socket(it, SILENCE_MAX))
            .map_err(|source| ExchangeError::Connect { address, source })?;
        let store = self.images.cluster_blobs();
        tokio::task::spawn_blocking(move || {
            let peer = secure_as_source(socket, &own, target).map_err(ExchangeError::from);
            if let Err(error) = peer.and_then(|peer| Ok(store.serve(&offered, peer)?)) {
                tracing::warn!(node.id = %target, error = %chain(&error), "an image could not be sent to another node");
            }
            drop(permit);
        });
        Ok(true)
    }
}

/// Returns the blobs that this node lacks, with their sizes.
fn missing(images: &ImageStore, parts: &pb::ImageParts) -> Result<BTreeMap<Digest, u64>, ExchangeError> {
    let mut missing = BTreeMap::new();
    for (digest, size) in &parts.blobs {
        let digest = Digest::parse(digest)?;
        if images.cluster_blobs().claim(&digest) != Some(*size) {
            missing.insert(digest, *size);
        }
    }
    Ok(missing)
}

fn export(images: &ImageStore, id: &str) -> Result<pb::ImageParts, ExchangeError> {
    let manifest = images.export_blobs(&Digest::parse(id)?)?;
    let digest = manifest.digest().to_string();
    let listed = ImageParts::of(&manifest)?.blobs.into_iter().map(|(digest, size)| (digest.to_string(), size));
    let blobs = listed.chain([(digest.clone(), manifest.bytes().len() as u64)]).collect();
    Ok(pb::ImageParts { manifests: vec![digest.clone()], digest, image_id: id.to_owned(), blobs })
}
