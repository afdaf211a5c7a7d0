//! Measures the space of the blobs, and frees those that the cluster does not need.

use std::collections::BTreeSet;
use std::fs::{self, DirEntry, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, SystemTime};

use skep_wire::bodies::BlobUsage;
use tokio::sync::oneshot;

use super::BlobStore;
use super::files::SWEEP;
use crate::{Digest, DiskWatermarks, ImageError};

/// A push counts as abandoned if nothing has arrived for this long.
const PUSH_PAUSE_MAX: Duration = Duration::from_secs(300);

/// After this time, the list of the kept blobs counts as unknown.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(5);

/// Blobs leave a fiftieth of the disk free, up to this size, because a manager needs space for its log.
const RESERVE_BYTES_MAX: u64 = 256 << 20;

/// The blobs that the cluster needs on this node.
#[derive(Debug)]
pub struct KeptBlobs {
    /// Their digests.
    pub digests: BTreeSet<Digest>,
    /// The time before the leader was asked. A blob with a later use may belong to a newer image.
    pub asked_at: SystemTime,
}

/// The place for the answer to [`BlobStore::kept`].
pub type KeptBlobsQuestion = oneshot::Sender<KeptBlobs>;

/// The files that a sweep removes, among those that the cluster does not need.
#[derive(Debug)]
pub enum SweptBlobs {
    /// The files that were not used for this long.
    OlderThan(Duration),
    /// The files that cannot belong to a running push.
    Abandoned,
    /// These blobs.
    Listed(BTreeSet<Digest>),
}

impl BlobStore {
    /// Asks the leader which blobs must stay. Returns `None` if this node does not reach one.
    pub async fn kept(&self) -> Option<KeptBlobs> {
        let (question, answer) = oneshot::channel();
        let asking = async {
            self.0.kept_blobs_sender()?.send(question).await.ok()?;
            answer.await.ok()
        };
        tokio::time::timeout(ANSWER_TIME_MAX, asking).await.ok()?
    }

    fn files(&self) -> io::Result<Vec<DirEntry>> {
        fs::read_dir(self.0.dir().cluster())?.collect()
    }

    /// Measures the files. Without `kept`, all of them count as needed.
    #[must_use]
    pub fn usage(&self, kept: Option<&KeptBlobs>) -> BlobUsage {
        let mut usage = BlobUsage::default();
        for file in self.files().unwrap_or_default() {
            let Some(metadata) = file.metadata().ok().filter(|it| it.len() > 0) else { continue };
            usage.total_count += 1;
            usage.total_size += own_bytes(&metadata);
            if kept.is_none_or(|kept| is_among(&file, &kept.digests)) {
                usage.active_count += 1;
            } else {
                usage.reclaimable += own_bytes(&metadata);
            }
        }
        usage
    }

    /// Removes files that are not in `kept`, and returns the freed space in bytes.
    ///
    /// # Errors
    /// If a file operation fails.
    pub fn free(&self, kept: &KeptBlobs, swept: &SweptBlobs) -> io::Result<u64> {
        let is_older = |metadata: &Metadata, age| {
            metadata.modified().is_ok_and(|used| kept.asked_at.duration_since(used).is_ok_and(|since| since >= age))
        };
        let mut files = self.files()?;
        files.retain(|file| !is_among(file, &kept.digests));
        let age = match swept {
            SweptBlobs::OlderThan(age) => *age,
            SweptBlobs::Abandoned => {
                // The first layers of a slow push wait for its last one.
                let is_upload = |file: &&DirEntry| file.path().extension().is_some_and(|it| it == "upload");
                let mut uploads = files.iter().filter(is_upload).filter_map(|file| file.metadata().ok());
                if uploads.any(|upload| !is_older(&upload, PUSH_PAUSE_MAX)) {
                    return Ok(0);
                }
                PUSH_PAUSE_MAX
            }
            SweptBlobs::Listed(digests) => {
                files.retain(|file| is_among(file, digests));
                Duration::ZERO
            }
        };
        let mut freed = 0;
        for file in files {
            let _turn = SWEEP.write();
            if let Some(metadata) = file.metadata().ok().filter(|it| is_older(it, age)) {
                fs::remove_file(file.path())?;
                freed += own_bytes(&metadata);
            }
        }
        Ok(freed)
    }

    /// Returns whether the disk is so full that unused content should go.
    #[must_use]
    pub fn is_disk_almost_full(&self) -> bool {
        let limit = u64::from(DiskWatermarks::default().high_percent);
        self.0.dir().space().is_ok_and(|(used, total)| used > total / 100 * limit)
    }

    /// Checks that the disk can take this many bytes, and keeps a reserve.
    ///
    /// # Errors
    /// If it cannot.
    pub fn check_room(&self, bytes: u64) -> Result<(), ImageError> {
        let (used, total) = self.0.dir().space()?;
        let reserve = (total / 50).min(RESERVE_BYTES_MAX);
        // Some filesystems report no size.
        if total > 0 && used.saturating_add(bytes) > total - reserve {
            return Err(ImageError::NoSpace { operation: "write to", path: self.0.dir().cluster() });
        }
        Ok(())
    }
}

fn is_among(file: &DirEntry, digests: &BTreeSet<Digest>) -> bool {
    Digest::from_hex(&file.file_name().to_string_lossy()).is_ok_and(|digest| digests.contains(&digest))
}

fn own_bytes(metadata: &Metadata) -> u64 {
    if metadata.nlink() == 1 { metadata.len() } else { 0 }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::ImageStore;

    #[test]
    fn sweep_spares_needed_blobs_and_running_pushes() {
        let digest = |content: &str| Digest::of(content.as_bytes());
        let now = SystemTime::now();
        let hour = Duration::from_secs(3_600);
        let files = [("kept", now - hour), ("old", now - hour), ("new", now - hour / 60), ("later", now + hour)];
        for (swept, has_upload, expected) in [
            (SweptBlobs::Abandoned, false, "kept new later"),
            (SweptBlobs::Abandoned, true, "kept old new later"),
            (SweptBlobs::OlderThan(Duration::ZERO), false, "kept later"),
            (SweptBlobs::Listed(["kept", "new", "later"].map(digest).into()), true, "kept old later"),
        ] {
            let folder = tempfile::tempdir().unwrap();
            let blobs = ImageStore::open(folder.path(), Path::new("/none")).unwrap().cluster_blobs();
            for (content, used) in files {
                blobs.write(&digest(content), content.as_bytes()).unwrap();
                fs::File::open(blobs.path(&digest(content))).unwrap().set_modified(used).unwrap();
            }
            blobs.upload("key", has_upload).unwrap();
            blobs.free(&KeptBlobs { digests: [digest("kept")].into(), asked_at: now }, &swept).unwrap();
            let left: Vec<_> = files.iter().map(|it| it.0).filter(|it| blobs.path(&digest(it)).exists()).collect();
            assert_eq!(left.join(" "), expected, "{swept:?}");
        }
    }
}
