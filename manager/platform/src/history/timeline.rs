//! Reads the entries of all diaries: names revisions, pairs beginnings with ends, and folds repeats.

use std::collections::BTreeMap;

use skep_proto::model::history::MINUTE_MS;
use skep_proto::pb::{self, DiaryEntry, DiaryKind, TimelineEvent, TimelineKind};

use super::facts::{DRAIN_PREFIX, MOVE_PREFIX};

/// A failure or a bad minute within this time after the last one continues its event.
const FOLD_MS: u64 = 10 * MINUTE_MS;

/// The entries of all managers, without doubles.
#[derive(Debug, Default)]
pub(super) struct MergedDiary {
    /// All entries, oldest first.
    entries: Vec<DiaryEntry>,
    /// The time and the number of each revision, by the stack's name in lower case.
    revisions: BTreeMap<String, Vec<(u64, u64)>>,
    /// The time of each version that has replaced tasks, by the id of the service.
    versions: BTreeMap<String, BTreeMap<u64, u64>>,
    /// The position of each task's entry.
    tasks: BTreeMap<String, usize>,
}

impl MergedDiary {
    pub(super) fn new(all: Vec<DiaryEntry>) -> Self {
        let mut unique = BTreeMap::<_, DiaryEntry>::new();
        for entry in all {
            // Each manager notes a removal by its own clock, and a move at the step that it has seen.
            let has_own_time = entry.kind() == DiaryKind::Removal || entry.subject.starts_with(MOVE_PREFIX);
            let at = if has_own_time { 0 } else { entry.at };
            let known = unique
                .entry((entry.kind, entry.subject.clone(), at, entry.spec_version, entry.is_end))
                .or_insert_with(|| entry.clone());
            let finished_at =
                [known.finished_at, entry.finished_at].into_iter().filter(|at| *at != 0).min().unwrap_or(0);
            let at = known.at.min(entry.at);
            if entry.index > known.index {
                *known = entry;
            }
            known.finished_at = finished_at;
            known.at = at;
        }
        let mut diary = Self { entries: unique.into_values().collect(), ..Self::default() };
        diary.entries.sort_by_key(|entry| (entry.at, entry.kind, entry.revision, entry.is_end));
        for (place, entry) in diary.entries.iter().enumerate() {
            match entry.kind() {
                DiaryKind::Revision => {
                    diary
                        .revisions
                        .entry(entry.stack.to_ascii_lowercase())
                        .or_default()
                        .push((entry.at, entry.revision));
                }
                DiaryKind::Version => {
                    diary.versions.entry(entry.service_id.clone()).or_default().insert(entry.spec_version, entry.at);
                }
                DiaryKind::RoutedTask => _ = diary.tasks.insert(entry.subject.clone(), place),
                _ => {}
            }
        }
        diary
    }

    fn revisions_of(&self, stack: &str) -> &[(u64, u64)] {
        self.revisions.get(&stack.to_ascii_lowercase()).map_or(&[], Vec::as_slice)
    }

    /// Returns the newest revision of a stack at a time, or 0.
    fn revision_at(&self, stack: &str, at: u64) -> u64 {
        self.revisions_of(stack).iter().rfind(|(begun, _)| *begun <= at).map_or(0, |(_, number)| *number)
    }

    /// Returns the revision that has brought the spec of an entry's task, or 0.
    fn revision_of(&self, entry: &DiaryEntry) -> u64 {
        let version = self.versions.get(&entry.service_id).and_then(|all| all.range(..=entry.spec_version).next_back());
        version.map_or(0, |(_, at)| self.revision_at(&entry.stack, *at))
    }

    /// Returns the revision that has started a task, or 0.
    pub(super) fn revision_of_task(&self, task: &str) -> u64 {
        self.tasks.get(task).map_or(0, |place| self.revision_of(&self.entries[*place]))
    }

    /// Returns the name of the node of a task with routes, or an empty text.
    pub(super) fn node_of_task(&self, task: &str) -> &str {
        self.tasks.get(task).map_or("", |place| &self.entries[*place].node)
    }

    /// Returns the stack of the newest service with this name.
    pub(super) fn stack_of(&self, service: &str) -> Option<&str> {
        self.entries.iter().rfind(|entry| entry.service.eq_ignore_ascii_case(service)).map(|entry| entry.stack.as_str())
    }

    /// Returns whether an entry matches a selector.
    pub(super) fn knows(&self, selector: &pb::HistorySelector) -> bool {
        self.entries.iter().any(|entry| selector.has_service(&entry.stack, &entry.service))
    }

    /// Returns the tasks of a revision. A new stack with the same name counts anew, so the newest one before `until` wins.
    pub(super) fn tasks_of_revision(&self, stack: &str, number: u64, until: u64) -> Option<pb::RevisionTasks> {
        let revisions = self.revisions_of(stack);
        let place = revisions.iter().rposition(|(at, own)| *own == number && (until == 0 || *at <= until))?;
        let since = revisions[place].0;
        let end = revisions.get(place + 1).map_or(u64::MAX, |(at, _)| *at);
        let mut changed = Vec::new();
        for (service_id, versions) in &self.versions {
            let is_own =
                |entry: &DiaryEntry| entry.service_id == *service_id && entry.stack.eq_ignore_ascii_case(stack);
            let Some((first, _)) = versions.iter().find(|(_, at)| (since..end).contains(*at)) else { continue };
            if self.entries.iter().any(is_own) {
                let last =
                    versions.iter().find(|(_, at)| **at >= end).map_or(u64::MAX, |(next, _)| next.saturating_sub(1));
                changed.push(pb::VersionRange { service_id: service_id.clone(), first: *first, last });
            }
        }
        Some(pb::RevisionTasks { since, until: end.saturating_sub(1).max(1), changed })
    }

