//! The places that hold repositories: a flat set of named objects, in a folder or an S3 bucket.
//!
//! A storage makes one attempt for each call, and `retry` adds time limits and repetitions. A storage
//! must never report a missing disk or bucket as a missing object or an empty list, because the caller
//! would then start a new repository.

mod folder;
mod probe;
mod retry;
mod s3;

use std::collections::BTreeSet;
use std::ops::Range;

use async_trait::async_trait;
use bytes::Bytes;
pub use skep_wire::backup::is_object_name;

pub use self::folder::FolderStorage;
pub(crate) use self::folder::TEMPORARY_INFIX;
pub use self::probe::probe;
pub(crate) use self::probe::put_verified;
pub use self::retry::retrying;
pub use self::s3::{S3Bucket, S3Credentials, S3Location, S3Request, S3Signer, S3Storage};
use crate::error::{RepoError, RepoErrorKind, Result};

/// The object that [`probe()`] leaves in a target. A folder without it is not mounted.
pub const TARGET_MARKER: &str = "skep-target";

/// A read of more bytes fails. The largest objects are the lists of huge directories.
const OBJECT_BYTES_MAX: usize = 1 << 30;

/// An object in a storage, or a file in a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredObject {
    /// The whole name, with `/` between its parts.
    pub name: String,
    /// The length in bytes.
    pub size: u64,
}

/// The objects below a folder.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FolderList {
    /// All objects, also the archived ones.
    pub objects: Vec<StoredObject>,
    /// The names of the objects that cannot be read until their owner restores them at the provider.
    pub archived: BTreeSet<String>,
}

/// A set of named objects.
#[async_trait]
pub trait Storage: Send + Sync {
    /// Creates or replaces an object, atomically and durably.
    async fn put(&self, name: &str, data: Bytes) -> Result<()>;
    /// Returns an object, or the part of it that lies in `range`.
    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes>;
    /// Returns the objects at any depth below `folder`. The empty name means all objects.
    async fn list(&self, folder: &str) -> Result<Vec<StoredObject>>;
    /// Removes an object, if it exists.
    async fn delete(&self, name: &str) -> Result<()>;

    /// Like [`Self::list`], and also says which objects are archived.
    async fn list_whole(&self, folder: &str) -> Result<FolderList> {
        Ok(FolderList { objects: self.list(folder).await?, archived: BTreeSet::new() })
    }

    /// Like [`Self::put`]. Returns whether a checksum has shown that the target got the right data.
    async fn put_confirmed(&self, name: &str, data: Bytes) -> Result<bool> {
        self.put(name, data).await.map(|()| false)
    }
}

fn check_name(name: &str) -> Result<()> {
    if is_object_name(name) { Ok(()) } else { Err(RepoError::invalid(format!("{name:?} is no valid object name"))) }
}

fn missing(name: &str) -> RepoError {
    RepoError::new(RepoErrorKind::NotFound, format!("{name} is missing in the target"))
}
