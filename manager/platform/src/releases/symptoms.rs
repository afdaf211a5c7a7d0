//! Finds the faults of a service that go on although its tasks run, and the release after which they began.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use easy_ext::ext;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{Moment, Service, TaskState};
use skep_proto::pb::{self, StackOrigin, StackState, SymptomKind};

use super::TrafficHistory;
use skep_manager_state::store::{LeaderState, State};

/// Two crashes are a symptom unless more time lies between them.
const CRASH_GAP_MAX: Duration = Duration::from_secs(30 * 60);

/// The symptom lasts for twice the longest time between two crashes, and at least for this time.
const CRASHES_SHOWN_MIN: Duration = Duration::from_secs(300);

/// A release is not named for a fault that begins later.
const SUSPECT_TIME_MAX: Duration = Duration::from_secs(3600);

/// Returns the crashes that follow each other closely up to the last one, if they may go on. `times` are sorted.
fn crash_series(times: &[Moment], now: Moment) -> Option<&[Moment]> {
    let series = times.chunk_by(|one, next| next.since(*one) <= CRASH_GAP_MAX).next_back()?;
    let gap = series.windows(2).map(|pair| pair[1].since(pair[0])).max()?;
    (now < *series.last()? + CRASHES_SHOWN_MIN.max(2 * gap)).then_some(series)
}

/// The faults that the tasks of services show.
#[ext(Symptoms)]
pub impl State {
    /// Returns the symptoms of a service that is no job.
    fn symptoms(
        &self,
        service: &Service,
        (leader, traffic): (&LeaderState, &TrafficHistory),
        now: Moment,
    ) -> Vec<pb::Symptom> {
        let symptom = |kind: SymptomKind, count, began: Moment| {
            let is_changed = |it: &pb::StackRevision| service.history.changed_at >= Some(Moment(it.created_at));
            pb::Symptom {
                kind: kind.into(),
                count,
                undo: self.undo_advice(service, began, is_changed).unwrap_or_default(),
                targets: Vec::new(),
            }
        };
        let mut found = Vec::from_iter(self.crashes(service, now).map(|it| symptom(SymptomKind::Crashes, it.0, it.1)));
        found.extend(leader.load.memory_kills(service.id).map(|it| symptom(SymptomKind::MemoryKills, it.0, it.1)));
        // The libraries of clouds look for a metadata service at each start, and most do well without one.
        let matters = |it: &SocketAddr| !found.is_empty() || !matches!(it.ip(), IpAddr::V4(ip) if ip.is_link_local());
        let targets = leader.load.refused_targets(service.id).into_iter().filter(matters);
        let targets = Vec::from_iter(targets.map(|it| it.to_string()));
        if !targets.is_empty() && service.spec.task.is_confined() {
            found.push(pb::Symptom { kind: SymptomKind::Refused.into(), targets, ..Default::default() });
        }
        if service.spec.routes.iter().any(|route| traffic.trouble(self, service, route, now).is_some()) {
            found.push(pb::Symptom { kind: SymptomKind::FailedRequests.into(), ..Default::default() });
        }
        found
    }

    /// Returns whether the tasks of a service keep crashing, and have begun that at the latest soon after its last change.
    fn crashes_since_change(&self, service: &Service, now: Moment) -> bool {
        let changed_at = service.history.changed_at.unwrap_or(service.meta.created_at);
        !service.spec.mode.is_job()
            && self.crashes(service, now).is_some_and(|(_, began)| began < changed_at + SUSPECT_TIME_MAX)
    }

    /// Names the last release before a fault of a service, with the command that undoes it, if the fault has begun
    /// soon after it. `concerns` says whether a revision can be the cause.
    fn undo_advice(
        &self,
        service: &Service,
        began: Moment,
        concerns: impl Fn(&pb::StackRevision) -> bool,
    ) -> Option<String> {
        let is_suspect = |at: Moment| at <= began && began < at + SUSPECT_TIME_MAX;
        if let Some((object, stack)) = stack_of(&service.spec.labels).and_then(|name| self.stack(name)) {
            let place = stack.revisions.iter().rposition(|it| it.created_at <= began.0 && concerns(it))?;
            let (earlier, later) = stack.revisions.split_at(place);
            let target = earlier.iter().rfind(|it| it.state() == StackState::Completed)?.number;
            let is_in_force =
                later.iter().all(|it| it.origin() == StackOrigin::Deploy && it.state() != StackState::Deploying);
            let (name, number) = (&object.spec.name, later[0].number);
            let rest = if later.len() > 1 { " with the later ones" } else { "" };
            return (is_in_force && is_suspect(Moment(later[0].created_at))).then(|| {
                format!(
                    "this began after revision {number}, which `skep stack rollback --to {target} {name}` undoes{rest}"
                )
            });
        }
        let (name, version) = (&service.spec.name, service.spec_version);
        let is_release = service.previous_spec.as_ref()?.task != service.spec.task && service.rollback().is_none();
        (is_release && is_suspect(service.history.changed_at?))
            .then(|| format!("this began after version {version}, which `skep service rollback {name}` undoes"))
    }
}

#[ext(PrivateSymptoms)]
impl State {
    /// Returns the number of recent crashes of the current tasks, and the time at which the crashes began.
    fn crashes(&self, service: &Service, now: Moment) -> Option<(u64, Moment)> {
        // An orphaned task has only lost its node.
        let has_crashed = |state| matches!(state, TaskState::Failed | TaskState::Rejected);
        let times = |only_current: bool| {
            let failed = self.tasks_of(service.id).filter(|task| has_crashed(task.status.state));
            let wanted = failed.filter(|task| !only_current || service.revision_of(task) == Some(service.current()));
            let mut times = Vec::from_iter(wanted.map(|task| task.status.applied_at));
            times.sort();
            times
        };
        let count = crash_series(&times(true), now)?.len() as u64;
        Some((count, *crash_series(&times(false), now)?.first()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{World, replicated};

    #[test]
    fn crashes_are_a_symptom_while_the_next_one_is_to_be_expected() {
        for (case, seconds, now, expected) in [
            ("one crash", &[0][..], 1, 0),
            ("every 310 s", &[0, 310], 900, 2),
            ("they have ended", &[0, 310], 940, 0),
            ("a quick pair", &[0, 5], 300, 2),
            ("which has ended", &[0, 5], 310, 0),
            ("two replicas", &[0, 5, 600, 605], 1_200, 4),
            ("one each hour", &[0, 3_600], 3_601, 0),
            ("a new series", &[0, 3_600, 3_700], 3_701, 2),
        ] {
            let times = Vec::from_iter(seconds.iter().map(|second| Moment(second * 1_000)));
            assert_eq!(crash_series(&times, Moment(now * 1_000)).map_or(0, <[_]>::len), expected, "{case}");
        }
    }

    #[test]
    fn release_is_named_only_for_a_fault_that_begins_soon_after_it() {
        let mut world = World::new(1);
        world.create_cluster(5);
        let id = world.create(replicated(1));
        let before = world.now;
        world.wait(Duration::from_secs(60));
        world.update(id, |spec| spec.task.container.image = "new".into());
        let times = [before, world.now, world.now + SUSPECT_TIME_MAX];
        assert_eq!(
            times.map(|at| world.state.undo_advice(world.service(id), at, |_| true).is_some()),
            [false, true, false]
        );
    }
}
