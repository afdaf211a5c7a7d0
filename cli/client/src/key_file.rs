//! Reads files with keys or credentials, in the encodings that editors and shells write.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use anyhow::{Context, ensure};
use skep_proto::model::recovery_key::spellings;
use skep_wire::backup::decode_text;

/// Maximum number of bytes that are read from a file.
const FILE_BYTES_MAX: u64 = 1 << 20;

pub(crate) fn read_small(path: &Path) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Returns the text of a key file, which [`spellings`] can interpret.
pub(crate) fn read_key(path: &Path) -> anyhow::Result<String> {
    let action = || format!("read the key file {}", path.display());
    let text = read_small(path).and_then(key_text).with_context(action)?;
    ensure!(!spellings(&text).is_empty(), "{}: it is empty", action());
    Ok(text.trim().to_owned())
}

/// Decodes UTF-16. Valid UTF-8 stays as it is, because each of its characters may be part of an old key.
pub(crate) fn key_text(bytes: Vec<u8>) -> anyhow::Result<String> {
    String::from_utf8(bytes).or_else(|error| {
        let text = decode_text(error.as_bytes());
        ensure!(!text.contains(char::REPLACEMENT_CHARACTER), "it is no text in UTF-8; save it as UTF-8");
        Ok(text)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8]) -> Result<String, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        read_key(file.path()).map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn each_encoding_gives_the_same_key() {
        for key in ["correct horse", "caf\u{e9} au lait !"] {
            let text = format!("\u{feff}{key}\r\n");
            let wide = |order: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(order).collect::<Vec<u8>>();
            for file in [key.into(), text.clone().into_bytes(), wide(u16::to_le_bytes), wide(u16::to_be_bytes)] {
                let stored = skep_proto::model::recovery_key::to_store(&read(&file).unwrap());
                assert_eq!(stored.as_deref(), Ok(key), "{file:?}");
            }
        }
    }

    #[test]
    fn file_without_a_text_is_not_called_a_wrong_key() {
        for (file, expected) in [
            (&b""[..], "is empty"),
            (b"\xef\xbb\xbf\r\n", "is empty"),
            (b"caf\xe9 au lait", "as UTF-8"),
            (b"f\0\xe9\0", "as UTF-8"),
        ] {
            assert!(read(file).unwrap_err().contains(expected), "{file:?}");
        }
    }
}
