//! Reads and quotes the text of the files that describe a build.

use skep_common::text;

/// Returns the text of a file. A file without a line feed has the line ends of old Macs.
pub fn decode(bytes: &[u8]) -> String {
    let text = text::decode(bytes).lossy;
    if text.contains('\n') { text } else { text.replace('\r', "\n") }
}

/// Returns the start of a user's text in quotes, with control characters escaped.
pub fn quoted(text: &str) -> String {
    match text.char_indices().nth(200) {
        Some((end, _)) => format!("{:?}...", &text[..end]),
        None => format!("{text:?}"),
    }
}
