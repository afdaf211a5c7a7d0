//! Field conversions that several bodies share.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use skep_proto::pb;

use super::body::bodies;

/// Labels, or the options of a driver.
pub(super) type TextMap = BTreeMap<String, String>;

/// Docker's words for the values of a field. The first one is the default.
pub(super) type Keywords<'a, T> = &'a [(&'a str, T)];

bodies! {
    /// A driver with its options, for example a log driver.
    #[derive(PartialEq)]
    pub struct DriverBody for driver: pb::LogDriver {
        /// The name of the driver.
        pub name: String | null = name,
        pub(super) options: TextMap | null = options,
    }
}

/// The reason why a body is refused.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct BodyError {
    /// The whole sentence for the client.
    pub message: String,
}

impl BodyError {
    pub(super) fn new(message: impl Into<String>) -> Self {
        Self { message: message.into() }
    }
}

/// Refuses a field that Skep does not support.
///
/// # Errors
/// If the client has set the field.
pub fn refuse_if(is_set: bool, field: &str, reason: &str) -> Result<(), BodyError> {
    if is_set { Err(BodyError::new(format!("{field} is not supported: {reason}; leave it out"))) } else { Ok(()) }
}

/// Looks up a keyword in `choices`. An empty keyword selects the first choice.
pub(super) fn choice<T: Copy>(field: &str, word: &str, choices: Keywords<'_, T>) -> Result<T, BodyError> {
    let found = choices.iter().find(|(name, _)| word.is_empty() || name.eq_ignore_ascii_case(word));
    found.map(|(_, value)| *value).ok_or_else(|| {
        let names: Vec<&str> = choices.iter().map(|(name, _)| *name).collect();
        BodyError::new(format!("invalid {field}: {word:?}; use one of {}", names.join(", ")))
    })
}

/// Returns the keyword of a value, or the first keyword if the value has none.
pub(super) fn keyword<T: PartialEq>(value: T, choices: Keywords<'_, T>) -> String {
    choices.iter().find(|(_, known)| *known == value).unwrap_or(&choices[0]).0.to_owned()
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
pub(super) fn decode(field: &str, text: &str) -> Result<Vec<u8>, BodyError> {
    STANDARD.decode(text).map_err(|_| BodyError::new(format!("invalid JSON: {field}: illegal base64 data")))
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
