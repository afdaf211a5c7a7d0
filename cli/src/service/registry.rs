//! Resolves the image name of a service to a digest. Also finds the credentials that the nodes need
//! to pull the image.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal;
use std::time::Duration;

use clap::Args;
use futures_util::{StreamExt, stream};
use skep_image_reference::ImageReference;
use skep_proto::pb;
use tonic::Code;

use crate::connect::Daemon;
use crate::list::collect;
use crate::login::{credentials_for, stored_credentials};
use crate::output::print_to_stderr;

/// After this time, a terminal shows for which image the command waits.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// Maximum number of images that are looked up at the same time.
pub(crate) const LOOKUPS_MAX: usize = 16;

/// Flags for registries.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct RegistryFlags {
    /// Do not query the registry to resolve image digest
    #[arg(long)]
    pub(crate) no_resolve_image: bool,
    /// Send your login for the image's registry to the nodes that pull the image
    #[arg(long)]
    pub(crate) with_registry_auth: bool,
    /// The command only plans, so the cluster stores no image.
    #[arg(skip)]
    pub(crate) dry_run: bool,
}

impl RegistryFlags {
    fn request(&self, image: &str) -> pb::ResolveImageRequest {
        pb::ResolveImageRequest {
            reference: image.to_owned(),
            local_only: true,
            dry_run: self.dry_run,
            ..Default::default()
        }
    }

    /// Returns the user's credentials for the registry of an image, if `--with-registry-auth` is
    /// set. Prints a warning if the user is not logged in to this registry.
    ///
    /// # Errors
    /// If the user's credentials cannot be read.
    pub(crate) fn login(&self, image: &str) -> anyhow::Result<Option<pb::RegistryLogin>> {
        let Some(name) = ImageReference::parse(image).ok().filter(|_| self.with_registry_auth) else { return Ok(None) };
        let registry = name.registry();
        let Some(pb::RegistryCredentials { username, password, identity_token }) = stored_credentials(registry)? else {
            print_to_stderr(&format!("WARNING: you have no login for {registry}, so none was sent; use `skep login`"))?;
            return Ok(None);
        };
        Ok(Some(pb::RegistryLogin { username, password, identity_token }))
    }
}

/// Resolves an image name to its current digest or id. The spec stores the result, because the name
/// may later point to another image. Returns an empty string if the image is unknown or the name
/// already has a digest. Warns if the registry does not answer.
///
/// # Errors
/// If the user's credentials cannot be read, or if the daemon does not answer.
pub(crate) async fn image_content(daemon: &Daemon, image: &str, flags: &RegistryFlags) -> anyhow::Result<String> {
    let Ok(name) = ImageReference::parse(image) else { return Ok(String::new()) };
    let local_only = flags.no_resolve_image;
    let credentials = if local_only { None } else { credentials_for(name.registry())? };
    Ok(resolve(daemon, pb::ResolveImageRequest { credentials, local_only, ..flags.request(image) }).await?.content)
}

/// Warns about each `VOLUME` of an image at which its service mounts nothing. The specs must be pinned.
/// Returns the traits of the images that could be read, by service name.
///
/// # Errors
/// If the warning cannot be printed.
pub(crate) async fn warn_of_image_volumes<'a>(
    daemon: &Daemon,
    specs: impl IntoIterator<Item = &'a pb::ServiceSpec>,
    asks_registry: bool,
) -> anyhow::Result<BTreeMap<String, pb::ImageTraits>> {
    let image = |spec: &pb::ServiceSpec| {
        let pb::ListImageVolumesRequest { reference, content, .. } = spec.image_volumes_request();
        (reference, content)
    };
    let specs = Vec::from_iter(specs);
    let lookups = stream::iter(specs.iter().copied().map(image).collect::<BTreeSet<_>>()).map(|key| async move {
        let (reference, content) = key.clone();
        let is_outside = asks_registry && (content.contains('@') || reference.contains('@'));
        let name = ImageReference::parse(&reference).ok().filter(|_| is_outside);
        let credentials = name.and_then(|name| stored_credentials(name.registry()).ok()?);
        let request = pb::ListImageVolumesRequest { reference, content, asks_registry, credentials };
        let reply = daemon.local().list_image_volumes(request).await;
        (key, reply.map(tonic::Response::into_inner).unwrap_or_default())
    });
    let found: BTreeMap<_, _> = lookups.buffer_unordered(LOOKUPS_MAX).collect().await;
    let mut warnings = specs.iter().flat_map(|spec| spec.image_volume_warnings(&found[&image(spec)].paths));
    warnings.try_for_each(|warning| print_to_stderr(&format!("WARNING: {warning}")))?;
    Ok(specs.iter().filter_map(|spec| Some((spec.name.clone(), spec.image_traits(&found[&image(spec)])?))).collect())
}

