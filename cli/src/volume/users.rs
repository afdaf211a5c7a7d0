//! Waits until the services of a moved or restored volume work again.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::bail;
use skep_proto::model::ServiceSpec;
use skep_proto::pb;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use crate::connect::Daemon;
use crate::convergence::ConvergenceTarget;
use crate::list::collect;
use crate::output::print_to_stderr;
use crate::service;
use crate::wait::{WatchError, retry_after_delay, watch_once};

/// How often the command asks for the state of a service.
const POLL_EVERY: Duration = Duration::from_millis(200);

/// Time for which a service may restart, as a new one may. Its database may have moved with it.
const RETRY_TIME_MAX: Duration = Duration::from_secs(90);

/// Maximum number of tasks that the command reads before it begins. Tasks that do not run come first.
const LISTED_MAX: u32 = 1_024;

/// A move or a restore whose services the command awaits.
#[derive(Debug)]
pub(super) struct VolumeChange {
    /// The word for the change in messages.
    event: &'static str,
    /// The ids of the tasks that had no node before the change.
    unplaced: BTreeSet<Vec<u8>>,
}

impl VolumeChange {
    /// Notes the tasks that wait already. If the managers do not list them, all tasks are awaited.
    pub(super) async fn begin(daemon: &Daemon, event: &'static str) -> Self {
        let request = pb::ListTasksRequest { only_live: true, limit: LISTED_MAX, ..Default::default() };
        let listed = async { collect(daemon.control().list_tasks(request).await?.into_inner()).await };
        let tasks = listed.await.unwrap_or_default().into_iter().filter_map(|entry| entry.task);
        let unplaced = tasks.filter(|task| task.node_id.is_empty()).filter_map(|task| Some(task.meta?.id)).collect();
        Self { event, unplaced }
    }

    /// Waits until the tasks of a service have run for its monitor time. `node` has got the data. A move
    /// creates no spec version, so the state of the service's last update says nothing about these tasks.
    ///
    /// # Errors
    /// If a task still fails after [`RETRY_TIME_MAX`], or if the daemon stops answering.
    pub(super) async fn wait_until_stable(&self, daemon: &Daemon, name: &str, node: &[u8]) -> anyhow::Result<()> {
        let service = match service::get(daemon, name).await {
            Err(error) if error.downcast_ref::<Status>().is_some_and(|status| status.code() == Code::NotFound) => {
                return Ok(());
            }
            service => service?,
        };
        if service::job::wait::is_job(&service) {
            return Ok(());
        }
        let event = self.event;
        let has_slot_data = ServiceSpec::try_from(service.spec.clone().unwrap_or_default())?.task.has_slot_data();
        let (target, begun) = (ConvergenceTarget::new(&service), Instant::now());
        let (mut running_since, mut ended_before) = (None, None);
        loop {
            let progress = progress(daemon, &target.id).await?;
            let ended_before = *ended_before.get_or_insert(progress.ended - progress.done);
            let (unrelated, awaited) = self.slots_that_do_not_run(&progress.slots, node, has_slot_data);
            if awaited.len() <= usize::try_from(ended_before)? {
                if running_since.get_or_insert_with(Instant::now).elapsed() >= target.monitor {
                    return unrelated.into_iter().try_for_each(|slot| self.warn_of(name, slot));
                }
            } else {
                running_since = None;
                let is_over = progress.ended - progress.done > ended_before || begun.elapsed() > RETRY_TIME_MAX;
                if let Some(slot) = awaited.iter().find(|slot| is_over && !slot.error.is_empty()) {
                    let why = slot.error.replace(char::is_control, " ");
                    bail!(
                        "start service {name} after the {event}: {why}; the {event} is complete, see `skep service logs {name}`"
                    );
                }
            }
            sleep(POLL_EVERY).await;
        }
    }

    /// Returns the slots that wait for something else than this change, and the other slots that do not
    /// run. An earlier wait counts as unrelated only when the data is in use on `node`, because the change
    /// may be the cure for this wait. If `node` has too little room for all replicas, a replica that has
    /// waited can get there first, and another one waits in its place. A replica with data of its own has
    /// no such substitute.
    fn slots_that_do_not_run<'a>(
        &self,
        slots: &'a [pb::SlotProgress],
        node: &[u8],
        has_slot_data: bool,
    ) -> (Vec<&'a pb::SlotProgress>, Vec<&'a pb::SlotProgress>) {
        let is_in_use = slots.iter().any(|slot| slot.node == node);
        let is_fine =
            |slot: &pb::SlotProgress| matches!(slot.state(), pb::TaskState::Running | pb::TaskState::Complete);
        let has_waited = |slot: &pb::SlotProgress| self.unplaced.contains(&slot.task);
        let ended_waits = slots.iter().filter(|slot| has_waited(slot) && slot.node == node).count();
        let new_waits = slots.iter().filter(|slot| !has_waited(slot) && slot.node.is_empty()).count();
        let is_swap = !has_slot_data && new_waits <= ended_waits;
        let others = slots.iter().filter(|slot| !is_fine(slot));
        others.partition(|slot| is_in_use && slot.node.is_empty() && (has_waited(slot) || is_swap))
    }

    fn warn_of(&self, name: &str, slot: &pb::SlotProgress) -> anyhow::Result<()> {
        let why = slot.error.replace(char::is_control, " ");
        let like = if self.unplaced.contains(&slot.task) { "as" } else { "like another replica" };
        print_to_stderr(&format!("WARNING: {name}.{} does not run, {like} before the {}: {why}", slot.slot, self.event))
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

#[cfg(test)]
mod tests {
    use super::pb::TaskState::{Pending, Running, Starting};
    use super::*;

    fn slot((task, node, state): (&str, &str, pb::TaskState)) -> pb::SlotProgress {
        pb::SlotProgress { task: task.into(), node: node.into(), state: state.into(), ..Default::default() }
    }

    #[test]
    fn replica_with_its_own_volume_is_awaited_although_another_has_taken_its_place() {
        let change = VolumeChange { event: "move", unplaced: [b"old".to_vec()].into() };
        let slots = [("old", "target", Running), ("new", "", Pending)].map(slot);
        assert_eq!(change.slots_that_do_not_run(&slots, b"target", true), (vec![], vec![&slots[1]]));
    }

    #[test]
    fn only_an_earlier_wait_beside_a_user_of_the_data_is_not_awaited() {
        let change = VolumeChange { event: "move", unplaced: [b"old".to_vec()].into() };
        let table = [
            ("another replica waits as before", vec![("new", "target", Running), ("old", "", Pending)], (1, 0)),
            ("the user of the data starts", vec![("new", "target", Starting), ("old", "", Pending)], (1, 1)),
            ("the wait may be for this data", vec![("new", "other", Running), ("old", "", Pending)], (0, 1)),
            ("the wait has ended", vec![("old", "target", Starting)], (0, 1)),
            ("the move has caused the wait", vec![("new", "target", Running), ("next", "", Pending)], (0, 1)),
            ("two replicas have changed places", vec![("old", "target", Running), ("new", "", Pending)], (1, 0)),
            ("more replicas wait", vec![("old", "target", Running), ("a", "", Pending), ("b", "", Pending)], (0, 2)),
        ];
        for (name, slots, expected) in table {
            let slots: Vec<_> = slots.into_iter().map(slot).collect();
            let (unrelated, awaited) = change.slots_that_do_not_run(&slots, b"target", false);
            assert_eq!((unrelated.len(), awaited.len()), expected, "{name}");
        }
    }
}
