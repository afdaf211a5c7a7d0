//! `skep volume snapshot`: takes, lists, checks, exports and restores the snapshots of volumes.

use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use skep_proto::model::Moment;
use skep_proto::model::data::is_path;
use skep_proto::model::mount::clean_path;
use skep_proto::pb;

use super::backup_jobs::{create, wait};
use super::snapshot_list;
use crate::backup::AtomicFile;
use crate::connect::{Daemon, resolve_self};
use crate::error::{silent, usage};
use crate::flags::since;
use crate::format::progress::{ProgressOutput, Screen};
use crate::format::units::{ago, decimal_size};
use crate::list::ListFlags;
use crate::output::{Sink, now, print, progress_output_on, write, zone};
use crate::wait::WaitFlags;

/// The subcommands of `volume snapshot`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Read all stored data of a volume, and verify it
    Check(SnapshotJobFlags),
    /// Take a snapshot now, together with the other volumes of the same tasks
    Create(SnapshotJobFlags),
    /// Write the files of a snapshot as a tar archive (to STDOUT by default)
    Export {
        #[command(flatten)]
        snapshot: SnapshotFlags,
        /// Write to a file, instead of STDOUT
        #[arg(short, long, value_name = "FILE")]
        output: Option<PathBuf>,
        /// Export only this file or folder, relative to the volume (can be repeated)
        #[arg(long = "path", value_name = "PATH", value_parser = NonEmptyStringValueParser::new())]
        paths: Vec<String>,
    },
    /// List the snapshots that the targets have
    #[command(visible_alias = "list")]
    Ls {
        /// Name of the volume (default: all volumes)
        volume: Option<String>,
        #[command(flatten)]
        place: SnapshotPlaceFlags,
        /// List each volume of a removed stack or service once, with the size of all its snapshots
        #[arg(long)]
        removed: bool,
        #[command(flatten)]
        list: ListFlags,
    },
    /// Delete all snapshots of removed stacks and services, and free their space
    Prune {
        /// Only those of these stacks
        #[arg(value_name = "STACK", value_parser = NonEmptyStringValueParser::new())]
        stacks: Vec<String>,
        /// Do not prompt for confirmation
        #[arg(short, long)]
        force: bool,
    },
    /// Return a volume and the other volumes of its tasks to a snapshot, and keep the replaced files
    Restore {
        #[command(flatten)]
        snapshot: SnapshotFlags,
        /// The node that gets the volume (default: its own node, or another one if that is lost)
        #[arg(long, value_name = "NODE", value_parser = NonEmptyStringValueParser::new())]
        to: Option<String>,
        /// Create a new volume with this name, and touch no service
        #[arg(long = "as", value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
        name: Option<String>,
        /// With --as: replace that volume if it exists, and restart its services
        #[arg(long, requires = "name")]
        replace: bool,
        /// Take the newest snapshot before this time, such as 2h or 2025-01-02T13:00
        #[arg(long, value_name = "TIME", conflicts_with_all = ["id", "cancel"])]
        before: Option<String>,
        /// End a restore that has not replaced the volume yet
        #[arg(long, conflicts_with_all = ["to", "name", "id"])]
        cancel: bool,
        #[command(flatten)]
        wait: WaitFlags,
    },
    /// Delete snapshots, and the data that no other snapshot needs
    #[command(visible_alias = "remove")]
    Rm {
        /// Name of the volume
        volume: String,
        /// Ids of its snapshots
        #[arg(required = true, value_name = "ID")]
        ids: Vec<String>,
        #[command(flatten)]
        wait: WaitFlags,
    },
}

/// The flags that select among the repositories of a volume.
#[derive(Args, Clone, Debug)]
pub(crate) struct SnapshotPlaceFlags {
    /// Only the copy of the node with this hostname, if several nodes have a volume of this name
    #[arg(long, value_name = "NODE")]
    from: Option<String>,
    /// Only this backup target
    #[arg(long, value_name = "NAME")]
    target: Option<String>,
}

/// Flags of `volume snapshot create` and `check`.
#[derive(Args, Clone, Debug)]
pub(crate) struct SnapshotJobFlags {
    /// Name of the volume (default: all volumes)
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    volume: Option<String>,
    #[command(flatten)]
    place: SnapshotPlaceFlags,
    #[command(flatten)]
    wait: WaitFlags,
}

/// The arguments that name one snapshot.
#[derive(Args, Clone, Debug)]
pub(crate) struct SnapshotFlags {
    /// Name of the volume
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    volume: String,
    /// Id of the snapshot (default: the newest one)
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    id: Option<String>,
    #[command(flatten)]
    place: SnapshotPlaceFlags,
}

