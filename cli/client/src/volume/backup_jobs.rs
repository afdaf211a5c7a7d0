//! Waits for snapshots, checks and restores, and shows their progress.

use anyhow::anyhow;
use skep_proto::pb::{self, BackupJobKind as Kind, BackupJobPhase as Phase};
use tokio::time::sleep_until;
use tonic::{Response, Status};

use super::verdict;
use crate::connect::Daemon;
use crate::error::{all, silent, timed_out};
use crate::format::progress::{ProgressOutput, Screen, bar};
use crate::format::units::{decimal_size, go_duration};
use crate::output::{draw_progress, print, print_to_stderr, progress_output};
use crate::wait::{PollPauses, WaitFlags, retry_after_delay};

/// Waits for the jobs that a call starts, and then for their services.
pub(super) async fn wait(
    daemon: &Daemon,
    call: impl Future<Output = Result<Response<pb::BackupJobs>, Status>>,
    flags: &WaitFlags,
) -> anyhow::Result<()> {
    let work = async {
        let jobs = call.await?.into_inner().jobs;
        show_notices(jobs.iter().flat_map(|job| &job.notices))?;
        if flags.detach { Ok(()) } else { finish(daemon, jobs, flags.quiet).await }
    };
    limited(work, flags).await
}

/// Takes snapshots, and waits for them. If the node for their copies is full, they get a second try, for which the
/// leader chooses another node or makes room.
pub(super) async fn create(daemon: &Daemon, selector: pb::SnapshotSelector, flags: &WaitFlags) -> anyhow::Result<()> {
    let start = async || daemon.backups().create_snapshots(selector.clone()).await;
    if flags.detach {
        return wait(daemon, start(), flags).await;
    }
    let work = async {
        let mut jobs = start().await?.into_inner().jobs;
        let shown = Vec::from_iter(jobs.iter().flat_map(|job| job.notices.clone()));
        show_notices(shown.iter())?;
        poll(daemon, &mut jobs, flags.quiet, pb::BackupJob::has_ended).await?;
        let mut places = jobs.iter().flat_map(|job| &job.volumes).flat_map(|it| &it.repositories);
        if places.any(|it| it.failure() == pb::BackupFailure::HolderFull) {
            print_to_stderr("NOTICE: the node that keeps the snapshots is full; trying again")?;
            jobs = start().await?.into_inner().jobs;
        }
        show_notices(jobs.iter().flat_map(|job| &job.notices).filter(|notice| !shown.contains(notice)))?;
        finish(daemon, jobs, flags.quiet).await
    };
    limited(work, flags).await
}

/// Like [`wait`], for jobs whose first notices the user has seen.
///
/// # Errors
/// If a job has failed, or if a service does not start.
pub(crate) async fn wait_for_known(daemon: &Daemon, jobs: Vec<pb::BackupJob>, flags: &WaitFlags) -> anyhow::Result<()> {
    limited(finish(daemon, jobs, flags.quiet), flags).await
}

async fn finish(daemon: &Daemon, mut jobs: Vec<pb::BackupJob>, is_quiet: bool) -> anyhow::Result<()> {
    follow_known(daemon, &mut jobs, is_quiet).await?;
    jobs.retain(|job| job.kind() == Kind::Restore && !job.services.is_empty());
    verdict::announce(jobs.iter().flat_map(|job| &job.services), is_quiet)?;
    poll(daemon, &mut jobs, true, |job| !verdict::is_waiting(job.verdict.as_ref())).await?;
    verdict::conclude(jobs.iter().map(|job| job.verdict.as_ref()))
}

async fn limited(work: impl Future<Output = anyhow::Result<()>>, flags: &WaitFlags) -> anyhow::Result<()> {
    tokio::select! {
        done = work => done,
        () = sleep_until(flags.deadline()) => {
            let waited = go_duration(flags.timeout.unwrap_or_default());
            Err(timed_out(format!("failed to finish within {waited}: work that has begun continues in the background")))
        }
        _ = tokio::signal::ctrl_c() => {
            print("Work that has begun continues in the background. `skep volume snapshot restore --cancel VOLUME` ends a restore.\n")?;
            Err(silent())
        }
    }
}

fn show_notices<'a>(mut notices: impl Iterator<Item = &'a String>) -> anyhow::Result<()> {
    notices.try_for_each(|notice| print_to_stderr(&format!("NOTICE: {notice}")))
}

/// Updates `jobs` until all have ended. If `is_quiet`, prints only notices and the ids of new snapshots.
///
/// # Errors
/// If a job has failed, or if the daemon stops answering.
pub(crate) async fn follow(daemon: &Daemon, jobs: &mut [pb::BackupJob], is_quiet: bool) -> anyhow::Result<()> {
    show_notices(jobs.iter().flat_map(|job| &job.notices))?;
    follow_known(daemon, jobs, is_quiet).await
}

