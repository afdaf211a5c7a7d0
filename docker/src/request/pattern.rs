//! Compiles the patterns that clients send in filters.

use regex::bytes::{Regex, RegexBuilder};

use crate::error::HttpError;

/// Maximum size in bytes of a compiled pattern. Without this limit, a short pattern such as
/// `(a{999}){999}` could make the daemon use a lot of memory.
const PATTERN_BYTES_MAX: usize = 1 << 20;

/// A compiled pattern. Matching takes linear time in the length of the input.
#[derive(Clone, Debug)]
pub(crate) struct Pattern(Regex);

impl Pattern {
    /// Compiles an unanchored regular expression. Returns `None` if it is invalid or too large.
    pub(crate) fn regex(text: &str) -> Option<Self> {
        RegexBuilder::new(text).unicode(false).size_limit(PATTERN_BYTES_MAX).build().ok().map(Self)
    }

    /// Compiles a pattern such as `busybox*`, which must match a whole name. `*` and `?` do not
    /// match a slash. *Source:* `path.Match` of Go.
    ///
    /// # Errors
    /// If the pattern is malformed.
    pub(crate) fn glob(text: &str) -> Result<Self, HttpError> {
        let regex = glob_to_regex(text).and_then(|regex| Self::regex(&regex));
        regex.ok_or_else(|| HttpError::internal("syntax error in pattern"))
    }

    pub(crate) fn is_match(&self, text: &str) -> bool {
        self.0.is_match(text.as_bytes())
    }
}

fn glob_to_regex(text: &str) -> Option<String> {
    let (mut regex, mut bytes) = ("^".to_owned(), text.bytes());
    while let Some(byte) = bytes.next() {
        match byte {
            b'*' => regex.push_str("[^/]*"),
            b'?' => regex.push_str("[^/]"),
            b'\\' => regex.push_str(&literal(bytes.next()?)),
            b'[' => regex.push_str(&class(&mut bytes)?),
            byte => regex.push_str(&literal(byte)),
        }
    }
    Some(regex + "$")
}

/// Converts a character class such as `[^a-z]`. `bytes` begins after the opening bracket.
fn class(bytes: &mut std::str::Bytes<'_>) -> Option<String> {
    let mut regex = "[".to_owned();
    let mut byte = bytes.next()?;
    if byte == b'^' {
        regex.push('^');
        byte = bytes.next()?;
    }
    let mut is_empty = true;
    while byte != b']' || is_empty {
        match byte {
            b']' => return None,
            b'-' if is_empty => return None,
            b'-' => regex.push('-'),
            b'\\' => regex.push_str(&literal(bytes.next()?)),
            byte => regex.push_str(&literal(byte)),
        }
        is_empty = false;
        byte = bytes.next()?;
    }
    Some(regex + "]")
}

/// Returns a regular expression that matches exactly this byte.
fn literal(byte: u8) -> String {
    format!("\\x{byte:02x}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn glob_must_match_the_whole_name() {
        for (pattern, text, expected) in [
            ("busybox*", "busybox:latest", true),
            ("busy", "busybox", false),
            ("*/bb", "me/bb", true),
            ("*", "me/bb", false),
            ("b?[x-z]\\*", "bay*", true),
            ("[^a]b", "ab", false),
            ("a.c", "abc", false),
            ("\u{e9}*", "\u{e9}t\u{e9}", true),
        ] {
            assert_eq!(Pattern::glob(pattern).unwrap().is_match(text), expected, "{pattern} {text}");
        }
        for malformed in ["[a", "[]", "[", "a\\", "[-a]", "[z-a]"] {
            assert_eq!(Pattern::glob(malformed).unwrap_err().message, "syntax error in pattern", "{malformed}");
        }
    }

    #[test]
    fn oversized_regex_is_refused() {
        assert!(Pattern::regex(r"^\w+.\d$").unwrap().is_match("web-1"));
        assert!(Pattern::regex("(a{999}){999}").is_none() && Pattern::regex("(").is_none());
    }
}