impl SnapshotPlaceFlags {
    fn selector(self, volume: Option<String>, id: Option<String>) -> pb::SnapshotSelector {
        let [volume, node, target, snapshot] = [volume, self.from, self.target, id].map(Option::unwrap_or_default);
        let volume = if is_path(&volume) { clean_path(&volume) } else { volume };
        pb::SnapshotSelector { volume, node, target, snapshot, ..Default::default() }
    }
}

/// Returns the age of a backup from this Unix time in milliseconds. The time 0 stands for no backup.
pub(crate) fn age(saved_at: u64) -> String {
    if saved_at == 0 { "never".to_owned() } else { ago(now().since(Moment(saved_at))) }
}

/// Runs a `volume snapshot` command.
pub(super) async fn run(daemon: &Daemon, command: SnapshotCommand) -> anyhow::Result<()> {
    let mut client = daemon.backups();
    match command {
        SnapshotCommand::Check(SnapshotJobFlags { volume, place, wait: flags }) => {
            wait(daemon, client.check_snapshots(place.selector(volume, None)), &flags).await?;
        }
        SnapshotCommand::Create(SnapshotJobFlags { volume, place, wait: flags }) => {
            create(daemon, place.selector(volume, None), &flags).await?;
        }
        SnapshotCommand::Export { snapshot: SnapshotFlags { volume, id, place }, output, paths } => {
            let path = output.as_deref().filter(|path| *path != Path::new("-"));
            let selector = pb::SnapshotSelector { paths, ..place.selector(Some(volume), id) };
            tokio::select! {
                done = export(daemon, selector, path) => done?,
                _ = tokio::signal::ctrl_c() => return Err(silent()),
            }
        }
        SnapshotCommand::Ls { volume, place, removed, list } => {
            snapshot_list::list(daemon, place.selector(volume, None), removed, &list).await?;
        }
        SnapshotCommand::Prune { stacks, force } => snapshot_list::prune(daemon, &stacks, force).await?,
        SnapshotCommand::Rm { volume, ids, wait: flags } => {
            wait(daemon, client.remove_snapshots(pb::RemoveSnapshotsRequest { volume, ids }), &flags).await?;
        }
        SnapshotCommand::Restore { snapshot: SnapshotFlags { volume, place, .. }, cancel: true, .. } => {
            client.cancel_restore(place.selector(Some(volume.clone()), None)).await?;
            print(&format!("{volume}\n"))?;
        }
        SnapshotCommand::Restore {
            snapshot: SnapshotFlags { volume, id, place },
            to,
            name,
            replace: replaces,
            before,
            wait: flags,
            ..
        } => {
            let to = resolve_self(daemon, &to.unwrap_or_default()).await?;
            let snapshot = Some(limited(place.selector(Some(volume), id), before.as_deref())?);
            let request = pb::RestoreSnapshotRequest {
                snapshot,
                to,
                name: name.unwrap_or_default(),
                replaces,
                ..Default::default()
            };
            wait(daemon, client.restore_snapshot(request), &flags).await?;
        }
    }
    Ok(())
}

/// Adds the value of `--before` to a selector.
fn limited(selector: pb::SnapshotSelector, before: Option<&str>) -> anyhow::Result<pb::SnapshotSelector> {
    let Some(text) = before else { return Ok(selector) };
    let before = since::before(text, now(), &zone())?.0.max(1);
    Ok(pb::SnapshotSelector { before, snapshot: pb::SnapshotSelector::BEFORE.to_owned(), ..selector })
}

async fn export(daemon: &Daemon, selector: pb::SnapshotSelector, path: Option<&Path>) -> anyhow::Result<()> {
    if path.is_none() && io::stdout().is_terminal() {
        return Err(usage("failed to export the snapshot: the output is a terminal; redirect it, or use --output"));
    }
    if path.is_some_and(|path| path.symlink_metadata().is_ok_and(|found| !found.is_file())) {
        return Err(usage("failed to export the snapshot: --output needs a regular file; redirect the output instead"));
    }
    let mut file = path.map(|path| AtomicFile::create(path, true)).transpose()?;
    let mut parts = daemon.backups().export_snapshot(selector).await?.into_inner();
    let display = progress_output_on(Sink::Err);
    let mut screen = (file.is_some() && matches!(display, ProgressOutput::Terminal(_))).then(|| Screen::new(display));
    let mut bytes = 0;
    while let Some(part) = parts.message().await? {
        match &mut file {
            Some(file) => file.write_all(&part.data).context("write the archive")?,
            None => write(Sink::Out, &part.data)?,
        }
        bytes += part.data.len() as u64;
        if let Some(screen) = &mut screen {
            write(Sink::Err, screen.draw(&[format!("exported {}", decimal_size(bytes))]).as_bytes())?;
        }
        if part.is_last {
            return file.map_or(Ok(()), |file| file.finish().map(drop));
        }
    }
    bail!("export the snapshot: the leader has stopped before its end; try again")
}
