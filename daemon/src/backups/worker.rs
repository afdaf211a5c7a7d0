//! Starts and cancels the jobs that the leader lists, and reports on them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::standby::RunningFeed;
use parking_lot::Mutex;
use skep_backup::{Meter, RepoError, Trackers, retrying};
use skep_engine::container::Containers;
use skep_engine::volume::Volumes;
use skep_proto::model::NodeId;
use skep_proto::pb::{self, BackupJobKind as Kind, BackupJobPhase as Phase};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::snapshot::PATH_CACHE;
use super::targets::check_writer;
use super::{HeldStandbys, Holder, RepoResult, Targets, blocking, local, refused};

/// Interval of reports.
pub(super) const TICK: Duration = Duration::from_secs(1);

/// A job fails if it reads and sends nothing for this long. A database may need minutes for a checkpoint.
const STALL_MAX: Duration = Duration::from_secs(30 * 60);

/// The cache of a host path goes after this time without a snapshot.
const PATH_CACHE_AGE_MAX: Duration = Duration::from_secs(8 * 24 * 3_600);

/// The work for the current phase of each job.
type RunningJobs = BTreeMap<(String, Phase), AbortOnDropHandle<()>>;

/// Does the backup jobs of this node.
#[derive(Clone, Debug)]
pub(crate) struct BackupWorker {
    pub(super) targets: Targets,
    pub(super) containers: Containers,
    pub(super) trackers: Option<Trackers>,
    pub(super) holder: Arc<Holder>,
    pub(super) standbys: Arc<HeldStandbys>,
    /// The containers that a pause has, or is about to suspend.
    pub(super) paused: watch::Sender<BTreeSet<String>>,
    /// The feeds of this node's volumes, by the ids of their standbys.
    pub(super) feeds: Arc<Mutex<BTreeMap<String, Arc<RunningFeed>>>>,
}

/// What a node does in one phase of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum JobStep {
    Snapshot,
    Check,
    Download,
    Install,
    Remove,
    Probe,
    Unknown,
}

impl JobStep {
    /// Returns the step for the current phase of a job, or `None` if it is the leader's turn.
    fn of(job: &pb::BackupJob) -> Option<Self> {
        match (job.phase(), Kind::try_from(job.kind)) {
            (Phase::Running, Ok(Kind::Snapshot)) => Some(Self::Snapshot),
            (Phase::Running, Ok(Kind::Check)) => Some(Self::Check),
            (Phase::Running, Ok(Kind::Restore)) => Some(Self::Download),
            (Phase::Installing, Ok(Kind::Restore)) => Some(Self::Install),
            (Phase::Running, Ok(Kind::Remove)) => Some(Self::Remove),
            (Phase::Running, Ok(Kind::Probe)) => Some(Self::Probe),
            (Phase::Running, Err(_)) => Some(Self::Unknown),
            _ => None,
        }
    }
}

/// Returns whether a restored copy belongs to one of these jobs.
fn is_needed(copy: &str, jobs: &[String]) -> bool {
    copy.rsplit_once('-').is_some_and(|(job, _)| jobs.iter().any(|id| id == job))
}

fn is_unused_cache(volumes: &Volumes, entry: &fs::DirEntry) -> bool {
    let name = entry.file_name().to_string_lossy().into_owned();
    if !name.starts_with(PATH_CACHE) {
        return volumes.get(&name).is_err();
    }
    let age = entry.metadata().and_then(|it| it.modified()).ok().and_then(|time| time.elapsed().ok());
    age.is_some_and(|age| age > PATH_CACHE_AGE_MAX)
}

impl BackupWorker {
    pub(crate) fn new(
        targets: Targets,
        holder: Arc<Holder>,
        containers: Containers,
        trackers: Option<Trackers>,
    ) -> Self {
        let (standbys, paused) = (Arc::clone(&holder.standbys), watch::Sender::default());
        Self { targets, containers, trackers, holder, standbys, paused, feeds: Arc::default() }
    }

