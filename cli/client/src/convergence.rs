//! Interprets the progress of a service. Decides what to display, and describes a wait that has
//! timed out. This file does no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_proto::model::UpdateConfig;
use skep_proto::pb;
use skep_proto::verdict::service::reasons;
use skep_proto::verdict::stack::pending_route;

use super::format::progress::{Overall, ProgressSnapshot, SlotLine, SlotState, WaitPhase, node_label, slot_label};
use super::json::id_text;
use super::json::task::state_word;
use super::{outcome, service};

/// Maximum number of slots in a progress snapshot. For a larger service, the display shows only
/// totals.
const SLOTS_MAX: u32 = 64;

/// The service version for which a command waits.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ConvergenceTarget {
    /// Id of the service.
    pub(crate) id: String,
    /// Name of the service.
    pub(crate) name: String,
    /// The spec version that this command created. The command waits until this version or a newer
    /// one has converged.
    spec_version: u64,
    global: bool,
    /// How long a new task must run before it counts as updated.
    pub(crate) monitor: Duration,
}

impl ConvergenceTarget {
    /// Creates a target for the current version of `service`.
    pub(crate) fn new(service: &pb::Service) -> Self {
        let spec = service.spec.as_ref();
        let global = spec.is_some_and(|spec| {
            matches!(spec.mode, Some(pb::service_spec::Mode::Global(_) | pb::service_spec::Mode::GlobalJob(_)))
        });
        let name = service::name(service).to_owned();
        let is_rollback = service.update_status.as_ref().is_some_and(|status| status.rollback.is_some());
        let update = spec
            .and_then(|spec| if is_rollback { spec.rollback } else { spec.update })
            .map(|update| UpdateConfig::try_from(update).unwrap_or_default());
        let monitor = update.unwrap_or_default().monitor;
        Self { id: service::id(service), name, spec_version: service.spec_version, global, monitor }
    }

    /// Returns whether the command can stop waiting. It can stop if the service has converged to at
    /// least the target version, or if the service was removed.
    pub(crate) fn is_met(&self, progress: &pb::ServiceProgress) -> bool {
        progress.converged && (progress.removed || progress.spec_version >= self.spec_version)
    }
}

/// Returns the current phase of the wait.
pub(crate) fn phase(progress: &pb::ServiceProgress, target: &ConvergenceTarget) -> WaitPhase {
    let is_current = progress.spec_version >= target.spec_version;
    match target.monitor.checked_sub(Duration::from_secs(1)) {
        _ if progress.removed => WaitPhase::Working,
        _ if outcome::is_undone(progress, target.spec_version) => {
            WaitPhase::RollingBack(outcome::rollback_reason(progress, &target.name))
        }
        _ if target.is_met(progress) => WaitPhase::Converged(target.id.clone()),
        _ if is_current && progress.failure.is_some() => WaitPhase::TaskFailed,
        Some(left) if all_run(progress, target) => WaitPhase::Verifying(left),
        _ => WaitPhase::Working,
    }
}

/// Returns whether all old tasks have stopped and every replica slot has a running or completed
/// task of the target version. Does not check how long the new tasks have been running.
pub(crate) fn all_run(progress: &pb::ServiceProgress, target: &ConvergenceTarget) -> bool {
    let served = progress.running + progress.done;
    progress.spec_version >= target.spec_version && served == progress.desired && progress.leftover == 0
}

/// Returns a warning if the update order is `start-first`, but an old task had to stop before its
/// replacement could start.
pub(crate) fn warning(progress: &pb::ServiceProgress, target: &ConvergenceTarget) -> Option<String> {
    let name = &target.name;
    progress.stopped_first.then(|| {
        format!(
            "WARNING: service {name} was updated stop-first, because the new task could not start beside the old one: \
             both need the same port or resources, the limit of replicas per node is reached, or it must leave a \
             local volume"
        )
    })
}

