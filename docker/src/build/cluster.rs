//! Gets the base images of a build from the cluster's registry.

use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt;
use skep_builder::ClusterSearch;
use skep_image::blobs::{BlobSource, BlobStore};
use skep_image::{Digest, ImageError, parse_reference};
use skep_proto::chain::chain;
use skep_proto::model::NodeId;
use skep_proto::pb::cluster_images_client::ClusterImagesClient;
use skep_proto::pb::local_client::LocalClient;
use skep_proto::pb::{self, ImageScope};
use tokio::runtime::Handle;
use tonic::transport::{Channel, Endpoint};

use super::BuildRights;
use super::rpc::io_error;
use crate::call::ApiState;

/// After this time, a build continues without the cluster, which may have no leader.
const LOOKUP_TIME_MAX: Duration = Duration::from_secs(10);

/// Implements [`skep_builder::BuildClient::cluster_image`].
pub(super) async fn install(
    api: &Arc<ApiState>,
    rights: Option<&BuildRights>,
    name: &str,
    search: ClusterSearch,
) -> io::Result<Option<String>> {
    let (Ok(node), Ok(parsed)) = (api.config.node.swarm().node_id.parse::<NodeId>(), parse_reference(name)) else {
        return Ok(None);
    };
    let socket = Endpoint::from_shared(format!("unix://{}", api.config.node.control_socket().display()));
    let (channel, store) = (socket.map_err(io::Error::other)?.connect_lazy(), api.config.images.store().clone());
    let mut local = LocalClient::new(rights.map(|it| it.caller.clone()).unwrap_or_default().on(channel.clone()));
    let mut request = pb::ResolveImageRequest { reference: name.to_owned(), local_only: true, ..Default::default() };
    request.set_scope(if search == ClusterSearch::Pushed { ImageScope::Published } else { ImageScope::Nodes });
    let lookup = local.resolve_image(pb::ResolveImageRequest { dry_run: true, ..request.clone() });
    let found = tokio::time::timeout(LOOKUP_TIME_MAX, lookup).await?;
    let found = found.map_err(|status| io::Error::new(io::ErrorKind::TimedOut, status))?.into_inner();
    if !found.is_shared || store.own_image(name).is_some_and(|own| own.id.to_string() == found.content) {
        return Ok(None);
    }
    let pin = local.resolve_image(request).await.map_err(io_error)?.into_inner().content;
    // A token may use images that it cannot list, so the daemon asks in its own name.
    let mut client = ClusterImagesClient::new(channel);
    let listed = client.list_cluster_images(pb::ImageSelector { digest: pin.clone(), ..Default::default() }).await;
    let listed: Vec<_> = listed.map_err(io_error)?.into_inner().try_collect().await.map_err(io_error)?;
    let mut images = listed.into_iter().filter_map(|entry| entry.image).filter(|it| it.pins().any(|it| it == pin));
    let image = images.find(|image| rights.is_none_or(|it| it.allows_stored(image, parsed.tag())));
    let image = image.ok_or_else(|| io::Error::other("it is gone, or outside the stacks of this token"))?;
    if !store.contains(&pin) {
        let by_id = image.parts.as_ref().filter(|parts| parts.image_id == pin);
        let first = Digest::parse(by_id.map_or(&pin, |parts| &parts.digest)).map_err(io::Error::other)?;
        let mut source = CopiedBlobs { client, node, blobs: store.cluster_blobs() };
        let installed =
            tokio::task::spawn_blocking(move || store.install_blobs(&image.repository, &first, None, &mut source));
        installed.await?.map_err(|error| io::Error::other(format!("failed to {}", chain(&error))))?;
    }
    Ok(Some(pin))
}

/// Copies each missing blob to this node when it is opened.
struct CopiedBlobs {
    client: ClusterImagesClient<Channel>,
    node: NodeId,
    blobs: BlobStore,
}

impl BlobSource for CopiedBlobs {
    fn open(&mut self, digest: &Digest) -> Result<Box<dyn Read + '_>, ImageError> {
        if self.blobs.claim(digest).is_none() {
            let blob = Some(pb::ImageSelector { digest: digest.to_string(), ..Default::default() });
            let copy = self.client.get_blob_copy(pb::BlobCopyRequest { blob, node: self.node.to_bytes() });
            Handle::current().block_on(copy).map_err(|status| ImageError::Input { source: io_error(status) })?;
        }
        self.blobs.open(digest)
    }
}
