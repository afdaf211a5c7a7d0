//! Plans the removals that users ask for.

use std::collections::BTreeSet;

use skep_proto::model::Object;
use skep_proto::pb;

use super::owners::{self, ImageUser};
use super::{ClusterImageError, records, usage};
use skep_manager_state::store::{Change, ProposeError};

/// The result of a removal.
#[derive(Debug, Default)]
pub(super) struct ImageRemoval {
    pub(super) changes: Vec<Change>,
    /// The blobs of the removed images. Other images may need some of them.
    pub(super) blobs: BTreeSet<String>,
}

impl ImageRemoval {
    pub(super) fn of(images: Vec<(&Object, &pb::ImageContent)>) -> Self {
        let mut removal = Self::default();
        images.into_iter().for_each(|(object, image)| removal.add(object, image));
        removal
    }

    fn add(&mut self, object: &Object, image: &pb::ImageContent) {
        self.changes.push(records::removal(object));
        self.blobs.extend(image.parts.iter().flat_map(|parts| parts.blobs.keys().cloned()));
    }
}

fn forbidden(name: &str, reason: &str) -> ClusterImageError {
    ProposeError::Forbidden(format!("remove {name}: {reason}; this needs a token without `--stack`")).into()
}

/// Removes a tag, an image, or all unused images.
pub(super) fn plan(user: ImageUser<'_>, wanted: &pb::ImageSelector) -> Result<ImageRemoval, ClusterImageError> {
    let pb::ImageSelector { repository, tag, digest, prunes, .. } = wanted;
    let state = user.state;
    if *prunes && repository.is_empty() {
        if user.is_limited() {
            return Err(forbidden("all unused images", "they belong to all stacks"));
        }
        return Ok(ImageRemoval::of(usage::unused(state, |_| true)));
    }
    let name = if tag.is_empty() { format!("{repository}@{digest}") } else { format!("{repository}:{tag}") };
    let is_wanted = |image: &pb::ImageContent| match tag.as_str() {
        "" => image.digest() == digest,
        tag => image.tags.contains_key(tag) || image.names.iter().any(|name| name.tag == tag),
    };
    let siblings = records::all(state).filter(|(_, image)| image.repository == *repository);
    let (found, others): (Vec<_>, Vec<_>) = siblings.partition(|(_, image)| is_wanted(image));
    if found.is_empty() {
        return Err(ClusterImageError::NotFound { name });
    }
    let is_untagged = |image: &pb::ImageContent| owners::names(state, image).iter().all(|name| name.tag.is_empty());
    let mut removal = ImageRemoval::default();
    for (object, image) in found {
        let rest = without_tag(user, image, tag);
        match usage::dependent(state, image) {
            Some(user) if tag.is_empty() => return Err(ClusterImageError::InUse { name, user }),
            None if is_untagged(&rest) && (tag.is_empty() || *prunes) => removal.add(object, image),
            _ if tag.is_empty() => {}
            _ => removal.changes.extend(records::edit((object, image), |image| *image = rest)),
        }
    }
    if removal.changes.is_empty() {
        return Err(forbidden(&name, "other stacks have this name too"));
    }
    // A push stores the platforms of an index and the signatures of an image under their own digests.
    let gone = removal.blobs.clone();
    for (object, image) in others.into_iter().filter(|_| *prunes) {
        let is_part = gone.contains(image.digest()) || gone.contains(&image.subject);
        if is_part && is_untagged(image) && usage::dependent(state, image).is_none() {
            removal.add(object, image);
        }
    }
    Ok(removal)
}

/// Returns an image without the caller's names that have this tag. An empty tag stands for all.
fn without_tag(user: ImageUser<'_>, image: &pb::ImageContent, tag: &str) -> pb::ImageContent {
    let is_meant = |other: &str| tag.is_empty() || other == tag;
    let mut rest = image.clone();
    records::take_names(user.state, &mut rest, |name| is_meant(&name.tag) && user.covers(&name.stack));
    rest.tags.retain(|tag, _| !is_meant(tag) || rest.names.iter().any(|name| name.tag == *tag));
    rest
}
