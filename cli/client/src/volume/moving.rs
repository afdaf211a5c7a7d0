//! `skep volume move`, and the moves of `skep node update --move-volumes`.

use anyhow::anyhow;
use clap::Args;
use skep_proto::pb::{self, VolumeMovePhase as Phase};
use tokio::time::{Instant, sleep_until};

use super::verdict;
use crate::connect::Daemon;
use crate::error::{all, silent, timed_out};
use crate::format::progress::{Screen, bar};
use crate::format::units::{decimal_size, go_duration};
use crate::output::{draw_progress, print, print_to_stderr, progress_output};
use crate::wait::{PollPauses, WaitFlags, retry_after_delay};

/// Flags of `volume move`.
#[derive(Args, Clone, Debug)]
pub(crate) struct VolumeMoveFlags {
    /// The node that gets the volume
    #[arg(long, value_name = "NODE", required_unless_present = "cancel")]
    to: Option<String>,
    /// The node that has the volume, if several nodes have one of this name
    #[arg(long, value_name = "NODE")]
    from: Option<String>,
    /// Cancel the move of the volume, and start its users where they were
    #[arg(long, conflicts_with_all = ["to", "from"])]
    cancel: bool,
    #[command(flatten)]
    wait: WaitFlags,
    /// Name of the volume
    #[arg(value_name = "VOLUME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    volume: String,
}

/// Moves a volume, and waits until its users run on the target.
///
/// # Errors
/// If the move is refused, fails, or does not end in time.
pub(super) async fn run(daemon: &Daemon, flags: &VolumeMoveFlags) -> anyhow::Result<()> {
    let (volume, deadline) = (flags.volume.clone(), flags.wait.deadline());
    if flags.cancel {
        daemon.volumes().cancel_volume_moves(pb::CancelVolumeMovesRequest { volume }).await?;
        return print(&format!("{}\n", flags.volume));
    }
    let (source, target) = (flags.from.clone().unwrap_or_default(), flags.to.clone().unwrap_or_default());
    let started =
        daemon.volumes().move_volumes(pb::MoveVolumesRequest { volume, source, target, drains: false }).await?;
    print(&format!("{}\n", flags.volume))?;
    wait(daemon, started.into_inner().moves, (&flags.wait, deadline), "").await
}

/// Moves all volumes that tie services to a node, and waits until these services run elsewhere.
///
/// # Errors
/// If a move is refused, fails, or does not end in time.
pub(crate) async fn move_all_from(daemon: &Daemon, node: &str, flags: (&WaitFlags, Instant)) -> anyhow::Result<()> {
    let request = pb::MoveVolumesRequest { source: node.to_owned(), ..Default::default() };
    let pb::VolumeMoves { moves, staying } = daemon.volumes().move_volumes(request).await?.into_inner();
    if !staying.is_empty() {
        let names = staying.join(", ").replace(char::is_control, " ");
        print_to_stderr(&format!("These volumes stay on {node}, because they tie no service to it: {names}"))?;
    }
    wait(daemon, moves, flags, "; the node is not drained yet, so repeat the command").await
}

/// Waits for the moves, and then for their services. `hint` ends the message of a wait that is cut
/// short.
async fn wait(
    daemon: &Daemon,
    mut moves: Vec<pb::VolumeMoveEntry>,
    (flags, deadline): (&WaitFlags, Instant),
    hint: &str,
) -> anyhow::Result<()> {
    if flags.detach {
        return Ok(());
    }
    tokio::select! {
        done = finish(daemon, &mut moves, flags.quiet) => done,
        () = sleep_until(deadline) => {
            let waited = go_duration(flags.timeout.unwrap_or_default());
            Err(timed_out(format!(
                "failed to finish the move within {waited}: it continues in the background, see `skep volume ls --cluster`{hint}"
            )))
        }
        _ = tokio::signal::ctrl_c() => {
            print(&format!("Operation continuing in background.\nUse `skep volume ls --cluster` to check progress{hint}.\n"))?;
            Err(silent())
        }
    }
}

/// Waits for the end of the moves, and then until their services work.
async fn finish(daemon: &Daemon, moves: &mut [pb::VolumeMoveEntry], is_quiet: bool) -> anyhow::Result<()> {
    follow(daemon, moves, is_quiet, |entry| has_ended(&state(entry))).await?;
    all(moves.iter().filter_map(failure).map(|sentence| anyhow!(sentence)).collect())?;
    verdict::announce(moves.iter().flat_map(|entry| &entry.services), is_quiet)?;
    follow(daemon, moves, true, |entry| !verdict::is_waiting(entry.verdict.as_ref())).await?;
    verdict::conclude(moves.iter().map(|entry| entry.verdict.as_ref()))
}

