//! Gets the base images of a build from the cluster's registry.

use std::io::{self, Read};
use std::time::Duration;

use futures_util::TryStreamExt;
use skep_builder::{ClusterBase, ClusterSearch};
use skep_image::blobs::{BlobSource, BlobStore};
use skep_image::oci::Platform;
use skep_image::{Digest, ImageError, ImageStore, parse_reference};
use skep_image_reference::{ImageReference, names_registry};
use skep_proto::chain::chain;
use skep_proto::model::NodeId;
use skep_proto::pb::cluster_images_client::ClusterImagesClient;
use skep_proto::pb::local_client::LocalClient;
use skep_proto::pb::{self, ImageScope};
use tokio::runtime::Handle;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

use super::rpc::io_error;
use super::session::SessionClient;

/// After this time, a build continues without the cluster, which may have no leader.
const LOOKUP_TIME_MAX: Duration = Duration::from_secs(10);

/// Implements [`skep_builder::BuildClient::cluster_base`]. The leader decides what the client may read.
pub(super) async fn find(
    client: &SessionClient,
    name: &str,
    platform: Option<&Platform>,
    search: ClusterSearch,
) -> io::Result<ClusterBase> {
    let Some((api, parsed)) = client.api.as_ref().zip(parse_reference(name).ok()) else {
        return Ok(Default::default());
    };
    let store = api.config.images.store();
    let own = store.own_image(name).map(|image| image.id.to_string());
    let is_result = client.tags.iter().any(|tag| is_same_name(&parsed, tag));
    let repetition =
        format!("the result of this build gets the name of its base {name}, so the next build starts from it");
    let mut base = ClusterBase::default();
    if own.is_some()
        && client.rights.is_none()
        && client.tags.iter().any(|tag| parse_reference(tag).is_ok_and(|it| it == parsed))
    {
        base.note.clone_from(&repetition);
    }
    let Ok(node) = api.config.node.swarm().node_id.parse::<NodeId>() else { return Ok(base) };
    let socket = Endpoint::from_shared(format!("unix://{}", api.config.node.control_socket().display()));
    let channel = socket.map_err(io::Error::other)?.connect_lazy();
    let caller = client.rights.as_ref().map(|it| it.caller.clone()).unwrap_or_default();
    let mut local = LocalClient::new(caller.on(channel.clone()));
    let mut request = pb::ResolveImageRequest {
        reference: name.to_owned(),
        stack: client.stack.clone(),
        local_only: true,
        ..Default::default()
    };
    request.set_scope(if search == ClusterSearch::Pushed { ImageScope::Published } else { ImageScope::Nodes });
    let lookup = local.resolve_image(pb::ResolveImageRequest { dry_run: true, ..request.clone() });
    let found = match tokio::time::timeout(LOOKUP_TIME_MAX, lookup).await? {
        Err(status) if status.code() == Code::PermissionDenied => return Err(io::Error::other(status.message())),
        found => found.map_err(|status| io::Error::new(io::ErrorKind::TimedOut, status))?.into_inner(),
    };
    // An id or a digest has no other meaning, so the builder checks the right to the local image.
    base.hides_local = found.hides_local
        && parsed.digest().is_none()
        && store.get(name).is_ok_and(|it| it.references.contains(&parsed.familiar()));
    if !found.is_shared {
        let is_named = !base.hides_local && parsed.digest().is_none() && !name.starts_with("sha256:");
        if let Some(id) = own.filter(|_| is_named) {
            check_own_base(client, &id)?;
            request.set_scope(ImageScope::Managers);
            let lookup = local.resolve_image(pb::ResolveImageRequest { dry_run: true, ..request });
            base.note = rival_note(lookup, store, name, &id).await.unwrap_or(base.note);
        }
        return Ok(base);
    }
    if is_result && search == ClusterSearch::Pushed && !names_registry(name) {
        base.hides_local |= own == Some(found.content);
        base.note = format!("the cluster's {name} is an earlier result of this build, so it is passed over");
        return Ok(base);
    }
    base.note = if is_result { repetition } else { found.notice };
    let is_here = store.get(&found.content).is_ok_and(|image| platform.is_none() || image.id == found.content);
    base.digest = Some(if is_here {
        found.content
    } else {
        let pin = local.resolve_image(request).await.map_err(io_error)?.into_inner().content;
        // A token may use images that it cannot list, so the daemon asks in its own name.
        let source = CopiedBlobs { client: ClusterImagesClient::new(channel), node, blobs: store.cluster_blobs() };
        install(store.clone(), source, pin, platform.cloned()).await?
    });
    Ok(base)
}

/// Fails if the client's usual machine is gone, and may have a newer image than this machine's with this id.
fn check_own_base(client: &SessionClient, id: &str) -> io::Result<()> {
    if client.own_bases.as_ref().is_none_or(|allowed| allowed.split(' ').any(|it| it == id)) {
        return Ok(());
    }
    Err(io::Error::other(
        "your context's own machine may have a newer one than this manager; build it again, or name this manager with -H",
    ))
}

/// Returns a note if a deploy would use another image for a name than this machine's with this id.
async fn rival_note(
    lookup: impl Future<Output = tonic::Result<tonic::Response<pb::ResolveImageReply>>>,
    store: &ImageStore,
    name: &str,
    id: &str,
) -> Option<String> {
    let found = tokio::time::timeout(LOOKUP_TIME_MAX, lookup).await.ok()?.ok()?.into_inner();
    let is_same = found.content == id || store.get(&found.content).is_ok_and(|image| image.id == id);
    let note = format!("this build starts from this machine's {name}, but a deploy would use {name}@{}", found.content);
    (found.is_shared && !is_same).then_some(note)
}

/// Returns whether an image with the name `tag` is found as `name`, at the latest after its push into the cluster.
fn is_same_name(name: &ImageReference, tag: &str) -> bool {
    let is_pushed_as = |tag: &ImageReference| [&name.repository(), name.path()].contains(&tag.path());
    name.digest().is_none() && parse_reference(tag).is_ok_and(|tag| tag.tag() == name.tag() && is_pushed_as(&tag))
}

/// Adds an image of the cluster to the store, and returns its id.
async fn install(
    store: ImageStore,
    mut source: CopiedBlobs,
    pin: String,
    platform: Option<Platform>,
) -> io::Result<String> {
    let listed =
        source.client.list_cluster_images(pb::ImageSelector { digest: pin.clone(), ..Default::default() }).await;
    let listed: Vec<_> = listed.map_err(io_error)?.into_inner().try_collect().await.map_err(io_error)?;
    let image = listed.into_iter().filter_map(|entry| entry.image).find(|it| it.pins().any(|it| it == pin));
    let image = image.ok_or_else(|| io::Error::other("it was removed meanwhile"))?;
    let by_id = image.parts.as_ref().filter(|parts| parts.image_id == pin);
    let first = Digest::parse(by_id.map_or(&pin, |parts| &parts.digest)).map_err(io::Error::other)?;
    let installed = tokio::task::spawn_blocking(move || {
        store.install_platform((&image.repository, &first), platform.as_ref(), None, &mut source)
    });
    Ok(installed.await?.map_err(|error| io::Error::other(format!("failed to {}", chain(&error))))?.to_string())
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
