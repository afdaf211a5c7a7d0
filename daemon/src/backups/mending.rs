//! Lets a snapshot heal the damage of its repositories, and finds out whether any is left.
//!
//! A snapshot stores all data again that a check has noted as damaged. That also heals older snapshots
//! with the same data. A restore may not write such notes, so its damage needs a check first.

use skep_backup::{ContentId, Meter, RepoErrorKind, Repository, SnapshotInfo, SnapshotList};
use skep_proto::pb;

use super::check::{CheckDepth, has_finished};
use super::listing::describe;
use super::snapshot::open_places;
use super::{BackupWorker, RepoResult, error_text};

const VANISHED: &str = "earlier snapshots have vanished; find out what has deleted them, such as a lifecycle rule";

/// The knowledge about the damage of a repository.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KnownDamage {
    None,
    /// No check of all data has followed it.
    Unrecorded,
    Recorded,
}

impl KnownDamage {
    fn of(status: &pb::RepositoryStatus) -> Self {
        match status {
            _ if status.check_error.is_empty() => Self::None,
            _ if status.is_damage_recorded => Self::Recorded,
            _ => Self::Unrecorded,
        }
    }

    /// Returns the check that shows whether damage is left. `has_met` says whether the job has met any.
    fn next_check(self, has_met: bool) -> Option<CheckDepth> {
        match self {
            Self::None if !has_met => None,
            Self::None | Self::Recorded => Some(CheckDepth::KnownDamage),
            Self::Unrecorded => Some(CheckDepth::All),
        }
    }

    /// Returns the problem after a check with the finding `left`. New damage stays a problem until the next
    /// snapshot even if it is healed, because its cause may go on.
    fn problem(self, left: String, met: Option<String>) -> String {
        match met {
            Some(met) if left.is_empty() && self == Self::None => format!("{met}; a snapshot has replaced it"),
            _ => left,
        }
    }
}

/// Returns whether the last snapshot that the managers know is gone, and no later one has displaced it.
fn has_vanished(status: &pb::RepositoryStatus, listed: &RepoResult<SnapshotList>) -> bool {
    let is_as_new =
        |it: &SnapshotInfo| it.id.to_string() == status.snapshot || describe(it).created_at > status.saved_at;
    status.has_snapshot()
        && match listed {
            Ok(list) => {
                !list.snapshots.iter().any(is_as_new)
                    && !list.damaged.iter().any(|id| id.to_string() == status.snapshot)
            }
            Err(error) => error.kind() == RepoErrorKind::NotFound,
        }
}

/// Returns the damage that a list of snapshots shows.
pub(super) fn damage_in_list(status: &pb::RepositoryStatus, listed: &RepoResult<SnapshotList>) -> Option<String> {
    match listed {
        _ if has_vanished(status, listed) => Some(VANISHED.to_owned()),
        Ok(list) => list.damaged.first().map(|id| format!("the file of snapshot {} is damaged", id.short())),
        Err(error) => (error.kind() == RepoErrorKind::Damaged).then(|| error.to_string()),
    }
}

/// One repository of a job.
struct MendedRepository {
    /// The position among all repositories of the job.
    position: usize,
    repository: Repository,
    known: KnownDamage,
    has_vanished: bool,
}

/// The repositories of a snapshot job, between its checks.
pub(super) struct Mending(Vec<MendedRepository>);

impl Mending {
    /// Looks for the last snapshots, and records known damage. `repositories` are those that could be opened.
    pub(super) async fn begin(job: &mut pb::BackupJob, repositories: &[Vec<Repository>], meter: &Meter) -> Self {
        // The services wait for this snapshot, and the restore keeps their files anyway.
        if job.cause() == pb::SnapshotCause::Restore {
            return Self(Vec::new());
        }
        let places = job.volumes.iter_mut().flat_map(|it| &mut it.repositories).enumerate();
        let open: Vec<_> = places.filter(|(_, place)| place.error.is_empty()).collect();
        let mut all = Vec::new();
        for ((position, place), repository) in open.into_iter().zip(repositories.concat()) {
            // A new holder has none of the earlier snapshots yet.
            let Some(status) = place.status.clone().filter(|it| it.holder == place.holder) else { continue };
            let mut known = KnownDamage::of(&status);
            if known == KnownDamage::Unrecorded {
                let checked = repository.check(CheckDepth::All.options(place), meter).await;
                if has_finished(&checked) {
                    known = KnownDamage::Recorded;
                    report(place, error_text(&checked), true);
                }
            }
            let has_vanished = is_history_gone(&repository, &status).await;
            if has_vanished {
                report(place, VANISHED.to_owned(), known != KnownDamage::Unrecorded);
            }
            all.push(MendedRepository { position, repository, known, has_vanished });
        }
        Self(all)
    }

