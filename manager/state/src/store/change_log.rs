//! Remembers the recent changes that users can watch.
//!
//! Every manager fills its log while it applies Raft entries. So all logs agree, and a client can
//! continue at a new leader. The log is only in memory, and begins after the last loaded snapshot.
//! No decision of a manager depends on it.

use std::collections::{BTreeSet, VecDeque};
use std::fmt::Debug;

use skep_proto::model::id::to_text;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{Cluster, Mode, Moment, Node, Object, ObjectContent, ObjectKind, Service, ServiceId};
use skep_proto::pb::{self, ChangeAction, ChangeKind};

use super::journal::Journal;
use super::state::State;

/// Maximum number of remembered changes. A client that has missed more is told about the gap.
const CHANGES_MAX: usize = 4_096;
/// Longer texts are cut, so that a full log fits into one gRPC message.
const TEXT_BYTES_MAX: usize = 200;

/// The recent changes of the cluster.
#[derive(Debug, Default)]
pub struct ChangeLog {
    changes: VecDeque<pb::ClusterChange>,
    /// The services whose tasks have changed. These frequent changes must not displace the others.
    progress: Journal<ServiceId>,
    /// `changes` has all changes after this Raft index.
    complete_after: u64,
    /// The Raft index of the last applied entry.
    version: u64,
}

impl ChangeLog {
    /// Returns an empty log that begins after this Raft index.
    pub(super) fn begin(version: u64) -> Self {
        Self { changes: VecDeque::new(), progress: Journal::begin(version), complete_after: version, version }
    }

    /// Adds the changes of one Raft entry. Returns whether there were any.
    pub(super) fn add(&mut self, version: u64, changes: Vec<pb::ClusterChange>, busy: &BTreeSet<ServiceId>) -> bool {
        let has_news = !changes.is_empty() || !busy.is_empty();
        self.version = version;
        busy.iter().for_each(|service| self.progress.add(version, *service, CHANGES_MAX));
        for change in changes {
            if self.changes.len() == CHANGES_MAX {
                self.complete_after = self.changes.pop_front().map_or(version, |lost| lost.version);
            }
            self.changes.push_back(pb::ClusterChange { version, ..change });
        }
        has_news
    }

    /// Returns the changes after the cursor of the request. An unknown cursor causes a gap.
    #[must_use]
    pub fn batch(&self, state: &State, request: &pb::WatchChangesRequest, now: Moment) -> pb::ChangeBatch {
        // A cluster that continues from a backup uses the same indexes again, in a new epoch.
        let history = state.cluster().map(|it| format!("{}.{}.", it.id, it.epoch.0)).unwrap_or_default();
        let cursor = format!("{history}{}", self.version);
        let changes = if request.cursor.is_empty() {
            Some(self.changes.range(self.changes.len().saturating_sub(request.recent as usize)..).cloned().collect())
        } else {
            let seen = request.cursor.strip_prefix(&history).and_then(|index| index.parse().ok());
            seen.and_then(|seen| self.since(seen, request.with_progress.then_some((state, now))))
        };
        pb::ChangeBatch { cursor, gap: changes.is_none(), changes: changes.unwrap_or_default() }
    }

    fn since(&self, seen: u64, progress: Option<(&State, Moment)>) -> Option<Vec<pb::ClusterChange>> {
        if !(self.complete_after..=self.version).contains(&seen) {
            return None;
        }
        let first = self.changes.partition_point(|change| change.version <= seen);
        let mut changes: Vec<_> = self.changes.range(first..).cloned().collect();
        if let Some((state, now)) = progress {
            let services = self.progress.since(seen)?.into_iter().filter_map(|id| state.service(id));
            let (action, at, version) = (ChangeAction::Progress.into(), now.0, self.version);
            changes.extend(services.filter_map(|it| Some(pb::ClusterChange { action, at, version, ..it.subject()? })));
        }
        Some(changes)
    }
}

/// An object whose changes users can watch.
pub(super) trait Watched {
    /// Returns a change that only identifies the object, or `None` if users do not see the object.
    fn subject(&self) -> Option<pb::ClusterChange>;

    /// Describes each difference from `old` that counts as an update.
    fn news(&self, old: &Self) -> impl IntoIterator<Item = Option<String>>;
}

/// Describes a write. Returns `None` if users do not see it.
pub(super) fn describe<T: Watched>(old: Option<&T>, new: Option<&T>, at: Moment) -> Option<pb::ClusterChange> {
    let (action, detail) = match (old, new) {
        (Some(old), Some(new)) => {
            let news = new.news(old).into_iter().flatten().reduce(|all, next| format!("{all}, {next}"))?;
            (ChangeAction::Update, cut(&news))
        }
        (None, _) => (ChangeAction::Create, String::new()),
        (_, None) => (ChangeAction::Remove, String::new()),
    };
    Some(pb::ClusterChange { action: action.into(), at: at.0, detail, ..new.or(old)?.subject()? })
}

fn subject(kind: ChangeKind, id: u128, name: &str, stack: Option<&str>) -> Option<pb::ClusterChange> {
    let (name, stack) = (cut(name), cut(stack.unwrap_or_default()));
    Some(pb::ClusterChange { kind: kind.into(), id: to_text(id), name, stack, ..Default::default() })
}

