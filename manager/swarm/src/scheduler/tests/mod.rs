//! Tests of the placements and of the explanations for waiting tasks.

mod filter;
mod networks;
mod property;
mod rules;
mod spread;

use std::collections::BTreeMap;

use skep_proto::model::{ServiceId, Slot, Task};

use super::plan::{SchedulePlan, plan};
use crate::fixture::{World, node_id, pending};
use skep_manager_state::store::{Change, TaskPlacement};

impl World {
    /// Creates `count` more tasks of a replicated service.
    fn add_tasks(&mut self, service: ServiceId, count: u32) {
        let first = u32::try_from(self.state.slots(service).count()).unwrap() + 1;
        let tasks: Vec<Task> =
            (first..first + count).map(|slot| pending(self.seed.draw(), service, Slot::Replica(slot))).collect();
        self.apply(tasks.into_iter().map(|task| Change::CreateTask(Box::new(task))).collect());
    }

    /// Creates one task of a global service for each node. The nodes have the numbers `1..=nodes`.
    fn add_global_tasks(&mut self, service: ServiceId, nodes: u32) {
        let tasks: Vec<Task> =
            (1..=nodes).map(|node| pending(self.seed.draw(), service, Slot::Node(node_id(node)))).collect();
        self.apply(tasks.into_iter().map(|task| Change::CreateTask(Box::new(task))).collect());
    }

    /// Runs one pass and applies its placements.
    fn schedule(&mut self) -> SchedulePlan {
        let seed = self.seed();
        let plan = plan(&self.state, self.now, seed);
        if let Some(transaction) = SchedulePlan::transaction(plan.placed.clone(), self.now) {
            self.commit(&[transaction]);
        }
        if !plan.preempted.is_empty() {
            self.apply(plan.preempted.clone());
        }
        plan
    }

    /// Assigns all waiting tasks of the service to one node, bypassing the scheduler.
    fn place_all_on(&mut self, service: ServiceId, node: u32) {
        let waiting = self.state.unassigned().filter(|((of, _), _)| *of == service).flat_map(|(_, tasks)| tasks);
        let placed = waiting
            .map(|task| TaskPlacement { task: task.id, if_version: task.meta.version, node: node_id(node) })
            .collect();
        self.apply(vec![Change::Assign(placed)]);
    }

    /// Returns how many live tasks of the service are on each node. The keys are the numbers of the
    /// nodes.
    fn tasks_per_node(&self, service: ServiceId) -> BTreeMap<u32, u32> {
        let mut counts = BTreeMap::new();
        for task in self.state.tasks_of(service).filter(|task| task.is_live()) {
            if let Some(node) = task.node.filter(|_| task.holds_resources()) {
                *counts.entry(u32::try_from(node.bits()).unwrap()).or_default() += 1;
            }
        }
        counts
    }
}
