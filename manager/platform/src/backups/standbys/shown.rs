//! Describes the standbys for users: their age, and why one is behind or missing.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_manager_state::store::State;
use skep_proto::model::data_mark::DataId;
use skep_proto::model::{Moment, NodeState};
use skep_proto::pb::{self, StandbyFailure, StandbyState};

use super::choice::{StandbyGroup, StandbyLack};
use super::orders::node_of;
use super::{StandbyFacts, StandbyOffer};
use crate::backups::coverage::CoveredCopy;

/// An older standby is behind.
const AGE_MAX: Duration = Duration::from_secs(60);

/// Returns the standbys of the volumes that should have one, by the names of their records.
pub(in crate::backups) fn shown<'a>(
    state: &'a State,
    copies: &BTreeMap<DataId, CoveredCopy<'a>>,
    facts: &StandbyFacts<'_>,
) -> BTreeMap<&'a str, pb::Standby> {
    let mut all = BTreeMap::new();
    for group in StandbyGroup::all(state, copies) {
        let is_lost = state.node(group.primary).is_none_or(|node| node.status.state == NodeState::Down);
        for &record in &group.records {
            let standby = match record.current_standby() {
                Some(standby) => Some(present(state, (record, standby), is_lost, facts)),
                None if is_lost => None,
                None => group.choose(state, facts).err().map(missing),
            };
            all.extend(standby.map(|it| (record.name.as_str(), it)));
        }
    }
    all
}

fn missing(lack: StandbyLack) -> pb::Standby {
    let (cause, advice) = match lack {
        StandbyLack::NoNode => (
            "no other node is ready, may run its services, and keeps backups".to_owned(),
            "add a node or make one active, or check the constraints and the label skep.backups",
        ),
        StandbyLack::NoRoom { bytes } => (
            format!(
                "no other node has room for {} MB, beside the 15% of its disk that backups leave",
                bytes.div_ceil(1_000_000)
            ),
            "free space on another node, or add one",
        ),
    };
    pb::Standby { state: StandbyState::Missing.into(), cause, advice: advice.to_owned(), ..Default::default() }
}

fn present(
    state: &State,
    (record, standby): (&pb::VolumeBackup, &pb::Standby),
    is_lost: bool,
    facts: &StandbyFacts<'_>,
) -> pb::Standby {
    let offer = facts.reports.offer(state, record);
    let copy = facts.reports.copy(&standby.id).filter(|copy| copy.data_ids.contains_key(&record.name));
    let progress = facts.reports.progress(&standby.id).cloned().unwrap_or_default();
    let (node, primary) = (&standby.node_name, &record.node_name);
    let is_old = facts.now.since(Moment(copy.map_or(standby.since, |it| it.saved_at))) > AGE_MAX;
    let is_down =
        node_of(&standby.node).and_then(|id| state.node(id)).is_none_or(|it| it.status.state == NodeState::Down);
    let sound = |state| (state, String::new(), String::new());
    let (shown, cause, advice) = match offer {
        _ if is_down => {
            (StandbyState::Behind, format!("node {node} is down"), format!("start node {node}, or add a node"))
        }
        StandbyOffer::Whole(_) if is_lost => sound(StandbyState::Waiting),
        StandbyOffer::Nothing if is_lost => {
            (StandbyState::Behind, format!("node {primary} is down"), format!("start node {primary}"))
        }
        StandbyOffer::Whole(_) if !is_old => sound(StandbyState::Current),
        _ if is_old && !progress.error.is_empty() => {
            (StandbyState::Behind, progress.error.clone(), advice(&progress, node, primary))
        }
        StandbyOffer::Whole(_) => (
            StandbyState::Behind,
            format!(
                "node {primary} is still reading or sending the changes ({} MB so far)",
                progress.read_bytes / 1_000_000
            ),
            "it catches up by itself after a large write or a restart of a daemon".to_owned(),
        ),
        _ => sound(StandbyState::Filling),
    };
    pb::Standby {
        state: shown.into(),
        saved_at: copy.map_or(0, |it| it.saved_at),
        size_bytes: copy.map_or(progress.read_bytes, |it| it.size_bytes),
        pause_ms: progress.pause_ms,
        cause,
        advice,
        ..standby.clone()
    }
}

fn advice(progress: &pb::StandbyProgress, node: &str, primary: &str) -> String {
    match progress.failure() {
        StandbyFailure::Full => format!("free space on node {node}, or add a node"),
        StandbyFailure::Pause => {
            format!(
                "it catches up when the writes calm down; otherwise, node {primary} needs a faster disk, with ext4 or XFS"
            )
        }
        StandbyFailure::Unspecified => format!("remove this cause; node {primary} tries again by itself"),
    }
}
