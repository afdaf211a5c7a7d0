//! `skep volume ls --cluster`: lists the volumes of all nodes.

use serde_json::json;
use skep_proto::pb;

use crate::connect::Daemon;
use crate::exit::Exit;
use crate::format::table::{Column, Listing};
use crate::format::template::Row;
use crate::format::units::decimal_size;
use crate::json::id_text;
use crate::list::ListFlags;

const COLUMNS: [Column; 5] = [
    Column { header: "VOLUME NAME", field: "Name" },
    Column { header: "NODE", field: "Node" },
    Column { header: "STATE", field: "State" },
    Column { header: "SIZE", field: "Size" },
    Column { header: "USERS", field: "Users" },
];

/// Prints one row for each copy of each named volume.
///
/// # Errors
/// If a filter is invalid, or if this node is not a manager.
pub(super) async fn list(daemon: &Daemon, flags: &ListFlags) -> anyhow::Result<Exit> {
    let mut filters = flags.filters(&["name", "node", "state"])?;
    filters.expect_words("state", &["current", "moving", "old", "shared"])?;
    let request = pb::ListClusterVolumesRequest { with_usage: !flags.is_quiet() };
    let mut client = daemon.volumes().max_decoding_message_size(usize::MAX);
    let volumes = client.list_cluster_volumes(request).await?.into_inner().volumes;
    let wanted = volumes.iter().filter(|volume| {
        filters.is_match("name", &volume.name)
            && filters.is_exact("state", &volume.state)
            && (filters.is_exact("node", &volume.node_name) || filters.is_exact("node", &id_text(&volume.node)))
    });
    flags.show(&Listing { columns: &COLUMNS, rows: wanted.map(row).collect(), id_field: "Name" })?;
    Ok(Exit::Done)
}

fn row(volume: &pb::ClusterVolume) -> Row {
    let text = |text: &str| text.replace(char::is_control, " ");
    Row::new(json!({
        "Name": text(&volume.name),
        "Node": text(&volume.node_name),
        "NodeID": id_text(&volume.node),
        "State": volume.state,
        "Size": volume.size_bytes.map_or_else(|| "N/A".to_owned(), decimal_size),
        "Users": text(&volume.users.join(",")),
    }))
}
