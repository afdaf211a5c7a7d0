//! The `halt` command: stops the containers that a stopped daemon has left running.

use std::path::PathBuf;

use clap::Args;
use skep_client::Exit;
use skep_client::shared::print;

/// Flags of `halt`.
#[derive(Args, Clone, Debug)]
pub(crate) struct HaltFlags {
    /// Data directory of the daemon
    #[arg(long, default_value = "/var/lib/skep", value_name = "DIR")]
    data_dir: PathBuf,
    /// Run directory of the daemon
    #[arg(long, default_value = "/run/skep", value_name = "DIR")]
    run_dir: PathBuf,
}

/// Runs `skep halt`.
///
/// # Errors
/// If the daemon runs, or if a container does not end.
pub(crate) fn run(flags: &HaltFlags) -> anyhow::Result<Exit> {
    let count = skep_daemon::lifecycle::halt_node(&flags.data_dir, &flags.run_dir)?;
    print(&format!("Stopped containers: {count}\n"))?;
    Ok(Exit::Done)
}
