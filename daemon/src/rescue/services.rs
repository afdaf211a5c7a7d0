//! Waits until the services of a restored swarm run.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_manager::sleep::StackWaking;
use skep_manager::store::{State, Store};
use skep_proto::model::stack::stack_of;
use skep_proto::pb::control_client::ControlClient;
use skep_proto::pb::{self, TaskState};
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::{POLL_EVERY, RestoreEvents};
use crate::registry::ClusterRegistry;

/// The same tasks must run for this long. A restore creates no spec version that the leader would monitor.
const STABLE_TIME: Duration = Duration::from_secs(5);

/// The wait ends early if a task has had no node for this long, because that needs a user.
const STUCK_TIME: Duration = Duration::from_secs(20);

/// How far a service has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    Runs,
    Starts,
    /// It waits for a migration, or for another service of its stack.
    Held,
    /// It needs a user.
    Stuck,
}

fn serving(progress: &pb::ServiceProgress) -> u32 {
    progress.paused.as_ref().map_or(progress.running + progress.done, |paused| paused.serving)
}

fn standing(progress: &pb::ServiceProgress, is_held: bool) -> Standing {
    if is_held {
        Standing::Held
    } else if serving(progress) >= progress.desired {
        Standing::Runs
    } else if progress.ended > progress.done || progress.slots.iter().any(|it| it.state() == TaskState::Pending) {
        Standing::Stuck
    } else {
        Standing::Starts
    }
}

/// Returns a sentence for each service that does not run after `limit`.
pub(super) async fn wait(
    store: &Store,
    manager: &ClusterRegistry,
    events: &RestoreEvents,
    limit: Duration,
) -> Result<Vec<String>, Status> {
    // Only a start shows that the restored data works.
    let _awake: Vec<_> = stacks_with_data(&store.read()).iter().map(|name| store.use_stack(name)).collect();
    let begun = Instant::now();
    let mut placed_at = begun;
    // For each service that runs: its tasks, and since when they do.
    let mut running = BTreeMap::<String, (Vec<pb::SlotProgress>, Instant)>::new();
    loop {
        let services = awaited(&store.read());
        let mut gaps = Vec::new();
        let mut is_stuck = false;
        let mut before = std::mem::take(&mut running);
        for (name, is_held) in &services {
            let request = pb::WatchServiceRequest { r#ref: name.clone(), until_removed: false };
            let mut watch = ControlClient::new(manager.link.clone()).watch_service(request).await?.into_inner();
            let progress = watch.message().await?.ok_or_else(|| Status::unavailable("the manager is stopping"))?;
            let standing = standing(&progress, *is_held);
            is_stuck |= standing == Standing::Stuck;
            match standing {
                Standing::Runs => {
                    let earlier = before.remove(name).filter(|(slots, _)| *slots == progress.slots);
                    let since = earlier.map_or_else(Instant::now, |(_, since)| since);
                    if since.elapsed() < STABLE_TIME {
                        gaps.push(format!("service {name} has only just started; see `skep service ps {name}`"));
                    }
                    running.insert(name.clone(), (progress.slots, since));
                }
                Standing::Held => gaps.push(format!(
                    "service {name} waits for its migration or another dependency; it starts when they have succeeded"
                )),
                Standing::Starts | Standing::Stuck => gaps.push(format!(
                    "service {name} runs {} of {} tasks; see `skep service ps --no-trunc {name}`",
                    serving(&progress),
                    progress.desired
                )),
            }
        }
        events.step("services", format!("{} of {} run", running.len(), services.len())).await;
        if !is_stuck {
            placed_at = Instant::now();
        }
        if gaps.is_empty() || begun.elapsed() >= limit || placed_at.elapsed() >= STUCK_TIME {
            return Ok(gaps);
        }
        sleep(2 * POLL_EVERY).await;
    }
}

fn stacks_with_data(state: &State) -> BTreeSet<String> {
    let services = state.services().filter(|it| it.spec.task.data_mounts().next().is_some());
    services.filter_map(|it| stack_of(&it.spec.labels)).map(str::to_owned).collect()
}

/// Returns the services and the jobs for which they wait, and whether each is held by its stack.
fn awaited(state: &State) -> Vec<(String, bool)> {
    let waits = state.services().filter_map(|it| state.stack(stack_of(&it.spec.labels)?)?.1.dependencies_of(it.id));
    let needed: BTreeSet<&str> = waits.flatten().map(|it| it.service.as_str()).collect();
    let all = state.services().filter(|it| !it.removing);
    all.filter(|it| !it.spec.mode.is_job() || needed.contains(it.spec.name.as_str()))
        .map(|it| (it.spec.name.to_string(), state.is_held_by_stack(it)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::Standing::{Held, Runs, Starts, Stuck};
    use super::*;

    #[test]
    fn only_an_unplaced_or_failed_task_ends_the_wait_early() {
        // Each service wants two tasks. The numbers are those that run, have ended, and have succeeded.
        for ([running, ended, done], state, is_held, expected) in [
            ([2, 0, 0], TaskState::Running, false, Runs),
            ([1, 1, 1], TaskState::Running, false, Runs),
            ([1, 0, 0], TaskState::Preparing, false, Starts),
            ([1, 0, 0], TaskState::Pending, false, Stuck),
            ([1, 1, 0], TaskState::Failed, false, Stuck),
            ([0, 0, 0], TaskState::Pending, true, Held),
            ([2, 0, 0], TaskState::Running, true, Held),
        ] {
            let slots = vec![pb::SlotProgress { state: state.into(), ..Default::default() }];
            let progress = pb::ServiceProgress { desired: 2, running, ended, done, slots, ..Default::default() };
            assert_eq!(standing(&progress, is_held), expected, "{progress:?}");
        }
    }
}
