//! `migrate import`: copies the secrets, images and volumes of Docker on this machine to Skep's daemon.
//!
//! Each object is imported completely or not at all, and one failure does not stop the others. The
//! command keeps no state: it compares Docker with Skep, so it can be repeated at any time.
//!
//! Read next: [`volumes`], [`secrets`] and [`images`].

mod images;
mod owners;
mod progress;
mod secrets;
mod volumes;

use std::fs;

use anyhow::{Context, bail};
use skep_client::shared::Daemon;

use self::progress::ImportLog;
use super::source::DockerSource;

/// The label of an imported volume or secret. It identifies the state of the original at the import.
const SOURCE_LABEL: &str = "skep.migrate.source";

pub(super) async fn run(docker: &DockerSource, daemon: &Daemon) -> anyhow::Result<()> {
    let root = docker.file(&docker.info.docker_root_dir);
    fs::read_dir(&root)
        .with_context(|| format!("read Docker's data in {}; import as root on its machine", root.display()))?;
    if fs::read_to_string(root.join("engine-id")).is_ok_and(|id| id.trim() != docker.info.id) {
        bail!("read Docker's data: {} belongs to another Docker; import on the machine of dockerd", root.display());
    }
    let (machine, mut log) = (docker.machine().await?, ImportLog::default());
    if let Err(error) = secrets::import(docker, &machine, daemon, &mut log).await {
        log.add("the secrets", Err(error))?;
    }
    images::import(docker, &machine, daemon, &mut log).await?;
    for volume in machine.wanted_volumes() {
        log.add(&format!("volume {}", volume.name), volumes::import(docker, daemon.docker(), volume).await)?;
    }
    log.finish()
}
