//! The spec of a config or a secret.

use serde::Deserialize;
use skep_proto::pb;
use skep_proto::pb::object_spec::Content;

use super::fields::{DriverBody, TextMap, decode, refuse_if};
use crate::error::HttpError;

/// The spec of a config or a secret. It has no `Debug`, because it can contain a secret.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ObjectBody {
    name: String,
    labels: TextMap,
    data: String,
    driver: DriverBody,
    templating: DriverBody,
}

impl ObjectBody {
    /// Returns the spec of a new object.
    ///
    /// # Errors
    /// If Skep does not support the value of a field, or if the data is not base64.
    pub(crate) fn into_spec(self, kind: pb::ObjectKind) -> Result<pb::ObjectSpec, HttpError> {
        self.check()?;
        let mut file = pb::FileContent { data: decode("Data", &self.data)?, ..Default::default() };
        file.template_driver.push_str(&self.templating.name);
        let content = if kind == pb::ObjectKind::Secret { Content::Secret(file) } else { Content::Config(file) };
        Ok(pb::ObjectSpec { name: self.name, labels: self.labels, content: Some(content) })
    }

    /// Returns the request that updates the labels of a stored object. An update must not change
    /// the object's data, and the managers check this rule. This function cannot compare the data
    /// itself, because the managers never reveal a secret's data.
    ///
    /// # Errors
    /// If the body changes the name or the template driver.
    pub(crate) fn into_update(self, stored: &pb::ObjectSpec) -> Result<pb::UpdateObjectRequest, HttpError> {
        self.check()?;
        let driver = match &stored.content {
            Some(Content::Config(file) | Content::Secret(file)) => file.template_driver.as_str(),
            _ => "",
        };
        if self.name != stored.name || !(self.templating.name.is_empty() || self.templating.name == driver) {
            return Err(HttpError::invalid("only updates to Labels are allowed"));
        }
        let expected_data = decode("Data", &self.data)?;
        Ok(pb::UpdateObjectRequest { labels: self.labels, expected_data, ..Default::default() })
    }

    fn check(&self) -> Result<(), HttpError> {
        refuse_if(self.driver != DriverBody::default(), "Driver", "Skep has no plugins for secrets")?;
        refuse_if(!self.templating.options.is_empty(), "Templating.Options", "templates have no options")
    }
}
