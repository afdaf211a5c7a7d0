//! Finds the images that a confined service may only know by their digests.
//!
//! A node has an image for all of its tasks. So the first task of a later stack must show the registry its own login.
//! One task that has run is proof enough, because the login of a pipeline soon expires.

use std::collections::BTreeSet;

use skep_image_reference::ImageReference;
use skep_proto::model::image::digest_in;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{ContainerSpec, Service};

use skep_manager_state::store::State;

fn names(container: &ContainerSpec) -> impl Iterator<Item = &str> {
    container.images().chain([container.image_digest.as_str()]).filter(|name| name.contains('@'))
}

/// Returns whether an image is one of Docker's own, which are public.
fn is_official(image: &ImageReference) -> bool {
    !image.familiar().contains('/')
}

/// Returns the names for which the registry must accept the login of `service`, each with its digest.
pub(super) fn unproven(state: &State, service: &Service, container: &ContainerSpec) -> BTreeSet<String> {
    let has_run = |service: &Service, digest: &str| {
        let started = state.tasks_of(service.id).filter(|task| task.status.running_since.is_some());
        let mut revisions = started.filter_map(|task| service.revision_of(task));
        revisions.any(|it| names(&it.task.container).any(|name| digest_in(name) == Some(digest)))
    };
    let is_owner = |other: &Service, digest: &str| {
        (other.meta.created_at < service.meta.created_at || has_run(other, digest))
            && stack_of(&other.spec.labels) != stack_of(&service.spec.labels)
    };
    let mut found = BTreeSet::new();
    for wanted in names(container).filter_map(|name| ImageReference::parse(name).ok()) {
        let Some(digest) = wanted.digest().filter(|digest| !has_run(service, digest)) else { continue };
        for owner in state.services().filter(|other| !other.logins.0.is_empty() && is_owner(other, digest)) {
            let all = owner.revisions.values().flat_map(|it| names(&it.task.container));
            let private = all
                .filter_map(|name| ImageReference::parse(name).ok())
                .filter(|it| owner.logins.get(it.registry()).is_some() && !is_official(it));
            let same = private.filter(|it| it.digest() == Some(digest) || it.repository() == wanted.repository());
            found.extend(same.map(|it| format!("{}@{digest}", it.repository())));
        }
    }
    found
}
