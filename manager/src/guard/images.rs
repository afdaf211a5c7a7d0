//! Limits a caller to the repositories of its stacks: `STACK`, `STACK/…` and `STACK_…`.

use skep_image_reference::{ImageReference, is_hex};
use skep_proto::model::ServiceSpec;
use skep_proto::pb;

use super::GuardError;
use super::scope::{Decision, Passage, Scope};
use crate::images::records;

/// A node reads a name with this many hex digits as the start of an image id.
const ID_DIGITS_MIN: usize = 2;

impl Scope<'_> {
    fn stack_of_repository(&self, repository: &str) -> Option<String> {
        let first = repository.split('/').next().unwrap_or_default();
        self.stack_of_name(&format!("{first}_")).map(str::to_owned)
    }

    fn require_repository(&self, repository: &str) -> Decision {
        let stack = self.stack_of_repository(repository);
        self.require_stack(stack.as_deref(), "repository", repository).map(|()| Passage::Unchanged)
    }

    /// Checks the images that a spec adds to those of `live`. Any caller may run an image that a node
    /// had under a name outside of all stacks.
    pub(super) fn require_images(&self, spec: &ServiceSpec, live: Option<&ServiceSpec>) -> Result<(), GuardError> {
        let granted = live.map(|live| records::used_by(self.state, &live.task.container)).unwrap_or_default();
        let added = records::used_by(self.state, &spec.task.container).into_iter().filter(|it| !granted.contains(it));
        let mut owned = added.filter(|it| it.is_published || self.stack_of_repository(&it.repository).is_some());
        owned.try_for_each(|image| self.require_repository(&image.repository).map(drop))?;
        let is_new = |name: &&str| live.is_none_or(|live| image_names(live).all(|old| old != *name));
        image_names(spec).filter(is_new).try_for_each(|name| self.require_image_of_node(name))
    }

    /// Checks a name that a node can find in its own store, which has the builds and the files of all
    /// stacks.
    fn require_image_of_node(&self, name: &str) -> Result<(), GuardError> {
        let digits = name.rsplit('@').next().unwrap_or(name).trim_start_matches("sha256:");
        if (ID_DIGITS_MIN..64).contains(&digits.len()) && is_hex(digits) {
            return self.require_stack(None, "image", name);
        }
        let repository = ImageReference::parse(name).ok().filter(|it| it.digest().is_none()).map(|it| it.repository());
        let digest = format!("sha256:{digits}");
        let is_meant = |image: &&pb::ImageContent| {
            let has_digest = image.pins().any(|pin| pin == digest) || image.has_blob(&digest);
            image.is_published && (has_digest || repository.as_ref() == Some(&image.repository))
        };
        let check = |image: &pb::ImageContent| self.require_repository(&image.repository).map(drop);
        // Several repositories can have the same image, and the right to one of them is enough.
        records::all(self.state)
            .map(|(_, image)| image)
            .filter(is_meant)
            .map(check)
            .reduce(Result::or)
            .unwrap_or(Ok(()))
    }
}

/// Returns each name under which a node may look for an image of the spec.
fn image_names(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    let bare = spec.task.container.images().filter_map(|name| Some(name.split_once('@')?.0));
    spec.task.container.images().chain(bare)
}

/// Checks a request whose first field names a repository. Only a list works without one.
pub(super) fn repository(scope: &Scope<'_>, request: &mut pb::RefRequest) -> Decision {
    if request.r#ref.is_empty() { Ok(Passage::Unchanged) } else { scope.require_repository(&request.r#ref) }
}

pub(super) fn listed_image(scope: &Scope<'_>, entry: &mut pb::ClusterImageEntry) -> Decision {
    scope.require_repository(entry.image.as_ref().map_or("", |image| &image.repository)).or(Ok(Passage::Omitted))
}

pub(super) fn shared_image(scope: &Scope<'_>, request: &mut pb::ShareImageRequest) -> Decision {
    match ImageReference::parse(&request.reference) {
        Ok(name) if request.publishes => scope.require_repository(&name.repository()),
        _ => Ok(Passage::Unchanged),
    }
}
