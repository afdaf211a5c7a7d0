//! Decides how long the snapshots of a volume stay.
//!
//! The record of the volume stores the retention, because labels get lost. It grows with each label, and
//! shrinks only if a user writes another `keep` outside a rollback.

use std::collections::BTreeMap;

use prost::Message;
use skep_proto::model::backup_policy::{BackupPolicy, CaptureMode, Retention, split_command, written_keep};
use skep_proto::model::data::source_text;
use skep_proto::model::{Service, ServiceSpec};
use skep_proto::pb;

use super::coverage::CoveredCopy;
use super::safety::{is_off, present_on};
use skep_manager_state::store::State;
use skep_manager_swarm::data::DataView;

/// The `keep` in the label of each service that has one, by the name of the service.
type WrittenKeeps = BTreeMap<String, String>;

/// Returns the retention of a volume. `may_shorten` says whether a user has chosen the label of a service.
fn next_keep(record: &pb::VolumeBackup, written: &WrittenKeeps, may_shorten: impl Fn(&str) -> bool) -> Retention {
    let wishes = written.values().filter_map(|text| text.parse().ok());
    let wish = wishes.reduce(Retention::union).unwrap_or(Retention::STANDARD);
    let is_chosen =
        written.iter().any(|(name, text)| record.written_keeps.get(name) != Some(text) && may_shorten(name));
    match written_keep(&record.settings) {
        Some(stored) if !is_chosen => stored.union(wish),
        _ => wish,
    }
}

fn written_by<'a>(users: impl Iterator<Item = (&'a ServiceSpec, &'a str)>) -> WrittenKeeps {
    let mut all = BTreeMap::<String, Retention>::new();
    for (spec, keep) in users.filter_map(|(spec, text)| Some((spec, written_keep(text)?))) {
        let known = all.entry(spec.name.folded()).or_default();
        *known = known.union(keep);
    }
    all.into_iter().map(|(name, keep)| (name, keep.to_string())).collect()
}

/// Returns whether a rollback has given a service its labels.
fn is_rolled_back(state: &State, service: &Service) -> bool {
    let spec = &service.spec;
    let stack = state.stack_of_service(service).filter(|stack| stack.is_rollback());
    let restored = stack.and_then(|stack| pb::StackSnapshot::decode(stack.revisions.last()?.snapshot.clone()).ok());
    let is_own = |it: &pb::ServiceSpec| it.name == spec.name.as_str() && it.labels == spec.labels;
    service.history.restores.is_some() || restored.is_some_and(|it| it.services.iter().any(is_own))
}

fn keep_of(state: &State, copy: &CoveredCopy<'_>, record: &pb::VolumeBackup) -> (Retention, WrittenKeeps) {
    let written = written_by(copy.users.iter().map(|(service, text)| (&service.spec, *text)));
    let may_shorten = |name: &str| state.service_by_name(name).is_some_and(|it| !is_rolled_back(state, it));
    (next_keep(record, &written, may_shorten), written)
}

/// Writes the settings that must outlast the labels into the record of a copy.
pub(super) fn store(state: &State, copy: &CoveredCopy<'_>, record: &mut pb::VolumeBackup) {
    let (keep, written) = keep_of(state, copy, record);
    record.written_keeps = written;
    record.settings = match &copy.policy {
        policy if policy.mode == CaptureMode::Off => format!("keep={keep}; false"),
        policy if policy.targets.is_empty() => format!("keep={keep}"),
        policy => format!("keep={keep}; to={}", policy.targets.join(",")),
    };
}

/// Returns whether a record has no snapshots, and only says that its volume gets none.
pub(super) fn only_excludes(record: &pb::VolumeBackup) -> bool {
    record.repositories.is_empty() && is_off(record)
}

/// Returns the text of a policy with another `keep`. Nodes of all versions read it.
pub(super) fn with_keep(text: &str, keep: Retention) -> String {
    match split_command(text) {
        _ if text.parse::<BackupPolicy>().is_err() => format!("keep={keep}"),
        (settings, None) => format!("{settings}; keep={keep}"),
        (settings, Some(command)) => format!("{settings}; keep={keep}; tar_command={command}"),
    }
}

/// Returns the policy for a snapshot of a copy. Nothing expires while one of its labels cannot be read.
pub(super) fn job_policy(state: &State, copy: &CoveredCopy<'_>, record: &pb::VolumeBackup) -> String {
    let is_readable = copy.users.iter().all(|(_, text)| text.parse::<BackupPolicy>().is_ok());
    with_keep(copy.policy_text(), if is_readable { keep_of(state, copy, record).0 } else { Retention::ALL })
}