    /// Checks the damaged repositories that have got their snapshot.
    pub(super) async fn finish(self, job: &mut pb::BackupJob, meter: &Meter) {
        let mut places: Vec<_> = job.volumes.iter_mut().flat_map(|it| &mut it.repositories).collect();
        for MendedRepository { position, repository, known, has_vanished } in self.0 {
            let place = &mut *places[position];
            if place.error.is_empty() && !has_vanished {
                check_again(&repository, place, known, meter).await;
            }
        }
    }
}

impl BackupWorker {
    /// Checks the damaged repositories of a job, which may have removed their damaged snapshots.
    pub(super) async fn check_again(&self, job: &mut pb::BackupJob, meter: &Meter) {
        let known = |place: &pb::JobRepository| place.status.as_ref().map_or(KnownDamage::None, KnownDamage::of);
        if job.volumes.iter().flat_map(|it| &it.repositories).all(|place| known(place) == KnownDamage::None) {
            return;
        }
        let repositories = self.open_all(job).await.concat();
        for (place, repository) in open_places(&mut job.volumes).into_iter().zip(repositories) {
            check_again(&repository, place, known(place), meter).await;
        }
    }
}

async fn is_history_gone(repository: &Repository, status: &pb::RepositoryStatus) -> bool {
    let Ok(last) = status.snapshot.parse::<ContentId>() else { return false };
    matches!(repository.contains(last).await, Ok(false)) && has_vanished(status, &repository.snapshots().await)
}

async fn check_again(repository: &Repository, place: &mut pb::JobRepository, known: KnownDamage, meter: &Meter) {
    let met = repository.damage().map(|error| error.to_string());
    let Some(depth) = known.next_check(met.is_some()) else { return };
    let checked = repository.check(depth.options(place), meter).await;
    if has_finished(&checked) {
        report(place, known.problem(error_text(&checked), met), true);
    } else if let Some(met) = met {
        report(place, met, false);
    }
}

/// Tells the leader the damage of a repository. The empty text means that none is left.
pub(super) fn report(place: &mut pb::JobRepository, damage: String, is_recorded: bool) {
    let findings = place.findings.get_or_insert_default();
    findings.damage = Some(damage);
    findings.is_damage_recorded = Some(is_recorded);
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use skep_backup::RepoError;

    use super::*;

    #[test]
    fn only_damage_costs_a_check_and_only_unrecorded_damage_a_whole_one() {
        for (check_error, is_damage_recorded, has_met, expected) in [
            ("", false, false, None),
            ("", false, true, Some(CheckDepth::KnownDamage)),
            ("damaged", true, false, Some(CheckDepth::KnownDamage)),
            ("damaged", false, false, Some(CheckDepth::All)),
        ] {
            let status =
                pb::RepositoryStatus { check_error: check_error.into(), is_damage_recorded, ..Default::default() };
            assert_eq!(KnownDamage::of(&status).next_check(has_met), expected, "{status:?}");
        }
    }

    #[test]
    fn healed_damage_is_a_problem_only_if_it_is_new() {
        for (known, left, expected) in [
            (KnownDamage::Recorded, "", ""),
            (KnownDamage::Recorded, "left", "left"),
            (KnownDamage::None, "left", "left"),
            (KnownDamage::None, "", "met; a snapshot has replaced it"),
        ] {
            assert_eq!(known.problem(left.into(), Some("met".into())), expected);
        }
    }

    #[test]
    fn list_shows_vanished_and_damaged_snapshots() {
        let id = |ms: u64| ContentId::of(&ms.to_le_bytes());
        let list = |intact: &[u64], damaged: &[u64]| {
            let snapshot = |ms: &u64| SnapshotInfo {
                id: id(*ms),
                time: UNIX_EPOCH + Duration::from_millis(*ms),
                hostname: String::new(),
                tags: Vec::new(),
                files: 1,
                bytes: 1,
                added_bytes: 1,
            };
            let damaged = damaged.iter().copied().map(id).collect();
            Ok(SnapshotList { snapshots: intact.iter().map(snapshot).collect(), damaged })
        };
        let failed = |kind| Err(RepoError::new(kind, "failed"));
        for (saved_at, listed, expected) in [
            (5, list(&[4, 5], &[]), ""),
            // The managers were restored, and the last snapshot that they know has expired.
            (5, list(&[4, 6], &[]), ""),
            (5, list(&[4], &[]), "earlier"),
            (5, list(&[], &[]), "earlier"),
            (5, list(&[4], &[5]), "the"),
            (5, failed(RepoErrorKind::NotFound), "earlier"),
            (0, failed(RepoErrorKind::NotFound), ""),
            (5, failed(RepoErrorKind::Unreachable), ""),
            (5, failed(RepoErrorKind::Damaged), "failed"),
        ] {
            let status = pb::RepositoryStatus { snapshot: id(5).to_string(), saved_at, ..Default::default() };
            let damage = damage_in_list(&status, &listed).unwrap_or_default();
            assert_eq!(damage.split(' ').next(), Some(expected), "{saved_at} {listed:?}");
        }
    }
}
