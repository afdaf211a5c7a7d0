//! The subcommands of `migrate`, and their flags.

use std::path::PathBuf;

use anyhow::Context;
use clap::{Args, Subcommand};
use skep_client::Exit;
use skep_client::shared::{Daemon, print};

use super::export::Export;
use super::source::DockerSource;
use super::{import, plan};

/// The subcommands of `migrate`.
#[derive(Debug, Subcommand)]
pub(crate) enum MigrateCommand {
    /// Report what will move from Docker, and what needs a hand
    Plan {
        #[command(flatten)]
        source: SourceFlags,
        /// Settings of dockerd (default: its --config-file, or /etc/docker/daemon.json)
        #[arg(long, value_name = "FILE")]
        daemon_json: Option<PathBuf>,
    },
    /// Write a Compose file for each stack of Docker, with configs and node labels
    Export {
        #[command(flatten)]
        source: SourceFlags,
        /// Directory for the files; existing files are never overwritten
        #[arg(value_name = "DIR")]
        dir: PathBuf,
    },
    /// Copy the images, the stopped volumes and the mounted secrets of Docker on this machine
    Import(SourceFlags),
}

/// The flag that all subcommands have.
#[derive(Args, Debug)]
pub(crate) struct SourceFlags {
    /// Socket of Docker, which is only read
    #[arg(long, default_value = "unix:///var/run/docker.sock", value_name = "unix://SOCKET")]
    from: String,
}

/// Runs a subcommand. Only `import` calls Skep's daemon at `host`.
///
/// # Errors
/// If Docker cannot be read, or if a file or a copy fails.
pub(crate) async fn run(host: &str, command: MigrateCommand) -> anyhow::Result<Exit> {
    match command {
        MigrateCommand::Plan { source, daemon_json } => {
            print(&plan::describe(&DockerSource::connect(&source.from).await?, daemon_json).await?)?;
        }
        MigrateCommand::Export { source, dir } => {
            let docker = DockerSource::connect(&source.from).await?;
            let swarm = docker.swarm().await?;
            let swarm = swarm.context("export the stacks: this Docker is not an unlocked manager; run it on one")?;
            let export = Export::of(&swarm, &docker.address());
            export.write(&dir)?;
            let paths: String = export.files.keys().map(|path| format!("{}\n", dir.join(path).display())).collect();
            print(&(paths + &export.report.chores_text()))?;
        }
        MigrateCommand::Import(source) => {
            let docker = DockerSource::connect(&source.from).await?;
            import::run(&docker, &Daemon::connect(host).await?).await?;
        }
    }
    Ok(Exit::Done)
}
