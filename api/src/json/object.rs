//! Converts configs and secrets to the JSON of Docker's API.

use serde_json::{Value, json};
use skep_proto::pb;
use skep_proto::pb::object_spec::Content;

use super::parts::{base64, text_or_null, with_meta};

/// Returns a config or secret as `inspect` shows it. Managers never send the data of a secret, so
/// its `Data` is null.
pub fn object(object: &pb::Object) -> Value {
    let spec = object.spec.clone().unwrap_or_default();
    let file = match spec.content {
        Some(Content::Config(file) | Content::Secret(file)) => file,
        _ => pb::FileContent::default(),
    };
    let template = &file.template_driver;
    let fields = json!({
        "ContentVersion": (object.content_updates > 0).then_some(u64::from(object.content_updates) + 1),
        "Spec": {
            "Name": spec.name,
            "Labels": spec.labels,
            "Data": text_or_null(&base64(&file.data)),
            "Templating": if template.is_empty() { Value::Null } else { json!({"Name": template}) },
        },
    });
    with_meta(object.meta.as_ref(), fields)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(content: Content) -> Value {
        let labels = [("a".to_owned(), "b".to_owned())].into();
        let meta =
            pb::Meta { id: vec![0; 16], version: 14, created_at: 1_795_455_292_991, updated_at: 1_795_455_292_991 };
        let spec = pb::ObjectSpec { name: "st_c".into(), labels, content: Some(content) };
        object(&pb::Object { meta: Some(meta), spec: Some(spec), content_updates: 0 })
    }

    #[test]
    fn config_json_has_the_same_fields_as_in_docker() {
        let mut file = pb::FileContent { data: b"hello\n".to_vec(), ..Default::default() };
        file.template_driver.push_str("golang");
        let wanted = json!({
            "ID": "0000000000000000000000000",
            "Version": {"Index": 14},
            "ContentVersion": null,
            "CreatedAt": "2026-11-23T17:34:52.991Z",
            "UpdatedAt": "2026-11-23T17:34:52.991Z",
            "Spec": {"Name": "st_c", "Labels": {"a": "b"}, "Data": "aGVsbG8K", "Templating": {"Name": "golang"}},
        });
        assert_eq!(shown(Content::Config(file)), wanted);
    }

    #[test]
    fn json_of_a_secret_does_not_contain_its_data() {
        let wanted = json!({"Name": "st_c", "Labels": {"a": "b"}, "Data": null, "Templating": null});
        assert_eq!(shown(Content::Secret(pb::FileContent::default()))["Spec"], wanted);
    }
}
