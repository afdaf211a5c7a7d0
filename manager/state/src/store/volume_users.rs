//! Finds the slots that use the volumes of a node, and the tasks that a move of volumes affects.

use std::collections::BTreeSet;

use skep_proto::model::template::TaskValues;
use skep_proto::model::{
    DataMount, MountKind, MovePhase, Node, NodeId, NodeState, Service, Slot, Task, TaskId, TaskSpec, VolumeMove,
};

use super::state::State;

/// A slot that mounts named volumes on a node.
#[derive(Debug)]
pub struct VolumeUser<'a> {
    /// The service or job.
    pub service: &'a Service,
    /// The slot.
    pub slot: Slot,
    /// Names of the volumes.
    pub volumes: BTreeSet<String>,
    spec: &'a TaskSpec,
}

impl<'a> VolumeUser<'a> {
    /// Returns a slot as a user, if it would mount a volume on this node.
    pub fn new(service: &'a Service, slot: Slot, spec: &'a TaskSpec, node: &Node) -> Option<Self> {
        let mut user = Self { service, slot, volumes: BTreeSet::new(), spec };
        user.volumes = user.volumes_on(node);
        Some(user).filter(|user| !user.volumes.is_empty())
    }

    /// Returns the names of the volumes that the slot would mount on a node.
    #[must_use]
    pub fn volumes_on(&self, node: &Node) -> BTreeSet<String> {
        let volumes = self.spec.container.mounts.iter().filter(|mount| matches!(mount.kind, MountKind::Volume(_)));
        volumes.filter_map(|mount| self.expand(&mount.source, node)).filter(|name| !name.is_empty()).collect()
    }

    /// Returns the volumes and paths that can hold data of the slot, with their names on a node.
    pub fn data_mounts<'s>(&'s self, node: &'s Node) -> impl Iterator<Item = DataMount> + 's {
        self.spec
            .data_mounts()
            .filter_map(|mount| Some(DataMount { source: self.expand(&mount.source, node)?, ..mount }))
    }

    /// Expands a template. A name with the id of a task matches no volume, because no later task can
    /// use that volume.
    fn expand(&self, template: &str, node: &Node) -> Option<String> {
        let values = TaskValues {
            service: self.service.id,
            service_name: self.service.spec.name.as_str(),
            service_labels: &self.service.spec.labels,
            node: node.id,
            hostname: &node.description.hostname,
            architecture: &node.description.platform.architecture,
            task: TaskId::new(0),
            slot: if let Slot::Replica(number) = self.slot { number } else { 0 },
        };
        values.expand(template).ok()
    }

    /// Returns whether the slot mounts a volume of the move.
    #[must_use]
    pub fn uses(&self, it: &VolumeMove) -> bool {
        it.volumes.iter().any(|name| self.volumes.contains(name))
    }
}

impl State {
    /// Returns the moves in which a node or the leader still has work to do.
    pub fn volume_moves(&self) -> impl Iterator<Item = &VolumeMove> {
        let targets = self.move_targets.iter().filter_map(|id| self.node(*id));
        targets.flat_map(|node| &node.status.volume_moves).filter(|it| !it.is_settled())
    }

    /// Describes the volumes that a task mounts on a node. Returns `None` if it mounts none.
    #[must_use]
    pub fn volume_user(&self, task: &Task, node: &Node) -> Option<VolumeUser<'_>> {
        let service = self.service(task.service)?;
        VolumeUser::new(service, task.slot, &service.revision_of(task)?.task, node)
    }

    /// Returns the tasks on the source that may still use the volumes of a move.
    #[must_use]
    pub fn tasks_of_move(&self, it: &VolumeMove) -> Vec<&Task> {
        let Some(source) = self.node(it.source) else { return Vec::new() };
        let uses = |task: &Task| self.volume_user(task, source).is_some_and(|user| user.uses(it));
        self.tasks_on(it.source).filter(|task| task.holds_resources() && uses(task)).collect()
    }

    /// Returns whether a task must wait for the end of a move or a restore. `node` is the node of the task, if it
    /// is known. Other nodes than those of the move have their own volumes of the same name.
    #[must_use]
    pub fn waits_for_move(&self, task: &Task, node: Option<NodeId>) -> bool {
        if self.waits_for_restore(task, node) {
            return true;
        }
        // A source that is down cannot confirm a failure. The usual rules for its data then apply.
        let is_down = |id| self.node(id).is_none_or(|node| node.status.state == NodeState::Down);
        let holds = |it: &&VolumeMove| it.holds_users() && !(it.phase == MovePhase::Failed && is_down(it.source));
        self.volume_moves().filter(holds).any(|it| {
            let user = self.node(it.target).and_then(|target| self.volume_user(task, target));
            node.is_none_or(|node| node == it.source || node == it.target) && user.is_some_and(|user| user.uses(it))
        })
    }
}
