//! Tests that a target keeps what it gets.

use std::sync::Arc;

use bytes::Bytes;

use super::{Storage, StoredObject, TARGET_MARKER, retrying};
use crate::error::{RepoError, RepoErrorKind, Result, unless};
use crate::format::ContentId;

/// A larger object is read back in parts, to save memory.
const READ_BACK_BYTES: usize = 10 << 20;
const PROBE_FOLDER: &str = "skep-probe";

/// Marks a new target, and tries each kind of call on it.
///
/// # Errors
/// If a call fails, or has a wrong result.
pub async fn probe(storage: Arc<dyn Storage>) -> Result<()> {
    let storage = retrying(storage);
    if unless(RepoErrorKind::NotFound, storage.get(TARGET_MARKER, None).await)?.is_none() {
        let text = b"This folder holds backups of Skep, as restic repositories. Keep this file.\n";
        put_verified(&*storage, TARGET_MARKER, Bytes::from_static(text)).await?;
    }
    let name = format!("{PROBE_FOLDER}/{}", ContentId::random());
    let data = Bytes::from(name.repeat(100));
    let object = StoredObject { name: name.clone(), size: data.len() as u64 };
    storage.put(&name, data.clone()).await?;
    read_back(&*storage, &name, &data, 0).await?;
    let part = storage.get(&name, Some(100..300)).await;
    let listed = storage.list(PROBE_FOLDER).await;
    storage.delete(&name).await?;
    let fault = if part? != data[100..300] {
        "returns a wrong part of an object"
    } else if !listed?.contains(&object) {
        "does not list a new object"
    } else if storage.list(PROBE_FOLDER).await?.contains(&object) {
        "still lists a removed object"
    } else {
        return Ok(());
    };
    Err(RepoError::new(RepoErrorKind::Damaged, format!("the target {fault}, so it cannot hold backups")))
}

/// Writes an object and reads it back. Downloads cost money, so after the target has confirmed the
/// checksum, only the last byte must show that the object is there.
pub(crate) async fn put_verified(storage: &dyn Storage, name: &str, data: Bytes) -> Result<()> {
    let is_confirmed = storage.put_confirmed(name, data.clone()).await?;
    read_back(storage, name, &data, if is_confirmed { data.len().saturating_sub(1) } else { 0 }).await
}

/// Compares an object with `data`, from the offset `from` on. An object that differs is removed.
async fn read_back(storage: &dyn Storage, name: &str, data: &[u8], from: usize) -> Result<()> {
    for start in (from..data.len()).step_by(READ_BACK_BYTES) {
        // The additional byte shows an object that is too long.
        let end = data.len().min(start + READ_BACK_BYTES) + 1;
        let stored = unless(RepoErrorKind::NotFound, storage.get(name, Some(start as u64..end as u64)).await)?;
        if stored.as_deref() != Some(&data[start..end.min(data.len())]) {
            let _ = storage.delete(name).await;
            let message =
                format!("the target accepted {name}, but has lost or changed it; check its disks and proxies");
            return Err(RepoError::new(RepoErrorKind::Damaged, message));
        }
    }
    Ok(())
}