fn cut(text: &str) -> String {
    (0..=text.len().min(TEXT_BYTES_MAX)).rev().find_map(|end| text.get(..end)).unwrap_or_default().to_owned()
}

/// Returns the name and the new value of a number or a state, if the value has changed.
fn value<T: PartialEq + Debug>(name: &str, old: T, new: T) -> Option<String> {
    (old != new).then(|| format!("{name} {new:?}").to_lowercase())
}

impl Watched for Service {
    fn subject(&self) -> Option<pb::ClusterChange> {
        subject(ChangeKind::Service, self.id.bits(), self.spec.name.as_str(), stack_of(&self.spec.labels))
    }

    fn news(&self, old: &Self) -> impl IntoIterator<Item = Option<String>> {
        let replicas = |it: &Self| if let Mode::Replicated { replicas } = it.spec.mode { replicas } else { 0 };
        let update = |it: &Self| {
            let status = it.update_status.as_ref().filter(|status| status.replaces)?;
            Some((if status.rollback.is_some() { "rollback" } else { "rollout" }, status.state))
        };
        let run = |it: &Self| it.job_status.as_ref()?.runs.last().map(|run| (run.iteration, run.state));
        let (new_update, new_run) =
            (update(self).filter(|it| Some(*it) != update(old)), run(self).filter(|it| Some(*it) != run(old)));
        let image = &self.spec.task.container.image;
        [
            value("version", old.spec_version, self.spec_version),
            value("replicas", replicas(old), replicas(self)),
            new_update.map(|(name, state)| format!("{name} {state:?}").to_lowercase()),
            new_run.map(|(number, state)| format!("run {number} {state:?}").to_lowercase()),
            (*image != old.spec.task.container.image).then(|| format!("image {image}")),
        ]
    }
}

impl Watched for Node {
    fn subject(&self) -> Option<pb::ClusterChange> {
        subject(ChangeKind::Node, self.id.bits(), &self.description.hostname, None)
    }

    fn news(&self, old: &Self) -> impl IntoIterator<Item = Option<String>> {
        let is_renamed = old.spec.name != self.spec.name || old.description.hostname != self.description.hostname;
        [
            value("state", old.status.state, self.status.state),
            value("availability", old.spec.availability, self.spec.availability),
            value("wanted role", old.spec.role, self.spec.role),
            value("role", old.role, self.role),
            (old.spec.labels != self.spec.labels).then(|| "labels".to_owned()),
            is_renamed.then(|| "name".to_owned()),
        ]
    }
}

impl Watched for Object {
    fn subject(&self) -> Option<pb::ClusterChange> {
        let kinds = [
            (ObjectKind::Config, ChangeKind::Config),
            (ObjectKind::Secret, ChangeKind::Secret),
            (ObjectKind::Network, ChangeKind::Network),
            (ObjectKind::Stack, ChangeKind::Stack),
        ];
        let (_, kind) = kinds.into_iter().find(|(kind, _)| *kind == self.kind())?;
        let stack = if kind == ChangeKind::Stack { Some(self.spec.name.as_str()) } else { stack_of(&self.spec.labels) };
        subject(kind, self.id.bits(), &self.spec.name, stack)
    }

    fn news(&self, old: &Self) -> impl IntoIterator<Item = Option<String>> {
        let revision = |it: &Self| {
            let ObjectContent::Stack(stack) = &it.spec.content else { return None };
            let (newest, origin) = (stack.revisions.last()?, if stack.is_rollback() { " (rollback)" } else { "" });
            Some(format!("revision {}{origin} {:?}", newest.number, newest.state()).to_lowercase())
        };
        [
            value("version", old.versions.newest(), self.versions.newest()),
            revision(self).filter(|new| Some(new) != revision(old).as_ref()),
            (old.spec.labels != self.spec.labels).then(|| "labels".to_owned()),
        ]
    }
}

impl Watched for Cluster {
    fn subject(&self) -> Option<pb::ClusterChange> {
        subject(ChangeKind::Cluster, self.id.bits(), "", None)
    }

    fn news(&self, old: &Self) -> impl IntoIterator<Item = Option<String>> {
        [
            (old.spec != self.spec).then(|| "settings".to_owned()),
            (old.root_certificate != self.root_certificate).then(|| "root certificate".to_owned()),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_log_returns_all_missed_changes_or_reports_a_gap() {
        let mut log = ChangeLog::begin(10);
        let add = |log: &mut ChangeLog, version, count| {
            log.add(version, vec![pb::ClusterChange::default(); count], &BTreeSet::new())
        };
        let missed = |log: &ChangeLog| [9, 10, 11, 12].map(|seen| log.since(seen, None).map(|changes| changes.len()));
        add(&mut log, 11, 2);
        assert_eq!(missed(&log), [None, Some(2), Some(0), None]);
        add(&mut log, 12, CHANGES_MAX - 1);
        assert_eq!(missed(&log), [None, None, Some(CHANGES_MAX - 1), Some(0)], "half of the entry 11 is lost");
    }
}
