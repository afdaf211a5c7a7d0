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
}

impl pb::ContainerSpec {
    /// Returns the images of mounts and pre-start steps that have no digest. They have no field for
    /// it, so a client pins them by appending `@DIGEST`.
    pub fn unpinned_images_mut(&mut self) -> Vec<&mut String> {
        let mounted = self.mounts.iter_mut().filter(|mount| mount.kind() == pb::MountKind::Image);
        let all = mounted.map(|mount| &mut mount.source).chain(self.pre_start.iter_mut().map(|step| &mut step.image));
        all.filter(|name| !name.is_empty() && !name.contains('@')).collect()
    }
}
