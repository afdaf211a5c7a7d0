//! The `restore` command.

use std::fs::File;
use std::io::BufReader;
use std::path::PathBuf;

use anyhow::{Context, bail};
use clap::Args;
use prost::Message as _;
use skep_proto::pb;
use skep_proto::pb::swarm_restore_request::Part;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::NOT_INCLUDED;
use super::format::{BackupFileError, FileHeader, FrameReader};
use super::from_target::{self, FromTargetFlags};
use super::key::derive_for;
use crate::connect::Daemon;
use crate::json::id_text;
use crate::key_file::read_key;
use crate::output::{print, print_to_stderr};
use crate::secret;
use crate::swarm::AddressFlags;

/// Maximum number of backup parts in the queue between the file reader and the daemon connection.
/// The reader waits while the queue is full.
const PARTS_MAX: usize = 4;

/// Flags of `restore`.
#[derive(Args, Clone, Debug)]
pub(crate) struct RestoreFlags {
    /// Read the recovery key or passphrase from this file instead of asking for it
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    #[command(flatten)]
    address: AddressFlags,
    /// Restore even if managers of the swarm still run: they lose their role, and all changes since
    /// the backup are lost
    #[arg(short, long)]
    force: bool,
    #[command(flatten)]
    target: FromTargetFlags,
    /// Path of a file from `skep backup`, which has only the state of the managers
    #[arg(value_name = "FILE", conflicts_with_all = ["credentials", "profile"])]
    file: Option<PathBuf>,
}

/// Restores the swarm from the backup. This machine becomes its only manager.
///
/// # Errors
/// If the file is not a backup, is damaged or needs another key, or if the daemon is already part
/// of a swarm. In all these cases, nothing is changed.
pub(crate) async fn run(daemon: &Daemon, flags: &RestoreFlags) -> anyhow::Result<()> {
    let Some(path) = &flags.file else {
        return from_target::run(daemon, &flags.target, flags.key_file.as_deref(), flags.options()).await;
    };
    let reading = || format!("read the backup {}", path.display());
    let mut file = BufReader::new(File::open(path).with_context(reading)?);
    let header = FileHeader::read(&mut file).with_context(reading)?;
    let info = daemon.local().info(pb::InfoRequest {}).await?.into_inner();
    if info.swarm() != pb::SwarmState::Inactive {
        bail!(
            "restore a swarm on this node: it is already part of a swarm; run `skep swarm leave` first, or use another machine"
        );
    }
    let input = match &flags.key_file {
        Some(path) => read_key(path)?,
        None => secret::ask("Recovery key: ", "recovery key").await?,
    };
    let key = derive_for(&input, &header)?;
    let reader = FrameReader::begin(file, &header, &key).with_context(reading)?;
    let (out, parts) = mpsc::channel(PARTS_MAX);
    out.try_send(request(Part::Options(flags.options()))).context("begin to restore")?;
    let sending = tokio::task::spawn_blocking(move || send(reader, &out));
    let mut local = daemon.local();
    let answer = local.swarm_restore(ReceiverStream::new(parts)).await;
    // If the file is damaged, report the damage instead of the daemon's error. The daemon would
    // only say that parts are missing.
    sending.await.context("read the backup")?.with_context(reading)?;
    print(&restored(&answer?.into_inner()))?;
    // The restore has succeeded, even if the targets cannot be listed.
    let listed = daemon.backups().list_backup_targets(pb::ListBackupTargetsRequest {}).await;
    for target in listed.into_iter().flat_map(|reply| reply.into_inner().targets).filter(|it| !it.is_automatic()) {
        let name = target.name;
        print_to_stderr(&format!(
            "WARNING: target {name} gets no backups until you run `skep backup-target resume {name}`."
        ))?;
    }
    Ok(())
}

/// Reads the whole backup file and sends its parts to the daemon. Returns `Ok` even if the daemon
/// stops receiving, because the caller gets that error from the daemon's response.
fn send(
    mut reader: FrameReader<BufReader<File>>,
    out: &mpsc::Sender<pb::SwarmRestoreRequest>,
) -> Result<(), BackupFileError> {
    // Hold back each part until the next part is verified. This way, the daemon never gets the last
    // part of a damaged file.
    let mut found = None;
    while let Some(frame) = reader.next()? {
        let part = pb::BackupPart::decode(frame.as_slice()).map_err(|_| BackupFileError::NotABackup)?;
        if let Some(before) = found.replace(part)
            && out.blocking_send(request(Part::Backup(before))).is_err()
        {
            return Ok(());
        }
    }
    let last = found.map(|last| out.blocking_send(request(Part::Backup(last))));
    drop(last);
    Ok(())
}

fn request(part: Part) -> pb::SwarmRestoreRequest {
    pb::SwarmRestoreRequest { part: Some(part) }
}

impl RestoreFlags {
    fn options(&self) -> pb::RestoreOptions {
        pb::RestoreOptions {
            listen_addr: self.address.listen_addr.clone(),
            advertise_addr: self.address.advertise_addr.clone(),
            availability: self.address.availability.to_proto().into(),
            force: self.force,
        }
    }
}

fn restored(reply: &pb::SwarmInitReply) -> String {
    let (node, address) = (id_text(&reply.node_id), &reply.advertise_addr);
    let others = match reply.lost_managers.as_slice() {
        [] => String::new(),
        all => format!(
            "Former managers: {}. A former manager joins this swarm again if it has kept its address or reaches a node of this swarm. \
             Otherwise it continues with its old state: run 'skep swarm leave --force' on it, or keep it switched off.\n\n",
            all.join(", ")
        ),
    };
    format!(
        "Swarm restored: this node ({node}), at {address}, is its only manager.\n\n{NOT_INCLUDED} Tasks that need them start \
         when a node that has them has joined. If no such node is left, deploy the images and files again.\n\n\
         {others}Nodes of the backup join again automatically \
         if one of the managers that they know had this address. On every other node, run:\n\n    skep swarm join --token {} {address}\n\nTo \
         add a manager to this swarm, run 'skep swarm join-token manager' and follow the instructions.\n\n",
        reply.worker_token
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_of_the_restore_command_explains_how_nodes_rejoin() {
        let reply = pb::SwarmInitReply {
            worker_token: "TOKEN".into(),
            advertise_addr: "10.0.0.9:2377".into(),
            lost_managers: vec!["m1".into()],
            ..Default::default()
        };
        let text = restored(&reply);
        for part in [
            "at 10.0.0.9:2377, is its only manager",
            NOT_INCLUDED,
            "Former managers: m1.",
            "--token TOKEN 10.0.0.9:2377",
        ] {
            assert!(text.contains(part), "{text}");
        }
    }
}
