//! Frees room on the holders after a snapshot. `budget.rs` has the decisions.

use std::collections::BTreeSet;
use std::time::Instant;

use skep_backup::{ContentId, Meter, Repository};
use skep_proto::model::backup_policy::Retention;
use skep_proto::model::moment::millis;
use skep_proto::pb::{self, BackupFailure, TrimRule};
use skep_runtime::files::size_bytes;

use super::budget::{self, RoomFacts};
use super::snapshot::{find, list};
use super::{BackupWorker, RepoResult, blocking, error_text, retention};

/// The repository of one volume on its holder.
struct HeldRepository {
    repository: Repository,
    facts: RoomFacts,
}

/// The settings for all trims of a job.
#[derive(Clone, Copy)]
struct TrimOrder {
    rule: TrimRule,
    /// By the clock of the leader.
    started_at: u64,
    budget_bytes_min: u64,
}

/// Returns the number of the last attempts that a holder has refused, or `None` after another failure.
fn refusals(place: &pb::JobRepository) -> Option<u32> {
    let was_refused =
        place.status.as_ref().is_some_and(|it| it.has_failures() && it.full_holders.contains(&place.holder));
    match place.failure() {
        _ if place.error.is_empty() => Some(0),
        BackupFailure::HolderFull => Some(1 + u32::from(was_refused)),
        _ => None,
    }
}

/// Returns the bytes that the next snapshot will probably add. One large change says nothing about the next one.
fn next_bytes(place: &pb::JobRepository) -> u64 {
    place.added_bytes.min(place.status.as_ref().map_or(0, |it| it.added_bytes))
}

impl BackupWorker {
    /// Trims the repositories on holders for which that is due. A failure does not fail the job.
    pub(super) async fn make_room(&self, job: &mut pb::BackupJob, meter: &Meter) {
        let keep = retention::common_keep(&job.volumes);
        let sent = job.clone();
        let mut places = Vec::new();
        for volume in &mut job.volumes {
            let held = volume.repositories.iter_mut().filter(|it| !it.holder.is_empty());
            places.extend(held.map(|place| (&volume.backup, place)));
        }
        // The snapshots of one moment need each other, so the volumes of a job follow the milder rule.
        let rule = places.iter().map(|(_, place)| place.trim()).max().unwrap_or_default();
        if rule == TrimRule::None || keep.union(Retention::ALL) == keep {
            return;
        }
        let began = Instant::now();
        let mut held = Vec::new();
        for (backup, place) in &places {
            let Some(refusals) = refusals(place) else { return };
            match self.measure(&sent, backup, place, refusals).await {
                Ok(found) => held.push(found),
                Err(error) => return tracing::debug!(%error, "the room of snapshots cannot be measured"),
            }
        }
        let order = TrimOrder { rule, started_at: sent.started_at, budget_bytes_min: budget::BUDGET_BYTES_MIN };
        for ((_, place), found) in places.into_iter().zip(&held) {
            if place.trim() == TrimRule::None || !found.facts.is_trim_due() {
                continue;
            }
            let result = trim(found, &held, order, meter).await;
            // The failure of the snapshot already says that the holder is full.
            if result.is_ok() || place.error.is_empty() {
                place.findings.get_or_insert_default().prune_error = Some(error_text(&result));
            }
        }
        job.trim_ms = millis(began.elapsed());
    }

    async fn measure(
        &self,
        job: &pb::BackupJob,
        backup: &str,
        place: &pb::JobRepository,
        refusals: u32,
    ) -> RepoResult<HeldRepository> {
        let without_error = pb::JobRepository { error: String::new(), ..place.clone() };
        let repository = self.targets.open(job, backup, &without_error).await?;
        let space = repository.space().await?;
        let room_bytes = self.targets.room_on_holder(backup, place).await?;
        let mut facts = RoomFacts { space, room_bytes, next_bytes: next_bytes(place), grown_bytes: 0, refusals };
        if refusals > 0
            && let Some(wanted) = job.volumes.iter().find(|it| it.backup == backup).cloned()
        {
            let volumes = self.containers.volumes().clone();
            // A single file has no size here, but it is small.
            let size = blocking(move || Ok(size_bytes(&find(&volumes, &wanted)?.path).unwrap_or(0))).await?;
            facts.grown_bytes = size.saturating_sub(list(&repository).await?.last().map_or(0, |it| it.size_bytes));
        }
        Ok(HeldRepository { repository, facts })
    }
}

