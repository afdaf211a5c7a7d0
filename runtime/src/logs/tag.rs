//! Expands the template of a log tag, as Docker's option `tag` does.

use std::collections::BTreeMap;

use super::LogOptionError;
use crate::container::JsonAttributes;

/// Number of characters in a short id. *Source:* Docker.
const SHORT_ID: usize = 12;

/// Template that is used if the option is empty. *Source:* Docker.
const DEFAULT_TAG: &str = "{{.ID}}";

/// The values for a template.
#[derive(Clone, Copy, Debug)]
pub struct TagValues<'a> {
    /// Id of the container.
    pub id: &'a str,
    /// Name of the container.
    pub name: &'a str,
    /// Id of the image, `sha256:…`.
    pub image_id: &'a str,
    /// Name of the image.
    pub image: &'a str,
    /// Name of this machine.
    pub hostname: &'a str,
}

impl TagValues<'_> {
    /// Returns the tag for this template. An empty template stands for the short id of the
    /// container.
    ///
    /// # Errors
    /// [`LogOptionError::Tag`] if the template is malformed or contains an unknown name.
    pub fn expand(&self, template: &str) -> Result<String, LogOptionError> {
        self.expand_with_labels(template, &BTreeMap::new())
    }

    /// Like [`Self::expand`], with the labels for `{{index .ContainerLabels "KEY"}}`.
    ///
    /// # Errors
    /// The same as for [`Self::expand`].
    pub(crate) fn expand_with_labels(
        &self,
        template: &str,
        labels: &BTreeMap<String, String>,
    ) -> Result<String, LogOptionError> {
        let label = |name: &str| {
            let key = name.strip_prefix("index")?.trim_start().strip_prefix(".ContainerLabels")?.trim_start();
            Some(labels.get(key.strip_prefix('"')?.strip_suffix('"')?).map_or("", String::as_str))
        };
        let value = |name: &str| self.value(name).or_else(|| label(name));
        let mut rest = if template.is_empty() { DEFAULT_TAG } else { template };
        let mut tag = String::new();
        while let Some((before, after)) = rest.split_once("{{") {
            let value = after.split_once("}}").and_then(|(name, behind)| Some((value(name.trim())?, behind)));
            let (value, behind) = value.ok_or_else(|| LogOptionError::Tag { tag: template.to_owned() })?;
            tag.extend([before, value]);
            rest = behind;
        }
        tag.push_str(rest);
        Ok(tag)
    }

    /// Returns the attributes of the lines of a JSON log. A tag that cannot be expanded stays as it
    /// is, because the log works without it.
    #[must_use]
    pub fn attributes(&self, wanted: &JsonAttributes, labels: &BTreeMap<String, String>) -> BTreeMap<String, String> {
        let mut attributes = wanted.fields.clone();
        if !wanted.tag.is_empty() {
            let tag = self.expand_with_labels(&wanted.tag, labels).unwrap_or_else(|_| wanted.tag.clone());
            attributes.insert("tag".to_owned(), tag);
        }
        attributes
    }

    fn value(&self, name: &str) -> Option<&str> {
        let image_id = self.image_id.trim_start_matches("sha256:");
        match name {
            ".ID" => Some(short(self.id)),
            ".FullID" | ".ContainerID" => Some(self.id),
            ".Name" => Some(self.name),
            ".ImageID" => Some(short(image_id)),
            ".ImageFullID" | ".ContainerImageID" => Some(self.image_id),
            ".ImageName" | ".ContainerImageName" => Some(self.image),
            ".Hostname" => Some(self.hostname),
            ".DaemonName" => Some("skep"),
            _ => None,
        }
    }
}

/// Returns the first 12 characters of an id.
pub(crate) fn short(id: &str) -> &str {
    id.get(..SHORT_ID).unwrap_or(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALUES: TagValues<'_> = TagValues {
        id: "0123456789abcdef",
        name: "web",
        image_id: "sha256:fedcba9876543210",
        image: "nginx:1",
        hostname: "host",
    };

    #[test]
    fn placeholders_in_a_log_tag_are_replaced() {
        let cases = [
            ("", "0123456789ab"),
            ("plain", "plain"),
            ("{{.ImageName}}/{{ .Name }}/{{.ID}}", "nginx:1/web/0123456789ab"),
            ("{{.ImageID}} {{.FullID}}.", "fedcba987654 0123456789abcdef."),
        ];
        for (template, expected) in cases {
            assert_eq!(VALUES.expand(template).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn log_tag_with_an_unknown_placeholder_is_refused() {
        for template in ["{{.Secret}}", "{{.ID", "{{}}", "{{ (.ExtraAttributes nil).X }}"] {
            assert_eq!(VALUES.expand(template), Err(LogOptionError::Tag { tag: template.to_owned() }));
        }
    }

    #[test]
    fn log_tag_can_contain_a_label() {
        let labels = BTreeMap::from([("a.b".to_owned(), "shop".to_owned())]);
        let template = r#"{{ index .ContainerLabels "a.b" }}/{{index .ContainerLabels "none"}}"#;
        assert_eq!(VALUES.expand_with_labels(template, &labels).as_deref(), Ok("shop/"));
    }
}
