//! The `service rebalance` command. It asks the managers to move tasks, and repeats this until no
//! task needs to move.

use std::time::Duration;

use anyhow::bail;
use clap::Args;
use skep_proto::model::ServiceSpec;
use skep_proto::pb;
use tokio::time::{sleep, sleep_until};

use crate::connect::Daemon;
use crate::error::timed_out;
use crate::format::units::parse_duration;
use crate::output::{print, print_to_stderr};
use crate::wait::{PollPauses, WaitFlags, retry_after_delay};

/// Flags of `service rebalance`.
#[derive(Args, Clone, Debug)]
pub(crate) struct RebalanceFlags {
    /// Only print the moves
    #[arg(long)]
    dry_run: bool,
    /// Begin no more moves after this time, and exit with code 4
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    timeout: Option<Duration>,
    /// Name or id of the service
    #[arg(value_name = "SERVICE")]
    service: String,
}

/// Moves tasks until they are evenly spread over the nodes.
///
/// # Errors
/// If the tasks of the service cannot move, if a move fails, or after a timeout.
pub(super) async fn run(daemon: &Daemon, flags: &RebalanceFlags) -> anyhow::Result<()> {
    let found = super::get(daemon, &flags.service).await?;
    let name = super::name(&found);
    if let Some(warning) = found.spec.clone().and_then(|spec| volume_warning(&spec.try_into().ok()?)) {
        print_to_stderr(&warning)?;
    }
    if flags.dry_run {
        return print(&describe(name, &ask(daemon, &found, true).await?));
    }
    let deadline = WaitFlags { timeout: flags.timeout, ..WaitFlags::default() }.deadline();
    tokio::select! {
        done = move_all(daemon, &found) => print(&describe(name, &done?)),
        () = sleep_until(deadline) => Err(timed_out(format!(
            "failed to rebalance service {name} in time: the begun moves continue; repeat the command for the others"
        ))),
    }
}

/// Returns a warning if the tasks write to a volume that does not move with them.
fn volume_warning(spec: &ServiceSpec) -> Option<String> {
    let volume = spec.task.written_volumes().next()?;
    Some(format!("WARNING: the data in volume {volume} does not move; a moved task uses the volume of its new node"))
}

/// Like [`run`], but says nothing about a service that is even, or that cannot be rebalanced now.
///
/// # Errors
/// If a move fails.
pub(crate) async fn spread(daemon: &Daemon, found: &pb::Service) -> anyhow::Result<()> {
    if ask(daemon, found, true).await.is_ok() {
        move_all(daemon, found).await?;
    }
    Ok(())
}

/// Moves tasks until none must move. Returns the last reply.
async fn move_all(daemon: &Daemon, found: &pb::Service) -> anyhow::Result<pb::RebalanceReply> {
    let name = super::name(found);
    let delay = found.spec.as_ref().and_then(|spec| spec.update).map_or(0, |update| update.delay_ms);
    loop {
        let mut reply = ask(daemon, found, false).await?;
        if reply.begun == 0 && reply.unfinished == 0 {
            return Ok(reply);
        }
        reply.moves.truncate(usize::try_from(reply.begun).unwrap_or(usize::MAX));
        print(&move_lines("moving", name, &reply.moves))?;
        let mut pauses = PollPauses::default();
        while reply.begun + reply.unfinished > 0 {
            pauses.next().await;
            reply = ask(daemon, found, true).await?;
        }
        if let Some(failed) = reply.last_move.filter(|last| !last.error.is_empty()) {
            bail!("rebalance service {name}: {}; see `skep service ps {name}`", failed.error);
        }
        if !reply.moves.is_empty() {
            sleep(Duration::from_millis(delay)).await;
        }
    }
}

/// Asks the managers to move more tasks. The call is safe to retry, because it does nothing while
/// another task is still moving.
async fn ask(daemon: &Daemon, found: &pb::Service, dry_run: bool) -> anyhow::Result<pb::RebalanceReply> {
    let mut tries = 0;
    loop {
        match daemon.control().rebalance_service(pb::RebalanceRequest { r#ref: super::id(found), dry_run }).await {
            Ok(reply) => return Ok(reply.into_inner()),
            Err(status) => retry_after_delay(&mut tries, status).await?,
        }
    }
}

fn describe(name: &str, reply: &pb::RebalanceReply) -> String {
    match (reply.unfinished, reply.moves.is_empty()) {
        (0, true) => format!("service {name} is as even as its rules and the free resources allow\n"),
        (0, false) => move_lines("would move", name, &reply.moves),
        (count, _) => format!("service {name} has moves that have not ended: {count}\n"),
    }
}

fn move_lines(verb: &str, name: &str, moves: &[pb::PlannedMove]) -> String {
    moves.iter().map(|it| format!("{verb} {name}.{} from {} to {}\n", it.slot, it.from, it.to)).collect()
}
