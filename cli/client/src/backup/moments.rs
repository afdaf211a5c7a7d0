//! `skep restore --from URL --list`: shows the moments to which a swarm can return.

use anyhow::anyhow;
use jiff::Timestamp;
use serde_json::json;
use skep_proto::pb;
use skep_proto::pb::rescue_client::RescueClient;

use crate::connect::Daemon;
use crate::error::all;
use crate::format::table::{Column, Listing};
use crate::format::template::Row;
use crate::format::units::decimal_size;
use crate::list::ListFlags;
use crate::output::zone;

const COLUMNS: [Column; 6] = [
    Column { header: "SAVED AT", field: "SavedAt" },
    Column { header: "CONTENT", field: "Content" },
    Column { header: "ID", field: "ID" },
    Column { header: "NODE", field: "Node" },
    Column { header: "FILES", field: "Files" },
    Column { header: "SIZE", field: "Size" },
];

/// Prints the states and the snapshots in a target, and fails if some cannot be read.
pub(super) async fn list(daemon: &Daemon, request: pb::RestoreSwarmRequest) -> anyhow::Result<()> {
    let mut client = RescueClient::new(daemon.channel()).max_decoding_message_size(usize::MAX);
    let found = client.list_moments(request).await?.into_inner();
    let rows = found.snapshots.iter().map(row).collect();
    ListFlags::default().show_whole(&Listing { columns: &COLUMNS, rows, id_field: "ID" })?;
    all(found.errors.iter().map(|error| anyhow!("{}", error.replace(char::is_control, " "))).collect())
}

/// The time is rounded up to a second, so `--before` with this time includes the snapshot.
fn row(snapshot: &pb::VolumeSnapshot) -> Row {
    let time = i64::try_from(snapshot.created_at.div_ceil(1_000)).ok().and_then(|it| Timestamp::from_second(it).ok());
    let is_state = snapshot.volume.is_empty();
    Row::new(json!({
        "SavedAt": time.unwrap_or_default().to_zoned_datetime(zone()).strftime("%Y-%m-%dT%H:%M:%S%:z").to_string(),
        "Content": if is_state { "state".to_owned() } else { format!("volume {}", snapshot.volume) },
        "ID": format!("{:.8}", snapshot.id),
        "Node": snapshot.node_name,
        "Files": if is_state { String::new() } else { snapshot.files.to_string() },
        "Size": decimal_size(snapshot.size_bytes),
    }))
}
