//! The JSON formats and the filters for volumes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use skep_engine::volume::{ANONYMOUS, MoveMark};

use crate::model::null_as_default;
use crate::request::{Filters, rfc3339_s};

/// The filters of `GET /volumes`.
pub(crate) const VOLUME_FILTERS: [&str; 4] = ["dangling", "driver", "label", "name"];

/// A volume in API responses.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Volume {
    created_at: String,
    pub driver: String,
    pub labels: Option<BTreeMap<String, String>>,
    pub mountpoint: String,
    pub name: String,
    options: Option<BTreeMap<String, String>>,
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

impl From<skep_engine::volume::Volume> for Volume {
    fn from(volume: skep_engine::volume::Volume) -> Self {
        Self {
            created_at: rfc3339_s(volume.created_s),
            driver: volume.driver,
            labels: Some(volume.labels).filter(|labels| !labels.is_empty()),
            mountpoint: volume.path.display().to_string(),
            name: volume.name,
            options: Some(volume.options).filter(|options| !options.is_empty()),
            scope: "local".to_owned(),
            status: volume.mark.map(|mark| match mark {
                MoveMark::Leaving { .. } => json!({"State": "moving"}),
                MoveMark::Old { moved_to } => json!({"State": "old", "MovedTo": moved_to}),
            }),
            usage_data: None,
        }
    }
}

impl Volume {
    /// Adds the number of containers that refer to the volume, and the size of its files.
    pub(crate) fn with_usage(mut self, ref_count: usize, size: i64) -> Self {
        self.usage_data = Some(VolumeUsage { ref_count, size });
        self
    }
}

/// Returns whether a volume matches the filters. `dangling` is the parsed `dangling` filter. A
/// volume is dangling if no container uses it.
pub(crate) fn wants_volume(filters: &Filters, dangling: Option<bool>, volume: &skep_engine::volume::Volume) -> bool {
    dangling.is_none_or(|dangling| dangling == volume.users.is_empty())
        && filters.allows("driver", &volume.driver)
        && filters.allows_pattern("name", &volume.name)
        && filters.allows_labels(&volume.labels)
}

/// Returns whether `docker volume prune` removes a volume. A volume that a container uses is never
/// removed. A named volume is removed only if `all` is set.
pub(crate) fn is_prunable(filters: &Filters, all: bool, volume: &skep_engine::volume::Volume) -> bool {
    volume.users.is_empty() && (all || volume.labels.contains_key(ANONYMOUS)) && filters.allows_labels(&volume.labels)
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
#[doc(hidden)]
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
#[doc(hidden)]
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeSnapshotReport {
    /// The command that returns to the snapshot. Empty if the snapshot has failed.
    pub command: String,
    /// A sentence for the user.
    pub message: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(name: &str, label: &str, users: &[&str]) -> skep_engine::volume::Volume {
        skep_engine::volume::Volume {
            mark: None,
            name: name.to_owned(),
            driver: "local".to_owned(),
            options: BTreeMap::new(),
            labels: if label.is_empty() { BTreeMap::new() } else { [(label.to_owned(), String::new())].into() },
            path: format!("/data/volumes/{name}/_data").into(),
            created_s: 1_798_029_878,
            users: users.iter().map(|user| (*user).to_owned()).collect(),
        }
    }

    #[test]
    fn missing_labels_and_options_of_a_volume_are_null() {
        let text = |volume: Volume| serde_json::to_string(&volume).unwrap();
        assert_eq!(
            text(volume("v1", "", &[]).into()),
            r#"{"CreatedAt":"2026-12-23T12:44:38Z","Driver":"local","Labels":null,"Mountpoint":"/data/volumes/v1/_data","Name":"v1","Options":null,"Scope":"local"}"#
        );
        let used = Volume::from(volume("v1", "a", &[])).with_usage(1, 5);
        assert!(text(used).ends_with(r#""Scope":"local","UsageData":{"RefCount":1,"Size":5}}"#));
    }

    #[test]
    fn prune_removes_named_volumes_only_if_requested() {
        let filters = Filters::parse(r#"{"label!":["keep"]}"#).unwrap();
        let (named, anonymous) = (volume("v1", "", &[]), volume("12ab", ANONYMOUS, &[]));
        assert!(is_prunable(&filters, true, &named) && !is_prunable(&filters, false, &named));
        assert!(is_prunable(&filters, false, &anonymous));
        assert!(!is_prunable(&filters, true, &volume("v2", "keep", &[])));
        assert!(!is_prunable(&filters, true, &volume("v2", "", &["c1"])), "a container refers to it");
    }

    #[test]
    fn volumes_can_be_filtered() {
        let wants =
            |text: &str, dangling| wants_volume(&Filters::parse(text).unwrap(), dangling, &volume("web", "a", &[]));
        assert!(wants("", None) && wants(r#"{"name":["we"],"label":["a"]}"#, Some(true)));
        assert!(!wants("", Some(false)) && !wants(r#"{"driver":["nfs"]}"#, None) && !wants(r#"{"name":["x"]}"#, None));
    }
}
