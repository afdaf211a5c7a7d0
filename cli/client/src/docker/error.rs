//! Errors of the Docker API. This file does no I/O.

use hyper::StatusCode;
use serde::Deserialize;

/// An error that the daemon returned. Its text is a complete sentence, so it needs no "failed to"
/// prefix.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct DockerError {
    /// HTTP status of the response.
    pub(crate) status: StatusCode,
    /// Message of the daemon as one sentence in lower case, like all error messages of this
    /// program.
    pub(crate) message: String,
}

impl DockerError {
    /// Creates the error from the HTTP status and the body of the daemon's response.
    pub fn new(status: StatusCode, body: &[u8]) -> Self {
        #[derive(Deserialize)]
        struct ErrorBody {
            message: String,
        }
        let text = serde_json::from_slice::<ErrorBody>(body).map(|body| body.message);
        let text = text.unwrap_or_else(|_| String::from_utf8_lossy(body).into_owned());
        let message = if text.trim().is_empty() {
            format!("the daemon refused the request with status {status}")
        } else {
            sentence(&text)
        };
        Self { status, message }
    }
}

/// Returns the HTTP status of an error from the daemon, or `None` for any other error.
pub fn status(error: &anyhow::Error) -> Option<StatusCode> {
    error.downcast_ref::<DockerError>().map(|error| error.status)
}

/// Joins the sentences of a Docker API message into one sentence. The first letter of each part
/// becomes lowercase, except in names such as `CPU`.
pub(crate) fn sentence(text: &str) -> String {
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let parts: Vec<String> = text.trim_end_matches('.').split(". ").map(lowered).collect();
    parts.join("; ")
}

/// Converts the first letter to lowercase, unless the first word is a name such as `CPU`.
fn lowered(text: &str) -> String {
    let mut letters = text.chars();
    match (letters.next(), letters.clone().next()) {
        (Some(first), Some(second)) if first.is_uppercase() && second.is_lowercase() => {
            first.to_lowercase().chain(letters).collect()
        }
        _ => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn daemon_error_is_reformatted_as_one_lowercase_sentence() {
        let message = |body: &str| DockerError::new(StatusCode::CONFLICT, body.as_bytes()).message;
        assert_eq!(message(r#"{"message":"No such container: Web"}"#), "no such container: Web");
        let conflict =
            r#"{"message":"Conflict. The container name \"/a.b\" is already in use. You have to remove it."}"#;
        assert_eq!(
            message(conflict),
            r#"conflict; the container name "/a.b" is already in use; you have to remove it"#
        );
        assert_eq!(message("OCI runtime create failed: x\n"), "OCI runtime create failed: x");
        assert_eq!(message(""), "the daemon refused the request with status 409 Conflict");
    }
}
