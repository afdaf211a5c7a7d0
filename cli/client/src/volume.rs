//! `skep volume`: manages the volumes on this machine, and those of the other nodes.

pub(crate) mod backup_jobs;
pub(crate) mod cluster;
pub(crate) mod moving;
pub(crate) mod snapshot;
mod snapshot_list;
pub(crate) mod undo;
mod verdict;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use skep_wire::bodies::{Volume, VolumeCreate, VolumeList, VolumeUsage};

use self::moving::VolumeMoveFlags;
use super::connect::Daemon;
use super::context::token;
use super::docker::{ApiRequest, DockerClient};
use super::error::{all, in_turn, usage};
use super::flags::labels::labels as parse_labels;
use super::format::table::{Column, Listing};
use super::format::template::Row;
use super::format::units::decimal_size;
use super::format::words::labels;
use super::list::{InspectFlags, ListFlags, NullFields};
use super::output::{print, print_to_stderr};
use super::prune::{PruneAllFlags, prune_volumes};

/// Manage volumes
#[derive(Debug, Subcommand)]
pub(crate) enum VolumeCommand {
    /// Create a volume
    Create(VolumeCreateFlags),
    /// Display detailed information on one or more volumes
    Inspect(VolumeInspectFlags),
    /// List volumes
    #[command(visible_alias = "list")]
    Ls(VolumeListFlags),
    /// Move a volume and the services that use it to another node
    Move(VolumeMoveFlags),
    /// Remove unused local volumes
    Prune(PruneAllFlags),
    /// Let containers use the old copy of a moved volume again
    Restore {
        /// Restore the copy on this node of the swarm
        #[arg(long, value_name = "NODE", value_parser = NonEmptyStringValueParser::new())]
        node: Option<String>,
        /// Name of the volume
        #[arg(value_name = "VOLUME")]
        volume: String,
    },
    /// Remove one or more volumes
    #[command(visible_alias = "remove")]
    Rm(VolumeRemoveFlags),
    /// Manage the snapshots of volumes in backup targets
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
}

/// Flags of `volume create`.
#[derive(Args, Clone, Debug)]
pub(crate) struct VolumeCreateFlags {
    /// Specify volume driver name
    #[arg(short, long, default_value = "local")]
    driver: String,
    /// Set metadata for a volume
    #[arg(short, long, value_name = "KEY=VALUE")]
    label: Vec<String>,
    /// Set driver specific options
    #[arg(short, long, value_name = "NAME=VALUE")]
    opt: Vec<String>,
    /// Same as the argument NAME
    #[arg(long = "name", value_name = "NAME", hide = true)]
    flag_name: Option<String>,
    /// Name of the new volume (default: a random name)
    #[arg(value_name = "NAME")]
    name: Option<String>,
}

/// Flags of `volume ls`.
#[derive(Args, Clone, Debug)]
pub(crate) struct VolumeListFlags {
    /// List the named volumes of all nodes, with their sizes and users
    #[arg(long)]
    cluster: bool,
    #[command(flatten)]
    list: ListFlags,
}

/// Flags of `volume inspect`.
#[derive(Args, Clone, Debug)]
pub(crate) struct VolumeInspectFlags {
    #[command(flatten)]
    inspect: InspectFlags,
    /// Names of volumes
    #[arg(required = true, value_name = "VOLUME")]
    volumes: Vec<String>,
}

/// Flags of `volume rm`.
#[derive(Args, Clone, Debug)]
pub(crate) struct VolumeRemoveFlags {
    /// Force the removal of one or more volumes, even with the data of a service, or if their snapshot fails
    #[arg(short, long)]
    force: bool,
    /// Remove the volumes on this node of the swarm
    #[arg(long, value_name = "NODE", value_parser = NonEmptyStringValueParser::new())]
    node: Option<String>,
    /// Names of volumes
    #[arg(required = true, value_name = "VOLUME")]
    volumes: Vec<String>,
}

/// Returns the size of a volume in bytes, or 0 if it is unknown.
pub(crate) fn used_bytes(usage: VolumeUsage) -> u64 {
    u64::try_from(usage.size).unwrap_or_default()
}

const FILTERS: [&str; 4] = ["dangling", "driver", "label", "name"];

/// Docker's columns, and one that is shown only if a volume has the mark of a move.
static COLUMNS: [Column; 3] = [
    Column { header: "DRIVER", field: "Driver" },
    Column { header: "VOLUME NAME", field: "Name" },
    Column { header: "STATE", field: "State" },
];

/// Runs a subcommand of `volume`.
///
/// # Errors
/// Returns the error of the subcommand.
pub(crate) async fn run(client: &DockerClient, host: &str, command: VolumeCommand) -> anyhow::Result<()> {
    match command {
        VolumeCommand::Create(flags) => create(client, &flags).await,
        VolumeCommand::Inspect(flags) => {
            let found = in_turn(flags.volumes.iter().map(|name| inspect(client, name))).await;
            flags.inspect.show(found, NullFields::Keep)
        }
        VolumeCommand::Ls(flags) if flags.cluster => cluster::list(&Daemon::connect(host).await?, &flags.list).await,
        VolumeCommand::Ls(VolumeListFlags { list: flags, .. }) => {
            let filters = flags.filters(&FILTERS)?.to_json();
            let volumes = list(client, &filters).await?;
            flags.show(&listing(&volumes))?;
            if volumes.is_empty() && flags.is_table() && cluster::has_volumes(host).await {
                print_to_stderr("This lists one machine; `skep volume ls --cluster` lists the volumes of all nodes.")?;
            }
            Ok(())
        }
        VolumeCommand::Move(flags) => moving::run(&Daemon::connect(host).await?, &flags).await,
        // A token has no rights on a single machine, so the managers find the node.
        VolumeCommand::Restore { node, volume } if node.is_some() || token().is_some() => {
            cluster::restore(&Daemon::connect(host).await?, node.as_deref(), volume).await
        }
        VolumeCommand::Rm(flags) if flags.node.is_some() || token().is_some() => {
            cluster::remove(&Daemon::connect(host).await?, &flags).await
        }
        VolumeCommand::Restore { volume, .. } => {
            client.call(ApiRequest::post("/volumes/{}/restore", &volume)).await?;
            print(&format!("{volume}\n"))
        }
        VolumeCommand::Snapshot(command) => snapshot::run(&Daemon::connect(host).await?, command).await,
        VolumeCommand::Prune(flags) => prune_volumes(client, &flags).await,
        VolumeCommand::Rm(flags) => remove(client, &flags).await,
    }
}

