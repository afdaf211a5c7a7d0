//! Keeps a slow deploy from overwriting a change that was made after its command began.

use skep_proto::pb;

use super::draft::StackDraft;
use super::revision::changes_since;

impl StackDraft<'_> {
    /// Returns what users have done to the stack since a client saw it as `base`. The end of a deploy
    /// that was already running does not count, and neither does its automatic rollback.
    pub(super) fn change_since(&self, base: &pb::StackBase) -> Option<String> {
        let revisions = self.history().map_or(&[][..], |stack| &stack.revisions);
        if let Some(later) = changes_since(revisions, base.revision).next_back() {
            let author = if later.author.is_empty() { "another command" } else { &later.author };
            return Some(format!("{author} has made revision {}", later.number));
        }
        let has_base = revisions.iter().any(|it| it.number == base.revision && it.created_at == base.created_at);
        if base.revision != 0 && !has_base {
            return Some("another command has removed the stack".to_owned());
        }
        let changed = self.live.values().find(|service| {
            base.spec_versions.get(service.spec.name.as_str()).is_some_and(|seen| *seen != service.spec_version)
        });
        changed.map(|service| format!("another command has changed service {}", service.spec.name))
    }
}