/// Returns a warning if some tasks run, and all others wait for their data.
pub(crate) fn data_warning(progress: &pb::ServiceProgress, target: &ConvergenceTarget) -> Option<String> {
    let waiting = progress.slots.iter().filter(|slot| slot.data_wait.is_some()).count();
    let missing = progress.desired.saturating_sub(progress.running + progress.done);
    (waiting > 0 && progress.running > 0 && u32::try_from(waiting) == Ok(missing)).then(|| {
        format!(
            "WARNING: {missing} of the tasks of service {} still wait: {}",
            target.name,
            reasons(progress).join("; ")
        )
    })
}

/// Returns the progress in the form that the display needs.
pub(crate) fn snapshot(
    progress: &pb::ServiceProgress,
    target: &ConvergenceTarget,
    phase: WaitPhase,
) -> ProgressSnapshot {
    let total = u64::from(progress.desired);
    let tasks = Overall::Tasks { running: u64::from(progress.running).min(total), total };
    if target.global {
        let waiting = progress.slots.is_empty() && !progress.converged;
        let mut slots: Vec<&pb::SlotProgress> = progress.slots.iter().collect();
        slots.sort_by(|a, b| a.node.cmp(&b.node));
        let slots =
            slots.into_iter().map(|slot| SlotLine { label: node_label(&id_text(&slot.node)), state: state(slot) });
        return ProgressSnapshot {
            overall: if waiting { Overall::WaitingForTasks } else { tasks },
            slots: slots.collect(),
            phase,
        };
    }
    let shown = progress.desired.min(SLOTS_MAX);
    let lines = slots_by_line(progress, shown);
    let slot = |number: u32| SlotLine {
        label: slot_label(number.into(), total),
        state: lines.get(&number).map_or(SlotState::Empty, |slot| state(slot)),
    };
    ProgressSnapshot { overall: tasks, slots: (1..=shown).map(slot).collect(), phase }
}

/// Assigns each replica slot to a line of the progress display. Slot N normally gets line N. After
/// a scale-down, a slot number can be greater than the number of lines. Such a slot gets an unused
/// line.
fn slots_by_line(progress: &pb::ServiceProgress, shown: u32) -> BTreeMap<u32, &pb::SlotProgress> {
    let (own, beyond): (Vec<_>, Vec<_>) = progress.slots.iter().partition(|slot| slot.slot <= shown);
    let mut lines: BTreeMap<u32, &pb::SlotProgress> = own.into_iter().map(|slot| (slot.slot, slot)).collect();
    let free: Vec<u32> = (1..=shown).filter(|line| !lines.contains_key(line)).collect();
    lines.extend(free.into_iter().zip(beyond));
    lines
}

fn state(slot: &pb::SlotProgress) -> SlotState {
    let runs = slot.state == i32::from(pb::TaskState::Running);
    match slot.error.as_str() {
        "" => SlotState::State(state_word(slot.state).to_owned()),
        _ if runs => SlotState::State(state_word(slot.state).to_owned()),
        error => SlotState::Error(error.to_owned()),
    }
}

/// Returns a one-sentence error message for a service that has not converged in time.
pub(crate) fn timeout_message(name: &str, waited: &str, progress: Option<&pb::ServiceProgress>) -> String {
    let begin = format!("failed to bring service {name} to its desired state within {waited}");
    let more = format!("skep continues in the background: see `skep service ps {name}`");
    let Some(progress) = progress else {
        return format!("{begin}: the managers did not report its progress; {more}");
    };
    // During an update, only the tasks with the new spec are counted.
    let which = if progress.update() == pb::UpdateState::Updating && progress.leftover > 0 { "new " } else { "" };
    let mut parts = vec![format!("{} of {} {which}tasks are running", progress.running, progress.desired)];
    if let Some(rollback) = progress.rollback.as_ref().filter(|_| progress.rollback_cause.is_some()) {
        let why = outcome::rollback_reason(progress, name);
        parts.insert(0, format!("it is being rolled back to version {}, because {why}", rollback.to));
    }
    if progress.leftover > 0 {
        parts.push(not_stopped("old task", progress.leftover));
    }
    parts.extend(reasons(progress));
    parts.extend(pending_route(progress));
    format!("{begin}: {}; {more}", parts.join("; "))
}

/// Returns a one-sentence error message for a removed service whose tasks did not stop in time.
pub(crate) fn removal_timeout_message(name: &str, waited: &str, progress: &pb::ServiceProgress) -> String {
    format!(
        "failed to stop the tasks of service {name} within {waited}: {}; skep continues in the background",
        not_stopped("task", progress.leftover)
    )
}

