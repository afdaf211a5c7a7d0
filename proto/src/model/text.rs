//! Limits the length of strings that an agent sends to the managers.
//!
//! The agent shortens its own strings, and the managers check each string on arrival. The limits
//! matter because the managers store these strings in the cluster's state, send them to each other,
//! and show them in lists.

use std::borrow::Cow;

/// Maximum length in bytes of an error text, such as a task's error or a node's problem. The limit
/// is large enough for the longest runtime errors, which contain two or three paths. It is also
/// small enough that a report with 1,000 failed tasks fits into one gRPC message of 4 MiB.
pub const REASON_BYTES_MAX: usize = 2 * 1024;

/// Maximum length of a name in bytes: hostname, address, container id or version. A DNS name has up
/// to 253 bytes, and a Docker container id has 64.
pub const NAME_BYTES_MAX: usize = 255;

/// Maximum total size of a node's engine labels in bytes, including keys and values. Every node
/// list and every join request contains these labels.
pub const ENGINE_LABELS_BYTES_MAX: usize = 16 * 1024;

/// The marker that is inserted where a part of a string was removed.
const GAP: &str = " […] ";

/// Shortens `text` to at most `max` bytes by removing its middle. Both ends are kept, because the
/// beginning of an error says what failed, and the end says why.
#[must_use]
pub fn shorten(text: &str, max: usize) -> Cow<'_, str> {
    if text.len() <= max {
        return Cow::Borrowed(text);
    }
    let Some(room) = max.checked_sub(GAP.len()) else { return Cow::Borrowed(&text[..text.floor_char_boundary(max)]) };
    let head = text.floor_char_boundary(room - room / 3);
    let tail = text.ceil_char_boundary(text.len() - room / 3);
    Cow::Owned([&text[..head], GAP, &text[tail..]].concat())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn shortened_text_keeps_its_beginning_and_its_end() {
        assert_eq!(shorten("short", 5), "short");
        let long = format!("start the container: {}: no such file", "x".repeat(10_000));
        let short = shorten(&long, 64);
        assert!(short.starts_with("start the container: x") && short.ends_with("x: no such file"), "{short}");
        assert!(short.len() <= 64 && short.contains(GAP), "{short}");
    }

    proptest! {
        #[test]
        fn shortened_text_never_exceeds_the_limit(text in ".{0,80}", max in 0usize..100) {
            let short = shorten(&text, max);
            prop_assert!(short.len() <= max);
            prop_assert!(text.len() > max || short == text);
        }
    }
}
