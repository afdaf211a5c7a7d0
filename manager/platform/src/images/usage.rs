//! Finds the images that revisions use, and those that can be removed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use prost::Message;
use skep_image_reference::ImageReference;
use skep_proto::model::image::digest_in;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{ContainerSpec, Moment, Object, ObjectKind};
use skep_proto::pb::{self, ImageOrigin};

use super::choice::is_in_repository;
use super::owners::origin;
use super::records::all;
use super::removal::ImageRemoval;
use skep_manager_state::store::State;

/// An image stays this long without a user, because its service or its index is stored after it.
pub(crate) const GRACE: Duration = Duration::from_secs(3_600);

/// A build stays only this long if a revision uses a newer one of its repository.
const REPLACED_GRACE: Duration = Duration::from_secs(120);

/// A repository and a digest.
type ImageKey = (String, String);

/// Returns the keys with which a spec refers to images. A name with a registry can mean the repository
/// with or without it.
#[must_use]
pub(crate) fn keys_in(container: &ContainerSpec) -> Vec<ImageKey> {
    let mut keys = Vec::new();
    for text in container.images() {
        let Ok(name) = ImageReference::parse(text) else { continue };
        let pinned = digest_in(&container.image_digest).filter(|_| text == container.image);
        for digest in pinned.into_iter().chain(name.digest()) {
            keys.extend([name.repository(), name.path().to_owned()].map(|name| (name, digest.to_owned())));
        }
    }
    keys
}

/// Returns the keys that refer to an image.
pub(crate) fn keys_of(image: &pb::ImageContent) -> impl Iterator<Item = ImageKey> {
    image.pins().map(|pin| (image.repository.clone(), pin.to_owned()))
}

/// Returns a service or a stack with a revision that cannot do without the cluster's copy of an image.
pub(super) fn dependent(state: &State, image: &pb::ImageContent) -> Option<String> {
    let mut users = users(state, |container, stack| !uses_original(state, image, container, stack));
    keys_of(image).find_map(|key| users.remove(&key))
}

/// Returns whether a container gets an image from another registry, and tokens of other stacks have only pushed a copy.
fn uses_original(state: &State, image: &pb::ImageContent, container: &ContainerSpec, stack: &str) -> bool {
    let is_foreign_push =
        |it: &pb::ImageName| it.by_token && origin(it) == ImageOrigin::Push && !it.stack.eq_ignore_ascii_case(stack);
    let has_pin = |digest: &str| image.pins().any(|pin| pin == digest);
    let has_address = |it: ImageReference| it.repository() != image.repository && is_in_repository(state, &it, image);
    let names_cluster = |text: &str| has_pin(text) || ImageReference::parse(text).is_ok_and(has_address);
    // For other stacks, the bare name of a stack always means Docker Hub.
    let has_original = !image.repository.contains(['/', '_'])
        || container.image_digest.split_once('@').is_some_and(|(_, digest)| has_pin(digest));
    has_original
        && !image.names.is_empty()
        && image.names.iter().all(is_foreign_push)
        && !container.images().any(names_cluster)
}

/// Returns each key in a stored revision, with one service or stack that has such a revision. It
/// reads the containers that `counts` accepts. `counts` also gets the name of their stack.
fn users(state: &State, counts: impl Fn(&ContainerSpec, &str) -> bool) -> BTreeMap<ImageKey, String> {
    let mut users = BTreeMap::new();
    let mut add = |container: &ContainerSpec, stack: &str, kind: &str, name: &str| {
        if !counts(container, stack) {
            return;
        }
        for key in keys_in(container) {
            users.entry(key).or_insert_with(|| format!("{kind} {name}"));
        }
    };
    for service in state.services() {
        let past = service.history.past.iter().map(|record| &record.spec).chain(service.previous_spec.as_deref());
        let specs = past.chain([&service.spec]).map(|spec| &spec.task.container);
        for container in specs.chain(service.revisions.values().map(|revision| &revision.task.container)) {
            add(container, stack_of(&service.spec.labels).unwrap_or_default(), "service", service.spec.name.as_str());
        }
    }
    for (object, stack) in state.objects(ObjectKind::Stack).filter_map(|object| state.stack(&object.spec.name)) {
        let snapshots = stack.revisions.iter().filter_map(|it| pb::StackSnapshot::decode(&it.snapshot[..]).ok());
        let specs = snapshots.flat_map(|snapshot| snapshot.services);
        for container in specs.filter_map(|spec| ContainerSpec::try_from(spec.task?.container?).ok()) {
            add(&container, &object.spec.name, "stack", &object.spec.name);
        }
    }
    users
}

