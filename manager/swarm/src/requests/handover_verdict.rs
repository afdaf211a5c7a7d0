//! Decides when a move or a restore is done: its data is in place, and its users run again.
//!
//! The update status of a service says nothing here, because a handover creates no spec version.

use std::collections::BTreeSet;
use std::time::Duration;

use skep_proto::model::{DesiredState, Moment, MovePhase, Service, Slot, Task, TaskState};
use skep_proto::pb::{self, HandoverState};

use super::handover::{Handover, HandoverStage, slot_name};
use crate::data::explain::name_of;
use crate::requests::service_progress::slot_reason;
use skep_manager_state::store::{LeaderState, State};

/// Time for which a service may restart, as a new one may. Its database may have moved with it.
const RETRY_TIME_MAX: Duration = Duration::from_secs(90);

/// The state from which the leader judges handovers.
#[derive(Clone, Debug, Copy)]
pub struct HandoverJudge<'a> {
    /// The stored state.
    pub state: &'a State,
    /// The reports that are only in the leader's memory.
    pub leader_state: &'a LeaderState,
    /// The time of the decision.
    pub now: Moment,
}

/// What has become of a slot after a handover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SlotFate {
    Unplaced,
    Starting,
    /// Its task runs, but not yet for the monitor time.
    Monitored,
    Stable,
    /// Its task has failed, and the restart policy starts no other.
    Ended,
}

/// What a slot has to do with a handover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SlotRole {
    /// The handover has stopped it.
    Stopped,
    /// It did not run before, and mounts the data.
    User,
    Bystander,
}

/// Returns for each slot of a service whether it must run. A slot may stay without a node if another one
/// uses the data in its place: the node may have room for only some of the replicas that mount it.
fn awaited(slots: &[(SlotRole, SlotFate)]) -> Vec<bool> {
    let stopped = slots.iter().filter(|(role, _)| *role == SlotRole::Stopped).count();
    let placed = slots.iter().filter(|(role, fate)| *role != SlotRole::Bystander && *fate != SlotFate::Unplaced);
    let is_served = placed.count() >= stopped.max(1);
    slots
        .iter()
        .map(|(role, fate)| *role != SlotRole::Bystander && !(is_served && *fate == SlotFate::Unplaced))
        .collect()
}

fn verdict(state: HandoverState, message: String) -> pb::HandoverVerdict {
    pb::HandoverVerdict { state: state.into(), message, warnings: Vec::new() }
}

