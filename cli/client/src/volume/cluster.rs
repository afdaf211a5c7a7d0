//! Lists, removes and restores the volumes of all nodes, through a manager.

use std::collections::BTreeMap;

use serde_json::json;
use skep_proto::model::Moment;
use skep_proto::model::data::is_path;
use skep_proto::pb::{self, StandbyState};
use tonic::Code;

use super::VolumeRemoveFlags;
use super::snapshot::age;
use super::undo::{Forcing, remove_on_node};
use crate::connect::{Daemon, resolve_self};
use crate::error::all;
use crate::format::table::{Column, Listing};
use crate::format::template::Row;
use crate::format::units::{decimal_size, human_duration};
use crate::json::id_text;
use crate::list::ListFlags;
use crate::output::{now, print};

const PATH_STATE: &str = "path";

/// The last three columns are shown only in a swarm with backups, and the last one only if a volume has a standby.
static COLUMNS: [Column; 8] = [
    Column { header: "VOLUME NAME", field: "Name" },
    Column { header: "NODE", field: "Node" },
    Column { header: "STATE", field: "State" },
    Column { header: "SIZE", field: "Size" },
    Column { header: "USERS", field: "Users" },
    Column { header: "LAST SNAPSHOT", field: "LastSnapshot" },
    Column { header: "PACE", field: "Pace" },
    Column { header: "STANDBY", field: "Standby" },
];

/// Returns whether the daemon is a manager that knows volumes on other nodes. It waits only briefly for a leader.
pub(super) async fn has_volumes(host: &str) -> bool {
    let ask = async {
        let daemon = Daemon::connect(host).await?;
        let own = daemon.local().info(pb::InfoRequest {}).await?.into_inner().node_id;
        let mut client = daemon.volumes().max_decoding_message_size(usize::MAX);
        let reply = client.list_cluster_volumes(pb::ListClusterVolumesRequest { with_usage: false }).await?;
        anyhow::Ok(reply.into_inner().volumes.iter().any(|volume| volume.node != own))
    };
    matches!(tokio::time::timeout(std::time::Duration::from_secs(2), ask).await, Ok(Ok(true)))
}

/// Prints one row for each copy of each named volume, and for each host path that gets snapshots.
///
/// # Errors
/// If a filter is invalid, or if this node is not a manager.
pub(super) async fn list(daemon: &Daemon, flags: &ListFlags) -> anyhow::Result<()> {
    let mut filters = flags.filters(&["name", "node", "state"])?;
    filters.expect_words("state", &["current", "moving", "old", PATH_STATE, "replaced", "shared"])?;
    let request = pb::ListClusterVolumesRequest { with_usage: !flags.is_quiet() };
    let mut client = daemon.volumes().max_decoding_message_size(usize::MAX);
    let mut volumes = client.list_cluster_volumes(request).await?.into_inner().volumes;
    let backups = match daemon.backups().list_volume_backups(pb::ListVolumeBackupsRequest {}).await {
        // The API socket of a task does not offer the call.
        Err(status) if status.code() == Code::PermissionDenied => Vec::new(),
        reply => reply?.into_inner().volumes,
    };
    // Scripts give the quiet list to commands for volumes.
    volumes
        .extend(backups.iter().filter(|it| !flags.is_quiet() && is_path(&it.volume) && it.is_protected()).map(of_path));
    let wanted = volumes.iter().filter(|volume| {
        filters.is_match("name", &volume.name)
            && filters.is_exact("state", &volume.state)
            && (filters.is_exact("node", &volume.node_name) || filters.is_exact("node", &id_text(&volume.node)))
    });
    let is_present = |it: &pb::VolumeBackup| !it.is_replaced || it.lost_copy.is_some();
    let has_copies = |it: &pb::VolumeBackup| !it.repositories.is_empty() || it.standby.is_some();
    let mut backups: Vec<_> = backups.iter().filter(|it| has_copies(it) && is_present(it)).collect();
    backups.sort_by_key(|it| (it.is_protected(), it.saved_at()));
    let backups: BTreeMap<_, _> = backups.into_iter().map(|it| ((&it.volume, &it.node), it)).collect();
    let columns = columns(&Vec::from_iter(backups.values().copied()));
    let rows = wanted.map(|it| row(it, backups.get(&(&it.name, &it.node)).copied())).collect();
    flags.show(&Listing { columns, rows, id_field: "Name" })
}

fn columns(backups: &[&pb::VolumeBackup]) -> &'static [Column] {
    match backups {
        [] => &COLUMNS[..5],
        _ if backups.iter().all(|it| it.standby.is_none()) => &COLUMNS[..7],
        _ => &COLUMNS,
    }
}

/// Removes volumes on a node, and prints their names.
///
/// # Errors
/// If a volume stays. The others are still removed.
pub(super) async fn remove(daemon: &Daemon, flags: &VolumeRemoveFlags) -> anyhow::Result<()> {
    let (node, mut errors) = (resolve_self(daemon, flags.node.as_deref().unwrap_or_default()).await?, Vec::new());
    for name in &flags.volumes {
        let (volume, node, force) = (name.clone(), node.clone(), flags.force);
        let request = pb::RemoveClusterVolumeRequest { volume, node, force, ..Default::default() };
        match remove_on_node(daemon, &request, Forcing::by_flag(force)).await {
            Ok(_) => print(&format!("{name}\n"))?,
            Err(error) => errors.push(error),
        }
    }
    all(errors)
}

