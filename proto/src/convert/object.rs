//! Converts named objects between messages and validated values.

use zeroize::Zeroizing;

use super::error::ConvertError;
use super::fields::{meta, meta_out, required, unknown};
use crate::model::image::ImageContent;
use crate::model::object::{ContentVersions, TEMPLATE_DRIVER};
use crate::model::{FileContent, Object, ObjectContent, ObjectError, ObjectId, ObjectKind, ObjectSpec};
use crate::pb;
use crate::pb::object_spec::Content;

impl TryFrom<pb::Object> for Object {
    type Error = ConvertError;

    fn try_from(object: pb::Object) -> Result<Self, ConvertError> {
        let (id, meta) = meta(object.meta, "object")?;
        let spec = required(object.spec, "object", "spec")?.try_into()?;
        let versions = ContentVersions { updates: object.content_updates, ..ContentVersions::default() };
        Ok(Self { id: ObjectId::from_bytes(&id)?, meta, spec, versions })
    }
}

impl From<&Object> for pb::Object {
    fn from(object: &Object) -> Self {
        Self {
            meta: meta_out(object.id.to_bytes(), &object.meta),
            spec: Some((&object.spec).into()),
            content_updates: object.versions.updates,
        }
    }
}

impl TryFrom<pb::ObjectSpec> for ObjectSpec {
    type Error = ConvertError;

    fn try_from(spec: pb::ObjectSpec) -> Result<Self, ConvertError> {
        let content = match required(spec.content, "object", "content")? {
            Content::Config(file) => ObjectContent::Config(file_content(file, ObjectKind::Config)?),
            Content::Secret(file) => ObjectContent::Secret(file_content(file, ObjectKind::Secret)?),
            Content::Network(network) => ObjectContent::Network(network.try_into()?),
            Content::Stack(stack) => ObjectContent::Stack(stack.into()),
            Content::Image(image) => ObjectContent::Image(ImageContent(Box::new(image))),
        };
        Ok(Self { name: spec.name, labels: spec.labels, content })
    }
}

impl From<&ObjectSpec> for pb::ObjectSpec {
    fn from(spec: &ObjectSpec) -> Self {
        let content = match &spec.content {
            ObjectContent::Config(file) => Content::Config(file.into()),
            ObjectContent::Secret(file) => Content::Secret(file.into()),
            ObjectContent::Network(network) => Content::Network(network.into()),
            ObjectContent::Stack(stack) => Content::Stack(stack.into()),
            ObjectContent::Image(image) => Content::Image((*image.0).clone()),
        };
        Self { name: spec.name.clone(), labels: spec.labels.clone(), content: Some(content) }
    }
}

fn file_content(file: pb::FileContent, kind: ObjectKind) -> Result<FileContent, ConvertError> {
    let is_template = match file.template_driver.as_str() {
        "" => false,
        TEMPLATE_DRIVER => true,
        _ => return Err(ObjectError::Template { kind, driver: file.template_driver }.into()),
    };
    Ok(FileContent { data: Zeroizing::new(file.data), is_template })
}

impl From<&FileContent> for pb::FileContent {
    fn from(file: &FileContent) -> Self {
        let template_driver = if file.is_template { TEMPLATE_DRIVER } else { "" };
        Self { data: file.data.to_vec(), template_driver: template_driver.to_owned() }
    }
}

/// Returns the kind of object for the number in a request.
///
/// # Errors
/// If the kind is missing or unknown.
pub fn object_kind(kind: i32) -> Result<ObjectKind, ConvertError> {
    match pb::ObjectKind::try_from(kind) {
        Ok(pb::ObjectKind::Config) => Ok(ObjectKind::Config),
        Ok(pb::ObjectKind::Secret) => Ok(ObjectKind::Secret),
        Ok(pb::ObjectKind::Network) => Ok(ObjectKind::Network),
        Ok(pb::ObjectKind::Stack) => Ok(ObjectKind::Stack),
        Ok(pb::ObjectKind::Unspecified | pb::ObjectKind::Image) | Err(_) => {
            Err(unknown("request", "kind of object", kind))
        }
    }
}

impl From<ObjectKind> for pb::ObjectKind {
    fn from(kind: ObjectKind) -> Self {
        match kind {
            ObjectKind::Config => Self::Config,
            ObjectKind::Secret => Self::Secret,
            ObjectKind::Network => Self::Network,
            ObjectKind::Stack => Self::Stack,
            ObjectKind::Image => Self::Image,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::model::{Meta, Moment};

    #[test]
    fn object_survives_a_round_trip_through_protobuf() {
        let file = FileContent { data: Zeroizing::new(vec![1, 0, 255]), is_template: true };
        for content in [ObjectContent::Config(file.clone()), ObjectContent::Secret(file)] {
            let labels = BTreeMap::from([("a".to_owned(), String::new())]);
            let meta = Meta { version: 3, created_at: Moment(4), updated_at: Moment(5) };
            let object = Object {
                versions: ContentVersions { updates: 2, ..ContentVersions::default() },
                id: ObjectId::new(7),
                meta,
                spec: ObjectSpec { name: "site.conf".to_owned(), labels, content },
            };
            assert_eq!(Object::try_from(pb::Object::from(&object)), Ok(object));
        }
    }

    #[test]
    fn unknown_template_driver_is_refused() {
        let file = pb::FileContent { data: vec![1], template_driver: "jinja".to_owned() };
        let spec = pb::ObjectSpec { content: Some(Content::Secret(file)), ..pb::ObjectSpec::default() };
        let error = ObjectSpec::try_from(spec).unwrap_err().to_string();
        assert!(error.contains("there is no template driver \"jinja\""), "{error}");
        assert!(object_kind(0).is_err() && object_kind(99).is_err());
        assert_eq!(object_kind(pb::ObjectKind::Secret.into()), Ok(ObjectKind::Secret));
    }
}
