//! Translates BuildKit's exporters. Each attribute is obeyed, or named in a warning.

use std::collections::HashMap;

use super::BuildOutput;
use crate::error::HttpError;

/// An output with its options.
#[derive(Clone, Debug)]
pub(super) struct Export {
    pub(super) output: BuildOutput,
    /// Whether the files go into a folder with the name of their platform.
    pub(super) splits_platforms: bool,
    /// The attributes that have no effect, sorted.
    pub(super) ignored: Vec<String>,
}

impl From<BuildOutput> for Export {
    fn from(output: BuildOutput) -> Self {
        Self { output, splits_platforms: false, ignored: Vec::new() }
    }
}

impl Export {
    pub(super) fn parse(kind: &str, mut attributes: HashMap<String, String>) -> Result<Self, HttpError> {
        let names = attributes.remove("name").unwrap_or_default();
        let tags = names.split(',').filter(|name| !name.is_empty()).map(str::to_owned).collect();
        let mut switch = |key: &str| {
            let Some(value) = attributes.remove(key) else { return Ok(false) };
            parse_switch(&value).ok_or_else(|| {
                HttpError::invalid(format!("failed to use {key}={value:?} in an output: write true or false"))
            })
        };
        let mut export: Self = match kind {
            // With this exporter, the client pushes by itself.
            "moby" => switch("push").map(|_| BuildOutput::Image { tags, push: false })?.into(),
            "image" => BuildOutput::Image { tags, push: switch("push")? }.into(),
            "local" => Self { splits_platforms: switch("platform-split")?, ..BuildOutput::Folder.into() },
            "tar" => BuildOutput::Archive.into(),
            _ => {
                return Err(HttpError::invalid(format!(
                    "failed to use the output type {kind:?}: choose image, local or tar"
                )));
            }
        };
        for (key, value) in attributes {
            // Clients add or handle these attributes themselves.
            let is_for_client = ["dest", "load", "mode", "prefer-image-digest", "unpack"].contains(&key.as_str());
            let is_default = ["rewrite-timestamp", "platform-split", "oci-mediatypes", "oci-artifact"]
                .contains(&key.as_str())
                && parse_switch(&value) == Some(false);
            if !is_for_client && !is_default {
                export.ignored.push(key);
            }
        }
        export.ignored.sort();
        Ok(export)
    }
}

fn parse_switch(value: &str) -> Option<bool> {
    match value.to_ascii_lowercase().as_str() {
        "" | "1" | "t" | "true" => Some(true),
        "0" | "f" | "false" => Some(false),
        _ => None,
    }
}
