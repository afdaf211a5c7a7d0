//! The JSON formats for images.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{is_zero, null_as_default};

/// An image in the list of images.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageSummary {
    pub containers: i64,
    pub created: i64,
    pub id: String,
    pub labels: Option<BTreeMap<String, String>>,
    pub parent_id: String,
    pub repo_digests: Option<Vec<String>>,
    pub repo_tags: Option<Vec<String>>,
    pub shared_size: i64,
    pub size: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub virtual_size: Option<u64>,
}

impl ImageSummary {
    /// Changes the summary to the form in `/system/df`: adds the number of containers and the size
    /// of the shared layers, and replaces empty lists by `null`.
    pub fn with_usage(mut self, containers: usize, shared_bytes: u64) -> Self {
        self.containers = i64::try_from(containers).unwrap_or(i64::MAX);
        self.shared_size = i64::try_from(shared_bytes).unwrap_or(i64::MAX);
        self.repo_tags = self.repo_tags.filter(|tags| !tags.is_empty());
        self.repo_digests = self.repo_digests.filter(|digests| !digests.is_empty());
        self
    }
}

/// A step in the history of an image.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HistoryItem {
    pub comment: String,
    pub created: i64,
    pub created_by: String,
    pub id: String,
    pub size: u64,
    pub tags: Option<Vec<String>>,
}

/// A name that was removed from an image, or an image that was deleted.
#[derive(Debug, Serialize, Deserialize)]
pub enum DeletedItem {
    Untagged(String),
    Deleted(String),
}

/// The response body of `/images/prune`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImagesPruned {
    pub images_deleted: Option<Vec<DeletedItem>>,
    pub space_reclaimed: u64,
}

/// The response body of `/build/prune`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CachesPruned {
    pub caches_deleted: Option<Vec<String>>,
    pub space_reclaimed: u64,
}

/// One result of a search, with the field names of Docker Hub and of Docker's API.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct FoundRepository {
    /// Name of the repository.
    pub name: String,
    /// A text from its owner.
    #[serde(deserialize_with = "null_as_default")]
    pub description: String,
    /// Number of users who have marked it.
    pub star_count: u64,
    /// Whether the registry maintains it.
    pub is_official: bool,
    /// Always false, as in Docker.
    #[serde(skip_deserializing)]
    pub is_automated: bool,
}

/// The health check of an image. If a field is zero, Docker's default is used.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageHealthCheck {
    /// `["CMD", PROGRAM, ARGUMENT…]`, `["CMD-SHELL", COMMAND]`, or `["NONE"]` for no check.
    #[serde(deserialize_with = "null_as_default", skip_serializing_if = "Vec::is_empty")]
    pub test: Vec<String>,
    /// Interval between checks.
    #[serde(with = "nanoseconds", skip_serializing_if = "Duration::is_zero")]
    pub interval: Duration,
    /// Time after which a check counts as failed.
    #[serde(with = "nanoseconds", skip_serializing_if = "Duration::is_zero")]
    pub timeout: Duration,
    /// Grace period after the container starts. Failed checks are ignored during this period.
    #[serde(with = "nanoseconds", skip_serializing_if = "Duration::is_zero")]
    pub start_period: Duration,
    /// Interval between checks during `start_period`.
    #[serde(with = "nanoseconds", skip_serializing_if = "Duration::is_zero")]
    pub start_interval: Duration,
    /// Number of failures in a row after which a container is unhealthy.
    #[serde(deserialize_with = "null_as_default", skip_serializing_if = "is_zero")]
    pub retries: u32,
}

/// Reads and writes a duration as nanoseconds, as Docker does. A negative number means zero.
mod nanoseconds {
    use std::time::Duration;

    use serde::{Deserialize, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
        let number = Option::<i64>::deserialize(deserializer)?.unwrap_or_default();
        Ok(Duration::from_nanos(u64::try_from(number).unwrap_or_default()))
    }
}
