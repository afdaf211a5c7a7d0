//! Resolves the image name of a service to a digest. Also finds the credentials that the nodes need
//! to pull the image.

use clap::Args;
use skep_image_reference::ImageReference;
use skep_proto::pb;

use crate::connect::Daemon;
use crate::login::{credentials_for, stored_credentials};
use crate::output::print_to_stderr;

/// Flags for registries.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct RegistryFlags {
    /// Do not query the registry to resolve image digest
    #[arg(long)]
    pub(crate) no_resolve_image: bool,
    /// Send your login for the image's registry to the nodes that pull the image
    #[arg(long)]
    pub(crate) with_registry_auth: bool,
}

impl RegistryFlags {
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
    let request = pb::ResolveImageRequest { reference: image.to_owned(), credentials, local_only };
    let reply = daemon.local().resolve_image(request).await?.into_inner();
    if !reply.warning.is_empty() {
        print_to_stderr(&format!("WARNING: {}", reply.warning))?;
    }
    Ok(reply.content)
}
