//! Configs and secrets in the JSON of Docker's API.

use serde_json::{Value, json};
use skep_proto::pb;
use skep_proto::pb::object_spec::Content;

use super::body::{JsonBody, bodies, or_empty};
use super::fields::{BodyError, DriverBody, TextMap, decode, refuse_if};
use super::parts::{base64, or_null, with_meta};

bodies! {
    /// The spec of a config or a secret.
    pub struct ObjectBody for spec: pb::ObjectSpec {
        /// The name of the object.
        pub name: String = name,
        /// The labels of the object.
        pub labels: TextMap = labels,
        /// The content in base64.
        pub data: String | null => file(spec).map(|file| base64(&file.data)).unwrap_or_default(),
    } + request_only {
        /// The plugin that provides the value of a secret.
        pub driver: DriverBody,
        /// The language of the template, if the content is one.
        pub templating: DriverBody,
    } + response_only {
        templating_name as "Templating" => or_null(json!({"Name": or_null(template_driver(spec))})),
    }
}

fn file(spec: &pb::ObjectSpec) -> Option<&pb::FileContent> {
    match &spec.content {
        Some(Content::Config(file) | Content::Secret(file)) => Some(file),
        _ => None,
    }
}

fn template_driver(spec: &pb::ObjectSpec) -> &str {
    file(spec).map_or("", |file| &file.template_driver)
}

/// Returns a config or secret as `inspect` shows it. Managers never send the data of a secret, so
/// its `Data` is null.
pub fn object(object: &pb::Object) -> Value {
    let fields = json!({
        "ContentVersion": (object.content_updates > 0).then_some(u64::from(object.content_updates) + 1),
        "Spec": or_empty::<ObjectBody>(&object.spec),
    });
    with_meta(object.meta.as_ref(), fields)
}

impl ObjectBody {
    /// Returns the spec of a new object.
    ///
    /// # Errors
    /// If Skep does not support the value of a field, or if the data is not base64.
    pub fn into_spec(self, kind: pb::ObjectKind) -> Result<pb::ObjectSpec, BodyError> {
        self.check()?;
        let mut file = pb::FileContent { data: decode("Data", &self.data)?, ..Default::default() };
        file.template_driver.push_str(&self.templating.name);
        let content = if kind == pb::ObjectKind::Secret { Content::Secret(file) } else { Content::Config(file) };
        Ok(pb::ObjectSpec { content: Some(content), ..self.to_message() })
    }

    /// Returns the request that updates the labels of a stored object. An update must not change
    /// the object's data, and the managers check this rule. This function cannot compare the data
    /// itself, because the managers never reveal a secret's data.
    ///
    /// # Errors
    /// If the body changes the name or the template driver.
    pub fn into_update(self, stored: &pb::ObjectSpec) -> Result<pb::UpdateObjectRequest, BodyError> {
        self.check()?;
        let driver = template_driver(stored);
        if self.name != stored.name || !(self.templating.name.is_empty() || self.templating.name == driver) {
            return Err(BodyError::new("only updates to Labels are allowed"));
        }
        let expected_data = decode("Data", &self.data)?;
        Ok(pb::UpdateObjectRequest { labels: self.labels, expected_data, ..Default::default() })
    }

    fn check(&self) -> Result<(), BodyError> {
        refuse_if(self.driver != DriverBody::default(), "Driver", "Skep has no plugins for secrets")?;
        refuse_if(!self.templating.options.is_empty(), "Templating.Options", "templates have no options")
    }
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