/// A change of services, whose effect on the retention the user must learn.
#[derive(Clone, Copy, Debug)]
pub struct KeepPlan<'a> {
    /// The new specs of the services with data.
    pub(crate) specs: &'a [&'a ServiceSpec],
    pub(crate) is_rollback: bool,
}

impl KeepPlan<'_> {
    /// Returns a notice if the change shortens the retention of the source at a path of `spec`.
    pub(super) fn shortening(self, state: &State, source: &str, path: &str, spec: &ServiceSpec) -> Option<String> {
        let unknown = pb::VolumeBackup::default();
        let mut records = state.volume_backups().filter(|it| it.source == source && present_on(state, it).is_some());
        let record = records.next().unwrap_or(&unknown);
        let mut users = vec![(spec, spec.settings().policy_text(path))];
        for other in self.specs.iter().copied() {
            let mounts = other.task.data_targets().filter(|(mount, _)| mount.is_written && mount.source == source);
            users.extend(mounts.map(|(_, path)| (other, other.settings().policy_text(path))));
        }
        let mut written = record.written_keeps.clone();
        written.retain(|name, _| {
            state.service_by_name(name).is_some() && users.iter().all(|(user, _)| user.name.folded() != *name)
        });
        written.extend(written_by(users.into_iter()));
        let keep = next_keep(record, &written, |_| !self.is_rollback);
        let stored = written_keep(&record.settings)?;
        let is_shorter = stored.union(keep) != keep;
        if !is_shorter || !record.has_snapshot() {
            return None;
        }
        Some(format!(
            "{} keeps fewer snapshots ({keep} instead of {stored}); the others expire with its next one",
            source_text(source)
        ))
    }
}

/// Names the volumes whose retention the spec that a service has just got shortens.
pub fn shortening_notices(state: &State, service: &Service) -> Vec<String> {
    let spec = &service.spec;
    let mounts = DataView::of_spec(state, service.id, spec).written_targets();
    let notice = |source: &str, path: &str| {
        let plan = KeepPlan { specs: &[], is_rollback: is_rolled_back(state, service) };
        plan.shortening(state, source, path, spec)
    };
    let with_keep = mounts.filter(|(_, path)| written_keep(spec.settings().policy_text(path)).is_some());
    with_keep.filter_map(|(mount, path)| notice(&mount.source, path)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_newly_written_keep_shortens_the_retention() {
        const LONG: &str = "last:10,yearly:5";
        const SHORT: &str = "last:3";
        type Keeps = &'static [(&'static str, &'static str)];
        let cases: [(&str, Keeps, Keeps, bool, &str); 7] = [
            ("a lost label", &[("db", LONG)], &[], true, "last:10,hourly:24,daily:14,weekly:8,yearly:5"),
            ("a new keep", &[("db", LONG)], &[("db", SHORT)], true, SHORT),
            ("a rollback", &[("db", LONG)], &[("db", SHORT)], false, LONG),
            ("the deploy after a rollback", &[("db", SHORT)], &[("db", SHORT)], true, LONG),
            ("a second writer", &[("db", LONG)], &[("db", LONG), ("job", SHORT)], true, LONG),
            ("the end of one writer", &[("db", LONG), ("job", SHORT)], &[("job", SHORT)], true, LONG),
            ("a longer keep", &[("db", LONG)], &[("db", "last:20")], false, "last:20,yearly:5"),
        ];
        let map = |keeps: Keeps| -> WrittenKeeps { keeps.iter().map(|(a, b)| ((*a).into(), (*b).into())).collect() };
        for (name, before, after, may_shorten, expected) in cases {
            let settings = format!("keep={LONG}");
            let record = pb::VolumeBackup { settings, written_keeps: map(before), ..Default::default() };
            assert_eq!(next_keep(&record, &map(after), |_| may_shorten).to_string(), expected, "{name}");
        }
    }

    #[test]
    fn keep_of_a_job_replaces_that_of_the_label_and_nothing_else() {
        for text in ["", "true", "keep=last:1; mode=live", "max_pause=1m; tar_command=a; keep=b"] {
            let expected = BackupPolicy { keep: Retention::ALL, ..text.parse().unwrap() };
            assert_eq!(with_keep(text, Retention::ALL).parse(), Ok(expected), "{text}");
        }
    }
}
