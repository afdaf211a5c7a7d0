//! Asks a target only once for the lists and the index of a repository, which each blob would read again.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use skep_backup::{RepoError, RepoErrorKind, Storage, StoredObject};

struct RememberingStorage {
    inner: Arc<dyn Storage>,
    objects: Mutex<BTreeMap<String, Bytes>>,
    lists: Mutex<BTreeMap<String, Vec<StoredObject>>>,
}

/// Returns a read-only storage for one restore. It keeps all but the packs in memory.
pub(super) fn remembering(inner: Arc<dyn Storage>) -> Arc<dyn Storage> {
    Arc::new(RememberingStorage { inner, objects: Mutex::default(), lists: Mutex::default() })
}

fn read_only() -> RepoError {
    RepoError::new(RepoErrorKind::Refused, "a restore does not write to its target")
}

#[tonic::async_trait]
impl Storage for RememberingStorage {
    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes, RepoError> {
        if range.is_some() || name.contains("/data/") {
            let read = self.inner.get(name, range).await;
            // A prune of the original swarm may have moved the data, and the reader then lists the index again.
            if read.as_ref().is_err_and(|error| error.kind() == RepoErrorKind::NotFound) {
                self.lists.lock().clear();
                self.objects.lock().clear();
            }
            return read;
        }
        let known = self.objects.lock().get(name).cloned();
        if let Some(data) = known {
            return Ok(data);
        }
        let data = self.inner.get(name, None).await?;
        self.objects.lock().insert(name.to_owned(), data.clone());
        Ok(data)
    }

    async fn list(&self, folder: &str) -> Result<Vec<StoredObject>, RepoError> {
        let known = self.lists.lock().get(folder).cloned();
        if let Some(list) = known {
            return Ok(list);
        }
        let list = self.inner.list(folder).await?;
        self.lists.lock().insert(folder.to_owned(), list.clone());
        Ok(list)
    }

    async fn put(&self, _: &str, _: Bytes) -> Result<(), RepoError> {
        Err(read_only())
    }

    async fn delete(&self, _: &str) -> Result<(), RepoError> {
        Err(read_only())
    }
}