async fn follow_known(daemon: &Daemon, jobs: &mut [pb::BackupJob], is_quiet: bool) -> anyhow::Result<()> {
    let early: Vec<String> = jobs.iter().flat_map(|job| job.notices.clone()).collect();
    poll(daemon, jobs, is_quiet, pb::BackupJob::has_ended).await?;
    show_notices(jobs.iter().flat_map(|job| &job.notices).filter(|notice| !early.contains(notice)))?;
    jobs.iter().try_for_each(|job| print(&results(job, is_quiet)))?;
    let failed = jobs.iter().filter(|job| job.phase() == Phase::Failed);
    all(failed
        .map(|job| anyhow!("{} {}: {}", verb(job), subject(job), job.error.replace(char::is_control, " ")))
        .collect())
}

/// Updates `jobs` until each of them is over.
async fn poll(
    daemon: &Daemon,
    jobs: &mut [pb::BackupJob],
    is_quiet: bool,
    is_over: fn(&pb::BackupJob) -> bool,
) -> anyhow::Result<()> {
    let mut screen = Screen::new(progress_output());
    let mut tries = 0;
    let mut pauses = PollPauses::default();
    while !jobs.iter().all(is_over) {
        pauses.next().await;
        for job in jobs.iter_mut().filter(|job| !is_over(job)) {
            match daemon.backups().get_backup_job(pb::GetBackupJobRequest { id: job.id.clone() }).await {
                Ok(reply) => {
                    *job = reply.into_inner();
                    tries = 0;
                }
                Err(status) => retry_after_delay(&mut tries, status).await?,
            }
        }
        if !is_quiet {
            draw_progress(&mut screen, &jobs.iter().map(line).collect::<Vec<_>>())?;
        }
    }
    Ok(())
}

fn verb(job: &pb::BackupJob) -> &'static str {
    match job.kind() {
        Kind::Snapshot => "take a snapshot of",
        Kind::Check | Kind::Probe => "verify the snapshots of",
        Kind::Restore => "restore",
        Kind::Remove => "remove snapshots of",
    }
}

fn subject(job: &pb::BackupJob) -> String {
    let names: Vec<&str> = job.volumes.iter().map(|volume| volume.volume.as_str()).collect();
    format!("{} {}", if names.len() == 1 { "volume" } else { "volumes" }, names.join(", "))
}

fn line(job: &pb::BackupJob) -> String {
    let node = &job.node_name;
    let mut step = match (job.phase(), job.kind()) {
        (Phase::Queued, _) => "queued".to_owned(),
        (Phase::Running, Kind::Restore) => format!("writing {} on {node}", decimal_size(job.total_bytes)),
        (Phase::Running, Kind::Remove) => format!("deleting on {node}"),
        (Phase::Running, _) => format!("reading on {node}"),
        (Phase::Stopping, _) if !job.services.is_empty() && job.stopped_slots.is_empty() => {
            format!("preparing {node} for {}", job.services.join(", "))
        }
        (Phase::Stopping, _) if !job.services.is_empty() => format!("stopping {}", job.services.join(", ")),
        (Phase::Stopping | Phase::Installing | Phase::Binding, _) => {
            format!("installing on {node}{}", verdict::obstacle(job.verdict.as_ref()))
        }
        (Phase::Done, Kind::Restore) => format!("restored on {node}"),
        (Phase::Done, _) if job.pause_ms > 0 => format!("done on {node}, with a pause of {}ms", job.pause_ms),
        (Phase::Done, _) => format!("done on {node}"),
        (Phase::Failed, _) => "failed".to_owned(),
    };
    if job.phase() == Phase::Running && matches!(progress_output(), ProgressOutput::Terminal(_)) {
        step += &format!(" {:>9}", decimal_size(job.done_bytes));
        if job.total_bytes > 0 {
            step += &format!(" {}", bar(job.done_bytes.min(job.total_bytes), job.total_bytes));
        }
    }
    format!("{}: {step}", subject(job)).replace(char::is_control, " ")
}

/// Returns a line for each repository that has got a snapshot or has passed a check.
fn results(job: &pb::BackupJob, is_quiet: bool) -> String {
    let mut text = String::new();
    for pb::BackupJobVolume { volume, repositories, .. } in &job.volumes {
        for done in repositories.iter().filter(|it| it.error.is_empty() && (job.error.is_empty() || it.size_bytes > 0))
        {
            let [size, added] = [done.size_bytes, done.added_bytes].map(decimal_size);
            let target = done.target_name();
            text += &match job.kind() {
                Kind::Snapshot if is_quiet => format!("{:.8}\n", done.snapshot),
                Kind::Snapshot => {
                    format!("{volume}: snapshot {:.8} in {target} has {size}, and added {added}\n", done.snapshot)
                }
                Kind::Check if !is_quiet => format!("{volume}: all {size} in {target} are intact\n"),
                _ => String::new(),
            };
        }
    }
    text
}
