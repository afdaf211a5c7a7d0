//! Waits until the services of a restored swarm run.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_manager::store::Store;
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

/// Returns a sentence for each service that does not run after `limit`.
pub(super) async fn wait(
    store: &Store,
    manager: &ClusterRegistry,
    events: &RestoreEvents,
    limit: Duration,
) -> Result<Vec<String>, Status> {
    let begun = Instant::now();
    let mut placed_at = begun;
    // For each service that runs: its tasks, and since when they do.
    let mut running = BTreeMap::<String, (Vec<pb::SlotProgress>, Instant)>::new();
    loop {
        let names = names(store);
        let mut gaps = Vec::new();
        let mut is_stuck = false;
        for name in &names {
            let request = pb::WatchServiceRequest { r#ref: name.clone(), until_removed: false };
            let mut watch = ControlClient::new(manager.clone()).watch_service(request).await?.into_inner();
            let progress = watch.message().await?.ok_or_else(|| Status::unavailable("the manager is stopping"))?;
            let earlier = running.remove(name).filter(|(slots, _)| *slots == progress.slots);
            let serving = progress.paused.as_ref().map_or(progress.running + progress.done, |paused| paused.serving);
            if serving >= progress.desired {
                let since = earlier.map_or_else(Instant::now, |(_, since)| since);
                if since.elapsed() < STABLE_TIME {
                    gaps.push(format!("service {name} has only just started; see `skep service ps {name}`"));
                }
                running.insert(name.clone(), (progress.slots, since));
            } else {
                is_stuck |=
                    progress.ended > progress.done || progress.slots.iter().any(|it| it.state() == TaskState::Pending);
                gaps.push(format!(
                    "service {name} runs {serving} of {} tasks; see `skep service ps --no-trunc {name}`",
                    progress.desired
                ));
            }
        }
        events.step("services", format!("{} of {} run", running.len(), names.len())).await;
        if !is_stuck {
            placed_at = Instant::now();
        }
        if gaps.is_empty() || begun.elapsed() >= limit || placed_at.elapsed() >= STUCK_TIME {
            return Ok(gaps);
        }
        sleep(2 * POLL_EVERY).await;
    }
}

fn names(store: &Store) -> Vec<String> {
    store
        .read()
        .services()
        .filter(|it| !it.removing && !it.spec.mode.is_job())
        .map(|it| it.spec.name.to_string())
        .collect()
}