/// Updates `moves` until each of them is over.
async fn follow(
    daemon: &Daemon,
    moves: &mut [pb::VolumeMoveEntry],
    is_quiet: bool,
    is_over: fn(&pb::VolumeMoveEntry) -> bool,
) -> anyhow::Result<()> {
    let (mut screen, mut tries) = (Screen::new(progress_output()), 0);
    let mut pauses = PollPauses::default();
    loop {
        if !is_quiet {
            draw_progress(&mut screen, &moves.iter().flat_map(lines).collect::<Vec<_>>())?;
        }
        if moves.iter().all(is_over) {
            return Ok(());
        }
        pauses.next().await;
        let known = match daemon.volumes().list_volume_moves(pb::ListVolumeMovesRequest {}).await {
            Ok(reply) => reply.into_inner().moves,
            Err(status) => {
                retry_after_delay(&mut tries, status).await?;
                continue;
            }
        };
        tries = 0;
        for entry in moves.iter_mut().filter(|entry| !is_over(entry)) {
            let found = known.iter().find(|known| state(known).id == state(entry).id);
            *entry = found.cloned().ok_or_else(|| {
                let (what, target) = (subject(entry), &entry.target_name);
                match has_ended(&state(entry)) {
                    true => anyhow!("follow the move of {what}: the managers have forgotten it; see `skep service ls`"),
                    false => {
                        anyhow!("move {what}: node {target} was removed from the swarm; see `skep volume ls --cluster`")
                    }
                }
            })?;
        }
    }
}

fn state(entry: &pb::VolumeMoveEntry) -> pb::VolumeMove {
    entry.state.clone().unwrap_or_default()
}

/// Returns whether the command can stop waiting. It does not wait for the source, which may be down.
fn has_ended(state: &pb::VolumeMove) -> bool {
    state.phase() == Phase::Failed || (state.phase() == Phase::Committed && state.is_target_done)
}

fn subject(entry: &pb::VolumeMoveEntry) -> String {
    let volumes = state(entry).volumes;
    format!("{} {}", if volumes.len() == 1 { "volume" } else { "volumes" }, volumes.join(", "))
}

/// Returns why the data has not arrived.
fn failure(entry: &pb::VolumeMoveEntry) -> Option<String> {
    if state(entry).error.is_empty() {
        return None;
    }
    Some(entry.verdict.as_ref()?.message.replace(char::is_control, " "))
}

/// Returns the progress of one move: its step, and a bar while bytes are copied or verified.
fn lines(entry: &pb::VolumeMoveEntry) -> Vec<String> {
    let (state, source, target) = (state(entry), &entry.source_name, &entry.target_name);
    let (done, total) = (state.done_bytes, state.total_bytes);
    let step = match state.phase() {
        Phase::Queued => "queued".to_owned(),
        Phase::Checking => format!("checking {source} and {target}"),
        Phase::Stopping => format!("stopping {}", entry.services.join(", ")).trim_end().to_owned(),
        Phase::Copying if done <= total => format!("copying {} from {source} to {target}", decimal_size(total)),
        Phase::Copying => format!("verifying the copy on {target}"),
        Phase::Committed if state.is_target_done && state.error.is_empty() => {
            format!("moved to {target}; {source} keeps an old copy")
        }
        Phase::Committed => {
            format!("waiting for {target} to use its copy{}", verdict::obstacle(entry.verdict.as_ref()))
        }
        Phase::Failed => "failed".to_owned(),
    };
    let mut lines = vec![format!("{}: {step}", subject(entry)).replace(char::is_control, " ")];
    if state.phase() == Phase::Copying {
        let done = if done <= total { done } else { total.min(done - total) };
        let percent = done.saturating_mul(100) / total.max(1);
        lines.push(format!("{percent:>3}% {:>9} {}", decimal_size(done), bar(done, total)));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::progress::ProgressOutput;

    #[test]
    fn only_a_terminal_shows_the_bar_of_a_copy() {
        let entry = |done_bytes| {
            let (volumes, phase) = (vec!["data".to_owned()], Phase::Copying.into());
            let state = pb::VolumeMove { volumes, phase, done_bytes, total_bytes: 1000, ..Default::default() };
            pb::VolumeMoveEntry {
                state: Some(state),
                source_name: "a".into(),
                target_name: "b".into(),
                ..Default::default()
            }
        };
        let shown = |output, done| Screen::new(output).draw(&lines(&entry(done)));
        assert_eq!(shown(ProgressOutput::Plain, 500), "volume data: copying 1kB from a to b\n");
        assert_eq!(shown(ProgressOutput::Plain, 1200), "volume data: verifying the copy on b\n");
        assert!(shown(ProgressOutput::Terminal(80), 500).contains(&format!("50%      500B [{}> ", "=".repeat(25))));
        assert!(shown(ProgressOutput::Terminal(80), 1200).contains(&format!("20%      200B [{}> ", "=".repeat(10))));
    }
}
