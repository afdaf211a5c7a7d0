//! Writes the intact files of a snapshot from all its targets, and names the lost ones.

use std::path::Path;

use skep_backup::{LostFiles, Meter, Replicas};
use skep_proto::pb;

use super::mending::report;
use super::{BackupWorker, RepoResult};

/// A message has paths of this many bytes. It only counts the others.
const NAMED_BYTES_MAX: usize = 1_000;

/// The log names this many lost paths of a volume.
const LOGGED_MAX: usize = 10_000;

impl BackupWorker {
    /// Restores the volume at this position of a job. Returns a sentence about the lost files, if there are any.
    pub(super) async fn restore_intact(
        &self,
        job: &mut pb::BackupJob,
        position: usize,
        directory: &Path,
        meter: &Meter,
    ) -> RepoResult<Option<String>> {
        let order = job.clone();
        let volume = &mut job.volumes[position];
        let mut open = Vec::new();
        for (rank, place) in volume.repositories.iter_mut().enumerate() {
            match self.targets.open(&order, &volume.backup, place).await {
                Ok(repository) => open.push((repository, place)),
                Err(error) if rank == 0 => return Err(error),
                Err(error) => tracing::warn!(%error, "a restore cannot use one of its further targets"),
            }
        }
        let places = open.iter().map(|(repository, place)| (repository.clone(), place.snapshot.parse().ok()));
        let replicas = Replicas::new(places.collect());
        let restored = replicas.restore(directory, meter).await;
        let mut cause = None;
        for (repository, place) in open {
            if let Some(damage) = repository.damage() {
                report(place, damage.to_string(), false);
                cause.get_or_insert(damage.to_string());
            }
        }
        let lost = restored?;
        for path in lost.paths.iter().take(LOGGED_MAX) {
            tracing::warn!(volume = ?volume.volume, ?path, "a restore lacks a damaged file");
        }
        let id = volume.repositories.first().map_or("", |place| &place.snapshot);
        Ok(describe(&lost, id, &cause.unwrap_or_default()))
    }
}

fn describe(lost: &LostFiles, id: &str, cause: &str) -> Option<String> {
    if lost.paths.is_empty() {
        return None;
    }
    let mut names = Vec::new();
    let mut bytes = 0;
    for name in lost.paths.iter().map(|path| format!("{path:?}")) {
        bytes += name.len() + 2;
        if bytes > NAMED_BYTES_MAX {
            names.push(format!("and {} more in the log of the node", lost.paths.len() - names.len()));
            break;
        }
        names.push(name);
    }
    let advice = match &lost.outage {
        Some(error) => {
            format!("when the other target works ({error}), give `skep volume snapshot restore` the id {id:.8}")
        }
        None => "`skep volume snapshot export --path` can fetch them from another snapshot".to_owned(),
    };
    Some(format!("these are lost: {} ({cause}); {advice}", names.join(", ")))
}

#[cfg(test)]
mod tests {
    use skep_backup::{RepoError, RepoErrorKind};

    use super::*;

    #[test]
    fn message_names_or_counts_each_lost_file() {
        let lost = |paths: &[&str]| LostFiles { paths: paths.iter().map(ToString::to_string).collect(), outage: None };
        let outage = Some(RepoError::new(RepoErrorKind::Refused, "not mounted"));
        assert_eq!(describe(&lost(&[]), "", "rot"), None);
        for (lost, expected) in [
            (lost(&["a", "dir/"]), r#"lost: "a", "dir/" (rot); `skep"#),
            (lost(&["a\n\x1b"]), r#""a\n\u{1b}""#),
            (lost(&["123456"; 150]), r#""123456", and 50 more in the log"#),
            (
                LostFiles { outage, ..lost(&["a"]) },
                "(not mounted), give `skep volume snapshot restore` the id 01234567",
            ),
        ] {
            let text = describe(&lost, "0123456789", "rot").unwrap();
            assert!(text.contains(expected), "{text}");
        }
    }
}