    /// Returns whether a version is no part of a deploy, so that only its own entry tells of it.
    fn is_outside_deploy(&self, version: &DiaryEntry) -> bool {
        let earlier = &self.entries[..self.entries.partition_point(|entry| entry.at <= version.at)];
        let is_deploy =
            |it: &&DiaryEntry| it.kind() == DiaryKind::Revision && it.stack.eq_ignore_ascii_case(&version.stack);
        version.stack.is_empty()
            || earlier.iter().rfind(is_deploy).is_none_or(|it| (1..version.at).contains(&it.finished_at))
    }

    /// Returns the events of all times, oldest first.
    pub(super) fn events(&self) -> Vec<TimelineEvent> {
        let mut events: Vec<TimelineEvent> = Vec::new();
        // The positions of the events without an end, and of the last event of each failure.
        let mut open = BTreeMap::<(DiaryKind, &str), usize>::new();
        let mut failures = BTreeMap::<_, usize>::new();
        for entry in &self.entries {
            let DiaryEntry { at, stack, service, node, revision, text, .. } = entry.clone();
            let event = |kind: TimelineKind| TimelineEvent {
                at,
                kind: kind.into(),
                stack,
                service,
                node,
                revision,
                text,
                count: 1,
                ..Default::default()
            };
            let mut close = |place: usize| {
                events[place].until = at;
                events[place].is_open = false;
            };
            match entry.kind() {
                DiaryKind::Revision | DiaryKind::Removal => events.push(event(TimelineKind::Release)),
                DiaryKind::Version if self.is_outside_deploy(entry) => events.push(event(TimelineKind::Release)),
                DiaryKind::Failure => {
                    let revision = self.revision_of(entry);
                    let key = (&entry.text, &entry.stack, &entry.node, revision);
                    match failures
                        .get(&key)
                        .map(|place| &mut events[*place])
                        .filter(|it| at <= it.at.max(it.until) + FOLD_MS)
                    {
                        Some(earlier) => {
                            earlier.count += 1;
                            earlier.until = at;
                        }
                        None => {
                            failures.insert(key, events.len());
                            events.push(TimelineEvent { revision, ..event(TimelineKind::Task) });
                        }
                    }
                }
                DiaryKind::Outage if entry.subject.starts_with(DRAIN_PREFIX) => events.push(event(TimelineKind::Node)),
                kind @ (DiaryKind::Outage | DiaryKind::Problem) if entry.is_end => {
                    open.remove(&(kind, entry.subject.as_str())).into_iter().for_each(close);
                }
                // A node that is down has an entry of its own.
                DiaryKind::Problem if entry.subject.strip_prefix("node/").is_some_and(|id| !id.contains('/')) => {}
                kind @ (DiaryKind::Outage | DiaryKind::Problem)
                    if !open.contains_key(&(kind, entry.subject.as_str())) =>
                {
                    open.insert((kind, &entry.subject), events.len());
                    let kind = if kind == DiaryKind::Outage { TimelineKind::Node } else { TimelineKind::Problem };
                    events.push(TimelineEvent { is_open: true, ..event(kind) });
                }
                DiaryKind::OpenProblems => open.retain(|(kind, id), place| {
                    let lasts = *kind != DiaryKind::Problem || entry.open.iter().any(|open| open == id);
                    if !lasts {
                        close(*place);
                    }
                    lasts
                }),
                _ => {}
            }
        }
        events
    }

    /// Returns one event for each run of bad minutes of a service.
    pub(super) fn bad_minutes(series: &pb::SampleSeries) -> Vec<TimelineEvent> {
        let bad: Vec<_> = series.points.iter().filter(|point| point.is_bad()).collect();
        let event = |run: &[&pb::SamplePoint]| {
            let mut sum = pb::SamplePoint::default();
            run.iter().for_each(|point| sum.add_requests(point));
            let failed =
                sum.is_failing().then(|| format!("{} of {} requests failed", sum.server_errors, sum.requests()));
            let bound = [5_000, 2_500].into_iter().find(|ms| sum.has_tenth_above(*ms));
            let slow = bound.map(|ms| {
                format!("{} of {} requests waited more than {} s", sum.slower_than(ms), sum.requests(), ms as f64 / 1e3)
            });
            let text = failed.into_iter().chain(slow).reduce(|all, next| format!("{all}, and {next}"));
            TimelineEvent {
                at: run[0].at,
                until: run[run.len() - 1].at + MINUTE_MS,
                kind: TimelineKind::Requests.into(),
                stack: series.stack.clone(),
                service: series.service.clone(),
                text: text.unwrap_or_else(|| "some requests failed, and some were slow".to_owned()),
                count: 1,
                ..Default::default()
            }
        };
        bad.chunk_by(|a, b| b.at <= a.at + FOLD_MS).map(event).collect()
    }
}
