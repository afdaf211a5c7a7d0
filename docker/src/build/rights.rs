//! Limits the builds of a token that is not an admin's.

use std::collections::BTreeSet;

use skep_builder::BuildLimits;
use skep_image::{Image, parse_reference};
use skep_proto::model::danger::DangerousOption;
use skep_proto::model::image::is_of_stack;
use skep_proto::model::{Allowance, ApiRights};
use skep_proto::pb;

use super::{BuildOutput, NativeBuild};
use crate::CallMetadata;
use crate::error::HttpError;

/// The rights of a token, and the facts that decide who owns an image.
pub(crate) struct BuildRights {
    pub(crate) rights: ApiRights,
    pub(crate) caller: CallMetadata,
    /// All stacks that have a service or a token.
    pub(crate) stacks: BTreeSet<String>,
    /// The repositories that were built for a stack, and each pushed `REPOSITORY:TAG`.
    pub(crate) published: BTreeSet<String>,
}

impl BuildRights {
    /// Returns the stack of a repository. Of `shop` and `shop_eu`, the longer one counts.
    fn owner(&self, repository: &str) -> Option<&str> {
        self.stacks.iter().map(String::as_str).filter(|stack| is_of_stack(repository, stack)).max_by_key(|it| it.len())
    }

    fn allows_name(&self, repository: &str, tag: &str) -> bool {
        match self.owner(repository) {
            None => !self.published.contains(repository) && !self.published.contains(&format!("{repository}:{tag}")),
            stack => self.rights.covers(stack),
        }
    }

    /// Returns whether the token may read an image of the cluster that it has named with this tag.
    pub(super) fn allows_stored(&self, image: &pb::ImageContent, tag: &str) -> bool {
        let is_loaded = |it: &pb::ImageTag| !matches!(it.origin(), pb::ImageOrigin::Push | pb::ImageOrigin::Build);
        self.rights.covers(self.owner(&image.repository))
            || (image.tags.get(tag).is_some_and(is_loaded) && self.allows_name(&image.repository, tag))
    }

    /// Fails if the token may not give this name to an image.
    pub(crate) fn check_name(&self, name: &str) -> Result<(), HttpError> {
        if self.rights.covers(self.owner(&parse_reference(name)?.repository())) {
            return Ok(());
        }
        let stack = self.rights.stacks.first().map(|stack| stack.to_ascii_lowercase()).unwrap_or_default();
        Err(HttpError::forbidden(format!(
            "failed to name an image {name}: this token may use only the names of its stacks; write {stack}/NAME"
        )))
    }

    /// Refuses the options that the token may not use.
    pub(crate) fn check(&self, build: &NativeBuild) -> Result<(), HttpError> {
        let network = build.options.get("force-network-mode").map_or("", String::as_str);
        if (network == "host" || !build.entitlements.is_empty()) && !self.allows_host_network() {
            return Err(HttpError::forbidden(
                "failed to build in the network of the node: this needs a token with --allow host-namespaces",
            ));
        }
        if !["", "default", "bridge", "none", "host"].contains(&network) {
            return Err(HttpError::forbidden(format!(
                "failed to build in the network {network}: only an admin may choose it; use the default network"
            )));
        }
        build.outputs.iter().try_for_each(|output| match output {
            BuildOutput::Image { push: true, .. } => Err(HttpError::forbidden(
                "failed to push the image: only an admin may push from a node; use `skep stack deploy --build`",
            )),
            BuildOutput::Image { tags, .. } => tags.iter().try_for_each(|tag| self.check_name(tag)),
            BuildOutput::Folder | BuildOutput::Archive => Ok(()),
        })
    }
}

impl BuildLimits for BuildRights {
    fn cache_scope(&self) -> String {
        let stacks: BTreeSet<_> = self.rights.stacks.iter().map(|stack| stack.to_ascii_lowercase()).collect();
        format!("stacks {stacks:?}")
    }

    fn owns_name(&self, name: &str) -> bool {
        self.check_name(name).is_ok()
    }

    fn allows_host_network(&self) -> bool {
        self.rights.allows(&Allowance::Group(DangerousOption::HostNamespaces))
    }

    /// An image without a name can be an earlier build of any stack.
    fn allows_image(&self, image: &Image) -> bool {
        let mut names = image.references.iter().filter_map(|name| parse_reference(name).ok());
        self.rights.covers(None)
            || image.is_from_outside()
            || names.any(|name| self.allows_name(&name.repository(), name.tag()))
    }
}
