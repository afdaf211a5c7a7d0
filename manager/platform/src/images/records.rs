//! Reads and changes the stored images.

use skep_image_reference::is_digest;
use skep_proto::model::image::ImageContent;
use skep_proto::model::{
    ContainerSpec, Moment, NodeId, NodeState, Object, ObjectContent, ObjectId, ObjectKind, ObjectSpec, ServiceSpec,
};
use skep_proto::pb::{self, ImageOrigin};

use super::usage::{GRACE, keys_in, keys_of};
use super::{ClusterImageError, owners};
use crate::answers::transfer_address;
use skep_manager_state::limits::IMAGE_BLOBS_MAX;
use skep_manager_state::store::{Change, State};
use skep_manager_swarm::data::explain::name_of;

/// Number of nodes that store each image.
pub(crate) const COPIES: usize = 2;

/// Maximum number of registry names for one image. Further names replace the oldest.
const HOSTS_MAX: usize = 16;

/// Returns all images with their objects.
pub fn all(state: &State) -> impl Iterator<Item = (&Object, &pb::ImageContent)> {
    state.objects(ObjectKind::Image).filter_map(|object| Some((&**object, object.spec.content.image()?)))
}

/// Returns the images that meet all conditions.
pub fn selected<'s>(state: &'s State, wanted: &pb::ImageSelector) -> Vec<(&'s Object, &'s pb::ImageContent)> {
    let fits = |image: &pb::ImageContent| {
        (wanted.repository.is_empty() || image.repository == wanted.repository)
            && (wanted.tag.is_empty() || image.tags.contains_key(&wanted.tag))
            && (wanted.digest.is_empty() || image.has_blob(&wanted.digest))
            && (wanted.subject.is_empty() || image.subject == wanted.subject)
    };
    all(state).filter(|(_, image)| fits(image)).collect()
}

/// Returns the image to which the digest in a spec refers. Prefers the one with the most copies.
#[must_use]
pub fn pinned<'s>(state: &'s State, digest: &str) -> Option<&'s pb::ImageContent> {
    let found = all(state).map(|(_, image)| image).filter(|image| image.pins().any(|pin| pin == digest));
    found.max_by_key(|image| live_holders(state, image).len())
}

/// Returns the images whose repository and digest are in a spec. A digest alone gives no access.
#[must_use]
pub(crate) fn used_by<'s>(state: &'s State, container: &ContainerSpec) -> Vec<&'s pb::ImageContent> {
    let keys = keys_in(container);
    all(state).map(|(_, image)| image).filter(|image| keys_of(image).any(|key| keys.contains(&key))).collect()
}

/// Returns whether a node exists and is not down. A restart of its daemon loses no copy.
#[must_use]
pub fn is_live(state: &State, node: NodeId) -> bool {
    state.node(node).is_some_and(|node| node.status.state != NodeState::Down && !node.has_never_connected())
}

/// Returns the holders that are not down.
#[must_use]
pub(crate) fn live_holders(state: &State, image: &pb::ImageContent) -> Vec<NodeId> {
    image.holder_ids().filter(|id| is_live(state, *id)).collect()
}

/// Returns the number of copies that are possible now.
#[must_use]
pub(crate) fn copies_wanted(state: &State) -> usize {
    state.nodes().filter(|node| is_live(state, node.id)).take(COPIES).count().max(1)
}

/// Tells `target` from which nodes it can get the blobs.
#[must_use]
pub fn places(state: &State, parts: pb::ImageParts, sources: &[NodeId], target: NodeId) -> pb::ImagePlaces {
    let mut sources: Vec<NodeId> = sources.iter().copied().filter(|id| *id != target).collect();
    // Each target uses another order, so that the holders share the work.
    sources.sort_unstable_by_key(|id| (!is_live(state, *id), id.bits() ^ target.bits()));
    sources.dedup();
    let holders = sources.into_iter().map(|id| pb::ImageHolder { node: id.to_bytes(), hostname: name_of(state, id) });
    let own_address = transfer_address(state, target).map(|it| it.to_string()).unwrap_or_default();
    pb::ImagePlaces { parts: Some(parts), holders: holders.collect(), own_address }
}

