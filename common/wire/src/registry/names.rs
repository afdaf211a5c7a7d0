//! Reads the names of images and registries that users type.

use skep_image_reference::ImageReference;

/// The name of Docker Hub in the names of images.
pub(super) const DOCKER_HUB: &str = "docker.io";

/// Maximum number of characters from an archive that are shown in an error message.
pub const SHOWN_CHARS: usize = 200;

/// Sanitizes untrusted text from an archive or a registry, so that it can be shown in an error
/// message. Shortens the text and replaces control characters, which could affect the terminal.
#[must_use]
pub fn printable(words: &[u8]) -> String {
    let text = String::from_utf8_lossy(words);
    let plain = |letter: char| if letter.is_control() { '\u{fffd}' } else { letter };
    text.chars().take(SHOWN_CHARS).map(plain).collect()
}

/// A text is not a valid image reference.
#[derive(Debug, thiserror::Error)]
#[error("use {reference:?} as an image: {why}")]
pub struct BadReference {
    /// The invalid text.
    pub reference: String,
    /// Why the reference is not valid.
    pub why: &'static str,
}

/// Parses an image reference.
///
/// # Errors
/// If the text is not a valid image reference. The error contains the text.
pub fn parse_reference(text: &str) -> Result<ImageReference, BadReference> {
    ImageReference::parse(text)
        .map_err(|why| BadReference { reference: text.chars().take(SHOWN_CHARS).collect(), why: why.0 })
}

/// Splits `[REGISTRY/]WORDS` into the registry and the words.
#[must_use]
pub fn split_search_term(term: &str) -> (&str, &str) {
    let named = term.split_once('/').filter(|(host, _)| host.contains(['.', ':']) || *host == "localhost");
    named.unwrap_or((DOCKER_HUB, term.trim_start_matches("library/")))
}
