//! Tests of the orchestrator's plans in a small cluster. The tests apply plans until the
//! orchestrator plans no more changes.

mod away;
mod backoff;
mod data;
mod drain;
mod ending;
mod failure;
mod global;
mod job;
mod kept_volumes;
mod monitor;
mod node;
mod places;
mod priority;
mod property;
mod rebalance;
mod replicated;
mod restart;
mod rollback;
mod single;
mod update;
mod volumes;
mod writers;

use skep_proto::model::{DesiredState, ServiceId, ServiceSpec, Slot, Task, TaskState};

use super::plan::{TaskPlan, plan};
use super::reaper::plan_nodes;
use crate::fixture::World;

/// Maximum number of plans in a row. A test fails if the orchestrator still plans changes after
/// that.
const PLANS_MAX: usize = 200;

impl World {
    /// Plans a service once and applies the plan.
    fn plan_once(&mut self, service: ServiceId) -> TaskPlan {
        let seed = self.seed();
        let plan = plan(&self.state, service, (self.now, self.led_since), seed);
        self.commit(&plan.transactions);
        plan
    }

    /// Plans a service and applies the plans until there is nothing left to do. The scheduler and
    /// the agents do nothing.
    fn plan_all(&mut self, service: ServiceId) -> TaskPlan {
        for _ in 0..PLANS_MAX {
            let plan = self.plan_once(service);
            if plan.transactions.is_empty() {
                return plan;
            }
        }
        panic!("the plans do not come to an end");
    }

    /// Runs the orchestrator, the scheduler and the agents until none of them has anything left to
    /// do. The time does not advance.
    fn settle(&mut self, service: ServiceId) -> TaskPlan {
        for _ in 0..PLANS_MAX {
            let plan = self.plan_all(service);
            if !self.place() && !self.run_agents() {
                return plan;
            }
        }
        panic!("the changes in the cluster do not come to an end");
    }

    /// Creates a cluster with a service, and waits until its tasks run.
    fn up(nodes: u32, spec: ServiceSpec) -> (Self, ServiceId) {
        let mut world = Self::new(nodes);
        let service = world.create(spec);
        world.settle(service);
        world.wait(std::time::Duration::from_secs(1));
        (world, service)
    }

    /// Creates a cluster at the newest feature level. The cluster has one service, whose update is
    /// completed.
    fn up_at_newest_level(nodes: u32, spec: ServiceSpec) -> (Self, ServiceId) {
        let mut world = Self::new(nodes);
        world.create_cluster(5);
        let service = world.create(spec);
        world.settle(service);
        world.wait(std::time::Duration::from_secs(60));
        world.settle(service);
        (world, service)
    }

    fn head(&self, service: ServiceId, slot: u32) -> &Task {
        let wanted = self.state.slot(service, Slot::Replica(slot)).filter(|task| task.desired.is_live());
        wanted.last().unwrap()
    }

    fn slot_states(&self, service: ServiceId, slot: u32) -> Vec<(DesiredState, TaskState)> {
        self.state.slot(service, Slot::Replica(slot)).map(|task| (task.desired, task.status.state)).collect()
    }

    fn orphan(&mut self) {
        let seed = self.seed();
        let plan = plan_nodes(&self.state, self.now, seed);
        self.commit(&plan.transactions);
    }
}
