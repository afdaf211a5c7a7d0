//! Gives the name of a build back to the image to which a rollback has returned. Otherwise a new service
//! would get the rejected build, for example after the removal of the stack.

use std::collections::BTreeSet;

use skep_image_reference::ImageReference;
use skep_proto::model::{ContainerSpec, Moment, ObjectId};
use skep_proto::pb::{self, ImageOrigin};

use super::{owners, records};
use skep_manager_state::store::{Change, State};

/// Returns the changes that make the names of a stack's builds mean the images of these containers.
pub(crate) fn restore_names<'c>(
    state: &State,
    stack: &str,
    containers: impl Iterator<Item = &'c ContainerSpec>,
    now: Moment,
) -> Vec<Change> {
    let (mut all, mut edited) = (Vec::new(), BTreeSet::new());
    for changes in containers.filter_map(|container| restore_name(state, stack, container, now)) {
        // A transaction can edit an image only once, and services often share one.
        let ids: BTreeSet<ObjectId> = changes.iter().filter_map(removed_id).collect();
        if ids.is_disjoint(&edited) {
            edited.extend(ids);
            all.extend(changes);
        }
    }
    all
}

fn removed_id(change: &Change) -> Option<ObjectId> {
    if let Change::RemoveObject { id, .. } = change { Some(*id) } else { None }
}

fn restore_name(state: &State, stack: &str, container: &ContainerSpec, now: Moment) -> Option<Vec<Change>> {
    let reference = ImageReference::parse(&container.image).ok()?;
    let is_build = |name: &&pb::ImageName| owners::origin(name) == ImageOrigin::Build;
    let is_own = |name: &&pb::ImageName| is_build(name) && name.stack.eq_ignore_ascii_case(stack);
    let wanted = pb::ImageSelector { repository: reference.repository(), ..Default::default() };
    let images = records::selected(state, &wanted);
    let is_pinned = |image: &pb::ImageContent| image.pins().any(|pin| pin == container.image_digest);
    let (object, image) = *images.iter().find(|(_, image)| is_pinned(image))?;
    let mut other_names = images.iter().filter(|(_, other)| !is_pinned(other)).flat_map(|(_, other)| &other.names);
    other_names.find(|name| is_own(name) && name.tag == reference.tag())?;
    let source = pb::ImageTag { origin: ImageOrigin::Build.into(), named_at: now.0 };
    let name = pb::ImageName {
        tag: reference.tag().to_owned(),
        source: Some(source),
        is_restored: true,
        ..image.names.iter().find(is_own)?.clone()
    };
    let named = pb::ImageContent { tags: [(name.tag.clone(), source)].into(), names: vec![name], ..image.clone() };
    Some(records::put(state, named, object.id))
}
