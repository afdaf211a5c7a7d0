//! Resolves the image name of a service to a digest. Also finds the credentials that the nodes need
//! to pull the image.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal;
use std::time::Duration;

use clap::Args;
use futures_util::{StreamExt, stream};
use skep_image_reference::ImageReference;
use skep_proto::client::{LOOKUPS_MAX, PinnedImages, pin_images};
use skep_proto::pb;
use tonic::Code;

use crate::connect::Daemon;
use crate::list::collect;
use crate::login::{credentials_for, stored_credentials};
use crate::output::print_to_stderr;

/// After this time, a terminal shows for which image the command waits.
const SILENCE_MAX: Duration = Duration::from_secs(3);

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
    /// Resolves a name with these flags and the user's login, and prints what the daemon says about it.
    ///
    /// # Errors
    /// If the user's credentials cannot be read, or if the cluster refuses the image or cannot store it.
    pub(crate) async fn look_up(
        &self,
        daemon: &Daemon,
        request: pb::ResolveImageRequest,
    ) -> anyhow::Result<pb::ResolveImageReply> {
        let reply = self.look_up_quietly(daemon, request).await?;
        print_notice(&reply).map(|()| reply)
    }

    /// Like [`Self::look_up`], but leaves the notice of the reply to the caller.
    pub(crate) async fn look_up_quietly(
        &self,
        daemon: &Daemon,
        mut request: pb::ResolveImageRequest,
    ) -> anyhow::Result<pb::ResolveImageReply> {
        let Ok(name) = ImageReference::parse(&request.reference) else { return Ok(Default::default()) };
        request.local_only |= self.no_resolve_image;
        request.dry_run = self.dry_run;
        if !request.local_only {
            request.credentials = credentials_for(name.registry())?;
        }
        let reply = resolve(daemon, request).await?;
        // The context's own machine can have a newer image with this name.
        if let Some(built) = daemon.docker().managers().and_then(|managers| managers.built_since_move())
            && reply.is_shared
            && name.digest().is_none()
            && may_be_outdated(&stored_images(daemon, &name).await?, name.tag(), &reply.content, &built)
        {
            let action = format!("tell whether {0}@{1} is the newest {0}", name.familiar(), reply.content);
            daemon.docker().require_own_machine(&action)?;
        }
        Ok(reply)
    }

    /// Stores the current digests of images in a spec, because their names may later mean other images.
    ///
    /// # Errors
    /// As for [`Self::look_up`].
    pub(crate) async fn pin(
        &self,
        daemon: &Daemon,
        spec: &mut pb::ServiceSpec,
        images: PinnedImages,
    ) -> anyhow::Result<()> {
        pin_images(vec![(spec, images)], |request| self.look_up(daemon, request)).await.map(drop)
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

/// Returns whether an image has got its tag on a machine, and not by a push, by the build of a stack, or by
/// one of the builds with the ids in `built`.
fn may_be_outdated(stored: &[pb::ImageContent], tag: &str, digest: &str, built: &[String]) -> bool {
    let is_built = |image: &pb::ImageContent| image.pins().any(|pin| built.iter().any(|id| id == pin));
    let found = stored.iter().filter(|image| image.pins().any(|pin| pin == digest) && !is_built(image));
    let names = found.flat_map(|image| &image.names);
    let origin = names.filter(|name| name.tag == tag).map(|name| name.source.unwrap_or_default().origin()).max();
    matches!(origin, Some(pb::ImageOrigin::Worker | pb::ImageOrigin::Manager))
}

/// Returns the digest or id that a name has for a stack with a `build` for it, without a registry.
///
/// # Errors
/// If the daemon does not answer.
pub(crate) async fn built_content(daemon: &Daemon, stack: &str, image: &str) -> anyhow::Result<String> {
    let request = pb::ResolveImageRequest {
        reference: image.to_owned(),
        stack: stack.to_owned(),
        local_only: true,
        dry_run: true,
        prefers_build: true,
        ..Default::default()
    };
    Ok(daemon.local().resolve_image(request).await?.into_inner().content)
}

/// Warns about each `VOLUME` of an image at which its service mounts nothing.
///
/// # Errors
/// If a warning cannot be printed.
pub(crate) fn warn_of_image_volumes(
    spec: &pb::ServiceSpec,
    images: &BTreeMap<String, pb::ImageVolumes>,
) -> anyhow::Result<()> {
    let mut warnings = images.get(&spec.name).into_iter().flat_map(|image| spec.image_volume_warnings(&image.paths));
    warnings.try_for_each(|warning| print_to_stderr(&format!("WARNING: {warning}")))
}

/// Returns the volumes of the images, by service name. The specs must be pinned.
pub(crate) async fn image_volumes<'a>(
    daemon: &Daemon,
    specs: impl IntoIterator<Item = &'a pb::ServiceSpec>,
    asks_registry: bool,
) -> BTreeMap<String, pb::ImageVolumes> {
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
    specs.iter().map(|spec| (spec.name.clone(), found[&image(spec)].clone())).collect()
}

/// Returns the cluster's images in the repository of a name.
///
/// # Errors
/// If the daemon does not answer.
pub(crate) async fn stored_images(daemon: &Daemon, name: &ImageReference) -> anyhow::Result<Vec<pb::ImageContent>> {
    let selector = pb::ImageSelector { repository: name.repository(), ..Default::default() };
    let stored = match daemon.cluster_images().list_cluster_images(selector).await {
        // The name is outside the stacks of the token.
        Err(status) if status.code() == Code::PermissionDenied => Vec::new(),
        reply => collect(reply?.into_inner()).await?,
    };
    Ok(stored.into_iter().filter_map(|entry| entry.image).collect())
}

/// Stores an image of the daemon's node in the cluster, as the build of a stack.
///
/// # Errors
/// If the user may not use the name, or if the image cannot be copied to a second node.
pub(crate) async fn publish_image(daemon: &Daemon, stack: &str, name: &str, id: &str) -> anyhow::Result<()> {
    let request = pb::ResolveImageRequest {
        image_id: id.to_owned(),
        reference: name.to_owned(),
        stack: stack.to_owned(),
        ..Default::default()
    };
    print_notice(&resolve(daemon, request).await?)
}

fn print_notice(reply: &pb::ResolveImageReply) -> anyhow::Result<()> {
    if reply.notice.is_empty() { Ok(()) } else { print_to_stderr(&format!("NOTICE: {}", reply.notice)) }
}

async fn resolve(daemon: &Daemon, request: pb::ResolveImageRequest) -> anyhow::Result<pb::ResolveImageReply> {
    let (name, mut client) = (request.reference.clone(), daemon.local());
    let mut call = std::pin::pin!(client.resolve_image(request));
    let early = tokio::time::timeout(SILENCE_MAX, &mut call).await;
    if early.is_err() && std::io::stderr().is_terminal() {
        print_to_stderr(&format!("Waiting for the image {name}: for its registry, or for its copy on a second node"))?;
    }
    let mut reply = match early {
        Ok(reply) => reply?.into_inner(),
        Err(_) => call.await?.into_inner(),
    };
    if !reply.warning.is_empty() {
        print_to_stderr(&format!("WARNING: {}", std::mem::take(&mut reply.warning)))?;
    }
    Ok(reply)
}
