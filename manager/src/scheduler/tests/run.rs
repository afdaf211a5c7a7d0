//! Tests of the scheduler's loop with a real store.

use skep_proto::model::Slot;

use crate::fixture::run::{RunningLoop, SERVICE};
use crate::fixture::{nodes, pending, replicated};
use crate::scheduler::run;
use crate::store::Change;

#[tokio::test]
async fn scheduler_loop_assigns_waiting_tasks_to_new_nodes() {
    let running = RunningLoop::start(0, replicated(5), run).await;
    let tasks = (1..=5).map(|slot| pending(u128::from(slot), SERVICE, Slot::Replica(slot)));
    running.propose(tasks.map(|task| Change::CreateTask(Box::new(task))).collect()).await;
    running.wait_for("tasks have an explanation", |store| store.leader_state().waiting(SERVICE, 1).is_some()).await;
    running.propose(nodes(2)).await;
    running.wait_for("tasks are placed", |store| store.read().tasks().all(|task| task.node.is_some())).await;
    running.wait_for("the explanation is gone", |store| store.leader_state().waiting(SERVICE, 1).is_none()).await;
    running.stop().await;
}
