//! Tests of the orchestrator's loop with a real store.

use crate::fixture::replicated;
use crate::fixture::run::{RunningLoop, SERVICE};
use crate::orchestrator::run;
use crate::store::Change;

#[tokio::test]
async fn orchestrator_loop_manages_the_tasks_of_a_service() {
    let running = RunningLoop::start(1, replicated(10_000), run).await;
    running.wait_for("made", |store| store.read().task_count() == 10_000).await;
    let if_version = running.store.read().service(SERVICE).unwrap().meta.version;
    running.propose(vec![Change::RemoveService { service: SERVICE, if_version }]).await;
    running.wait_for("gone", |store| store.read().service(SERVICE).is_none()).await;
    running.stop().await;
}
