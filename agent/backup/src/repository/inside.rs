//! Finds out whether a repository is stored in a given folder, such as the volume of an S3 server.
//!
//! Names and addresses cannot tell that. So this file writes an object with random bytes, and looks for
//! it in the files that have just changed. An old copy of the target is thus not taken for the target.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;
use std::time::{Duration, SystemTime};

use rustix::fs::{Mode, OFlags};

use super::Repository;
use crate::error::Result;
use crate::format::ContentId;
use crate::job::{Job, Meter};

/// The object repeats its random bytes, so that each part has them if a server splits it.
const REPETITIONS: usize = 256;
/// Only the end of a larger file is read. Servers that collect objects in large files append them.
const TAIL_BYTES: u64 = 256 << 10;
/// The times of files can be this coarse.
const TIME_SLACK: Duration = Duration::from_secs(2);

impl Repository {
    /// Returns whether a write to this repository lands in `folder`.
    ///
    /// # Errors
    /// If the target fails.
    pub async fn is_stored_in(&self, folder: &Path) -> Result<bool> {
        let name = format!("{}/skep-probe", self.path);
        let token = ContentId::random().0;
        let since = SystemTime::now() - TIME_SLACK;
        self.storage.put(&name, token.repeat(REPETITIONS).into()).await?;
        let folder = folder.to_owned();
        let wanted = name.clone();
        // A server that encrypts its files may still name them after the objects.
        let is_object = move |file: &Path| {
            file.to_string_lossy().contains(&wanted)
                || tail(file).is_ok_and(|it| it.windows(token.len()).any(|it| it == token))
        };
        let found = Job::run(&Meter::default(), move |job| any_changed_file(&job, &folder, since, is_object)).await;
        self.storage.delete(&name).await.and(found)
    }
}

/// Returns whether a file that has changed after `since` passes a test. Files may vanish meanwhile.
fn any_changed_file(job: &Job, root: &Path, since: SystemTime, test: impl Fn(&Path) -> bool) -> Result<bool> {
    let mut folders = vec![root.to_owned()];
    while let Some(folder) = folders.pop() {
        job.check()?;
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            let Ok(found) = entry.metadata() else { continue };
            if found.is_dir() {
                folders.push(entry.path());
            } else if found.is_file() && found.modified().is_ok_and(|time| time >= since) && test(&entry.path()) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

fn tail(path: &Path) -> io::Result<Vec<u8>> {
    // The owner of the folder may have put a link or a pipe in the file's place.
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let mut file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES)))?;
    let mut bytes = Vec::new();
    file.take(length.min(TAIL_BYTES)).read_to_end(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::format::RepositoryKey;
    use crate::storage::FolderStorage;

    #[tokio::test]
    async fn only_the_folder_that_gets_the_writes_holds_a_repository() {
        let dir = tempfile::tempdir().unwrap();
        let storage = Arc::new(FolderStorage::unmarked(dir.path().join("server/bucket")));
        let repository = Repository::new(storage, "db", RepositoryKey::derive("password", b"", "db").await.unwrap());
        repository.create().await.unwrap();
        fs::create_dir_all(dir.path().join("copy/bucket/db")).unwrap();
        fs::copy(dir.path().join("server/bucket/db/config"), dir.path().join("copy/bucket/db/config")).unwrap();
        fs::write(dir.path().join("copy/access.log"), "PUT /bucket/db/skep-probe").unwrap();
        assert!(repository.is_stored_in(&dir.path().join("server")).await.unwrap());
        assert!(!repository.is_stored_in(&dir.path().join("copy")).await.unwrap());
        assert!(!dir.path().join("server/bucket/db/skep-probe").exists());
    }
}
