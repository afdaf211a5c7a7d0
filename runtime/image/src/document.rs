//! The complete image configuration, including the author, the comment and the history. Containers
//! do not need these three fields, so the catalogue keeps only the smaller [`OciConfig`] in memory.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::config::{ImageConfig, OciConfig, null_is_default};
use super::digest::Digest;

/// Fields that describe the platform of an image. An image inherits these fields from its parent.
/// *Source:* the OCI image specification, "Image Configuration".
const PLATFORM_FIELDS: [&str; 3] = ["variant", "os.version", "os.features"];

/// The complete configuration of an image.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct ImageDocument {
    #[serde(flatten)]
    pub(crate) base: OciConfig,
    #[serde(default, deserialize_with = "null_is_default", skip_serializing_if = "String::is_empty")]
    author: String,
    #[serde(default, deserialize_with = "null_is_default", skip_serializing_if = "String::is_empty")]
    comment: String,
    #[serde(default, deserialize_with = "null_is_default", skip_serializing_if = "Vec::is_empty")]
    pub(crate) history: Vec<HistoryEntry>,
    #[serde(flatten)]
    other: BTreeMap<String, Value>,
}

/// One step in the creation of an image.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HistoryEntry {
    /// Time of the step in RFC 3339, or empty.
    #[serde(deserialize_with = "null_is_default", skip_serializing_if = "String::is_empty")]
    pub created: String,
    /// The command that was run in this step, or empty.
    #[serde(deserialize_with = "null_is_default", skip_serializing_if = "String::is_empty")]
    pub created_by: String,
    /// Author of the step, or empty.
    #[serde(deserialize_with = "null_is_default", skip_serializing_if = "String::is_empty")]
    pub author: String,
    /// Comment on the step, or empty.
    #[serde(deserialize_with = "null_is_default", skip_serializing_if = "String::is_empty")]
    pub comment: String,
    /// Whether the step changed no files and therefore added no layer.
    #[serde(deserialize_with = "null_is_default", skip_serializing_if = "std::ops::Not::not")]
    pub empty_layer: bool,
}

impl ImageDocument {
    /// Creates the configuration of an image that has one layer and no parent. The image gets the
    /// platform of this machine. `step` describes how the layer was made.
    pub(crate) fn new(config: ImageConfig, layer: Digest, step: HistoryEntry) -> Self {
        Self {
            base: OciConfig::new(config, vec![layer], step.created.clone()),
            author: step.author.clone(),
            comment: step.comment.clone(),
            history: vec![step],
            other: BTreeMap::new(),
        }
    }

    /// Creates the configuration of a child image, which adds `layer` on top of this image's
    /// layers. `layer` is `None` if the history step changed no files.
    pub(crate) fn child(self, config: ImageConfig, layer: Option<Digest>, step: HistoryEntry) -> Self {
        let Self { base: parent, mut history, mut other, .. } = self;
        let mut base = OciConfig::new(config, parent.rootfs.diff_ids, step.created.clone());
        base.architecture = parent.architecture;
        base.os = parent.os;
        base.rootfs.diff_ids.extend(layer);
        other.retain(|name, _| PLATFORM_FIELDS.contains(&name.as_str()));
        let (author, comment) = (step.author.clone(), step.comment.clone());
        history.push(step);
        Self { base, author, comment, history, other }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn child_image_inherits_metadata_from_the_parent_image() {
        let [one, two] = [b"1", b"2"].map(|bytes| Digest::of(bytes));
        let parent = json!({"architecture": "arm", "variant": "v6", "os": "linux", "container_config": {}, "author": "me",
            "rootfs": {"type": "layers", "diff_ids": [one]}, "history": [{"created_by": "ADD x", "empty_layer": null}]});
        let parent: ImageDocument = serde_json::from_value(parent).unwrap();
        let step = HistoryEntry {
            created: "2024-01-02T03:04:05Z".to_owned(),
            comment: "c".to_owned(),
            ..HistoryEntry::default()
        };
        let config = ImageConfig { cmd: vec!["sh".to_owned()], ..ImageConfig::default() };
        let child = serde_json::to_value(parent.clone().child(config, Some(two.clone()), step.clone())).unwrap();
        let expected = json!({"architecture": "arm", "variant": "v6", "os": "linux", "created": "2024-01-02T03:04:05Z",
            "comment": "c", "config": {"Cmd": ["sh"]}, "rootfs": {"type": "layers", "diff_ids": [one, two]},
            "history": [{"created_by": "ADD x"}, {"created": "2024-01-02T03:04:05Z", "comment": "c"}]});
        assert_eq!(child, expected);
        assert_eq!(parent.child(ImageConfig::default(), None, step).base.rootfs.diff_ids, [one]);
    }
}
