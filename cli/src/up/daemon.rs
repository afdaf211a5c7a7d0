//! Starts and stops the daemons for `skep up` and `skep down`.

use std::env;
use std::fs::{self, File, OpenOptions};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, bail};
use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_client::shared::Daemon;
use skep_daemon::data_dir;
use tokio::time::{Instant, sleep};

use super::namespace;
use super::plan::UpNode;

/// Time limit for a new daemon to answer. A daemon needs a tenth of a second, but the machine can
/// be busy.
const START_TIME_MAX: Duration = Duration::from_secs(20);

/// Time limit for a daemon to stop before it is killed. The containers continue to run without the
/// daemon.
const STOP_TIME_MAX: Duration = Duration::from_secs(20);

/// Polling interval while waiting for a daemon to start or stop.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// Returns a connection to the daemon of `node`. Starts the daemon if it does not answer.
///
/// # Errors
/// If the daemon cannot be started or exits immediately. The error contains the last line of the
/// daemon's log.
pub(crate) async fn ensure(node: &UpNode) -> anyhow::Result<Daemon> {
    if let Ok(daemon) = Daemon::connect(&node.host()).await {
        return Ok(daemon);
    }
    let mut child = start(node)?;
    let deadline = Instant::now() + START_TIME_MAX;
    loop {
        match Daemon::connect(&node.host()).await {
            Ok(daemon) => return Ok(daemon),
            Err(error) if Instant::now() > deadline => return Err(error),
            Err(_) => sleep(CHECK_INTERVAL).await,
        }
        if let Some(status) = child.try_wait().context("wait for the daemon")? {
            bail!(
                "start the daemon: it ended with {status}; its log {} ends with: {}",
                log_path(node).display(),
                last_log_line(node)
            );
        }
    }
}

fn log_path(node: &UpNode) -> PathBuf {
    node.data_dir.join("daemon.log")
}

fn last_log_line(node: &UpNode) -> String {
    let text = fs::read_to_string(log_path(node)).unwrap_or_default();
    text.lines().last().unwrap_or("(nothing)").to_owned()
}

fn start(node: &UpNode) -> anyhow::Result<Child> {
    data_dir::private_dir(&node.data_dir)?;
    let mut command = command(node)?;
    let mut spawn = move || command.spawn().context("start the daemon");
    match &node.network {
        None => spawn(),
        Some(network) => namespace::run_inside(&network.namespace, spawn),
    }
}

fn command(node: &UpNode) -> anyhow::Result<Command> {
    let log = log_path(node);
    let log: File =
        OpenOptions::new().create(true).append(true).open(&log).with_context(|| format!("open {}", log.display()))?;
    let mut command = Command::new(env::current_exe().context("find this program's own file")?);
    command.arg("daemon").arg("--background");
    command.arg("--data-dir").arg(&node.data_dir).arg("--run-dir").arg(&node.run_dir);
    command.arg("--cgroup-parent").arg(&node.cgroup_parent);
    if !node.name.is_empty() {
        // These nodes share one machine, so the addresses in its configuration file do not fit them.
        command.args(["--config", "/dev/null", "--hostname", &node.name]);
    }
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
    Ok(command)
}

/// Stops the daemon that has locked the node's data directory, if there is one.
///
/// # Errors
/// If the daemon does not end, even after SIGKILL.
pub(crate) async fn stop(node: &UpNode) -> anyhow::Result<()> {
    let Some(pid) = data_dir::lock_holder(&node.data_dir) else { return Ok(()) };
    let pid = Pid::from_raw(pid);
    for (signal, time_limit) in [(Signal::SIGTERM, STOP_TIME_MAX), (Signal::SIGKILL, STOP_TIME_MAX)] {
        match kill(pid, signal) {
            Ok(()) | Err(Errno::ESRCH) => {}
            Err(error) => return Err(error).with_context(|| format!("stop the daemon (process {pid})")),
        }
        let deadline = Instant::now() + time_limit;
        while Instant::now() < deadline {
            if data_dir::lock_holder(&node.data_dir).is_none() {
                return Ok(());
            }
            sleep(CHECK_INTERVAL).await;
        }
    }
    bail!("stop the daemon (process {pid}): it is still there after SIGKILL")
}
