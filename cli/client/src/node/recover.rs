//! `skep node recover`: brings back the services whose data is on a lost node.

use std::io::{self, IsTerminal};

use anyhow::{anyhow, ensure};
use clap::Args;
use skep_common::terminal::escape_line;
use skep_proto::pb;

use crate::connect::Daemon;
use crate::error::all;
use crate::output::{print, print_to_stderr};
use crate::prune::agrees;
use crate::volume::backup_jobs::wait_for_known;
use crate::wait::{WaitFlags, converge_where_data_is};

/// Flags of `node recover`.
#[derive(Args, Clone, Debug)]
pub(crate) struct RecoverFlags {
    /// Do not prompt for confirmation
    #[arg(short, long)]
    force: bool,
    /// Show the snapshots that would return, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    wait: WaitFlags,
    /// Name or id of the node
    node: String,
}

/// Shows the plan, asks on a terminal, and waits for the services.
///
/// # Errors
/// If a service keeps waiting for its data, or does not start.
pub(super) async fn run(daemon: &Daemon, flags: &RecoverFlags) -> anyhow::Result<()> {
    let asks = !flags.force && io::stdin().is_terminal() && io::stderr().is_terminal();
    let mut plan = call(daemon, flags, flags.dry_run || asks).await?;
    let name = escape_line(&plan.node_name).to_string();
    let has_work = !plan.jobs.is_empty() || !plan.services.is_empty();
    if !has_work && plan.gaps.is_empty() {
        print(&format!("No service waits for data on node {name}.\n"))?;
    }
    print(&describe(&plan))?;
    if has_work && asks && !flags.dry_run {
        plan.gaps.iter().try_for_each(|gap| print_to_stderr(&format!("WARNING: {}", escape_line(gap))))?;
        ensure!(agrees(&format!("Recover node {name}? [y/N] ")).await?, "recover node {name}: nothing was changed");
        plan = call(daemon, flags, false).await?;
    }
    let mut errors = Vec::new();
    if !flags.dry_run && !flags.wait.detach {
        let deadline = flags.wait.deadline();
        errors.extend(wait_for_known(daemon, plan.jobs, &flags.wait).await.err());
        for service in &plan.services {
            let service = crate::service::get(daemon, service).await?;
            let flags = WaitFlags { quiet: true, ..flags.wait };
            errors.extend(converge_where_data_is(daemon, &service, &flags, deadline).await.err());
        }
    }
    errors.extend(plan.gaps.iter().map(|gap| anyhow!("recover all of node {name}: {}", escape_line(gap))));
    all(errors)
}

async fn call(daemon: &Daemon, flags: &RecoverFlags, dry_run: bool) -> anyhow::Result<pb::NodeRecovery> {
    let request = pb::RecoverNodeRequest { node: flags.node.clone(), dry_run };
    Ok(daemon.backups().recover_node(request).await?.into_inner())
}

/// Returns the lines that say what returns, and where.
fn describe(plan: &pb::NodeRecovery) -> String {
    let mut lines = Vec::new();
    if !plan.jobs.is_empty() {
        lines.push("These volumes return to their last snapshots, without the writes since then:".to_owned());
    }
    for job in &plan.jobs {
        let users = if job.services.is_empty() { String::new() } else { format!(", for {}", job.services.join(", ")) };
        lines.push(format!("  on node {}{users}:", job.node_name));
        lines.extend(job.notices.iter().map(|notice| format!("    {notice}")));
    }
    lines.extend(plan.notices.iter().map(|notice| format!("NOTICE: {notice}")));
    lines.iter().map(|line| format!("{}\n", escape_line(line))).collect()
}
