//! Limits the builds of a token that is not an admin's.

use std::collections::{BTreeMap, BTreeSet};

use skep_builder::BuildLimits;
use skep_image::{Digest, Image, ImageStore, parse_reference};
use skep_image_reference::ImageReference;
use skep_proto::model::confine::ReachTarget;
use skep_proto::model::danger::DangerousOption;
use skep_proto::model::image::{TOKEN_BUILD_PREFIX, TokenAudience, node_image_stack, repository_stack};
use skep_proto::model::{Allowance, ApiRights};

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
    pub(crate) audience: TokenAudience,
    /// The logins of a follower, by registry.
    pub(crate) logins: BTreeMap<String, skep_proto::pb::RegistryLogin>,
    pub(crate) store: ImageStore,
}

impl BuildRights {
    fn is_stack(&self, name: &str) -> bool {
        self.stacks.iter().any(|stack| stack.eq_ignore_ascii_case(name))
    }

    fn owner<'a>(&self, repository: &'a str) -> Option<&'a str> {
        repository_stack(repository, |name| self.is_stack(name))
    }

    /// Returns whether the token may treat a name of its stack as its own, if it lacks the prefix of builds.
    fn has_plain_names(&self) -> bool {
        self.audience != TokenAudience::PreviewCommitters
    }

    fn allows_name(&self, name: &ImageReference, is_loaded: bool) -> bool {
        let repository = name.repository();
        let is_stack = |name: &str| self.is_stack(name);
        let is_published = self.published.contains(&repository) || self.published.contains(&name.familiar());
        self.audience.may_use_of_node((&repository, is_loaded), is_stack, |name| self.rights.covers(Some(name)))
            && (is_loaded || !is_published || node_image_stack(&repository, is_loaded, is_stack).is_some())
    }

    /// Returns the names under which the node stores a build. Only `STACK_…` cannot be the name of a public
    /// image, so the build also gets such a name as it is, unless a loaded image has it.
    pub(crate) fn local_names(&self, tags: &[String]) -> Vec<String> {
        if self.rights.covers(None) {
            return tags.to_vec();
        }
        let mut names = Vec::new();
        for name in tags.iter().filter_map(|tag| parse_reference(tag).ok()) {
            let repository = name.repository();
            let is_private = self.has_plain_names() && !repository.contains('/') && !self.is_stack(&repository);
            if is_private && !self.store.get(&name.familiar()).is_ok_and(|image| self.is_loaded(&image)) {
                names.push(name.familiar());
            }
            names.push(format!("{TOKEN_BUILD_PREFIX}{}", name.familiar()));
        }
        names
    }

    fn is_loaded(&self, image: &Image) -> bool {
        Digest::parse(&image.id).is_ok_and(|id| self.store.is_loaded(&id))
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
                "failed to push the image: only an admin may push from a node; leave out --push, because a deploy \
                 finds the build by its name, or use `docker push` on your own machine",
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
        (self.has_plain_names() || name.starts_with(TOKEN_BUILD_PREFIX))
            && self.check_name(name.trim_start_matches(TOKEN_BUILD_PREFIX)).is_ok()
    }

    fn confined(&self) -> Option<Vec<ReachTarget>> {
        self.rights.is_confined().then(|| Vec::from_iter(self.rights.mark().reach))
    }

    fn allows_host_network(&self) -> bool {
        self.rights.allows(&Allowance::Group(DangerousOption::HostNamespaces))
    }

    /// An image without a name can be an earlier build of any stack.
    fn allows_image(&self, image: &Image) -> bool {
        let mut names = image.references.iter().filter_map(|name| parse_reference(name).ok());
        self.rights.covers(None)
            || image.is_from_outside()
            || names.any(|name| self.allows_name(&name, self.is_loaded(image)))
    }
}
