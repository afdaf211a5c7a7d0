//! The target `nodes`, which the leader adds at the second node.
//!
//! No user has asked for this target, so it must not be in the way. It rests while the swarm has one node,
//! and it keeps no node from leaving. Its folder is not that of a target that a user adds, because the
//! holders may still have repositories with another key there.

use skep_proto::model::backup::NODES;
use skep_proto::model::{Cluster, Moment, Seed};
use skep_proto::pb::backup_record::Record;
use skep_proto::pb::{self, BackupTargetMode};

use super::targets;
use skep_manager_state::feature;
use skep_manager_state::store::{Change, State};

/// Returns the changes that add, pause, resume or withdraw the target. `secret` must serve nothing else,
/// because each draw of a seed reveals the others.
pub(super) fn plan(state: &State, now: Moment, mut seed: Seed, mut secret: Seed) -> Vec<Change> {
    let Some(cluster) = state.cluster() else { return Vec::new() };
    if state.trial_reach().is_some() {
        return Vec::new();
    }
    let has_two_ready = state.nodes().filter(|node| node.has_contact()).nth(1).is_some();
    let has_chosen_one = state.backup_targets().any(is_rival);
    let Some(target) = state.backup_targets().find(|it| it.is_automatic()) else {
        if !has_two_ready || has_chosen_one || cluster.spec.declines_automatic_target {
            return Vec::new();
        }
        return vec![Change::put_backup(Record::Target(pb::BackupTarget {
            name: NODES.to_owned(),
            location: NODES.to_owned(),
            prefix: format!("{}-{:08x}", cluster.id, seed.draw() >> 96),
            writer: format!("{:032x}", seed.draw()),
            created_at: now.0,
            secrets: Some(pb::BackupSecrets { recovery_key: format!("{:032x}", secret.draw()), ..Default::default() }),
            ..Default::default()
        }))];
    };
    let is_alone = state.nodes().filter(|node| !node.has_left()).nth(1).is_none();
    // A restored swarm writes nothing until a user has resumed its other targets.
    let is_restoring = state.backup_targets().any(|it| !(it.is_active() || it.is_automatic() || it.is_copy_of_nodes()));
    let in_mode =
        |mode: BackupTargetMode| targets::storing(state, &pb::BackupTarget { mode: mode.into(), ..target.clone() });
    if has_chosen_one {
        targets::forgetting(state, target)
    } else if target.is_active() && is_alone {
        in_mode(BackupTargetMode::ReadOnly)
    } else if !target.is_active() && has_two_ready && !is_restoring {
        in_mode(BackupTargetMode::Active)
    } else {
        Vec::new()
    }
}

/// Returns whether a user's target has the location or the name of the automatic one.
fn is_rival(target: &pb::BackupTarget) -> bool {
    !target.is_automatic() && (target.is_nodes() || target.name == NODES)
}

/// Returns whether a user may put a target with another name in the place of this one.
pub(super) fn is_replaceable(state: &State, target: &pb::BackupTarget) -> bool {
    let has_snapshot = |record: &pb::VolumeBackup| record.status(NODES).is_some_and(|it| it.has_snapshot());
    target.is_automatic() && !state.volume_backups().any(has_snapshot)
}

/// Returns the change that keeps the leader from adding the target again.
pub(super) fn declining(state: &State) -> Option<Change> {
    let mut cluster = Cluster::clone(state.cluster()?);
    let is_new = !std::mem::replace(&mut cluster.spec.declines_automatic_target, true);
    is_new.then(|| Change::PutCluster(Box::new(cluster)))
}

/// Returns whether a user has added a target. A deploy then names each mount without snapshots.
pub(super) fn has_chosen_target(state: &State) -> bool {
    state.backup_targets().any(|it| !it.is_automatic())
}

/// Returns whether a name is that of the automatic target while it rests.
pub(super) fn is_dormant(state: &State, name: &str) -> bool {
    state.backup_target(name).is_some_and(pb::BackupTarget::is_dormant)
}

/// Returns whether the loss of one machine would leave snapshots that no user can open. Each other target has the
/// state of the swarm, and so this key too.
pub(super) fn is_key_at_risk(state: &State, target: &pb::BackupTarget) -> bool {
    let is_only_target = target.is_active() && state.backup_targets().all(|it| it.is_automatic() || !it.is_active());
    let has_one_manager = state.managers().nth(1).is_none();
    is_key_unknown(state, target) && is_only_target && has_one_manager
}

/// Returns whether no user has the key of a target. Below the newest level, the managers cannot store a fetch.
fn is_key_unknown(state: &State, target: &pb::BackupTarget) -> bool {
    target.is_automatic() && !target.is_key_known && state.feature_level() >= feature::NEWEST
}

/// Returns the change after a user has fetched the key of a target.
pub(super) fn after_key_fetch(state: &State, name: &str) -> Option<Change> {
    let target = state.backup_target(name).filter(|it| is_key_unknown(state, it))?;
    Some(Change::put_backup(Record::Target(pb::BackupTarget { is_key_known: true, ..target.clone() })))
}
