//! Checks the requests that add, resume and remove targets.

use std::collections::BTreeSet;

use skep_proto::model::recovery_key::{CHARS_MIN as KEY_CHARS_MIN, spellings};
use skep_proto::model::{Moment, Seed, ServiceName};
use skep_proto::pb::backup_record::Record;
use skep_proto::pb::{self, BackupTargetMode};

use super::{SnapshotError, automatic};
use skep_manager_state::feature;
use skep_manager_state::store::{Change, State};

/// The checks must read all data of a target within this many days.
const CHECK_DAYS_MAX: u32 = 3_650;

pub(super) fn find<'a>(state: &'a State, name: &str) -> Result<&'a pb::BackupTarget, SnapshotError> {
    let missing = || SnapshotError::Missing(format!("find backup target {name}: see `skep backup-target ls`"));
    state.backup_target(name).ok_or_else(missing)
}

/// Returns the target that a request describes. A new one has the version 0.
pub(super) fn requested(
    state: &State,
    request: pb::AddBackupTargetRequest,
    now: Moment,
    mut seed: Seed,
) -> Result<pb::BackupTarget, SnapshotError> {
    let pb::AddBackupTargetRequest { name, location, secrets, keeps_key, check_days, .. } = request;
    let invalid = |reason: &str| Err(SnapshotError::Invalid(format!("add backup target {name}: {reason}")));
    let mut secrets = secrets.unwrap_or_default();
    if check_days.is_some_and(|days| days > CHECK_DAYS_MAX) {
        return invalid(&format!("the checks must read all data within {CHECK_DAYS_MAX} days"));
    }
    if ServiceName::new(&name).is_err() {
        return invalid("a name has only letters, digits, '-' and '_', and begins and ends with a letter or digit");
    }
    if let Some(stored) = state.backup_target(&name) {
        let key = stored.secrets.clone().unwrap_or_default().recovery_key;
        if stored.location != location {
            return invalid(&format!("this name is taken by {}; choose another one", stored.location));
        }
        if !keeps_key && key != secrets.recovery_key && !spellings(&secrets.recovery_key).contains(&key) {
            return invalid("it exists with another recovery key, which cannot change");
        }
        secrets.recovery_key = key;
        let check_days = check_days.unwrap_or(stored.check_days);
        return Ok(pb::BackupTarget { secrets: Some(secrets), check_days, ..stored.clone() });
    }
    match state.backup_targets().find(|it| it.location == location && !automatic::is_replaceable(state, it)) {
        Some(other) if other.is_automatic() => {
            return invalid("the swarm already keeps snapshots on its other nodes; see `skep backup-target ls`");
        }
        Some(other) => return invalid(&format!("target {} has the same location", other.name)),
        None => {}
    }
    if secrets.recovery_key.chars().count() < KEY_CHARS_MIN {
        return invalid(&format!("the recovery key needs at least {KEY_CHARS_MIN} characters"));
    }
    Ok(pb::BackupTarget {
        name,
        location,
        prefix: state.cluster().map(|cluster| cluster.id.to_string()).unwrap_or_default(),
        writer: format!("{:032x}", seed.draw()),
        created_at: now.0,
        check_days: check_days.unwrap_or(0),
        secrets: Some(secrets),
        is_key_known: state.feature_level() >= feature::NEWEST,
        ..Default::default()
    })
}

/// Returns a target with this swarm as its only writer.
pub(super) fn resumed(state: &State, name: &str, mut seed: Seed) -> Result<pb::BackupTarget, SnapshotError> {
    let stored = find(state, name)?;
    if stored.mode() == BackupTargetMode::Trial {
        let reason = "this swarm is a trial, which must not write to the backups of the real one";
        return Err(SnapshotError::Refused(format!("resume backup target {name}: {reason}")));
    }
    if stored.is_copy_of_nodes() {
        let reason = "it is only the folder from which the swarm was restored; remove it when all data is back";
        return Err(SnapshotError::Refused(format!("resume backup target {name}: {reason}")));
    }
    let writer = if stored.is_active() { stored.writer.clone() } else { format!("{:032x}", seed.draw()) };
    Ok(pb::BackupTarget { mode: BackupTargetMode::Active.into(), writer, ..stored.clone() })
}

/// Returns the changes that store a tested target, and repeat the snapshots that have failed in it.
/// A volume that has held the target is examined again.
pub(super) fn storing(state: &State, target: &pb::BackupTarget) -> Vec<Change> {
    let mut next = target.clone();
    // The copy of the state may have been saved during the test.
    if let Some(stored) = state.backup_target(&target.name).filter(|it| it.created_at == target.created_at) {
        next.version = stored.version;
        next.state.clone_from(&stored.state);
    }
    let mut changes = vec![Change::put_backup(Record::Target(next))];
    if let Some(automatic) = state.backup_targets().find(|it| it.is_automatic() && it.name != target.name)
        && target.is_nodes()
    {
        changes.extend(forgetting(state, automatic));
    }
    let is_stuck = |it: &pb::RepositoryStatus| it.has_failures() || it.holds_target;
    for record in state.volume_backups().filter(|it| it.status(&target.name).is_some_and(is_stuck)) {
        let mut record = record.clone();
        for status in record.repositories.iter_mut().filter(|it| it.target == target.name) {
            status.make_due();
            status.holds_target = false;
        }
        changes.push(Change::put_backup(Record::Volume(record)));
    }
    changes
}

/// Returns the changes that forget a target and its snapshots.
pub(super) fn forgetting(state: &State, target: &pb::BackupTarget) -> Vec<Change> {
    let mut changes = vec![Change::remove_backup(Record::Target(target.without_secrets()))];
    for record in state.volume_backups().filter(|it| it.status(&target.name).is_some()) {
        let mut record = record.clone();
        record.repositories.retain(|status| status.target != target.name);
        changes.push(Change::put_backup(Record::Volume(record)));
    }
    changes
}

/// Returns the changes for a user who removes a target.
pub(super) fn removal(state: &State, request: &pb::BackupTargetRequest) -> Result<Vec<Change>, SnapshotError> {
    let name = &request.name;
    let target = find(state, name)?;
    if target.mode() == BackupTargetMode::Trial {
        let reason = "this swarm is a trial; end it with `skep swarm leave --force`";
        return Err(SnapshotError::Refused(format!("remove backup target {name}: {reason}")));
    }
    let lacking = if request.force { Vec::new() } else { volumes_only_in(state, name) };
    if !lacking.is_empty() {
        return Err(SnapshotError::Refused(format!(
            "remove backup target {name} without --force: the managers know snapshots in no other target for {}",
            lacking.join(", ")
        )));
    }
    let mut changes = forgetting(state, target);
    if target.is_nodes() {
        changes.extend(automatic::declining(state));
    }
    Ok(changes)
}

/// Names the volumes of a target for which no other one has snapshots. Those that services use come first.
fn volumes_only_in(state: &State, target: &str) -> Vec<String> {
    let (mut used, mut earlier) = (BTreeSet::new(), BTreeSet::new());
    for record in state.volume_backups().filter(|it| it.status(target).is_some_and(|it| !it.holds_target)) {
        let takes_over = |other: &pb::RepositoryStatus| {
            other.target != target && other.has_snapshot() && (other.is_wanted() || !record.is_protected())
        };
        if record.repositories.iter().any(takes_over) {
            continue;
        }
        if record.is_protected() {
            used.insert(format!("volume {}", record.volume));
        } else {
            earlier.insert(format!("an earlier copy of volume {}", record.volume));
        }
    }
    used.into_iter().chain(earlier).collect()
}
