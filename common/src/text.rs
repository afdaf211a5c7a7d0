//! Converts the bytes of a user's file to text.
//!
//! A file is in UTF-8, unless its byte order mark says UTF-16, as PowerShell writes it. The content
//! of secrets and configs is no text, and must not pass through here.

use std::path::Path;
use std::{fs, io};

/// The text of a file, without its byte order mark.
#[derive(Debug)]
pub struct DecodedText {
    /// The text, with U+FFFD in place of each invalid sequence.
    pub lossy: String,
    /// Whether the file had an invalid sequence.
    pub is_damaged: bool,
}

/// Decodes the content of a file.
#[must_use]
pub fn decode(bytes: &[u8]) -> DecodedText {
    let (text, _, is_damaged) = encoding_rs::UTF_8.decode(bytes);
    DecodedText { lossy: text.into_owned(), is_damaged }
}

/// Returns the exact text of a file.
///
/// # Errors
/// If the file cannot be read, or if it is no text.
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    decode(&fs::read(path)?).exact()
}

impl DecodedText {
    /// Returns the text if no character was lost.
    ///
    /// # Errors
    /// If the file had an invalid sequence or a zero, which no text contains.
    pub fn exact(self) -> io::Result<String> {
        if self.is_damaged || self.lossy.contains('\0') {
            return Err(io::Error::other("the file is not a text in UTF-8; save it with this encoding"));
        }
        Ok(self.lossy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wide(text: &str, order: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(order).collect()
    }

    #[test]
    fn byte_order_mark_selects_the_encoding() {
        let text = "A=\u{e4}\u{1f41d}\u{fffd}\r\n";
        let marked = format!("\u{feff}{text}");
        for file in [text.into(), wide(&marked, u16::to_le_bytes), wide(&marked, u16::to_be_bytes), marked.into()] {
            assert_eq!(decode(&file).exact().unwrap(), text);
        }
    }

    #[test]
    fn file_that_would_lose_characters_has_no_exact_text() {
        for file in [&b"caf\xe9"[..], b"\xff\xfea\0b", b"\xff\xfe\0\xd8", &wide("A=1", u16::to_le_bytes)] {
            assert!(decode(file).exact().is_err(), "{file:?}");
        }
        assert_eq!(decode(b"caf\xe9").lossy, "caf\u{fffd}");
    }
}
