//! Finds the tasks of removed services that may still write the data of their successor.

use std::collections::BTreeSet;

use easy_ext::ext;
use skep_proto::model::data::image_volume_path;
use skep_proto::model::{NodeId, Service, Slot, TaskSpec};

use skep_manager_state::store::State;

/// Returns the sources that tie tasks to their nodes, with their placeholders.
fn source_names(task: &TaskSpec) -> Vec<String> {
    let is_per_slot = task.has_slot_data();
    let mounts = task.data_mounts().filter(|mount| if is_per_slot { mount.is_per_slot } else { mount.is_written });
    mounts.map(|mount| mount.source).collect()
}

/// Returns whether a name means the same source in all services.
fn is_same_in_all_services(name: &str) -> bool {
    !name.contains(".Service.")
}

/// The rules for the services that have written the same data before.
#[ext(Predecessors)]
pub(crate) impl State {
    /// Returns the node and the slot of each unfinished task of a removed service that wrote to this
    /// service's data. Such a task may still write to it.
    fn slots_of_predecessors(&self, service: &Service) -> BTreeSet<(NodeId, Slot)> {
        if self.removed_services().next().is_none() {
            return BTreeSet::new();
        }
        let names = source_names(&service.spec.task);
        let has_image_volume =
            self.claims().of_service(&service.spec.name.folded()).any(|it| image_volume_path(&it.source).is_some());
        let mut slots = BTreeSet::new();
        for other in self.removed_services() {
            let is_namesake = other.spec.name == service.spec.name;
            let is_common = |name: &String| names.contains(name) && (is_namesake || is_same_in_all_services(name));
            let shares_mount = source_names(&other.spec.task).iter().any(is_common);
            let shares_image_volume = is_namesake && has_image_volume;
            if shares_mount || shares_image_volume {
                let unfinished = self.tasks_of(other.id).filter(|task| task.holds_resources());
                slots.extend(unfinished.filter_map(|task| Some((task.node?, task.slot))));
            }
        }
        slots
    }
}
