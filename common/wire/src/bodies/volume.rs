//! The JSON formats for volumes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::null_as_default;

/// A volume in API responses.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Volume {
    pub created_at: String,
    pub driver: String,
    pub labels: Option<BTreeMap<String, String>>,
    pub mountpoint: String,
    pub name: String,
    pub options: Option<BTreeMap<String, String>>,
    pub scope: String,
    /// Docker's field for the details of a driver. Set only if the volume has the mark of a move.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub usage_data: Option<VolumeUsage>,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeUsage {
    pub ref_count: usize,
    pub size: i64,
}

impl Volume {
    /// Adds the number of containers that refer to the volume, and the size of its files.
    pub fn with_usage(mut self, ref_count: usize, size: i64) -> Self {
        self.usage_data = Some(VolumeUsage { ref_count, size });
        self
    }
}

/// The response body of `GET /volumes`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct VolumeList {
    #[serde(default, deserialize_with = "null_as_default")]
    pub volumes: Vec<Volume>,
    pub warnings: Option<Vec<String>>,
}

/// The body of `POST /volumes/create`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeCreate {
    pub name: String,
    pub driver: String,
    pub driver_opts: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_volume_spec: Option<Value>,
}

/// The response body of `/volumes/prune`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumesPruned {
    #[serde(deserialize_with = "null_as_default")]
    pub volumes_deleted: Vec<String>,
    pub space_reclaimed: u64,
}

/// The response body of `/volumes/prune`, with a field that Docker does not have.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct VolumePruneReport {
    #[serde(flatten)]
    pub pruned: VolumesPruned,
    /// The volumes that were kept, each with the services whose data it holds.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub volumes_kept: BTreeMap<String, Vec<String>>,
}

/// The result of the snapshot before the removal of a volume. Only a client that sets the parameter
/// `snapshot` gets it.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeSnapshotReport {
    /// The command that returns to the snapshot. Empty if the snapshot has failed.
    pub command: String,
    /// A sentence for the user.
    pub message: String,
}
