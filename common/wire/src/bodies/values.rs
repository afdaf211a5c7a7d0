//! Reads and writes single values as Docker does.

use jiff::Timestamp;
use serde::{Deserialize, Deserializer};

/// Go's zero time, which stands for "never".
const NEVER: &str = "0001-01-01T00:00:00Z";

/// Formats Unix nanoseconds as in Docker's responses. 0 means never.
pub fn rfc3339_ns(at_ns: u64) -> String {
    let time = Timestamp::from_nanosecond(i128::from(at_ns));
    time.ok().filter(|_| at_ns != 0).map_or_else(|| NEVER.to_owned(), |time| time.to_string())
}

/// Formats Unix seconds as in Docker's responses. 0 means never.
pub fn rfc3339_s(at_s: u64) -> String {
    rfc3339_ns(at_s.saturating_mul(1_000_000_000))
}

/// Deserializes null as the default value. Go clients and servers send null for an empty list.
pub(super) fn null_as_default<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

/// Reads a list of strings. As in Docker, a single string is accepted as a list with one element.
pub(super) fn words<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<String>>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Words {
        One(String),
        Many(Vec<String>),
    }
    Ok(Option::<Words>::deserialize(deserializer)?.map(|words| match words {
        Words::One(word) => vec![word],
        Words::Many(words) => words,
    }))
}

pub(super) fn is_zero<N: Default + PartialEq>(number: &N) -> bool {
    *number == N::default()
}
