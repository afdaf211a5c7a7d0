//! Remembers the copies that services give up while their node is down. If the node returns, such a copy has the
//! newest writes, so it gets a snapshot and is a problem until a user removes it or returns to it.
//!
//! The copy gets its own repository, because that of its volume has followed the restored data.

use std::time::Duration;

use skep_manager_swarm::data::DataIdentities;
use skep_proto::model::data::is_path;
use skep_proto::model::data_mark::DataId;
use skep_proto::model::{Moment, Node, Seed};
use skep_proto::pb;
use skep_proto::pb::backup_record::Record;

use super::config_files::is_config_file;
use super::coverage::late_record;
use super::jobs::{has_open_job, put};
use super::safety::{self, data_on};
use skep_manager_state::store::{Change, DataClaim, State};

/// Delay after each failed snapshot, times the number of failures.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Returns the description of a copy that a slot gives up, if it has files, and its node has been away at some time
/// since the decision.
pub(super) fn loss(state: &State, old: &DataClaim, saved_at: u64, decided: Moment) -> Option<(DataId, pb::LostCopy)> {
    let mut homes = state.nodes_with_data(old).into_iter().chain([old.node]).filter_map(|id| state.node(id));
    let has_stayed = homes.any(|it| it.has_contact() && it.status.since <= decided);
    let has_record = old.mark.id.is_some_and(|id| state.backup_of_data(id).is_some());
    let is_data = !is_path(&old.source) || (has_record && !is_config_file(&old.source, &old.target));
    let is_lost = !old.is_shared && is_data && old.is_filled() && !has_stayed;
    let lost_at = state.node(old.node).map_or(old.lost_at, |node| node.status.since).0;
    let copy = pb::LostCopy { saved_at, lost_at, service: old.service.clone() };
    is_lost.then_some((old.mark.id?, copy))
}

/// Returns a new record for a lost copy.
pub(super) fn new_record(state: &State, old: &DataClaim, id: DataId, copy: pb::LostCopy) -> pb::VolumeBackup {
    let settings = state.backup_of_data(id).map(|it| it.settings.clone()).unwrap_or_default();
    pb::VolumeBackup {
        node: old.node.to_bytes(),
        node_name: old.hostname.clone(),
        is_replaced: true,
        settings,
        lost_copy: Some(copy),
        ..late_record(state, old, id)
    }
}

/// Returns the changes that remember the lost copies which slots give up for these claims.
pub fn records_for_claims(state: &State, claims: &[DataClaim]) -> Vec<Change> {
    let mut records: Vec<pb::VolumeBackup> = Vec::new();
    for new in claims {
        let Some(old) = state.claims().get(&new.source, new.slot, &new.service) else { continue };
        if old.mark.id == new.mark.id {
            continue;
        }
        let stored = old.mark.id.and_then(|id| state.backup_of_data(id));
        let saved_at = stored.and_then(pb::VolumeBackup::saved_at).unwrap_or(0);
        let Some((id, copy)) = loss(state, old, saved_at, Moment(u64::MAX)) else { continue };
        if records.iter().all(|it| it.data_id != id.get()) {
            records.push(match stored {
                Some(stored) => pb::VolumeBackup {
                    lost_copy: Some(copy),
                    is_replaced: stored.is_replaced || !stored.has_snapshot(),
                    ..stored.clone()
                },
                None => new_record(state, old, id, copy),
            });
        }
    }
    records.into_iter().map(|record| Change::put_backup(Record::Volume(record))).collect()
}

/// Returns whether services have left the copy that a node has under this name for another one.
pub fn is_replaced(state: &State, node: &Node, source: &str) -> bool {
    let Some(id) = data_on(node, source) else { return false };
    let claims = || state.claims().on_source(source);
    let is_left =
        claims().any(|it| it.replaces == Some(id)) || state.backup_of_data(id).is_some_and(|it| it.lost_copy.is_some());
    is_left && claims().all(|it| it.mark.id != Some(id))
}

/// Returns the node on which a lost copy has turned up again. Its machine may have joined as another node.
pub(super) fn holder<'a>(state: &'a State, record: &pb::VolumeBackup) -> Option<&'a Node> {
    record.lost_copy.as_ref()?;
    let nodes = state.data_holders(&record.source).filter_map(|(id, _)| state.node(id)).map(AsRef::as_ref);
    let mut nodes = nodes.filter(|node: &&Node| node.has_contact() && is_replaced(state, node, &record.source));
    nodes.find(|node| data_on(node, &record.source) == DataId::new(record.data_id))
}

/// Returns whether a record only remembers a lost copy, and has no snapshot.
pub(super) fn is_unsaved(record: &pb::VolumeBackup) -> bool {
    record.lost_copy.is_some() && record.is_replaced && !record.has_snapshot()
}

/// Returns the transactions that give each returned copy its targets, and then its snapshot.
pub(super) fn plan(state: &State, now: Moment, seed: &mut Seed) -> Vec<Vec<Change>> {
    let mut transactions = Vec::new();
    for (record, node) in state.volume_backups().filter_map(|it| Some((it, holder(state, it)?))) {
        if let Some(next) = safety::record_for_removal(state, node, &record.source).filter(|next| next != record) {
            transactions.push(vec![Change::put_backup(Record::Volume(next))]);
        } else if is_due(state, record, node, now) {
            transactions.extend(safety::of_lost_copy(state, record, node.id, now, seed).map(put));
        }
    }
    transactions
}

/// Returns whether a returned copy has no snapshot yet, and its tasks have ended.
fn is_due(state: &State, record: &pb::VolumeBackup, node: &Node, now: Moment) -> bool {
    let lost_at = record.lost_copy.as_ref().map_or(0, |it| it.lost_at);
    let rests = |it: &pb::RepositoryStatus| {
        it.tried_at > node.status.since.0 && now < Moment(it.tried_at) + RETRY_DELAY * it.failures
    };
    let mut writers = state.tasks_on(node.id).filter(|task| task.holds_resources() && !task.is_live());
    record.repositories.iter().all(|it| it.saved_at <= lost_at && !rests(it))
        && !has_open_job(state, &record.name)
        && !writers.any(|task| state.mounts_source(task, node.id, &record.source))
}
