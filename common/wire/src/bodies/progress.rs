//! The JSON lines that report the progress of pulls, pushes, loads and imports.

use serde::{Deserialize, Serialize};

use super::is_zero;

/// The line that reports an error after other lines were sent. Clients look for the field `error`
/// in every line.
#[derive(Debug, Serialize, Deserialize)]
pub struct ErrorLine {
    #[serde(rename = "errorDetail", default)]
    pub detail: ErrorDetail,
    pub error: String,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ErrorDetail {
    pub message: String,
}

impl ErrorLine {
    pub fn new(error: &str) -> Self {
        Self { detail: ErrorDetail { message: error.to_owned() }, error: error.to_owned() }
    }
}

/// A progress line about a layer or about the whole image.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProgressLine {
    pub status: String,
    #[serde(rename = "progressDetail", skip_serializing_if = "Option::is_none")]
    pub detail: Option<ProgressDetail>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
}

/// The transferred and the total number of bytes. Clients draw a progress bar from them.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProgressDetail {
    #[serde(skip_serializing_if = "is_zero")]
    pub current: u64,
    #[serde(skip_serializing_if = "is_zero")]
    pub total: u64,
}

impl ProgressLine {
    /// Returns a line about the whole image.
    pub fn status(status: impl Into<String>) -> Self {
        Self { status: status.into(), detail: None, id: None }
    }

    /// Returns the progress message `Pulling from REPOSITORY`, which starts an image pull.
    pub fn pulling(repository: &str, tag: &str) -> Self {
        Self { status: format!("Pulling from {repository}"), detail: None, id: Some(tag.to_owned()) }
    }
}
