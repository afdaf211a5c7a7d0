//! The configuration of an image that is being built.
//!
//! *Source*: the OCI image specification, "Image Configuration".

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use skep_image::oci::Platform;
use skep_image::{Digest, HistoryEntry};

use crate::dockerfile::Checked;

/// The result of one step.
#[derive(Clone, Debug)]
pub struct BuiltLayer {
    /// The digest of the layer's tar archive, or `None` if the step adds no layer.
    pub diff_id: Option<Digest>,
    /// The Unix time when the step ran. A cached step keeps its time, and so the image keeps its id.
    pub created_ns: i64,
}

/// The configuration of an image, except for the results of its steps.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ImageDraft {
    #[serde(flatten)]
    pub(super) platform: Platform,
    pub(super) author: String,
    pub(super) config: ContainerDefaults,
    created: String,
    rootfs: BaseLayers,
    /// The history of the base image.
    history: Vec<HistoryEntry>,
    /// The history of the build, without times.
    #[serde(skip)]
    added: Vec<HistoryEntry>,
    #[serde(skip)]
    pub(super) epoch: Option<Timestamp>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct BaseLayers {
    diff_ids: Vec<Digest>,
}

/// The fields that a Dockerfile can set. An image inherits no others.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct ContainerDefaults {
    pub(super) user: String,
    pub(super) exposed_ports: BTreeMap<String, Value>,
    pub(super) env: Vec<String>,
    pub(super) entrypoint: Vec<String>,
    pub(super) cmd: Vec<String>,
    pub(super) volumes: BTreeMap<String, Value>,
    pub(super) working_dir: String,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) stop_signal: String,
    pub(super) args_escaped: bool,
    pub(super) healthcheck: Value,
    pub(super) on_build: Vec<String>,
    pub(super) shell: Vec<String>,
}

impl ImageDraft {
    pub(super) fn scratch() -> Self {
        Self { config: ContainerDefaults { working_dir: "/".to_owned(), ..Default::default() }, ..Self::default() }
    }

    pub(super) fn inherit(config: &Value) -> Checked<Self> {
        let image = serde_json::from_value(without_defaults(config.clone()));
        let mut image: Self = image.map_err(|error| format!("the base image has an invalid configuration: {error}"))?;
        // The history is optional, but a partial one would assign the new entries to old layers.
        let described = image.history.iter().filter(|entry| !entry.empty_layer).count();
        for _ in described..image.rootfs.diff_ids.len() {
            image.history.push(HistoryEntry { created: image.created.clone(), ..HistoryEntry::default() });
        }
        Ok(image)
    }

    /// Returns the Unix time of `SOURCE_DATE_EPOCH`.
    #[must_use]
    pub(crate) fn epoch_seconds(&self) -> Option<i64> {
        self.epoch.map(Timestamp::as_second)
    }

    /// Sets the platform. The variant of the base stays if only it is more precise.
    pub(super) fn set_platform(&mut self, platform: &Platform) {
        if *platform != (Platform { variant: String::new(), ..self.platform.clone() }) {
            self.platform = platform.clone();
        }
    }

    pub(super) fn record(&mut self, created_by: String, has_layer: bool) {
        let comment = "buildkit.dockerfile.v0".to_owned();
        self.added.push(HistoryEntry { created_by, comment, empty_layer: !has_layer, ..HistoryEntry::default() });
    }

    /// Returns the configuration as JSON. `layers` has the results of the steps since the base
    /// image, including those of parent stages. The history ends at the first step without a result.
    #[must_use]
    pub fn finish(&self, layers: &[BuiltLayer]) -> Vec<u8> {
        let time_of = |layer: &BuiltLayer| Timestamp::from_nanosecond(layer.created_ns.into()).unwrap_or_default();
        let mut image = self.clone();
        if let Some(time) = self.epoch.or(layers.first().map(time_of)) {
            image.created = time.to_string();
        }
        let mut layers = layers.iter();
        for mut entry in std::mem::take(&mut image.added) {
            if !entry.empty_layer {
                let Some(layer) = layers.next() else { break };
                image.created = self.epoch.unwrap_or(time_of(layer)).to_string();
                image.rootfs.diff_ids.extend(layer.diff_id.clone());
                entry.empty_layer = layer.diff_id.is_none();
            }
            image.history.push(HistoryEntry { created: image.created.clone(), ..entry });
        }
        let mut document = without_defaults(json!(image));
        document["rootfs"] = json!({"type": "layers", "diff_ids": image.rootfs.diff_ids});
        document.to_string().into_bytes()
    }
}

/// Removes the fields that Go omits or reads as absent.
fn without_defaults(mut document: Value) -> Value {
    let defaults = [Value::Null, json!(false), json!(0), json!(""), json!([]), json!({})];
    for path in ["/config/Healthcheck", "/config", "/rootfs", ""] {
        if let Some(Value::Object(fields)) = document.pointer_mut(path) {
            fields.retain(|_, value| !defaults.contains(value));
        }
    }
    document
}
