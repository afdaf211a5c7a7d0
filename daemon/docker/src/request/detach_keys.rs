//! The key sequence that detaches a user from a program, for example `ctrl-p,ctrl-q`. The program
//! keeps running.

use crate::error::HttpError;

/// Finds the detach keys in the input of a terminal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DetachKeys {
    keys: Vec<u8>,
    /// Number of keys in the detach sequence that the user has pressed so far. These keys are
    /// buffered, and are sent to the program only if the user does not complete the sequence.
    pressed: usize,
}

impl DetachKeys {
    /// Parses the names of the keys, separated by commas. An empty text means `ctrl-p,ctrl-q`.
    ///
    /// # Errors
    /// If a key name is invalid. A valid name is a single character, or `ctrl-` followed by a
    /// letter or by one of `@[\]^_`.
    pub(crate) fn parse(text: &str) -> Result<Self, HttpError> {
        let text = if text.is_empty() { "ctrl-p,ctrl-q" } else { text };
        let keys = text.split(',').map(|name| match *name.as_bytes() {
            [key] => Some(key),
            [b'c', b't', b'r', b'l', b'-', key] => control(key),
            _ => None,
        });
        let keys: Option<Vec<u8>> = keys.collect();
        let invalid = || HttpError::invalid(format!("Invalid detach keys ({text}) provided"));
        Ok(Self { keys: keys.ok_or_else(invalid)?, pressed: 0 })
    }

    /// Searches the next piece of input for the detach keys. Returns the bytes to pass to the
    /// program, and whether the user has pressed the whole key sequence.
    pub(crate) fn filter(&mut self, input: &[u8]) -> (Vec<u8>, bool) {
        let mut output = Vec::with_capacity(input.len() + self.pressed);
        for &byte in input {
            if byte != self.keys[self.pressed] {
                output.extend_from_slice(&self.keys[..self.pressed]);
                self.pressed = 0;
            }
            if byte != self.keys[self.pressed] {
                output.push(byte);
                continue;
            }
            self.pressed += 1;
            if self.pressed == self.keys.len() {
                self.pressed = 0;
                return (output, true);
            }
        }
        (output, false)
    }
}

/// Returns the byte that a terminal sends for `ctrl-` with this key.
fn control(key: u8) -> Option<u8> {
    match key {
        b'a'..=b'z' => Some(key - b'a' + 1),
        b'@' | b'['..=b'_' => Some(key - b'@'),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detach_keys_are_found_across_separate_reads() {
        let mut keys = DetachKeys::parse("").unwrap();
        assert_eq!(keys.filter(b"ab\x10"), (b"ab".to_vec(), false));
        assert_eq!(keys.filter(b"c"), (b"\x10c".to_vec(), false), "the held key follows");
        assert_eq!(keys.filter(b"\x10\x10"), (b"\x10".to_vec(), false));
        assert_eq!(keys.filter(b"\x11x"), (Vec::new(), true));
    }

    #[test]
    fn invalid_detach_key_names_are_refused() {
        let parse = |text| DetachKeys::parse(text).map(|keys| keys.keys);
        assert_eq!(parse("ctrl-@,a,ctrl-],ctrl-_").unwrap(), [0, b'a', 29, 31]);
        assert_eq!(parse("foo").unwrap_err().message, "Invalid detach keys (foo) provided");
        for text in ["ctrl-", "ctrl-A", "ctrl-1", "a,", ",", "\u{e9}"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
