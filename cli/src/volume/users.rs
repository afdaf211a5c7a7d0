//! Waits until the services of a moved or restored volume work again.

use std::time::Duration;

use anyhow::bail;
use skep_proto::pb;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use crate::connect::Daemon;
use crate::convergence::ConvergenceTarget;
use crate::service;
use crate::wait::{WatchError, retry_after_delay, watch_once};

/// How often the command asks for the state of a service.
const POLL_EVERY: Duration = Duration::from_millis(200);

/// Time for which a service may restart, as a new one may. Its database may have moved with it.
const RETRY_TIME_MAX: Duration = Duration::from_secs(90);

/// Waits until all tasks of a service have run for its monitor time. A move creates no spec version,
/// so the state of the service's last update says nothing about these tasks.
///
/// # Errors
/// If a task still fails after [`RETRY_TIME_MAX`], or if the daemon stops answering.
pub(super) async fn wait_until_stable(daemon: &Daemon, name: &str, event: &str) -> anyhow::Result<()> {
    let service = match service::get(daemon, name).await {
        Err(error) if error.downcast_ref::<Status>().is_some_and(|status| status.code() == Code::NotFound) => {
            return Ok(());
        }
        service => service?,
    };
    if service::job::wait::is_job(&service) {
        return Ok(());
    }
    let (target, begun) = (ConvergenceTarget::new(&service), Instant::now());
    let (mut running_since, mut ended_before) = (None, None);
    loop {
        let progress = progress(daemon, &target.id).await?;
        let ended_before = *ended_before.get_or_insert(progress.ended - progress.done);
        let is_fine =
            |slot: &&pb::SlotProgress| matches!(slot.state(), pb::TaskState::Running | pb::TaskState::Complete);
        let others: Vec<&pb::SlotProgress> = progress.slots.iter().filter(|slot| !is_fine(slot)).collect();
        if others.len() <= usize::try_from(ended_before)? {
            if running_since.get_or_insert_with(Instant::now).elapsed() >= target.monitor {
                return Ok(());
            }
        } else {
            running_since = None;
            let is_over = progress.ended - progress.done > ended_before || begun.elapsed() > RETRY_TIME_MAX;
            if let Some(slot) = others.iter().find(|slot| is_over && !slot.error.is_empty()) {
                let why = slot.error.replace(char::is_control, " ");
                bail!(
                    "start service {name} after the {event}: {why}; the {event} is complete, see `skep service logs {name}`"
                );
            }
        }
        sleep(POLL_EVERY).await;
    }
}

async fn progress(daemon: &Daemon, id: &str) -> anyhow::Result<pb::ServiceProgress> {
    let (mut tries, mut found) = (0, None);
    loop {
        let mut take = |progress| Ok(found.replace(progress).is_none());
        let status = match watch_once(daemon, id, false, &mut take).await {
            Ok(_) => Status::unavailable("the daemon ended the watch of the service"),
            Err(WatchError::Daemon(status)) => status,
            Err(WatchError::Local(error)) => return Err(error),
        };
        match found.take() {
            Some(progress) => return Ok(progress),
            None => retry_after_delay(&mut tries, status).await?,
        }
    }
}