impl VolumeCommand {
    /// Returns whether the command concerns the volumes of the machine that it calls.
    pub(crate) fn is_for_one_machine(&self) -> bool {
        match self {
            Self::Create(_) | Self::Inspect(_) | Self::Prune(_) => true,
            Self::Ls(flags) => !flags.cluster,
            Self::Restore { node, .. } | Self::Rm(VolumeRemoveFlags { node, .. }) => node.is_none(),
            Self::Move(_) | Self::Snapshot(_) => false,
        }
    }
}

async fn create(client: &DockerClient, flags: &VolumeCreateFlags) -> anyhow::Result<()> {
    if flags.name.is_some() && flags.flag_name.is_some() {
        return Err(usage("failed to create the volume: the name is given twice"));
    }
    let created: Volume = client.json(ApiRequest::post("/volumes/create", "").json(&body(flags)?)).await?;
    print(&format!("{}\n", created.name))
}

fn body(flags: &VolumeCreateFlags) -> anyhow::Result<VolumeCreate> {
    Ok(VolumeCreate {
        name: flags.name.clone().or_else(|| flags.flag_name.clone()).unwrap_or_default(),
        driver: flags.driver.clone(),
        driver_opts: parse_labels(&flags.opt)?,
        labels: parse_labels(&flags.label)?,
        cluster_volume_spec: None,
    })
}

/// Returns the daemon's description of a volume.
///
/// # Errors
/// If the volume does not exist.
pub(crate) async fn inspect(client: &DockerClient, name: &str) -> anyhow::Result<Value> {
    client.json(ApiRequest::get("/volumes/{}", name)).await
}

/// Returns the volumes that match the filters, sorted by name.
///
/// # Errors
/// If the daemon returns an error.
pub(crate) async fn list(client: &DockerClient, filters: &str) -> anyhow::Result<Vec<Volume>> {
    let VolumeList { mut volumes, .. } =
        client.json(ApiRequest::get("/volumes", "").with_non_empty("filters", filters)).await?;
    volumes.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(volumes)
}

fn listing(volumes: &[Volume]) -> Listing {
    let columns = if volumes.iter().all(|volume| volume.status.is_none()) { &COLUMNS[..2] } else { &COLUMNS };
    Listing { columns, rows: volumes.iter().map(row).collect(), id_field: "Name" }
}

/// Returns the row of a volume. The fields of the row have Docker's names.
pub(crate) fn row(volume: &Volume) -> Row {
    let (usage, own_labels) = (volume.usage_data, volume.labels.clone().unwrap_or_default());
    let fields = json!({
        "Name": volume.name,
        "Driver": volume.driver,
        "Scope": volume.scope,
        "State": volume.status.as_ref().and_then(|status| status["State"].as_str()).unwrap_or_default(),
        "Mountpoint": volume.mountpoint,
        "Labels": labels(&own_labels),
        "Links": usage.map_or_else(|| "N/A".to_owned(), |usage| usage.ref_count.to_string()),
        "Size": usage.map_or_else(|| "N/A".to_owned(), |usage| decimal_size(used_bytes(usage))),
    });
    Row::new(fields).with_lookup("Label", json!(own_labels))
}

async fn remove(client: &DockerClient, flags: &VolumeRemoveFlags) -> anyhow::Result<()> {
    let mut errors = Vec::new();
    for name in &flags.volumes {
        match undo::remove_here(client, name, flags.force).await {
            Ok(()) => print(&format!("{name}\n"))?,
            Err(error) => errors.push(error),
        }
    }
    all(errors)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::format::table::Format;

    #[derive(Debug, Parser)]
    struct TestCommand {
        #[command(flatten)]
        flags: VolumeCreateFlags,
    }

    #[test]
    fn flags_for_creating_a_volume_are_converted_to_a_request() {
        let line = ["create", "-l", "a=b", "-o", "type=tmpfs", "v1"];
        let sent = serde_json::to_value(body(&TestCommand::try_parse_from(line).unwrap().flags).unwrap()).unwrap();
        let wanted = json!({"Name": "v1", "Driver": "local", "DriverOpts": {"type": "tmpfs"}, "Labels": {"a": "b"}});
        assert_eq!(sent, wanted);
    }

    #[test]
    fn volume_table_looks_the_same_as_in_docker() {
        let volumes = r#"[{"Driver": "local", "Labels": null, "Mountpoint": "/v", "Name": "sv", "Options": null, "Scope": "local"}]"#;
        let listing = listing(&serde_json::from_str::<Vec<Volume>>(volumes).unwrap());
        assert_eq!(listing.render(&Format::Table, false).unwrap(), "DRIVER    VOLUME NAME\nlocal     sv\n");
        assert_eq!(listing.render(&Format::Table, true).unwrap(), "sv\n");
    }
}
