//! The filters of the calls that read the history. The service itself limits them to the caller's stacks.

use skep_proto::pb;

use super::scope::{Decision, Passage, Scope};
use skep_manager_state::store::StackMasks;

/// Refuses the stack of others. Their other names are merely not found.
pub(super) fn history_query(scope: &Scope<'_>, query: &mut pb::HistoryQuery) -> Decision {
    if !query.stack.is_empty() {
        return scope.require_stack(Some(&query.stack), "stack", &query.stack).map(|()| Passage::Unchanged);
    }
    Ok(Passage::Unchanged)
}

pub(super) fn timeline(scope: &Scope<'_>, page: &mut pb::HistoryPage) -> Decision {
    let mut masks = StackMasks::new(scope.state);
    for event in &mut page.events {
        event.text = masks.hide(&event.stack, &event.text);
    }
    scope.censor(page.events.iter_mut().map(|event| &mut event.text));
    Ok(Passage::Edited)
}
