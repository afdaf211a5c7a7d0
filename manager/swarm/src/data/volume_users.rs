//! Finds the slots that use the volumes of a node, also those without a task.

use std::collections::BTreeSet;

use crate::data::DataBindings;
use crate::data::DataIdentities;
use easy_ext::ext;
use skep_proto::model::{DataKind, Node, Slot, Task};

use super::DataView;
use skep_manager_state::store::{State, VolumeUser};

/// The slots that use the volumes of a node.
#[ext(VolumeUsers)]
pub impl State {
    /// Returns the slots that have a task on the node or are bound to it. Also returns the idle
    /// services, such as scheduled jobs, that the node's volumes would attract. A slot can occur twice.
    fn volume_users(&self, node: &Node) -> Vec<VolumeUser<'_>> {
        let tasks = self.tasks_on(node.id).filter(|task| task.holds_resources());
        let mut users: Vec<_> = tasks.filter_map(|task| self.volume_user(task, node)).collect();
        for service in self.services().filter(|it| !it.removing && !it.spec.task.container.mounts.is_empty()) {
            let revision = service.current();
            let bound: BTreeSet<Slot> =
                self.claims().of_service(&service.spec.name.folded()).map(|it| it.slot).collect();
            let claimed = self.next_slots(service);
            let slots = match service.spec.mode {
                mode if mode.is_global() => Vec::new(),
                _ if !claimed.is_empty() => claimed,
                mode if mode.is_single() && !revision.task.has_slot_data() => vec![self.only_slot(service)],
                _ if bound.is_empty() => vec![Slot::Replica(1)],
                _ => bound.into_iter().collect(),
            };
            let is_local = |name: &String| node.description.data.volumes.get(name) == Some(&DataKind::Local);
            let is_idle =
                || revision.task.placement.allows(node) && !self.tasks_of(service.id).any(Task::holds_resources);
            let belongs_here = |user: &VolumeUser<'_>| {
                let home = DataView::of(self, service, revision).home(user.slot, None);
                home.map_or_else(is_idle, |(home, _)| home == node.id)
            };
            let mounting = slots.into_iter().filter_map(|slot| VolumeUser::new(service, slot, &revision.task, node));
            users.extend(mounting.filter(|user| user.volumes.iter().any(is_local) && belongs_here(user)));
        }
        users
    }
}