/// Checks the list of blobs that a node has sent.
///
/// # Errors
/// If it is too long or inconsistent.
pub fn checked(parts: Option<pb::ImageParts>) -> Result<pb::ImageParts, ClusterImageError> {
    let is_valid = |it: &pb::ImageParts| {
        it.blobs.len().max(it.manifests.len()) <= IMAGE_BLOBS_MAX
            && it.blobs.keys().all(|digest| is_digest(digest))
            && it.manifests.contains(&it.digest)
            && it.manifests.iter().all(|digest| it.blobs.contains_key(digest))
    };
    parts.filter(is_valid).ok_or(ClusterImageError::Parts { max: IMAGE_BLOBS_MAX })
}

/// Returns the change that removes an image.
#[must_use]
pub fn removal(object: &Object) -> Change {
    Change::RemoveObject { id: object.id, if_version: object.meta.version }
}

fn creation(id: ObjectId, image: pb::ImageContent) -> Change {
    let name = format!("{}@{}", image.repository, image.digest());
    let content = ObjectContent::Image(ImageContent(Box::new(image)));
    Change::CreateObject { id, spec: Box::new(ObjectSpec { name, labels: Default::default(), content }) }
}

/// Returns the changes that apply `change` to an image. The content of an object is immutable, so
/// one transaction removes the object and creates it again.
pub fn edit((object, image): (&Object, &pb::ImageContent), change: impl FnOnce(&mut pb::ImageContent)) -> Vec<Change> {
    let mut after = image.clone();
    change(&mut after);
    if after == *image { Vec::new() } else { vec![removal(object), creation(object.id, after)] }
}

/// Sets the holders. While copies are missing, earlier holders that are down stay, because they may
/// return.
pub(crate) fn set_holders(state: &State, image: &mut pb::ImageContent, mut holders: Vec<NodeId>) {
    if holders.len() < COPIES {
        holders.extend(image.holder_ids().filter(|id| state.node(*id).is_some() && !is_live(state, *id)));
    }
    holders.sort_unstable();
    holders.dedup();
    image.holders = holders.into_iter().map(NodeId::to_bytes).collect();
}

/// Returns the changes that store an image, and that take its tags from other images. Only a push
/// moves a pushed tag, because that tag may be all that keeps its image.
#[must_use]
pub fn put(state: &State, mut new: pb::ImageContent, id: ObjectId) -> Vec<Change> {
    let siblings = selected(state, &pb::ImageSelector { repository: new.repository.clone(), ..Default::default() });
    let is_pushed = |tag: &pb::ImageTag| tag.origin() == ImageOrigin::Push;
    new.tags
        .retain(|name, tag| is_pushed(tag) || !siblings.iter().any(|(_, it)| it.tags.get(name).is_some_and(is_pushed)));
    let (same, others): (Vec<_>, Vec<_>) = siblings.into_iter().partition(|(_, it)| it.digest() == new.digest());
    let untag = |image: &mut pb::ImageContent| {
        if !new.names.is_empty() {
            take_names(state, image, |old| new.names.iter().any(|name| replaces(name, old)));
        }
        image.tags.retain(|name, _| !new.tags.contains_key(name));
    };
    let has_tag = |(_, image): &(&Object, &pb::ImageContent)| {
        let mut tags = image.tags.keys().chain(image.names.iter().map(|name| &name.tag));
        tags.any(|tag| new.tags.contains_key(tag) || new.names.iter().any(|name| name.tag == *tag))
    };
    let mut changes: Vec<Change> = others.into_iter().filter(has_tag).flat_map(|other| edit(other, untag)).collect();
    match same.first() {
        Some(stored) => changes.extend(edit(*stored, |image| merge(state, image, new))),
        None => changes.push(creation(id, new)),
    }
    changes
}

