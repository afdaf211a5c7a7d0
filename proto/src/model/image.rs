//! The images that the cluster stores itself, and the images that a spec uses.

use super::{ContainerSpec, MountKind, NodeId};
use crate::pb;

/// A manifest or an index in one repository of the cluster.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ImageContent(pub Box<pb::ImageContent>);

// `Eq` is valid, because the message contains no floating-point numbers.
impl Eq for ImageContent {}

impl pb::ImageContent {
    /// Returns the digest of the manifest or index.
    #[must_use]
    pub fn digest(&self) -> &str {
        self.parts.as_ref().map_or("", |parts| &parts.digest)
    }

    /// Returns the digests with which a spec can refer to this image.
    pub fn pins(&self) -> impl Iterator<Item = &str> {
        let all = self.parts.iter().flat_map(|parts| parts.manifests.iter().chain([&parts.image_id]));
        all.map(String::as_str).filter(|digest| !digest.is_empty())
    }

    /// Returns whether a manifest, a configuration or a layer of the image has this digest.
    #[must_use]
    pub fn has_blob(&self, digest: &str) -> bool {
        self.parts.as_ref().is_some_and(|parts| parts.blobs.contains_key(digest))
    }

    /// Returns the nodes that store the blobs.
    pub fn holder_ids(&self) -> impl Iterator<Item = NodeId> {
        self.holders.iter().filter_map(|id| NodeId::from_bytes(id).ok())
    }
}

/// Returns whether a repository belongs to a stack: its name is `STACK`, `STACK/…` or `STACK_…`.
#[must_use]
pub fn is_of_stack(repository: &str, stack: &str) -> bool {
    let rest = repository.strip_prefix(&stack.to_ascii_lowercase());
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(['/', '_']))
}

/// The label of a template with the images that another stack has pulled with its login, separated by commas.
pub const UNPROVEN_LABEL: &str = "skep.template.unproven-images";

/// The start of the name under which a node stores the build of a limited token. So the build replaces
/// no image of the node.
pub const TOKEN_BUILD_PREFIX: &str = "stacks.invalid/";

/// Returns the stack whose tokens may push to a repository, as in [`is_of_stack`]. Of `shop` and
/// `shop_eu`, the longer one counts.
pub fn repository_stack(repository: &str, is_stack: impl Fn(&str) -> bool) -> Option<&str> {
    longest_stack(repository, &['_'], is_stack)
}

/// Returns the stack whose tokens alone may use an image of a node. `STACK-SERVICE` is the name of
/// `docker compose build`. A loaded `redis` is the public image, even if a stack has this name.
pub fn node_image_stack(repository: &str, is_loaded: bool, is_stack: impl Fn(&str) -> bool) -> Option<&str> {
    match repository.strip_prefix(TOKEN_BUILD_PREFIX) {
        Some(name) => Some(repository_stack(name, is_stack).unwrap_or(repository)),
        None if repository.contains('/') => repository_stack(repository, is_stack),
        None => longest_stack(repository, &['_', '-'], is_stack).filter(|stack| !is_loaded || *stack != repository),
    }
}

/// The persons who decide what a limited token builds and runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenAudience {
    /// An admin has given them the token.
    Deployers,
    /// They can push to the branch that the stack follows.
    Committers,
    /// They also choose the name of the stack, so this name gives no right.
    PreviewCommitters,
}

impl TokenAudience {
    /// Returns whether the token may use an image that a node has in this repository.
    pub fn may_use_of_node(
        self,
        (repository, is_loaded): (&str, bool),
        is_stack: impl Fn(&str) -> bool,
        is_own: impl Fn(&str) -> bool,
    ) -> bool {
        let name_counts = self != Self::PreviewCommitters || repository.starts_with(TOKEN_BUILD_PREFIX);
        match node_image_stack(repository, is_loaded, |stack| is_stack(stack) && (name_counts || !is_own(stack))) {
            Some(stack) => is_own(stack),
            None => is_loaded || self == Self::Deployers,
        }
    }
}

fn longest_stack<'a>(repository: &'a str, separators: &[char], is_stack: impl Fn(&str) -> bool) -> Option<&'a str> {
    let first = repository.split('/').next()?;
    let shorter = first.rmatch_indices(separators).map(|(end, _)| &first[..end]);
    [first].into_iter().chain(shorter).find(|stack| is_stack(stack))
}

/// Gives a name without a digest the digest that it has in `old`. So a failed lookup replaces no task.
pub fn keep_pin<'a>(name: &mut String, mut old: impl Iterator<Item = &'a str>) {
    if let Some(pinned) = old.find(|old| old.split_once('@').is_some_and(|(bare, _)| bare == name)) {
        pinned.clone_into(name);
    }
}

/// Returns the digest in `NAME@DIGEST` or `DIGEST`.
#[must_use]
pub fn digest_in(reference: &str) -> Option<&str> {
    reference.rsplit('@').next().filter(|last| last.starts_with("sha256:") || last.starts_with("sha512:"))
}

impl ContainerSpec {
    /// Returns all references to images: the pinned content and the name of the container's image,
    /// the mounted images, and the images of pre-start steps.
    pub fn images(&self) -> impl Iterator<Item = &str> {
        let mounted = self.mounts.iter().filter(|mount| mount.kind == MountKind::Image).map(|mount| &mount.source);
        let steps = self.pre_start.iter().map(|step| &step.image);
        let all = [&self.image_digest, &self.image].into_iter().chain(mounted).chain(steps);
        all.map(String::as_str).filter(|name| !name.is_empty())
    }

    /// Returns the images that a node must have for a task.
    pub fn needed_images(&self) -> impl Iterator<Item = pb::NeededImage> {
        let mounted = self.mounts.iter().filter(|mount| mount.kind == MountKind::Image).map(|mount| &mount.source);
        let steps = self.pre_start.iter().map(|step| &step.image).filter(|name| !name.is_empty());
        let others = mounted.chain(steps).map(|name| pb::NeededImage { image: name.clone(), ..Default::default() });
        [pb::NeededImage { image: self.image.clone(), image_digest: self.image_digest.clone() }]
            .into_iter()
            .chain(others)
    }

    /// Applies [`keep_pin`] to the images of mounts and pre-start steps.
    pub fn keep_pins_of(&mut self, old: &Self) {
        for mount in self.mounts.iter_mut().filter(|mount| mount.kind == MountKind::Image) {
            keep_pin(&mut mount.source, old.mounts.iter().map(|mount| mount.source.as_str()));
        }
        for step in &mut self.pre_start {
            keep_pin(&mut step.image, old.pre_start.iter().map(|step| step.image.as_str()));
        }
    }
}

impl pb::ContainerSpec {
    /// Returns the images of mounts and pre-start steps.
    pub fn other_images(&self) -> impl Iterator<Item = &str> {
        let mounted = self.mounts.iter().filter(|mount| mount.kind() == pb::MountKind::Image);
        mounted.map(|mount| mount.source.as_str()).chain(self.pre_start.iter().map(|step| step.image.as_str()))
    }

    /// Returns the images of mounts and pre-start steps that have no digest. They have no field for
    /// it, so a client pins them by appending `@DIGEST`.
    pub fn unpinned_images_mut(&mut self) -> Vec<&mut String> {
        let mounted = self.mounts.iter_mut().filter(|mount| mount.kind() == pb::MountKind::Image);
        let all = mounted.map(|mount| &mut mount.source).chain(self.pre_start.iter_mut().map(|step| &mut step.image));
        all.filter(|name| !name.is_empty() && !name.contains('@')).collect()
    }
}
