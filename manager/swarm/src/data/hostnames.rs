//! Carries the hostname of a replica along with its data, because programs such as RabbitMQ name their files after it.
//!
//! The node chooses the hostname and reports it (`agent/src/executor/hostnames.rs`). The claims of the slot
//! record the first report, and each later task gets it with its assignment. So the hostname follows a move, a
//! restore and a failover on shared storage. It is stored as the id of the task that had it first, so a node cannot
//! report a name that belongs to a service.

use easy_ext::ext;
use skep_proto::model::data_mark::replica_key;
use skep_proto::model::{Slot, Task, TaskId};

use super::tie::{is_same_path, repository_of};
use super::{DataClaim, DataView};
use skep_manager_state::store::State;

/// The hostnames that replicas with data keep.
#[ext(KeptHostnames)]
pub impl State {
    /// Returns the task whose hostname a task keeps, or `None` if its spec or its node decides.
    fn task_named_after(&self, task: &Task) -> Option<TaskId> {
        let service = self.service(task.service)?;
        let first = self.slot_named_after(&service.spec.name.folded(), task.slot)?;
        let revision = service.revision_of(task)?;
        let spec_has_hostname = !revision.task.container.hostname.is_empty();
        if first == task.id || spec_has_hostname {
            return None;
        }
        if DataView::of(self, service, revision).writes_data() { Some(first) } else { None }
    }

    /// Returns the task whose hostname the claims of a slot record.
    fn slot_named_after(&self, service: &str, slot: Slot) -> Option<TaskId> {
        let named = self.claims().of_slot(service, slot).filter(|claim| claim.named_after.is_some());
        named.max_by_key(|claim| claim.last_use())?.named_after
    }

    /// Returns the task whose hostname a claim must record.
    fn due_named_after(&self, claim: &DataClaim) -> Option<TaskId> {
        if claim.named_after.is_some() {
            return claim.named_after;
        }
        if let Some(first) = self.slot_named_after(&claim.service, claim.slot) {
            return Some(first);
        }
        let reported = &self.node(claim.node)?.description.data.marks.named_after;
        let number = if let Slot::Replica(number) = claim.slot { number } else { 0 };
        reported.get(&replica_key(&claim.service, number)).copied()
    }
}

impl DataView<'_> {
    /// Returns whether this is the removed service of a claim under a new name: it has the same image, and writes all
    /// data of the slot at the same paths. No other service can then take the hostname too.
    pub(super) fn is_renamed_from(&self, old: &DataClaim) -> bool {
        if old.is_abandoned() || old.image != repository_of(self.spec) {
            return false;
        }
        let mut used = self.state.claims().of_slot(&old.service, old.slot).filter(|claim| !claim.is_abandoned());
        used.all(|claim| self.writes_at_same_path(claim))
    }

    /// Returns whether the tasks write the source of a claim at the path of that claim.
    fn writes_at_same_path(&self, claim: &DataClaim) -> bool {
        let mut written = self.written_targets();
        written.any(|(mount, target)| self.is_mount_of(&mount, claim) && is_same_path(target, &claim.target))
    }
}
