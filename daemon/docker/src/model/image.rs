//! The JSON formats for images.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::{Map, Value, json};
use skep_image::{Image, StoredImage};
use skep_wire::bodies::ImageSummary;

use crate::request::{ApiVersion, rfc3339_s};

/// Names of legacy container settings that `docker image inspect` shows before API version 1.50.
/// Their values are always empty or false.
const OLD_CONFIG_FIELDS: [&str; 9] =
    ["AttachStderr", "AttachStdin", "AttachStdout", "Domainname", "Hostname", "Image", "OpenStdin", "StdinOnce", "Tty"];

/// Creates the summary of an image. `containers` is the number of containers that use the
/// image.
pub(crate) fn image_summary(version: ApiVersion, image: Image, containers: usize) -> ImageSummary {
    let created = image.created_s();
    let (mut tags, mut digests) = (Some(image.references), Some(image.repo_digests));
    let is_empty = |list: &Option<Vec<String>>| list.as_ref().is_none_or(Vec::is_empty);
    if version < ApiVersion(1, 43) {
        if is_empty(&tags) && is_empty(&digests) {
            tags = Some(vec!["<none>:<none>".to_owned()]);
            digests = Some(vec!["<none>@<none>".to_owned()]);
        }
        (tags, digests) = (tags.filter(|tags| !tags.is_empty()), digests.filter(|digests| !digests.is_empty()));
    }
    ImageSummary {
        containers: if version < ApiVersion(1, 51) { -1 } else { i64::try_from(containers).unwrap_or(i64::MAX) },
        created,
        id: image.id,
        labels: Some(image.config.labels).filter(|labels| !labels.is_empty()),
        parent_id: image.parent,
        repo_digests: digests,
        repo_tags: tags,
        shared_size: -1,
        size: image.size_bytes,
        virtual_size: (version < ApiVersion(1, 44)).then_some(image.size_bytes),
    }
}

/// The detailed description of an image for `docker image inspect`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ImageInspect {
    id: String,
    repo_tags: Vec<String>,
    repo_digests: Vec<String>,
    parent: String,
    comment: String,
    created: String,
    docker_version: String,
    author: String,
    architecture: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    variant: String,
    os: String,
    size: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    virtual_size: Option<u64>,
    graph_driver: Value,
    #[serde(rename = "RootFS")]
    root_fs: RootFs,
    metadata: Value,
    config: Value,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct RootFs {
    r#type: &'static str,
    layers: Vec<String>,
}

impl ImageInspect {
    pub(crate) fn new(version: ApiVersion, details: StoredImage) -> Self {
        let StoredImage { image, config, layers, tagged_s, .. } = details;
        let text = |key: &str| config.get(key).and_then(Value::as_str).unwrap_or_default().to_owned();
        let comment = config.get("history").and_then(Value::as_array).and_then(|steps| steps.last()?.get("comment"));
        let directories: Vec<String> = image.layers.iter().rev().map(|path| path.display().to_string()).collect();
        let (upper, lower) = directories
            .split_first()
            .map_or((String::new(), String::new()), |(upper, lower)| (upper.clone(), lower.join(":")));
        let data = [("LowerDir", lower), ("UpperDir", upper)].into_iter().filter(|(_, path)| !path.is_empty());
        Self {
            repo_tags: image.references,
            repo_digests: image.repo_digests,
            parent: image.parent,
            comment: comment.and_then(Value::as_str).unwrap_or_default().to_owned(),
            created: image.created,
            docker_version: text("docker_version"),
            author: text("author"),
            architecture: image.architecture,
            variant: text("variant"),
            os: image.os,
            size: image.size_bytes,
            virtual_size: (version < ApiVersion(1, 44)).then_some(image.size_bytes),
            graph_driver: json!({"Data": BTreeMap::from_iter(data), "Name": "overlay2"}),
            root_fs: RootFs { r#type: "layers", layers: layers.iter().map(|(layer, _)| layer.to_string()).collect() },
            metadata: json!({"LastTagTime": rfc3339_s(tagged_s)}),
            config: container_defaults(version, config.get("config").and_then(Value::as_object)),
            id: image.id,
        }
    }
}

/// Returns the image's default container settings. As in Docker, some fields are always present,
/// and the others only if they are set.
fn container_defaults(version: ApiVersion, stored: Option<&Map<String, Value>>) -> Value {
    let value = |key: &str| stored.and_then(|stored| stored.get(key)).filter(|value| !is_empty(value)).cloned();
    let mut shown = Map::new();
    for key in ["Cmd", "Entrypoint", "Env", "Labels", "OnBuild", "Volumes"] {
        shown.insert(key.to_owned(), value(key).unwrap_or(Value::Null));
    }
    for key in ["User", "WorkingDir"] {
        shown.insert(key.to_owned(), value(key).unwrap_or_else(|| json!("")));
    }
    for key in ["ExposedPorts", "Healthcheck", "ArgsEscaped", "StopSignal", "Shell"] {
        shown.extend(value(key).map(|value| (key.to_owned(), value)));
    }
    if version < ApiVersion(1, 50) {
        for key in OLD_CONFIG_FIELDS {
            let is_text = matches!(key, "Domainname" | "Hostname" | "Image");
            shown.insert(key.to_owned(), if is_text { json!("") } else { json!(false) });
        }
    }
    Value::Object(shown)
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        Value::Bool(true) | Value::Number(_) => false,
    }
}

/// The response body of `/distribution/{name}/json`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Distribution {
    pub(crate) descriptor: DistributionDescriptor,
    pub(crate) platforms: Vec<DistributionPlatform>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct DistributionDescriptor {
    pub(crate) media_type: String,
    pub(crate) digest: String,
    pub(crate) size: usize,
}

#[derive(Debug, Serialize)]
pub(crate) struct DistributionPlatform {
    pub(crate) architecture: String,
    pub(crate) os: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) variant: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inspecting_a_committed_image_shows_its_parent() {
        let image = Image { id: "sha256:2".to_owned(), parent: "sha256:1".to_owned(), ..Image::default() };
        let version = ApiVersion(1, 51);
        let summary = serde_json::to_value(image_summary(version, image.clone(), 0)).unwrap();
        assert_eq!(summary["ParentId"], "sha256:1");
        let details = StoredImage { image, config: Value::Null, history: Vec::new(), layers: Vec::new(), tagged_s: 0 };
        assert_eq!(serde_json::to_value(ImageInspect::new(version, details)).unwrap()["Parent"], "sha256:1");
    }
}