    /// Follows the jobs and the standbys in the assignments, until the caller drops the future.
    pub(crate) async fn run(self, node: NodeId, assigned: watch::Receiver<pb::BackupJobs>) {
        let held = Arc::clone(&self.standbys).run(node, self.targets.clone());
        tokio::join!(held, self.clone().feed_standbys(assigned.clone()), self.do_jobs(assigned));
    }

    async fn do_jobs(&self, mut assigned: watch::Receiver<pb::BackupJobs>) {
        let mut running = RunningJobs::new();
        while assigned.changed().await.is_ok() {
            let jobs = assigned.borrow_and_update().jobs.clone();
            running.retain(|(id, phase), _| jobs.iter().any(|job| job.id == *id && job.phase() == *phase));
            let open = jobs.iter().map(|job| job.id.clone()).collect();
            if let Err(error) = self.sweep(open).await {
                tracing::warn!(%error, "the files of an earlier backup job cannot be removed");
            }
            for (step, job) in jobs.into_iter().filter_map(|job| Some((JobStep::of(&job)?, job))) {
                let entry = running.entry((job.id.clone(), job.phase()));
                entry.or_insert_with(|| AbortOnDropHandle::new(tokio::spawn(self.clone().work(step, job))));
            }
        }
    }

    /// Removes the copies of restores that have ended, and the caches of volumes that are gone.
    async fn sweep(&self, open: Vec<String>) -> RepoResult<()> {
        let (volumes, trackers) = (self.containers.volumes().clone(), self.trackers.clone());
        blocking(move || {
            volumes.abandon_restores(&|copy| is_needed(copy, &open)).map_err(local)?;
            let caches = fs::read_dir(volumes.snapshot_dir()).into_iter().flatten().flatten();
            let mut unused = caches.filter(|entry| is_unused_cache(&volumes, entry));
            unused
                .try_for_each(|entry| fs::remove_dir_all(entry.path()))
                .map_err(|error| refused(error.to_string()))?;
            trackers.iter().for_each(Trackers::sweep);
            Ok(())
        })
        .await
    }

    async fn work(self, step: JobStep, mut job: pb::BackupJob) {
        let cancel = CancellationToken::new();
        let meter = Meter::new(cancel.clone());
        let _cancels = cancel.drop_guard();
        let report = pb::BackupJobReport { id: job.id.clone(), phase: job.phase, ..Default::default() };
        job.notices.clear();
        // The copy of a standby to another disk counts no bytes, and waits for no network.
        let limit = if job.volumes.iter().all(|it| it.standby.is_empty()) { STALL_MAX } else { Duration::MAX };
        let result = tokio::select! {
            result = Box::pin(self.do_step(step, &mut job, &meter)) => result,
            // An installation has no time limit, and reports its obstacles itself.
            stalled = self.report_progress(&report, &meter, limit), if step != JobStep::Install => Err(stalled),
        };
        job.error = result.as_ref().err().map(ToString::to_string).unwrap_or_default();
        if let Some(failure) = result.err().as_ref().and_then(super::failure_of) {
            job.set_failure(failure);
        }
        for volume in &job.volumes {
            for error in volume.repositories.iter().map(|it| &it.error).chain([&job.error]).filter(|it| !it.is_empty())
            {
                tracing::warn!(kind = ?job.kind(), volume = ?volume.volume, ?error, "a backup job has failed");
            }
        }
        let report = pb::BackupJobReport { result: Some(job), done_bytes: meter.bytes(), ..report };
        // A leader that lags ignores the report. The next phase of the job ends this task.
        loop {
            self.report(&report).await;
            sleep(TICK).await;
        }
    }

    async fn do_step(&self, step: JobStep, job: &mut pb::BackupJob, meter: &Meter) -> RepoResult<()> {
        match step {
            JobStep::Snapshot => {
                self.snapshot(job, meter).await?;
                self.make_room(job, meter).await;
                Ok(())
            }
            JobStep::Check => self.check(job, meter).await,
            JobStep::Download => self.download(job, meter).await,
            JobStep::Install => self.install(job).await,
            JobStep::Remove => {
                self.remove(job, meter).await?;
                self.check_again(job, meter).await;
                Ok(())
            }
            JobStep::Probe => self.probe(job).await,
            JobStep::Unknown => Err(refused("the node does not know this kind of job; upgrade it")),
        }
    }

