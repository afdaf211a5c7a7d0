//! `skep system check`: prints the problems of this machine, with their cures.

use std::path::PathBuf;

use clap::Args;
use serde_json::{Value, json};
use skep_client::Exit;
use skep_client::shared::{CommandError, align, print, render_objects};
use skep_daemon::check::{MachineCheck, Severity, examine, examine_advertised};

/// Flags of `system check`.
#[derive(Args, Clone, Debug)]
pub(crate) struct CheckFlags {
    /// Configuration file of the daemon (default: /etc/skep/daemon.yaml)
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Format the output: 'json' or a template
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
    /// Also try this flag of `swarm init`; `node add` uses it
    #[arg(long, hide = true)]
    advertise_addr: Option<String>,
    /// The listen address for --advertise-addr
    #[arg(long, hide = true, default_value = "")]
    listen_addr: String,
}

/// Prints one line for each problem, and for each part of the machine that has none.
///
/// # Errors
/// If a problem keeps the machine from running containers.
pub(crate) fn run(flags: &CheckFlags) -> anyhow::Result<Exit> {
    let mut checks = examine(flags.config.as_deref())?;
    checks.extend(flags.advertise_addr.as_deref().map(|address| examine_advertised(address, &flags.listen_addr)));
    let rows: Vec<[&str; 3]> = checks.iter().flat_map(rows).collect();
    if let Some(format) = flags.format.as_deref().filter(|format| !format.is_empty()) {
        let object =
            |[check, status, problem]: [&str; 3]| json!({"Check": check, "Status": status, "Problem": problem});
        print(&render_objects(&rows.into_iter().map(object).collect::<Vec<Value>>(), format)?)?;
    } else {
        let lines = [["CHECK", "STATUS", "PROBLEM"]].into_iter().chain(rows);
        print(&align(&Vec::from_iter(lines.map(|row| Vec::from(row.map(str::to_owned))))))?;
    }
    if checks.iter().flat_map(|check| &check.problems).any(|problem| problem.severity == Severity::Error) {
        let message = "this machine cannot run a node; correct the errors above".to_owned();
        return Err(CommandError { exit: Exit::Failed, message }.into());
    }
    Ok(Exit::Done)
}

fn rows(check: &MachineCheck) -> Vec<[&str; 3]> {
    if check.problems.is_empty() {
        return vec![[check.subject, "ok", ""]];
    }
    let status = |severity| if severity == Severity::Error { "error" } else { "warning" };
    check.problems.iter().map(|problem| [check.subject, status(problem.severity), &problem.text]).collect()
}