/// Returns whether a new name takes the tag from an old one. A name moves only within its stack.
fn replaces(new: &pb::ImageName, old: &pb::ImageName) -> bool {
    let is_pushed = |name| owners::origin(name) == ImageOrigin::Push;
    new.tag == old.tag && new.stack == old.stack && (is_pushed(new) || !is_pushed(old))
}

/// Takes the tags from the selected names. The image still belongs to their stacks.
pub(super) fn take_names(state: &State, image: &mut pb::ImageContent, is_taken: impl Fn(&pb::ImageName) -> bool) {
    let names = owners::names(state, image);
    image.names.clear();
    for mut name in names {
        if is_taken(&name) {
            name.tag.clear();
            name.is_restored = false;
        }
        add_name(&mut image.names, name);
    }
}

fn add_name(names: &mut Vec<pb::ImageName>, new: pb::ImageName) {
    let Some(old) = names.iter_mut().find(|old| old.tag == new.tag && old.stack == new.stack) else {
        return names.push(new);
    };
    old.source = Some(newest(old.source.unwrap_or_default(), new.source.unwrap_or_default()));
    old.by_token |= new.by_token;
    old.is_loaded |= new.is_loaded;
    if !new.host.is_empty() {
        old.host = new.host;
    }
}

fn newest(old: pb::ImageTag, new: pb::ImageTag) -> pb::ImageTag {
    pb::ImageTag { origin: old.origin.max(new.origin), named_at: old.named_at.max(new.named_at) }
}

/// Returns the changes that record that another registry has the manifest with this digest.
pub(super) fn mark_public(state: &State, digest: &str) -> Vec<Change> {
    let unmarked = all(state).filter(|(_, it)| it.has_blob(digest) && it.public_digests.iter().all(|it| it != digest));
    unmarked.flat_map(|stored| edit(stored, |image| image.public_digests.push(digest.to_owned()))).collect()
}

fn merge(state: &State, image: &mut pb::ImageContent, new: pb::ImageContent) {
    set_holders(state, image, new.holder_ids().collect());
    for name in new.names {
        image.names = owners::names(state, image);
        add_name(&mut image.names, name);
    }
    if !new.subject.is_empty() {
        image.subject = new.subject;
    }
    for (name, tag) in new.tags {
        let old = image.tags.entry(name).or_insert(tag);
        *old = newest(*old, tag);
    }
    image.is_published |= new.is_published;
    image.hosts.retain(|host| !new.hosts.contains(host));
    image.hosts.extend(new.hosts);
    image.hosts.drain(..image.hosts.len().saturating_sub(HOSTS_MAX));
    if let Some((parts, new)) = image.parts.as_mut().zip(new.parts).filter(|(parts, _)| parts.image_id.is_empty()) {
        parts.image_id = new.image_id;
    }
    // Most deploys of an unchanged image then write nothing.
    if Moment(new.stored_at).since(Moment(image.stored_at)) > GRACE / 4 {
        image.stored_at = new.stored_at;
    }
}

/// Returns whether a live node stores the image with this digest.
#[must_use]
pub fn is_stored(state: &State, digest: &str) -> bool {
    pinned(state, digest).is_some_and(|image| !live_holders(state, image).is_empty())
}

/// Returns the name of an image that `spec` adds to those of `live`, and that no live node stores.
#[must_use]
pub(crate) fn lost_image(state: &State, spec: &ServiceSpec, live: Option<&ServiceSpec>) -> Option<String> {
    let present = live.map(|live| used_by(state, &live.task.container)).unwrap_or_default();
    let mut added = used_by(state, &spec.task.container).into_iter().filter(|image| !present.contains(image));
    // Another repository, or another manifest with the same image id, can have the content.
    added.find(|image| !image.pins().any(|pin| is_stored(state, pin))).map(|image| image.repository.clone())
}
