//! Limits a caller to the repositories of its stacks: `STACK`, `STACK/…` and `STACK_…`.

use skep_image_reference::ImageReference;
use skep_proto::model::ServiceSpec;
use skep_proto::model::image::{TOKEN_BUILD_PREFIX, digest_in};
use skep_proto::pb::{self, ImageOrigin};

use super::GuardError;
use super::scope::{Decision, Passage, Scope};
use crate::images::owners::{self, ImageUser};
use crate::images::{choice, records};

impl Scope<'_> {
    fn image_user(&self) -> ImageUser<'_> {
        ImageUser { state: self.state, stacks: &self.rights.stacks }
    }

    fn require_repository(&self, repository: &str) -> Decision {
        let stack = self.image_user().repository_stack(repository);
        self.require_stack(stack, "repository", repository).map(|()| Passage::Unchanged)
    }

    /// Checks the images that a spec adds to those of `live`.
    pub(super) fn require_images(&self, spec: &ServiceSpec, live: Option<&ServiceSpec>) -> Result<(), GuardError> {
        if self.rights.covers(None) {
            return Ok(());
        }
        for name in image_names(spec).filter(|name| live.is_none_or(|live| image_names(live).all(|old| old != *name))) {
            let digest = match owners::id_digits(name) {
                Some(digits) if digits.len() < 64 => return self.require_stack(None, "image", name),
                Some(digits) => Some(format!("sha256:{digits}")),
                None if name.starts_with(TOKEN_BUILD_PREFIX) => return self.require_stack(None, "image", name),
                None => digest_in(name).map(str::to_owned),
            };
            let withheld = match digest {
                Some(digest) => self.image_user().withheld(&digest),
                None => self.withheld_on_nodes(name),
            };
            if let Some(image) = withheld {
                self.require_repository(&image.repository)?;
                // The image has the name of a preview, but is from someone else.
                return self.require_stack(None, "image", name);
            }
        }
        Ok(())
    }

    /// Returns an image that the caller may not use, but that a task could find under this name on its
    /// node. A push names no image of a node, and a token's build takes no name that could be public.
    fn withheld_on_nodes(&self, text: &str) -> Option<&pb::ImageContent> {
        let name = ImageReference::parse(text).ok()?;
        let repository = name.repository();
        let user = self.image_user();
        let may_be_public = repository.contains('/') || user.repository_stack(&repository) == Some(&repository);
        let is_on_node = |image: &pb::ImageContent, it: &pb::ImageName| {
            // Before names were stored, every build got its plain name.
            let has_prefix = it.by_token && may_be_public && !image.names.is_empty();
            it.tag == name.tag() && owners::origin(it) != ImageOrigin::Push && !has_prefix
        };
        let mut images = records::selected(self.state, &pb::ImageSelector { repository, ..Default::default() });
        images.retain(|(_, image)| owners::names(self.state, image).iter().any(|it| is_on_node(image, it)));
        let (_, first) = *images.first()?;
        let is_open =
            images.iter().any(|(_, image)| user.may_use(image)) || choice::is_from_registry(self.state, &name);
        (!is_open).then_some(first)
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
