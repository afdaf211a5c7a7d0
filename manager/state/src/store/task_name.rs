//! Finds the task that a user means by a name. Tunnels and logs must agree on it.

use std::sync::Arc;

use skep_proto::model::{DesiredState, Node, Service, Slot, Task, TaskState};

use super::State;

impl State {
    /// Returns the task with this id or full name. `SERVICE.SLOT` and `SERVICE.NODE` mean the newest
    /// running task in that place, or else the newest one that has a container.
    pub fn task_by_name(&self, word: &str) -> Option<&Task> {
        let last = word.rsplit('.').next().unwrap_or(word);
        if let Some(task) = last.parse().ok().and_then(|id| self.task(id)) {
            return Some(task);
        }
        let (name, place) = word.split_once('.')?;
        let service = self.service_by_name(name)?;
        let is_there = |node: &&Arc<Node>| node.description.hostname == place || node.id.to_string() == place;
        let tasks: Vec<&Task> = match place.parse() {
            Ok(number) => self.slot(service.id, Slot::Replica(number)).collect(),
            Err(_) => {
                let on_nodes = self.nodes().filter(is_there).flat_map(|node| self.tasks_on(node.id));
                on_nodes.filter(|task| task.service == service.id).collect()
            }
        };
        let rank = |task: &&Task| {
            let is_started = task.status.state >= TaskState::Running || task.desired == DesiredState::Running;
            (task.status.state == TaskState::Running, is_started, task.meta.created_at)
        };
        let placed = tasks.into_iter().filter(|task| task.node.is_some() && task.status.state >= TaskState::Assigned);
        placed.filter(|task| task.status.state != TaskState::Rejected).max_by_key(rank)
    }

    /// Returns the running task in the lowest slot, or else a task that is not healthy yet.
    pub fn first_running_task(&self, service: &Service) -> Option<&Task> {
        let is_reachable = |task: &&Task| task.node.and_then(|id| self.node(id)).is_some_and(|node| node.has_contact());
        let started =
            self.tasks_of(service.id).filter(|it| it.desired == DesiredState::Running && it.holds_resources());
        started.filter(is_reachable).min_by_key(|task| (task.status.state != TaskState::Running, task.slot))
    }
}
