//! The forms that Go gives to bytes, times and file names in JSON.

use std::fmt::Write;

use base64::prelude::{BASE64_STANDARD, Engine};
use jiff::Timestamp;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// Go reads no time before the year 0.
const FIRST_SECOND: i64 = -62_167_219_200;

#[derive(Clone, Default)]
pub(super) struct Base64(pub(super) Vec<u8>);

impl Serialize for Base64 {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64_STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Base64 {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = Option::<String>::deserialize(deserializer)?.unwrap_or_default();
        BASE64_STANDARD.decode(text).map(Self).map_err(de::Error::custom)
    }
}

/// A time in the form of RFC 3339.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct JsonTime(pub(crate) Timestamp);

impl JsonTime {
    pub(crate) fn now() -> Self {
        Self(Timestamp::now())
    }

    /// Returns the nearest time that the format can hold.
    pub(crate) fn from_unix(seconds: i64, nanoseconds: i64) -> Self {
        let time = Timestamp::new(seconds.max(FIRST_SECOND), nanoseconds.try_into().unwrap_or(0));
        Self(time.unwrap_or(Timestamp::MAX))
    }

    pub(crate) fn to_system(self) -> std::time::SystemTime {
        self.0.try_into().expect("the clock of Linux counts further than any timestamp")
    }

    /// Returns seconds and nanoseconds as the kernel counts them: the nanoseconds are never negative.
    pub(crate) fn to_unix(self) -> (i64, i64) {
        let nanoseconds = i64::from(self.0.subsec_nanosecond());
        (self.0.as_second() - i64::from(nanoseconds < 0), nanoseconds.rem_euclid(1_000_000_000))
    }
}

impl Serialize for JsonTime {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for JsonTime {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map(Self).map_err(de::Error::custom)
    }
}

/// Returns a name as the inside of a Go string literal.
pub(super) fn quote(name: &[u8]) -> String {
    let mut text = String::with_capacity(name.len());
    for &byte in name {
        if matches!(byte, b' '..=b'~') && !matches!(byte, b'"' | b'\\') {
            text.push(char::from(byte));
        } else {
            let _ = write!(text, "\\x{byte:02x}");
        }
    }
    text
}

/// Reads the inside of a Go string literal.
pub(super) fn unquote(mut text: &str) -> Option<Vec<u8>> {
    let mut name = Vec::with_capacity(text.len());
    while let Some((plain, rest)) = text.split_once('\\') {
        name.extend_from_slice(plain.as_bytes());
        let (escape, rest) = rest.split_at_checked(1)?;
        let length = "xuU".find(escape).map_or(0, |position| 2 << position);
        let (digits, rest) = rest.split_at_checked(length)?;
        match escape {
            "x" => name.push(u8::from_str_radix(digits, 16).ok()?),
            "u" | "U" => name.extend(char::from_u32(u32::from_str_radix(digits, 16).ok()?)?.to_string().bytes()),
            _ => name.push(b"\x07\x08\x0c\n\r\t\x0b\\\""["abfnrtv\\\"".find(escape)?]),
        }
        text = rest;
    }
    name.extend_from_slice(text.as_bytes());
    Some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn every_name_survives_quoting(name: Vec<u8>) {
            assert_eq!(unquote(&quote(&name)), Some(name));
        }

        #[test]
        fn times_survive_json(seconds in FIRST_SECOND..200_000_000_000, nanoseconds in 0..1_000_000_000_i64) {
            let json = serde_json::to_string(&JsonTime::from_unix(seconds, nanoseconds)).unwrap();
            assert_eq!(serde_json::from_str::<JsonTime>(&json).unwrap().to_unix(), (seconds, nanoseconds));
        }
    }
}