/// Restores the old copy of a volume on a node, and prints its name.
///
/// # Errors
/// If the node has no such copy, or does not answer.
pub(super) async fn restore(daemon: &Daemon, node: Option<&str>, volume: String) -> anyhow::Result<()> {
    let node = resolve_self(daemon, node.unwrap_or_default()).await?;
    let request = pb::RestoreClusterVolumeRequest { volume: volume.clone(), node };
    daemon.volumes().restore_cluster_volume(request).await?;
    print(&format!("{volume}\n"))
}

/// Describes a host path, with the size of its last snapshot.
fn of_path(backup: &pb::VolumeBackup) -> pb::ClusterVolume {
    pb::ClusterVolume {
        name: backup.volume.clone(),
        node: backup.node.clone(),
        node_name: backup.node_name.clone(),
        state: PATH_STATE.to_owned(),
        size_bytes: backup.repositories.iter().max_by_key(|it| it.saved_at).map(|it| it.size_bytes),
        ..Default::default()
    }
}

fn last_snapshot(backup: &pb::VolumeBackup) -> String {
    if let Some(bytes) = backup.first_read_bytes {
        return format!("the first one has read {}", decimal_size(bytes));
    }
    let fails = |it: &pb::RepositoryStatus| it.is_wanted() && !(it.error.is_empty() && it.check_error.is_empty());
    let remark = match backup.protected_since {
        0 => " (no further ones)",
        _ if backup.repositories.iter().any(fails) => " (failing)",
        _ => "",
    };
    if !backup.has_snapshot() && backup.repositories.iter().any(|it| it.is_beside_data) {
        return format!("only on the same node{remark}");
    }
    age(backup.saved_at().unwrap_or(0)) + remark
}

/// Returns the node and the age of a standby.
fn standby_text(standby: &pb::Standby, now: Moment) -> String {
    let (node, age) = (&standby.node_name, human_duration(now.since(Moment(standby.saved_at))).to_lowercase());
    match standby.state() {
        StandbyState::Missing => "missing".to_owned(),
        StandbyState::Filling => format!("{node}, filling ({})", decimal_size(standby.size_bytes)),
        _ if standby.saved_at == 0 => format!("{node}, no whole copy"),
        StandbyState::Current => format!("{node}, {age} old"),
        StandbyState::Behind => format!("{node}, {age} behind"),
        StandbyState::Waiting => format!("{node}, {age} old, ready for a recovery"),
    }
}

fn row(volume: &pb::ClusterVolume, backup: Option<&pb::VolumeBackup>) -> Row {
    let text = |text: &str| text.replace(char::is_control, " ");
    let standby = backup.and_then(|it| it.standby.as_ref());
    Row::new(json!({
        "Name": text(&volume.name),
        "Node": text(&volume.node_name),
        "NodeID": id_text(&volume.node),
        "State": volume.state,
        "Size": volume.size_bytes.map_or_else(|| "N/A".to_owned(), decimal_size),
        "LastSnapshot": backup.map_or_else(|| "none".to_owned(), last_snapshot),
        "Pace": backup.and_then(|it| it.pace.as_ref()).map_or_else(String::new, |pace| text(&pace.to_string())),
        "Standby": standby.map_or_else(|| "none".to_owned(), |it| text(&standby_text(it, now()))),
        "StandbyNode": standby.map_or_else(String::new, |it| text(&it.node_name)),
        "StandbyState": standby.map_or_else(String::new, |it| format!("{:?}", it.state()).to_lowercase()),
        "Users": text(&volume.users.join(",")),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standby_shows_its_node_and_its_age() {
        for (state, saved_at, expected) in [
            (StandbyState::Current, 196_000, "n3, 4 seconds old"),
            (StandbyState::Current, 205_000, "n3, less than a second old"),
            (StandbyState::Filling, 0, "n3, filling (1.2GB)"),
            (StandbyState::Behind, 1_000, "n3, 3 minutes behind"),
            (StandbyState::Behind, 0, "n3, no whole copy"),
            (StandbyState::Waiting, 1_000, "n3, 3 minutes old, ready for a recovery"),
            (StandbyState::Missing, 0, "missing"),
        ] {
            let (node_name, state) = ("n3".into(), state.into());
            let standby = pb::Standby { node_name, state, saved_at, size_bytes: 1_200_000_000, ..Default::default() };
            assert_eq!(standby_text(&standby, Moment(200_000)), expected);
        }
    }

    #[test]
    fn column_of_standbys_needs_a_standby() {
        let plain = pb::VolumeBackup::default();
        let with_standby = pb::VolumeBackup { standby: Some(pb::Standby::default()), ..Default::default() };
        for (backups, last) in [(&[][..], "USERS"), (&[&plain], "PACE"), (&[&plain, &with_standby], "STANDBY")] {
            assert_eq!(columns(backups).last().unwrap().header, last);
        }
    }
}