fn not_stopped(what: &str, count: u32) -> String {
    match count {
        1 => format!("1 {what} has not stopped yet"),
        _ => format!("{count} {what}s have not stopped yet"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::progress::lines;

    fn target(spec_version: u64, global: bool) -> ConvergenceTarget {
        ConvergenceTarget {
            id: "abc".into(),
            name: "web".into(),
            spec_version,
            global,
            monitor: Duration::from_secs(5),
        }
    }

    /// Returns why the wait for this version of the service has failed.
    fn failure(progress: &pb::ServiceProgress, spec_version: u64) -> Option<String> {
        let spec = Some(pb::ServiceSpec { name: "web".into(), ..Default::default() });
        let asked = pb::Service { spec, spec_version, ..Default::default() };
        outcome::is_done(progress, &asked).err().map(|error| error.to_string())
    }

    fn slot(slot: u32, state: pb::TaskState, error: &str) -> pb::SlotProgress {
        pb::SlotProgress { slot, state: state.into(), error: error.into(), ..Default::default() }
    }

    fn progress() -> pb::ServiceProgress {
        let slots = vec![
            slot(3, pb::TaskState::Pending, "no suitable node (1 node: memory)"),
            slot(1, pb::TaskState::Running, ""),
            slot(4, pb::TaskState::Pending, "no suitable node (1 node: memory)"),
        ];
        pb::ServiceProgress { desired: 4, running: 1, slots, spec_version: 2, ..Default::default() }
    }

    #[test]
    fn command_waits_for_the_requested_service_version() {
        let converged = pb::ServiceProgress { converged: true, spec_version: 2, ..Default::default() };
        assert!(target(2, false).is_met(&converged) && target(1, false).is_met(&converged));
        assert!(!target(3, false).is_met(&converged));
        assert!(!target(2, false).is_met(&progress()));
        let removed = pb::ServiceProgress { converged: true, removed: true, ..Default::default() };
        assert!(target(3, false).is_met(&removed));
    }

    #[test]
    fn permanently_failed_tasks_prevent_convergence() {
        let given_up = pb::ServiceProgress { ended: 3, ..progress() };
        assert!(
            failure(&given_up, 2)
                .unwrap()
                .starts_with("bring service web to its desired state: 1 of 4 tasks are running; slot 3 and 1 more: no")
        );
        let beginning = pb::ServiceProgress { ended: 2, ..progress() };
        let all_done = pb::ServiceProgress { done: 3, ..given_up.clone() };
        let others = [progress(), beginning, all_done, pb::ServiceProgress { converged: true, ..given_up.clone() }];
        assert!(!others.iter().any(|progress| failure(progress, 2).is_some()));
        assert_eq!(failure(&given_up, 3), None, "the progress is of an older version");
    }

    #[test]
    fn command_waits_until_the_monitor_time_has_passed() {
        let watched = pb::ServiceProgress { desired: 4, running: 4, spec_version: 2, ..Default::default() };
        assert_eq!(phase(&watched, &target(2, false)), WaitPhase::Verifying(Duration::from_secs(4)));
        assert_eq!(phase(&watched, &target(3, false)), WaitPhase::Working, "the progress is of an older version");
        assert_eq!(phase(&progress(), &target(2, false)), WaitPhase::Working);
        let converged = pb::ServiceProgress { converged: true, ..watched };
        assert_eq!(phase(&converged, &target(2, false)), WaitPhase::Converged("abc".into()));
    }

    #[test]
    fn failure_message_explains_why_the_task_failed() {
        let mut failed = progress();
        assert_eq!(failure(&failed, 2), None);
        let task = slot(3, pb::TaskState::Failed, "it ended after 1.0s: task: non-zero exit (1)");
        failed.failure = Some(pb::SlotProgress { node_name: "n1".into(), ..task });
        assert_eq!(failure(&failed, 3), None, "the progress is of an older version");
        let message = failure(&failed, 2).unwrap_or_default();
        let start = "start service web: task web.3 on node n1 did not keep running: it ended after 1.0s: task: non-zero exit (1); ";
        assert!(message.starts_with(start) && message.contains("skep service logs web"), "{message}");
        failed.update = pb::UpdateState::Paused.into();
        let message = failure(&failed, 2).unwrap_or_default();
        assert!(message.starts_with("update service web: ") && message.contains("the update is paused"), "{message}");
    }

    #[test]
    fn progress_lines_are_sorted_by_slot_number() {
        let drawn = lines(&snapshot(&progress(), &target(2, false), WaitPhase::Working));
        assert_eq!(drawn[0], "overall progress: 1 out of 4 tasks");
        assert!(drawn[1].starts_with("1/4: running"), "{drawn:?}");
        assert_eq!(
            &drawn[2..],
            ["2/4:", "3/4: no suitable node (1 node: memory)", "4/4: no suitable node (1 node: memory)"]
        );
    }

    #[test]
    fn progress_display_handles_gaps_in_slot_numbers() {
        let slots = [4, 2].map(|number| slot(number, pb::TaskState::Running, "")).to_vec();
        let progress = pb::ServiceProgress { desired: 2, running: 2, slots, ..Default::default() };
        let drawn = lines(&snapshot(&progress, &target(0, false), WaitPhase::Working));
        assert!(drawn[1].starts_with("1/2: running") && drawn[2].starts_with("2/2: running"), "{drawn:?}");
    }

    #[test]
    fn timeout_message_tells_how_many_tasks_have_not_stopped() {
        let one = pb::ServiceProgress { leftover: 1, ..Default::default() };
        assert!(removal_timeout_message("web", "3s", &one).contains("1 task has not stopped yet"));
        let two = pb::ServiceProgress { leftover: 2, ..Default::default() };
        assert!(timeout_message("web", "3s", Some(&two)).contains("2 old tasks have not stopped yet"));
    }

    #[test]
    fn global_service_has_one_progress_line_per_node() {
        let mut progress = pb::ServiceProgress { desired: 1, ..Default::default() };
        let drawn = lines(&snapshot(&progress, &target(0, true), WaitPhase::Working));
        assert_eq!(drawn, ["overall progress: waiting for new tasks"]);
        progress.slots = vec![pb::SlotProgress { node: vec![0; 16], ..slot(0, pb::TaskState::Preparing, "") }];
        let drawn = lines(&snapshot(&progress, &target(0, true), WaitPhase::Working));
        assert!(drawn[1].starts_with("000000000000: preparing"), "{drawn:?}");
    }

    #[test]
    fn service_without_tasks_converges() {
        let progress = pb::ServiceProgress { converged: true, ..Default::default() };
        let drawn = lines(&snapshot(&progress, &target(0, false), WaitPhase::Converged("abc".into())));
        assert_eq!(drawn, ["overall progress: 0 out of 0 tasks", "verify: Service abc converged"]);
    }

    #[test]
    fn timeout_message_says_why_tasks_do_not_run() {
        let text = timeout_message("web", "30s", Some(&progress()));
        let expected = "failed to bring service web to its desired state within 30s: 1 of 4 tasks are running; slot 3 and 1 more: \
                      no suitable node (1 node: memory); skep continues in the background: see `skep service ps web`";
        assert_eq!(text, expected);
        let rollback = Some(pb::Rollback { from: 2, to: 1, cause: None });
        let rollback_cause = Some(pb::SlotProgress { slot: 1, error: "exit code 1".into(), ..Default::default() });
        let text = timeout_message("web", "30s", Some(&pb::ServiceProgress { rollback, rollback_cause, ..progress() }));
        assert!(
            text.contains("rolled back to version 1, because task web.1 did not keep running: exit code 1"),
            "{text}"
        );
        assert!(timeout_message("web", "30s", None).contains("did not report"));
    }

    #[test]
    fn old_error_of_a_running_task_is_not_shown() {
        let slots = vec![slot(1, pb::TaskState::Running, "once failed")];
        let progress = pb::ServiceProgress { desired: 1, running: 1, slots, ..Default::default() };
        assert!(lines(&snapshot(&progress, &target(0, false), WaitPhase::Working))[1].starts_with("1/1: running"));
    }
}