impl HandoverJudge<'_> {
    /// Returns the verdict at this moment. `services` are the names of the services that have got the data.
    pub fn judge(self, handover: Handover<'_>, services: &[String]) -> pb::HandoverVerdict {
        let since = match handover.stage() {
            HandoverStage::Installed(since) => since,
            HandoverStage::Failed(error) => return verdict(HandoverState::Failed, self.failure(handover, error)),
            _ => return verdict(HandoverState::Waiting, handover.obstacle(self.state).unwrap_or_default()),
        };
        let stopped = handover.stopped_slots().iter().filter_map(|name| Some(name.rsplit_once('.')?.0));
        let names: BTreeSet<&str> = stopped.chain(services.iter().map(String::as_str)).collect();
        let mut all = verdict(HandoverState::Done, String::new());
        for service in names.into_iter().filter_map(|name| self.state.service_by_name(name)) {
            if service.removing || service.spec.mode.is_job() || self.state.is_asleep(service) {
                continue;
            }
            let own = self.judge_service(handover, service, since);
            match own.state() {
                HandoverState::Failed => return own,
                HandoverState::Done if all.state() == HandoverState::Done => all.warnings.extend(own.warnings),
                HandoverState::Done => {}
                _ => all = own,
            }
        }
        all
    }

    fn failure(self, handover: Handover<'_>, error: &str) -> String {
        let subject = handover.subject();
        let Handover::Move(it) = handover else { return format!("restore {subject}: {error}") };
        let source = name_of(self.state, it.source);
        let outcome = match it.phase {
            MovePhase::Failed => format!("the data stays on {source}"),
            _ => format!("mount its disk, or get the old copy back with `skep volume restore --node {source}`"),
        };
        format!("move {subject} to {}: {error}; {outcome}", name_of(self.state, it.target))
    }

    fn judge_service(self, handover: Handover<'_>, service: &Service, since: Moment) -> pb::HandoverVerdict {
        let mut tasks = Vec::new();
        let mut slots = Vec::new();
        for (slot, all) in self.state.slots(service.id) {
            let Some(task) = all.iter().rev().find(|it| it.desired.is_live()).or(all.last()).copied() else { continue };
            let Some(fate) = self.fate(service, task) else { continue };
            let is_recent = task.desired.is_live() || (fate == SlotFate::Ended && task.status.applied_at >= since);
            let role = if handover.stopped_slots().contains(&slot_name(service, slot)) {
                SlotRole::Stopped
            } else if is_recent && handover.is_used_by(self.state, task) {
                SlotRole::User
            } else {
                SlotRole::Bystander
            };
            tasks.push(task);
            slots.push((role, fate));
        }
        let name = &service.spec.name;
        let event = handover.event();
        let is_late = self.now.since(since) > RETRY_TIME_MAX;
        let mut found = verdict(HandoverState::Done, String::new());
        // A restore replaces the files, so it does not matter what the program has saved.
        if let Handover::Move(_) = handover {
            let stopped = tasks.iter().zip(&slots).filter(|(_, (role, _))| *role == SlotRole::Stopped);
            let mut former = stopped.filter_map(|(task, _)| self.state.task(task.replaces?));
            let killed = former.find(|it| it.status.is_killed_at_stop());
            found.warnings.extend(killed.map(|it| format!("{} was {}", slot_name(service, it.slot), it.status.error)));
        }
        for ((task, (role, fate)), is_awaited) in tasks.into_iter().zip(&slots).zip(awaited(&slots)) {
            let why = || slot_reason(self.state, self.leader_state, service, task);
            let has_failed =
                || *fate == SlotFate::Ended || (is_late && *fate != SlotFate::Monitored && !why().is_empty());
            if is_awaited && *fate != SlotFate::Stable {
                if has_failed() {
                    let advice = format!("the {event} is complete, see `skep service logs {name}`");
                    let message = format!("start service {name} after the {event}: {}; {advice}", why());
                    return verdict(HandoverState::Failed, message);
                }
                found.set_state(HandoverState::Waiting);
            } else if *fate == SlotFate::Unplaced {
                let like = if *role == SlotRole::Stopped { "like another replica" } else { "as" };
                let slot = slot_name(service, task.slot);
                found.warnings.push(format!("{slot} does not run, {like} before the {event}: {}", why()));
            }
        }
        found
    }

    /// Returns the fate of a slot with this newest task, or `None` if its service does not want it any more.
    fn fate(self, service: &Service, task: &Task) -> Option<SlotFate> {
        let node = task.node.and_then(|id| self.state.node(id));
        let has_left = matches!(task.slot, Slot::Node(_)) && !node.is_some_and(|it| it.accepts_tasks());
        if task.desired == DesiredState::Remove || has_left {
            return None;
        }
        Some(match (task.desired.is_live(), task.status.state) {
            (true, TaskState::Running) if node.is_some_and(|it| it.has_contact()) => {
                // A start in the future comes from a leader with a fast clock.
                let start = task.status.running_since.unwrap_or(task.status.applied_at);
                let time = Duration::from_millis(self.now.0.abs_diff(start.0));
                if time >= service.spec.update.monitor { SlotFate::Stable } else { SlotFate::Monitored }
            }
            (true, state) if state < TaskState::Assigned => SlotFate::Unplaced,
            (false, TaskState::Complete) => SlotFate::Stable,
            (false, state) if state.has_ended_by_itself() => SlotFate::Ended,
            _ => SlotFate::Starting,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::SlotFate::{Stable, Starting, Unplaced};
    use super::SlotRole::{Bystander, Stopped, User};
    use super::*;

    #[test]
    fn slot_may_wait_only_if_another_one_uses_the_data_in_its_place() {
        let table = [
            ("another replica waits for other data", vec![(Stopped, Stable), (Bystander, Unplaced)], vec![true, false]),
            ("another replica waits as before", vec![(Stopped, Starting), (User, Unplaced)], vec![true, false]),
            ("the wait may be for this data", vec![(Bystander, Stable), (User, Unplaced)], vec![false, true]),
            ("the wait has ended", vec![(User, Starting)], vec![true]),
            ("the handover has caused the wait", vec![(Stopped, Stable), (Stopped, Unplaced)], vec![true, true]),
            ("two replicas have changed places", vec![(User, Stable), (Stopped, Unplaced)], vec![true, false]),
            (
                "a replica with other data has the place",
                vec![(Bystander, Stable), (Stopped, Unplaced)],
                vec![false, true],
            ),
            ("more replicas wait", vec![(User, Stable), (Stopped, Unplaced), (Stopped, Unplaced)], vec![true; 3]),
        ];
        for (name, slots, expected) in table {
            assert_eq!(awaited(&slots), expected, "{name}");
        }
    }
}
