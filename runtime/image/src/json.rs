//! Reads the JSON documents of images as Docker does.
//!
//! Docker ignores the case of field names, reads `null` in a list or a map as an empty value, and
//! accepts one string in place of a command. This file rewrites a parsed document to the standard
//! form. The stored bytes never change, because their digest identifies the document.

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

/// The fields of an entry in Docker's `manifest.json`, which is the only document that is a list.
const SAVED_FIELDS: &str = "Config RepoTags Layers";

/// The fields of indexes, manifests and image configurations, at any depth.
const OCI_FIELDS: &str = "manifests layers config mediaType digest size annotations platform os architecture variant \
    created author comment rootfs type diff_ids history created_by empty_layer Entrypoint Cmd Env User WorkingDir \
    ExposedPorts Volumes StopSignal Labels Shell OnBuild ArgsEscaped Healthcheck Test Interval Timeout StartPeriod \
    StartInterval Retries";

/// Parses an index, a manifest, an image configuration or `manifest.json`.
pub(crate) fn parse<T: DeserializeOwned>(bytes: &[u8]) -> serde_json::Result<T> {
    let mut document: Value = serde_json::from_slice(bytes)?;
    let fields = if document.is_array() { SAVED_FIELDS } else { OCI_FIELDS };
    normalise(&mut document, fields);
    serde_json::from_value(document)
}

fn normalise(value: &mut Value, fields: &str) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| normalise(item, fields)),
        Value::Object(object) => {
            correct_case(object, fields);
            for (name, value) in object.iter_mut().filter(|(name, _)| fields.split(' ').any(|field| field == *name)) {
                normalise_field(name, value, fields);
            }
        }
        _ => {}
    }
}

/// Gives fields their standard spelling. A field that already has this spelling and a value wins.
fn correct_case(object: &mut Map<String, Value>, fields: &str) {
    let misspelled = |name: &String| {
        let field = fields.split(' ').find(|field| field.eq_ignore_ascii_case(name))?;
        (field != name).then(|| (name.clone(), field))
    };
    let renamed: Vec<(String, &str)> = object.keys().filter_map(misspelled).collect();
    for (name, field) in renamed {
        if let Some(value) = object.remove(&name)
            && object.get(field).is_none_or(Value::is_null)
        {
            object.insert(field.to_owned(), value);
        }
    }
}

fn normalise_field(name: &str, value: &mut Value, fields: &str) {
    match (name, &mut *value) {
        ("Cmd" | "Entrypoint" | "Shell", Value::String(_)) => *value = Value::Array(vec![value.take()]),
        ("mediaType", Value::Null) => *value = "".into(),
        ("Retries", Value::Number(number)) if number.as_i64().is_some_and(i64::is_negative) => *value = 0.into(),
        // The keys of these maps belong to users, so their case stays.
        ("Labels" | "annotations", Value::Object(map)) => replace_nulls(map.values_mut(), &"".into()),
        ("ExposedPorts" | "Volumes", _) => {}
        (_, Value::Array(items)) => {
            replace_nulls(items.iter_mut(), &if name == "history" { Map::new().into() } else { "".into() });
            normalise(value, fields);
        }
        _ => normalise(value, fields),
    }
}

fn replace_nulls<'a>(values: impl Iterator<Item = &'a mut Value>, empty: &Value) {
    values.filter(|value| value.is_null()).for_each(|value| value.clone_from(empty));
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::document::ImageDocument;
    use crate::oci::{OciIndex, OciManifest};

    fn read<T: DeserializeOwned>(document: &Value) -> T {
        parse(document.to_string().as_bytes()).unwrap()
    }

    #[test]
    fn image_configuration_is_read_as_docker_reads_it() {
        let defaults = json!({"Cmd": "/f a", "Entrypoint": null, "entrypoint": "/e", "env": ["A=b", null],
            "User": "me", "user": "other", "Labels": {"cmd": null}, "Healthcheck": {"test": ["NONE"], "Retries": -1}});
        let document: ImageDocument = read(&json!({"Config": defaults, "RootFS": {}, "history": [null]}));
        let config = document.base.image_config();
        assert_eq!(json!([config.cmd, config.entrypoint, config.env]), json!([["/f a"], ["/e"], ["A=b", ""]]));
        assert_eq!(json!([config.user, config.labels, config.health]), json!(["me", {"cmd": ""}, {"Test": ["NONE"]}]));
        assert!(document.base.rootfs.has_layers_type() && document.history.len() == 1);
    }

    #[test]
    fn null_is_an_empty_field_of_a_manifest_or_an_index() {
        let platform = json!({"os": "linux", "architecture": "amd64", "variant": null});
        let entry = json!({"digest": crate::Digest::of(b""), "mediaType": null, "size": null, "annotations": null,
            "platform": platform});
        let index: OciIndex = read(&json!({"manifests": [entry]}));
        assert_eq!(index.manifests[0].platform.as_ref().unwrap().to_string(), "linux/amd64");
        assert_eq!(read::<Value>(&entry)["mediaType"], "");
        assert!(read::<OciManifest>(&json!({"config": entry, "layers": null})).image_config().is_some());
    }
}
