//! The JSON formats for events, disk usage and logins.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{ContainerSummary, ImageSummary, Volume, null_as_default};

/// An event in the `/events` stream.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct EventMessage {
    /// The fields `status`, `id` and `from` are from old versions of Docker. Only events of
    /// containers and images have them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    #[serde(rename = "Type")]
    pub kind: String,
    #[serde(rename = "Action")]
    pub action: String,
    #[serde(rename = "Actor")]
    pub actor: Actor,
    pub scope: String,
    pub time: u64,
    #[serde(rename = "timeNano")]
    pub time_nano: u64,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Actor {
    #[serde(rename = "ID")]
    pub id: String,
    #[serde(deserialize_with = "null_as_default")]
    pub attributes: BTreeMap<String, String>,
}

/// The response body of `/system/df`. A list is `null` if the client did not ask for it.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DiskUsage {
    pub layers_size: u64,
    pub images: Option<Vec<ImageSummary>>,
    pub containers: Option<Vec<ContainerSummary>>,
    pub volumes: Option<Vec<Volume>>,
    pub build_cache: Option<Vec<BuildCacheItem>>,
}

/// [`DiskUsage`] with the blobs of the cluster's registry. `LayersSize` includes them, for Docker's clients.
#[derive(Debug, Serialize, Deserialize)]
pub struct NodeDiskUsage {
    #[serde(flatten)]
    pub docker: DiskUsage,
    #[serde(rename = "RegistryUsage", default, skip_serializing_if = "Option::is_none")]
    pub registry: Option<BlobUsage>,
    /// The compressed layers of the images. `LayersSize` includes them too.
    #[serde(rename = "ArchiveUsage", default, skip_serializing_if = "Option::is_none")]
    pub archives: Option<BlobUsage>,
}

/// A record of the build cache.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BuildCacheItem {
    #[serde(rename = "ID")]
    pub id: String,
    pub r#type: String,
    pub description: String,
    pub in_use: bool,
    pub shared: bool,
    pub size: u64,
    pub created_at: String,
    #[serde(deserialize_with = "null_as_default")]
    pub last_used_at: String,
    pub usage_count: u64,
}

/// The number and the size of the blobs and uploads. The sizes leave out layers of the image store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BlobUsage {
    /// The number of all files.
    pub total_count: usize,
    /// The number of those that the cluster needs.
    pub active_count: usize,
    /// The size of all files in bytes.
    pub total_size: u64,
    /// The size in bytes of those that the cluster does not need.
    pub reclaimable: u64,
}

/// The credentials that clients send in the header `X-Registry-Auth` and in the body of `POST
/// /auth`.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", default)]
#[expect(missing_debug_implementations, reason = "it holds a password")]
pub struct AuthConfig {
    pub username: String,
    pub password: String,
    /// `username:password` in Base64.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub auth: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub serveraddress: String,
    pub identitytoken: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub registrytoken: String,
}