/// Adds digests to the images of mounts and pre-start steps, if the nodes get them from the cluster.
///
/// # Errors
/// If such an image cannot be copied to a second node.
pub(crate) async fn pin_other_images(
    daemon: &Daemon,
    spec: &mut pb::ServiceSpec,
    flags: &RegistryFlags,
) -> anyhow::Result<()> {
    let container = spec.task.as_mut().and_then(|task| task.container.as_mut());
    for name in container.map(pb::ContainerSpec::unpinned_images_mut).unwrap_or_default() {
        pin_image(daemon, name, flags).await?;
    }
    Ok(())
}

/// Like [`pin_other_images`], for one name.
///
/// # Errors
/// If the image cannot be copied to a second node.
pub(crate) async fn pin_image(daemon: &Daemon, name: &mut String, flags: &RegistryFlags) -> anyhow::Result<()> {
    let reply = resolve(daemon, flags.request(name)).await?;
    if reply.is_shared {
        *name = format!("{name}@{}", reply.content);
    }
    Ok(())
}

/// Like [`image_content`], but prefers the image of `stack deploy --build` to that of a registry.
///
/// # Errors
/// If the daemon does not answer.
pub(crate) async fn built_content(daemon: &Daemon, image: &str, flags: &RegistryFlags) -> anyhow::Result<String> {
    let content = image_content(daemon, image, flags).await?;
    let is_outside = content.is_empty() || content.contains('@');
    let Some(name) = ImageReference::parse(image).ok().filter(|name| is_outside && name.digest().is_none()) else {
        return Ok(content);
    };
    let is_build =
        |it: &pb::ImageContent| it.tags.get(name.tag()).is_some_and(|tag| tag.origin() == pb::ImageOrigin::Build);
    let Some(built) = stored_images(daemon, &name).await?.into_iter().find(is_build).and_then(|it| it.parts) else {
        return Ok(content);
    };
    let name = name.familiar();
    print_to_stderr(&format!(
        "NOTICE: the tasks use the last build of {name}; to use its registry, run `skep registry rm {name}`"
    ))?;
    Ok(built.image_id)
}

/// Returns the cluster's images in the repository of a name.
///
/// # Errors
/// If the daemon does not answer.
pub(crate) async fn stored_images(daemon: &Daemon, name: &ImageReference) -> anyhow::Result<Vec<pb::ImageContent>> {
    let selector = pb::ImageSelector { repository: name.repository(), ..Default::default() };
    let stored = match daemon.cluster_images().list_cluster_images(selector).await {
        // The leader has an older version, or the name is outside the stacks of the token.
        Err(status) if matches!(status.code(), Code::Unimplemented | Code::PermissionDenied) => Vec::new(),
        reply => collect(reply?.into_inner()).await?,
    };
    Ok(stored.into_iter().filter_map(|entry| entry.image).collect())
}

/// Like [`image_content`], for a name that no other registry has.
///
/// # Errors
/// If the image cannot be copied to a second node.
pub(crate) async fn content_on_nodes(daemon: &Daemon, image: &str, flags: &RegistryFlags) -> anyhow::Result<String> {
    let request = pb::ResolveImageRequest { scope: pb::ImageScope::Nodes.into(), ..flags.request(image) };
    Ok(resolve(daemon, request).await?.content)
}

/// Stores an image of the daemon's node in the cluster.
///
/// # Errors
/// If the user may not use the name, or if the image cannot be copied to a second node.
pub(crate) async fn publish_image(daemon: &Daemon, name: &str, id: &str) -> anyhow::Result<()> {
    let request = pb::ResolveImageRequest { image_id: id.to_owned(), ..RegistryFlags::default().request(name) };
    resolve(daemon, request).await.map(drop)
}

async fn resolve(daemon: &Daemon, request: pb::ResolveImageRequest) -> anyhow::Result<pb::ResolveImageReply> {
    let (name, mut client) = (request.reference.clone(), daemon.local());
    let mut call = std::pin::pin!(client.resolve_image(request));
    let early = tokio::time::timeout(SILENCE_MAX, &mut call).await;
    if early.is_err() && std::io::stderr().is_terminal() {
        print_to_stderr(&format!("Waiting for the image {name}: for its registry, or for its copy on a second node"))?;
    }
    let reply = match early {
        Ok(reply) => reply?.into_inner(),
        Err(_) => call.await?.into_inner(),
    };
    if !reply.warning.is_empty() {
        print_to_stderr(&format!("WARNING: {}", reply.warning))?;
    }
    Ok(reply)
}
