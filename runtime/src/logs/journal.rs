//! Creates entries for the journal of systemd. *Source:* "Native Journal Protocol" of systemd.

use jiff::Timestamp;

use super::{LogLine, Stream};

/// Maximum length of a field name. The journal ignores fields with longer names. *Source:*
/// `journal_field_valid` of systemd.
const NAME_MAX: usize = 64;

/// Converts `text` to a valid name for a journal field, in the same way as Docker. Drops all
/// characters before the first letter. Lowercase letters become uppercase, and characters other
/// than letters and digits become underscores. Returns `None` if `text` contains no letter.
#[must_use]
pub(crate) fn field_name(text: &str) -> Option<String> {
    let valid = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
    let name: String = text.trim_start_matches(|c: char| !c.is_ascii_alphabetic()).chars().map(valid).collect();
    (!name.is_empty()).then(|| name.chars().take(NAME_MAX).collect())
}

/// Returns the journal entry for a log line, with the given extra fields and the timestamp `at`.
#[must_use]
pub fn entry(fields: &[(String, String)], line: &LogLine, at: Timestamp) -> Vec<u8> {
    let priority = match line.stream {
        Stream::Stdout => "6",
        Stream::Stderr => "3",
    };
    let mut entry = Vec::new();
    for (name, value) in fields {
        push(&mut entry, name, value.as_bytes());
    }
    push(&mut entry, "PRIORITY", priority.as_bytes());
    push(&mut entry, "SYSLOG_TIMESTAMP", at.to_string().as_bytes());
    if line.partial {
        push(&mut entry, "CONTAINER_PARTIAL_MESSAGE", b"true");
    }
    push(&mut entry, "MESSAGE", &line.bytes);
    entry
}

/// Appends a field. If the value contains a newline, the length is written before the value.
fn push(entry: &mut Vec<u8>, name: &str, value: &[u8]) {
    entry.extend_from_slice(name.as_bytes());
    if value.contains(&b'\n') {
        entry.push(b'\n');
        entry.extend_from_slice(&(value.len() as u64).to_le_bytes());
    } else {
        entry.push(b'=');
    }
    entry.extend_from_slice(value);
    entry.push(b'\n');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_is_converted_to_a_valid_journal_field_name() {
        assert_eq!(field_name("com.example/tier").as_deref(), Some("COM_EXAMPLE_TIER"));
        assert_eq!(field_name("_1x").as_deref(), Some("X"));
        assert_eq!(field_name("--"), None);
        assert_eq!(field_name(&"x".repeat(99)).map(|name| name.len()), Some(64));
    }

    #[test]
    fn log_line_is_encoded_as_a_journal_entry() {
        let fields = [("A".to_owned(), "one".to_owned()), ("B".to_owned(), "two\nlines".to_owned())];
        let line = LogLine { at_ms: 0, rest_ns: 0, stream: Stream::Stderr, bytes: vec![0xff], partial: true };
        let expected = [
            &b"A=one\nB\n\x09\0\0\0\0\0\0\0two\nlines\nPRIORITY=3\nSYSLOG_TIMESTAMP=1970-01-01T00:00:00.5Z\n"[..],
            b"CONTAINER_PARTIAL_MESSAGE=true\nMESSAGE=\xff\n",
        ];
        assert_eq!(entry(&fields, &line, Timestamp::from_millisecond(500).unwrap()), expected.concat());
    }
}
