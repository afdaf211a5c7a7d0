//! Chooses among the tags of the cluster and the images of nodes that a name can mean for a stack.
//!
//! The image that got the name last wins. But a worker must not decide what the other nodes run. So
//! its image counts only if no tag and no manager has the name, and if all workers agree.

use skep_image_reference::ImageReference;
use skep_proto::model::{NodeId, NodeRole};
use skep_proto::pb::{self, ImageOrigin};

use super::records::pinned;
use skep_manager_state::store::State;
use skep_manager_swarm::data::explain::name_of;

/// An image that a name can mean.
#[derive(Clone, Debug, PartialEq)]
pub struct ImageCandidate {
    /// The digest for the spec.
    pub digest: String,
    /// The repository in the cluster.
    pub repository: String,
    /// How and when the image got the name.
    pub tag: pb::ImageTag,
    /// The node that has the name. `None` for a tag of the cluster.
    pub node: Option<NodeId>,
}

impl ImageCandidate {
    /// Describes the image that a node has under a name.
    #[must_use]
    pub fn on_node(state: &State, name: &ImageReference, node: NodeId, image: pb::NodeImage) -> Self {
        let is_manager = state.node(node).is_some_and(|node| node.role == NodeRole::Manager);
        let origin = if is_manager { ImageOrigin::Manager } else { ImageOrigin::Worker };
        let tag = pb::ImageTag { origin: origin.into(), named_at: image.named_at };
        Self { digest: image.id, repository: name.repository(), tag, node: Some(node) }
    }

    /// Returns whether this tag hides the image with the same name in another registry. A build does
    /// not, if its name can be one of the user's own repositories there.
    #[must_use]
    pub(crate) fn hides_registry(&self) -> bool {
        let origin = self.tag.origin();
        origin == ImageOrigin::Push || (origin == ImageOrigin::Build && !self.repository.contains('/'))
    }

    fn is_trusted(&self) -> bool {
        self.tag.origin() != ImageOrigin::Worker
    }

    pub(super) fn place(&self, state: &State) -> String {
        self.node.map_or_else(|| "the cluster's registry".to_owned(), |node| format!("node {}", name_of(state, node)))
    }
}

/// Returns whether a name refers to the repository of an image: without a registry, with a registry
/// name that a push has used, or with the address of a manager and the port of a push.
pub(super) fn is_in_repository(state: &State, name: &ImageReference, image: &pb::ImageContent) -> bool {
    let is_own = |pushed: &String| match (name.registry().rsplit_once(':'), pushed.rsplit_once(':')) {
        _ if pushed == name.registry() => pushed != "docker.io",
        (Some((host, port)), Some((_, used))) if port == used => {
            let host = host.trim_matches(['[', ']']);
            state.managers().any(|node| node.status.address == host || node.description.hostname == host)
        }
        _ => false,
    };
    image.repository == name.repository() || (image.repository == name.path() && image.hosts.iter().any(is_own))
}

/// Returns whether a service has pinned this name in another registry. An outage of that registry
/// must not let a node replace the image.
#[must_use]
pub(crate) fn is_from_registry(state: &State, name: &ImageReference) -> bool {
    let repository = name.repository();
    state.services().map(|service| &service.spec.task.container).any(|container| {
        let pin = if container.image_digest.is_empty() { &container.image } else { &container.image_digest };
        pin.contains('@')
            && pin.contains(&repository)
            && ImageReference::parse(&container.image).is_ok_and(|other| other.familiar() == name.familiar())
    })
}

/// Returns the image for a name, and a warning if the user on the node `asking` may expect another.
#[must_use]
pub fn choose(
    state: &State,
    name: &ImageReference,
    asking: NodeId,
    candidates: &[ImageCandidate],
) -> (Option<ImageCandidate>, Option<String>) {
    let fitting = candidates.iter().filter(|it| name.digest().is_none_or(|digest| it.digest == digest));
    let Some(mut best) = fitting.max_by_key(|it| (it.is_trusted(), it.tag.named_at, it.node == Some(asking))) else {
        return (None, None);
    };
    // A pushed manifest lists the id of its image as a blob.
    let contains = |outer: &str, id: &str| outer == id || pinned(state, outer).is_some_and(|it| it.has_blob(id));
    if name.digest().is_none() {
        best = candidates.iter().find(|it| it.hides_registry() && contains(&it.digest, &best.digest)).unwrap_or(best);
    }
    let mut others = candidates.iter().filter(|it| !contains(&best.digest, &it.digest));
    let (short, place) = (name.familiar(), best.place(state));
    let advice = |other: &ImageCandidate| format!("to use that one, write {short}@{}", other.digest);
    if !best.is_trusted() && best.node.is_some() {
        return match others.find(|it| it.node.is_some() && name.digest().is_none()) {
            None => {
                (Some(best.clone()), Some(format!("no manager has {short}, so the tasks use the image of {place}")))
            }
            Some(_) => {
                let text = format!("the workers have different images named {short}, so each uses its own");
                (None, Some(format!("{text}; {place} has the newest; {}", advice(best))))
            }
        };
    }
    let is_expected = |it: &&ImageCandidate| {
        it.node == Some(asking) || it.tag.origin() == ImageOrigin::Push || it.tag.named_at > best.tag.named_at
    };
    let warning = others.find(is_expected).map(|other| {
        let age = if other.tag.named_at > best.tag.named_at { "a newer" } else { "an older" };
        format!(
            "the tasks use {short} of {place}, but {} has {age} image with this name; {}",
            other.place(state),
            advice(other)
        )
    });
    (Some(best.clone()), warning)
}
