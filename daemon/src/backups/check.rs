//! Reads stored data back, and deletes the data that no snapshot needs.

use std::time::Duration;

use skep_backup::{CheckOptions, CheckSummary, ContentId, Meter, RepoErrorKind, Repository};
use skep_proto::pb;

use super::snapshot::open_places;
use super::{BackupWorker, RepoResult, error_text, refused};

/// The share of the data that a check reads. Each also reads the trees, and the packs with known damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CheckDepth {
    KnownDamage,
    Part(u32),
    All,
}

impl CheckDepth {
    /// Returns options that note damaged packs for the next snapshot, if the swarm may write there.
    pub(super) fn options(self, place: &pb::JobRepository) -> CheckOptions {
        let (part, parts) = match self {
            Self::KnownDamage => (0, u32::MAX),
            Self::Part(part) => (part, place.target.as_ref().map_or(1, pb::BackupTarget::check_parts)),
            Self::All => (0, 1),
        };
        CheckOptions { part, parts, record_damage: is_active(place) }
    }
}

fn is_active(place: &pb::JobRepository) -> bool {
    place.target.as_ref().is_some_and(pb::BackupTarget::is_active)
}

/// Returns whether a check has come to its end, with or without a finding.
pub(super) fn has_finished<T>(checked: &RepoResult<T>) -> bool {
    checked.as_ref().err().is_none_or(|it| matches!(it.kind(), RepoErrorKind::Damaged | RepoErrorKind::WrongKey))
}

/// Returns whether a volume that gets no more snapshots has none left. A user may have freed their space,
/// and nothing could end that problem.
fn is_given_up(status: Option<&pb::RepositoryStatus>, checked: &RepoResult<CheckSummary>) -> bool {
    let is_gone = checked.as_ref().map_or_else(|it| it.kind() == RepoErrorKind::NotFound, |it| it.snapshots == 0);
    is_gone && status.is_some_and(|it| !it.is_wanted())
}

/// Returns whether a list lacks a snapshot that must exist. A prune must not trust such a list.
fn lacks_last(listed: &[ContentId], last: &str, is_active: bool) -> bool {
    // The last snapshot that restored managers know may have expired since.
    listed.is_empty() || (is_active && last.parse().is_ok_and(|id| !listed.contains(&id)))
}

/// Data is deleted when two checks that are this far apart have found it unused.
fn prune_grace() -> Duration {
    skep_manager::backups::check_period() * 23 / 24
}

impl BackupWorker {
    /// Reads stored data back. A scheduled check then deletes the data that no snapshot needs.
    pub(super) async fn check(&self, job: &mut pb::BackupJob, meter: &Meter) -> RepoResult<()> {
        let repositories = self.open_all(job).await.concat();
        for (place, repository) in open_places(&mut job.volumes).into_iter().zip(repositories) {
            place.error = error_text(&check_one(&repository, place, job.is_scheduled, meter).await);
        }
        Ok(())
    }
}

async fn check_one(
    repository: &Repository,
    place: &mut pb::JobRepository,
    prunes: bool,
    meter: &Meter,
) -> RepoResult<()> {
    let is_active = is_active(place);
    let depth = if place.check_part == 0 { CheckDepth::All } else { CheckDepth::Part(place.check_part) };
    let checked = repository.check(depth.options(place), meter).await;
    if is_given_up(place.status.as_ref(), &checked) {
        place.findings.get_or_insert_default().damage = Some(String::new());
    }
    if !has_finished(&checked) {
        return checked.map(drop);
    }
    // Damage in one part suggests more in the others, so the next snapshot first reads them all.
    place.findings.get_or_insert_default().is_damage_recorded = Some(is_active && depth == CheckDepth::All);
    place.size_bytes = checked.as_ref().map_or(0, |summary| summary.bytes_read);
    let listed: Vec<ContentId> = repository.snapshots().await?.snapshots.iter().map(|it| it.id).collect();
    if lacks_last(&listed, &place.snapshot, is_active) {
        checked?;
        return Err(refused("the last snapshot is missing; take a new one with `skep volume snapshot create`"));
    }
    // Damage does not stop the prune, which has its own rules for doubt.
    if prunes && is_active {
        let pruned = repository.prune(&listed, prune_grace(), meter).await;
        place.findings.get_or_insert_default().prune_error = Some(error_text(&pruned));
        // Below feature level 6, the managers store no findings.
        if place.status.is_none() {
            return checked.and(pruned).map(drop);
        }
    }
    checked.map(drop)
}

#[cfg(test)]
mod tests {
    use skep_backup::RepoError;

    use super::*;

    #[test]
    fn list_must_have_the_last_snapshot_of_its_own_swarm() {
        let [last, other] = [b"last", b"else"].map(|text| ContentId::of(text));
        for (listed, known, is_active, expected) in [
            (vec![last, other], last.to_string(), true, false),
            (vec![other], last.to_string(), true, true),
            (vec![other], last.to_string(), false, false),
            (vec![other], String::new(), true, false),
            (vec![], String::new(), false, true),
        ] {
            assert_eq!(lacks_last(&listed, &known, is_active), expected, "{listed:?} {known} {is_active}");
        }
    }

    #[test]
    fn deleted_folder_is_a_problem_only_while_the_volume_gets_snapshots() {
        let failed = |kind| Err(RepoError::new(kind, ""));
        for (wanted_since, checked, expected) in [
            (0, failed(RepoErrorKind::NotFound), true),
            (0, Ok(CheckSummary::default()), true),
            (0, failed(RepoErrorKind::Damaged), false),
            (1, failed(RepoErrorKind::NotFound), false),
        ] {
            let status = pb::RepositoryStatus { wanted_since, ..Default::default() };
            assert_eq!(is_given_up(Some(&status), &checked), expected, "{wanted_since} {checked:?}");
        }
    }

    #[test]
    fn outage_leaves_a_check_unfinished() {
        use RepoErrorKind::{Damaged, NotFound, Refused, Unreachable, WrongKey};
        assert!(has_finished(&Ok(())));
        for (kind, expected) in
            [(Damaged, true), (WrongKey, true), (NotFound, false), (Refused, false), (Unreachable, false)]
        {
            assert_eq!(has_finished::<()>(&Err(RepoError::new(kind, ""))), expected, "{kind:?}");
        }
    }
}
