//! Field conversions that several request bodies share.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;

use crate::error::HttpError;

/// Labels, or the options of a driver.
pub(super) type TextMap = BTreeMap<String, String>;

/// A driver with its options, for example a log driver.
#[derive(Debug, Default, Deserialize, PartialEq)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct DriverBody {
    pub(super) name: String,
    pub(super) options: TextMap,
}

/// Returns an error if the client has set a field that Skep does not support.
pub(super) fn refuse_if(is_set: bool, field: &str, reason: &str) -> Result<(), HttpError> {
    if is_set { Err(HttpError::invalid(format!("{field} is not supported: {reason}; leave it out"))) } else { Ok(()) }
}

/// Looks up a keyword in `choices`. An empty keyword selects the first choice.
pub(super) fn choice<T: Copy>(field: &str, word: &str, choices: &[(&str, T)]) -> Result<T, HttpError> {
    let found = choices.iter().find(|(name, _)| word.is_empty() || name.eq_ignore_ascii_case(word));
    found.map(|(_, value)| *value).ok_or_else(|| {
        let names: Vec<&str> = choices.iter().map(|(name, _)| *name).collect();
        HttpError::invalid(format!("invalid {field}: {word:?}; use one of {}", names.join(", ")))
    })
}

/// Converts nanoseconds to milliseconds. Rounds up, because zero often means "the default".
pub(super) fn ms(nanos: u64) -> u64 {
    nanos.div_ceil(1_000_000)
}

/// Splits nanoseconds into whole milliseconds and the remaining nanoseconds.
pub(super) fn ms_and_rest(nanos: u64) -> (u64, u32) {
    (nanos / 1_000_000, u32::try_from(nanos % 1_000_000).unwrap_or_default())
}

/// Decodes a base64 field.
pub(super) fn decode(field: &str, text: &str) -> Result<Vec<u8>, HttpError> {
    STANDARD.decode(text).map_err(|_| HttpError::invalid(format!("invalid JSON: {field}: illegal base64 data")))
}

/// Returns `None` if all fields of the message have their default value.
pub(super) fn unless_default<T: Default + PartialEq>(message: T) -> Option<T> {
    (message != T::default()).then_some(message)
}

/// Replaces the list `stored` with `new`. Does nothing if only the order of the items differs. The
/// `docker` command sorts some lists in each update, and storing the new order would replace all
/// tasks.
pub(super) fn replace_set<T: PartialEq>(stored: &mut Vec<T>, new: Vec<T>) {
    let has_all = |list: &[T], items: &[T]| items.iter().all(|item| list.contains(item));
    if stored.len() != new.len() || !has_all(stored, &new) || !has_all(&new, stored) {
        *stored = new;
    }
}