/// Returns the changes that remove the images without a pushed tag and without a revision. An index
/// lists the blobs of all its platforms, so it does not need the objects of their manifests.
pub(super) fn garbage(state: &State, now: Moment) -> ImageRemoval {
    // Without this image, its name would mean the rejected build, which the node that built it still has.
    let is_restored = |image: &pb::ImageContent| image.names.iter().any(|it| it.is_restored && !it.tag.is_empty());
    let mut old = unused(state, |image| !is_restored(image));
    let is_unused: BTreeSet<_> = old.iter().map(|(object, _)| object.id).collect();
    let mut newest = BTreeMap::<&str, Moment>::new();
    for (_, image) in all(state).filter(|(object, image)| !is_unused.contains(&object.id) && is_build(image)) {
        let at = newest.entry(&image.repository).or_default();
        *at = published_at(image).max(*at);
    }
    let is_replaced = |image: &pb::ImageContent| {
        is_build(image)
            && now.since(published_at(image)) > REPLACED_GRACE
            && newest.get(image.repository.as_str()).is_some_and(|at| *at > published_at(image))
    };
    old.retain(|(_, image)| now.since(Moment(image.stored_at)) > GRACE || is_replaced(image));
    ImageRemoval::of(old)
}

/// Returns whether a deploy has stored the image. The parts of a push wait longer, for their index.
fn is_build(image: &pb::ImageContent) -> bool {
    image.is_published && image.hosts.is_empty() && image.parts.as_ref().is_some_and(|it| !it.image_id.is_empty())
}

/// Returns the time of the last deploy that has stored or named the image.
fn published_at(image: &pb::ImageContent) -> Moment {
    Moment(image.tags.values().map(|tag| tag.named_at).fold(image.stored_at, u64::max))
}

/// Returns the ids among `builds` for which the cluster has no image.
pub(super) fn released(state: &State, mut builds: Vec<String>) -> Vec<String> {
    if !builds.is_empty() {
        // A manifest lists the id of its image as a blob.
        let parts = all(state).filter_map(|(_, image)| image.parts.as_ref());
        let stored: BTreeSet<&String> = parts.flat_map(|it| it.blobs.keys().chain([&it.image_id])).collect();
        builds.retain(|id| !stored.contains(id));
    }
    builds
}

/// Returns the selected images that no pushed tag and no revision keeps. A signature stays with its subject.
pub(super) fn unused(state: &State, select: impl Fn(&pb::ImageContent) -> bool) -> Vec<(&Object, &pb::ImageContent)> {
    let is_named = |image: &pb::ImageContent| {
        image.tags.values().any(|tag| tag.origin() == ImageOrigin::Push)
            || image.names.iter().any(|name| !name.tag.is_empty() && origin(name) == ImageOrigin::Push)
    };
    let (mut unused, mut staying): (Vec<_>, Vec<_>) = all(state).partition(|(_, it)| !is_named(it) && select(it));
    if unused.is_empty() {
        return unused;
    }
    let users = users(state, |_, _| true);
    staying.extend(unused.extract_if(.., |(_, image)| keys_of(image).any(|key| users.contains_key(&key))));
    while !staying.is_empty() {
        let subjects: BTreeSet<_> = staying.iter().flat_map(|(_, image)| keys_of(image)).collect();
        staying =
            unused.extract_if(.., |(_, it)| subjects.contains(&(it.repository.clone(), it.subject.clone()))).collect();
    }
    unused
}
