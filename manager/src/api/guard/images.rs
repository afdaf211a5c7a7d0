//! Limits a caller to the repositories of its stacks: `STACK`, `STACK/…` and `STACK_…`.

use skep_image_reference::ImageReference;
use skep_proto::model::ServiceSpec;
use skep_proto::pb;

use super::GuardError;
use super::scope::{Decision, Passage, Scope};
use crate::api::images::records;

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
        owned.try_for_each(|image| self.require_repository(&image.repository).map(drop))
    }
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