    pub(super) async fn report(&self, report: &pb::BackupJobReport) {
        let sent = self.targets.ask(|mut client| async move { client.report_backup_job(report.clone()).await });
        if let Err(error) = sent.await {
            tracing::debug!(%error, "the leader does not accept the report on a backup job");
        }
    }

    /// Returns only if the job makes no progress.
    async fn report_progress(&self, report: &pb::BackupJobReport, meter: &Meter, limit: Duration) -> RepoError {
        let mut last = [0; 3];
        let mut since = Instant::now();
        while since.elapsed() < limit {
            sleep(TICK).await;
            let is_moment_fixed = meter.is_moment_fixed();
            self.report(&pb::BackupJobReport { done_bytes: meter.bytes(), is_moment_fixed, ..report.clone() }).await;
            let now = [meter.bytes(), meter.files(), meter.sent_bytes()];
            if std::mem::replace(&mut last, now) != now {
                since = Instant::now();
            }
        }
        refused(format!("it made no progress for {} minutes", STALL_MAX.as_secs() / 60))
    }

    /// Checks that this node sees the folder in which the leader has just written.
    async fn probe(&self, job: &mut pb::BackupJob) -> RepoResult<()> {
        let target = job.volumes.iter().flat_map(|it| &it.repositories).find_map(|it| it.target.clone());
        let target = target.unwrap_or_default();
        let host = &job.node_name;
        let folder = target.location.clone();
        let storage = self.targets.storage(&target, &[], "").await?;
        if check_writer(Arc::clone(&storage), &target).await.is_err() {
            return Err(refused(format!(
                "node {host} does not see the files that the leader has in {folder}; mount the same share there on \
                 all nodes, or use S3 or the target `nodes`"
            )));
        }
        let storage = retrying(storage);
        let name = format!("{}/probe-{}", target.prefix, job.id);
        let written = storage.put(&name, target.writer.clone().into()).await;
        written.and(storage.delete(&name).await).map_err(|error| refused(format!("on node {host}: {error}")))?;
        let warning =
            format!("{folder} is on the same disk as the volumes of node {host}, and would be lost with them");
        let own = self.containers.volumes().snapshot_dir();
        let device = |path: &Path| fs::metadata(path).ok().map(|found| found.dev());
        if blocking(move || Ok(own.parent().and_then(device) == device(Path::new(&folder)))).await? {
            job.notices.push(warning);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_works_only_in_its_own_phases() {
        let table: [(i32, _, _); 8] = [
            (Kind::Snapshot.into(), Phase::Running, Some(JobStep::Snapshot)),
            (Kind::Snapshot.into(), Phase::Queued, None),
            (Kind::Restore.into(), Phase::Running, Some(JobStep::Download)),
            (Kind::Restore.into(), Phase::Stopping, None),
            (Kind::Restore.into(), Phase::Installing, Some(JobStep::Install)),
            (Kind::Restore.into(), Phase::Binding, None),
            (Kind::Remove.into(), Phase::Installing, None),
            (99, Phase::Running, Some(JobStep::Unknown)),
        ];
        for (kind, phase, expected) in table {
            let job = pb::BackupJob { kind, phase: phase.into(), ..Default::default() };
            assert_eq!(JobStep::of(&job), expected, "{kind} {phase:?}");
        }
    }

    #[test]
    fn copy_stays_only_while_the_leader_lists_its_job() {
        for (copy, expected) in [("ab-0", true), ("ab-12", true), ("abc-0", false), ("cd-0", false), ("ab", false)] {
            assert_eq!(is_needed(copy, &["ab".to_owned()]), expected, "{copy}");
        }
    }
}
