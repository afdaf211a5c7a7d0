//! Tells a user of a lasting fact when it becomes true, and not again.
//!
//! A label of the stack's object has the ids of the notices that users have seen, and that still hold.

use std::collections::BTreeSet;

use skep_manager_swarm::data::{CoveringVolume, covering_volumes};
use skep_proto::model::ServiceSpec;
use skep_proto::model::stack::notice_id;

use super::draft::{StackDraft, services_of};
use super::objects::labels_change;
use skep_manager_state::store::{Change, State};

const NOTICES_LABEL: &str = "skep.notices";

/// A stack remembers this number of notices. Further ones are repeated.
const NOTICES_MAX: usize = 1_024;

/// Returns the ids of the notices that the users of a stack have seen.
pub(super) fn known_notices(state: &State, stack: &str) -> BTreeSet<u64> {
    let object = state.stack(stack).filter(|_| services_of(state, stack).any(|it| !it.removing));
    let text = object.and_then(|(object, _)| object.spec.labels.get(NOTICES_LABEL));
    text.into_iter().flat_map(|it| it.split(',')).filter_map(|id| u64::from_str_radix(id, 16).ok()).collect()
}

/// Returns the change with which a stack remembers exactly these notices, unless it does so already.
pub fn remember(state: &State, stack: &str, ids: &[u64]) -> Option<Change> {
    let (object, _) = state.stack(stack)?;
    let ids: BTreeSet<u64> = ids.iter().copied().take(NOTICES_MAX).collect();
    let mut labels = object.spec.labels.clone();
    labels.insert(NOTICES_LABEL.to_owned(), Vec::from_iter(ids.iter().map(|id| format!("{id:x}"))).join(","));
    (ids != known_notices(state, stack)).then(|| labels_change(object, labels))
}

impl StackDraft<'_> {
    /// Returns a draft that repeats no notice which users have seen.
    pub(super) fn without_known_notices(self) -> Self {
        Self { known_notices: Some(known_notices(self.state, self.name)), ..self }
    }

    /// Adds a notice to the step of a service.
    pub(super) fn notice_for(&mut self, service: &str, text: &str) {
        for step in self.plan.steps.iter_mut().filter(|step| step.kind == "service" && step.name == service) {
            step.notice = if step.notice.is_empty() { text.to_owned() } else { format!("{}; {text}", step.notice) };
        }
    }

    /// Names the volumes of a service that will hide the files of its next image. A deploy instead ends with the facts.
    pub(super) fn announce_covered_files(&mut self, spec: &ServiceSpec) {
        let Some(live) = self.state.service_by_name(spec.name.as_str()) else { return };
        if self.known_notices.is_some() || live.spec.task.container.mounts != spec.task.container.mounts {
            return;
        }
        for text in covering_volumes(self.state, live).iter().filter_map(CoveringVolume::notice) {
            self.notice_for(spec.name.as_str(), &text);
        }
    }

    /// Like [`Self::notice_for`], for a lasting fact. Unless `is_due`, it only keeps a known one in the memory.
    pub(super) fn notice_once(&mut self, service: &str, text: &str, is_due: bool) {
        self.notice_once_with(service, text, "", is_due);
    }

    /// Like [`Self::notice_once`]. The `figures` follow the text, and their change does not repeat the notice.
    pub(super) fn notice_once_with(&mut self, service: &str, text: &str, figures: &str, is_due: bool) {
        let id = notice_id(text);
        let is_known = self.known_notices.as_ref().is_some_and(|known| known.contains(&id));
        if is_known || is_due {
            self.plan.lasting_notices.push(id);
        }
        if is_due && !is_known {
            self.notice_for(service, &format!("{text}{figures}"));
        }
    }
}
