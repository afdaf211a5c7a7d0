//! Keeps the last report of both ends of each standby, for one term of a leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_manager_state::store::State;
use skep_proto::model::{Moment, NodeId, NodeState};
use skep_proto::pb;
use skep_proto::pb::standby_report::End;

use super::WholeStandby;
use super::orders::node_of;
use crate::backups::jobs::short;

/// A node that is down gets no new connection, and its last one ends within this time.
const LINK_TIME_MAX: Duration = Duration::from_secs(90);

/// The last reports, by the id of the standby.
#[derive(Clone, Debug, Default)]
pub struct StandbyReports {
    copies: BTreeMap<String, pb::StandbyCopy>,
    /// Each with the time since which the standby has had no room.
    progress: BTreeMap<String, (pb::StandbyProgress, Option<Moment>)>,
}

/// What the standby of a record has for a recovery.
#[derive(Clone, Copy)]
pub(in crate::backups) enum StandbyOffer<'a> {
    /// There is no standby, or it has no whole copy of this data, or only an outdated one out of reach.
    Nothing,
    /// Its node is down, and may have the newest copy.
    Down(&'a pb::Standby),
    /// Its node has not told this leader yet.
    Unknown(&'a pb::Standby),
    Whole(WholeStandby<'a>),
}

impl StandbyOffer<'_> {
    /// Returns the time of the copy, if it is whole.
    pub(in crate::backups) fn saved_at(self) -> Option<u64> {
        if let Self::Whole(whole) = self { Some(whole.copy.saved_at) } else { None }
    }
}

impl StandbyReports {
    /// Notes a report, if it comes from its end of the standby.
    pub fn note(&mut self, state: &State, node: NodeId, report: pb::StandbyReport, now: Moment) {
        let Some((record, standby)) = state.standbys_of(node).find(|(_, it)| it.id == report.id) else { return };
        match report.end {
            Some(End::Copy(copy)) if standby.node == node.to_bytes() => drop(self.copies.insert(report.id, copy)),
            Some(End::Progress(progress)) if record.node == node.to_bytes() => {
                let is_full = progress.failure() == pb::StandbyFailure::Full;
                let full_since = is_full.then(|| self.full_since(&report.id).unwrap_or(now));
                self.progress
                    .insert(report.id, (pb::StandbyProgress { error: short(&progress.error), ..progress }, full_since));
            }
            _ => {}
        }
    }

    /// Forgets the standbys that have ended.
    pub(in crate::backups) fn sweep(&mut self, state: &State) {
        let ids = BTreeSet::from_iter(state.volume_backups().filter_map(|it| it.standby.as_ref()).map(|it| &it.id));
        self.copies.retain(|id, _| ids.contains(id));
        self.progress.retain(|id, _| ids.contains(id));
    }

    pub(super) fn copy(&self, id: &str) -> Option<&pb::StandbyCopy> {
        self.copies.get(id)
    }

    pub(super) fn progress(&self, id: &str) -> Option<&pb::StandbyProgress> {
        self.progress.get(id).map(|(progress, _)| progress)
    }

    pub(super) fn full_since(&self, id: &str) -> Option<Moment> {
        self.progress.get(id)?.1
    }

    pub(in crate::backups) fn offer<'a>(&'a self, state: &'a State, record: &'a pb::VolumeBackup) -> StandbyOffer<'a> {
        let Some(standby) = record.current_standby().filter(|it| it.node != record.node) else {
            return StandbyOffer::Nothing;
        };
        let node = node_of(&standby.node).and_then(|id| state.node(id)).filter(|node| !node.has_left());
        match (node, self.copy(&standby.id)) {
            (None, _) => StandbyOffer::Nothing,
            (_, None) if !standby.is_filled => StandbyOffer::Nothing,
            (_, Some(copy)) if copy.data_ids.get(&record.name) != Some(&record.data_id) => StandbyOffer::Nothing,
            (Some(node), _) if node.status.state == NodeState::Down => {
                let is_outdated = record.saved_at().is_some_and(|at| Moment(at) > node.status.since + LINK_TIME_MAX);
                if is_outdated { StandbyOffer::Nothing } else { StandbyOffer::Down(standby) }
            }
            (Some(node), Some(copy)) => StandbyOffer::Whole(WholeStandby { standby, copy, node }),
            (_, None) => StandbyOffer::Unknown(standby),
        }
    }

    /// Returns whether the standby of a record is newer than the end of its last snapshot.
    pub(in crate::backups) fn outdates_snapshots(&self, state: &State, record: &pb::VolumeBackup) -> bool {
        let ended = record.repositories.iter().filter(|it| it.has_snapshot()).map(|it| it.tried_at.max(it.saved_at));
        self.offer(state, record).saved_at() > Some(ended.max().unwrap_or(0))
    }
}