/// Forgets the snapshots for which there is no room, and frees the unused data. `group` has all volumes of the job.
async fn trim(
    HeldRepository { repository, facts }: &HeldRepository,
    group: &[HeldRepository],
    TrimOrder { rule, started_at, budget_bytes_min }: TrimOrder,
    meter: &Meter,
) -> RepoResult<()> {
    let mut pinned = BTreeSet::new();
    for member in group {
        pinned.extend(budget::pinned_moments(&list(&member.repository).await?));
    }
    let all = list(repository).await?;
    // Both clocks must agree that a snapshot is old.
    let now = all.iter().max_by_key(|it| it.order()).map_or(0, |it| it.created_at.min(started_at));
    let ranked = budget::ranked(&all, &pinned, rule, now);
    let ids: Vec<ContentId> = ranked.iter().map(|(_, it)| it.id.parse()).collect::<RepoResult<_>>()?;
    let sizes = repository.usage(&ids, meter).await?;
    let usage = Vec::from_iter(ranked.iter().map(|(standing, _)| *standing).zip(sizes));
    let plan = facts.plan(budget::budget_bytes(&all, budget_bytes_min), &usage);
    let (kept, displaced) = ids.split_at(plan.kept);
    if !displaced.is_empty() {
        tracing::info!(?repository, count = displaced.len(), "old snapshots make room for new ones");
        repository.forget(displaced).await?;
    }
    repository.trim(kept, plan.goal, meter).await.map(drop)
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::FileExt;
    use std::path::Path;
    use std::sync::Arc;

    use skep_backup::{
        CaptureRequest, CaptureSource, CaptureVolume, CheckOptions, FolderStorage, RepositoryKey, capture,
    };

    use super::*;

    const PIECE_BYTES: u64 = 64 << 10;

    /// Writes a piece that compresses 2:1. Its position and its content follow from `seed`.
    fn write_piece(table: &File, seed: u64, position: impl Fn(u64) -> u64) {
        let noise = |number: u64| ContentId::of(&(seed << 16 | number).to_le_bytes()).to_string();
        let piece = String::from_iter((0..PIECE_BYTES / 64).map(noise));
        let position = position(u64::from_str_radix(&piece[..8], 16).unwrap());
        table.write_all_at(piece.as_bytes(), position * PIECE_BYTES).unwrap();
    }

    /// Takes a scheduled snapshot, lets others expire as if each took five minutes, and returns its added bytes.
    async fn take(repository: &Repository, dir: &Path, counter: u64) -> u64 {
        let volume = CaptureVolume {
            source: CaptureSource::Directory(dir.join("data").into()),
            repositories: vec![repository.clone()],
            tags: vec![format!("counter={counter}")],
            work: dir.join("work"),
        };
        let request = CaptureRequest { volumes: vec![volume], pause: None, trackers: None, hostname: String::new() };
        let info = capture(request, &Meter::default()).await.unwrap().snapshots.remove(0).remove(0).unwrap();
        let mut all = list(repository).await.unwrap();
        all.iter_mut().for_each(|it| it.created_at = it.counter * 300_000);
        let expired =
            Vec::from_iter(retention::expired(Retention::STANDARD, &all, 0).iter().map(|id| id.parse().unwrap()));
        repository.forget(&expired).await.unwrap();
        info.added_bytes
    }

    /// The database is a model of one with 4 GB that adds 240 MB with each snapshot.
    #[tokio::test]
    async fn day_of_a_busy_database_stays_within_its_budget_and_needs_few_trims() {
        const PIECES: u64 = 128;
        const SIZE: u64 = PIECES * PIECE_BYTES;
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        std::fs::create_dir(dir.path().join("data")).unwrap();
        let table = File::create(dir.path().join("data/table")).unwrap();
        (0..PIECES).for_each(|piece| write_piece(&table, piece, |_| piece));
        let key = RepositoryKey::derive("the recovery key", b"salt", "db").await.unwrap();
        let repository = Repository::new(Arc::new(FolderStorage::unmarked(dir.path().join("target"))), "db", key);
        let order = TrimOrder { rule: TrimRule::Budget, started_at: 0, budget_bytes_min: 0 };
        let (mut peak, mut added, mut traffic) = (0, 0, Vec::new());
        for counter in 1..=288 {
            (0..16).for_each(|number| write_piece(&table, counter * PIECES + number, |noise| noise % PIECES));
            let next_bytes = take(&repository, dir.path(), counter).await;
            let facts = RoomFacts { space: repository.space().await.unwrap(), next_bytes, ..RoomFacts::default() };
            (peak, added) = (peak.max(facts.space.stored_bytes), added + next_bytes);
            if facts.is_trim_due() {
                let (held, meter) = (HeldRepository { repository: repository.clone(), facts }, Meter::default());
                trim(&held, std::slice::from_ref(&held), order, &meter).await.unwrap();
                traffic.push(meter.bytes() + meter.sent_bytes());
            }
        }
        let kept = list(&repository).await.unwrap().len();
        let (largest, total) = (traffic.iter().copied().max().unwrap(), traffic.iter().sum::<u64>());
        println!(
            "size {SIZE}, peak {peak}, added {added}, kept {kept}; {} trims move {total}, one {largest}",
            traffic.len()
        );
        assert!(peak <= 3 * SIZE && kept > 10);
        // In five minutes, 500 Mbit/s carry more than four times the volume.
        assert!(traffic.len() < 288 / 6 && largest < 3 * SIZE / 2 && total < 3 * added);
        repository.check(CheckOptions { part: 0, parts: 1, record_damage: false }, &Meter::default()).await.unwrap();
    }
}
