//! `skep node recover`: brings back the services whose data is on a lost node. An activation of that node can
//! do the same, so it asks first too.

use std::io::{self, IsTerminal};

use anyhow::{anyhow, ensure};
use clap::Args;
use skep_common::terminal::escape_line;
use skep_proto::pb;
use tonic::Code;

use super::inspect::get;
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
    /// Show the standbys and snapshots that would return, and change nothing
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
    let asks = !flags.force && has_terminal();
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

/// Warns if the activation of a node starts a recovery, and asks on a terminal unless `is_forced`.
///
/// # Errors
/// If the user does not agree, or if the managers do not answer.
pub(super) async fn confirm_activation(daemon: &Daemon, word: &str, is_forced: bool) -> anyhow::Result<()> {
    let node = get(daemon, word).await?.node.unwrap_or_default();
    if node.status.unwrap_or_default().state() != pb::NodeState::Down {
        return Ok(());
    }
    let mut client = daemon.backups().max_decoding_message_size(usize::MAX);
    let notes = match client.list_volume_backups(pb::ListVolumeBackupsRequest {}).await {
        // The API socket of a task does not offer the call.
        Err(status) if status.code() == Code::PermissionDenied => Vec::new(),
        reply => reply?.into_inner().recoveries,
    };
    let name = node.description.unwrap_or_default().hostname;
    let warnings = activation_warnings(&name, &notes);
    warnings.iter().try_for_each(|warning| print_to_stderr(warning))?;
    if !warnings.is_empty() && !is_forced && has_terminal() {
        let name = escape_line(&name);
        ensure!(agrees(&format!("Activate node {name}? [y/N] ")).await?, "activate node {name}: nothing was changed");
    }
    Ok(())
}

/// Returns a line for each recovery that only the pause of a node holds back.
fn activation_warnings(node: &str, notes: &[pb::RecoveryNote]) -> Vec<String> {
    let warning = |note: &pb::RecoveryNote| {
        let subject = if note.stack.is_empty() { note.services.join(", ") } else { note.stack.clone() };
        let loss = &note.loss;
        escape_line(&format!(
            "WARNING: node {node} is still down, so this starts the recovery of {subject}, which loses {loss}"
        ))
    };
    notes.iter().filter(|it| it.is_paused && it.node_name == node).map(warning).collect()
}

fn has_terminal() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

async fn call(daemon: &Daemon, flags: &RecoverFlags, dry_run: bool) -> anyhow::Result<pb::NodeRecovery> {
    let request = pb::RecoverNodeRequest { node: flags.node.clone(), dry_run };
    Ok(daemon.backups().recover_node(request).await?.into_inner())
}

/// Returns the lines that say what returns, and where.
fn describe(plan: &pb::NodeRecovery) -> String {
    let mut lines = Vec::new();
    if !plan.jobs.is_empty() {
        lines.push(format!("These volumes return to their {}, without the writes since then:", copies_word(plan)));
    }
    for job in &plan.jobs {
        let users = if job.services.is_empty() { String::new() } else { format!(", for {}", job.services.join(", ")) };
        lines.push(format!("  on node {}{users}:", job.node_name));
        lines.extend(job.notices.iter().map(|notice| format!("    {notice}")));
    }
    lines.extend(plan.notices.iter().map(|notice| format!("NOTICE: {notice}")));
    lines.iter().map(|line| format!("{}\n", escape_line(line))).collect()
}

/// Names the kinds of copies that a plan takes.
fn copies_word(plan: &pb::NodeRecovery) -> &'static str {
    let volumes = || plan.jobs.iter().flat_map(|job| &job.volumes);
    match (volumes().any(|it| !it.standby.is_empty()), volumes().any(|it| it.standby.is_empty())) {
        (false, _) => "last snapshots",
        (true, false) => "standbys",
        (true, true) => "standbys and last snapshots",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_names_the_copies_that_it_takes() {
        let job = |standby: &&str| pb::BackupJob {
            volumes: vec![pb::BackupJobVolume { standby: (*standby).into(), ..Default::default() }],
            ..Default::default()
        };
        for (standbys, copies) in
            [(&[""][..], "last snapshots"), (&["a"], "standbys"), (&["a", ""], "standbys and last snapshots")]
        {
            let text = describe(&pb::NodeRecovery { jobs: standbys.iter().map(job).collect(), ..Default::default() });
            assert!(text.starts_with(&format!("These volumes return to their {copies}, without")), "{text}");
        }
    }

    #[test]
    fn activation_warns_only_if_it_starts_a_recovery() {
        let start = "WARNING: node n2 is still down, so this starts the recovery of shop, which loses the writes to db";
        for (node, is_paused, count) in [("n2", true, 1), ("n2", false, 0), ("n3", true, 0)] {
            let (stack, node_name, loss) = ("shop".into(), "n2".into(), "the writes to db\x1b[2J".into());
            let note = pb::RecoveryNote { stack, node_name, is_paused, loss, ..Default::default() };
            let warnings = activation_warnings(node, &[note]);
            assert_eq!(warnings.len(), count);
            assert!(warnings.iter().all(|it| it.starts_with(start) && !it.contains('\x1b')), "{warnings:?}");
        }
    }
}
