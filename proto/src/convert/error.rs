//! Validation errors for protobuf messages.

use super::fields::span_text;
use crate::model::{NameError, ObjectError, ParseIdError, ScheduleError};

/// The reason why a message is refused. The text tells the user what to change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConvertError {
    /// An API token is invalid.
    #[error(transparent)]
    Rights(#[from] crate::model::rights::RightsError),
    /// A required field is missing.
    #[error("read {message}: {field} is missing")]
    Missing {
        /// The kind of message.
        message: &'static str,
        /// The missing field.
        field: &'static str,
    },
    /// This version of Skep does not know the enum value.
    #[error("read {message}: {value} is not a known {field}")]
    Unknown {
        /// The kind of message.
        message: &'static str,
        /// The field.
        field: &'static str,
        /// The unknown value.
        value: i32,
    },
    /// The number is outside its range.
    #[error("use {value} as {field}: it must be between {min} and {max}")]
    Range {
        /// The name of the field, as users know it.
        field: &'static str,
        /// The refused value.
        value: u64,
        /// Minimum value.
        min: u64,
        /// Maximum value.
        max: u64,
    },
    /// The duration is outside its range.
    #[error("use {} as {field}: it must be between {} and {}", span_text(*ms), span_text(*min_ms), span_text(*max_ms))]
    Span {
        /// The name of the field, as users know it.
        field: &'static str,
        /// The refused duration in milliseconds.
        ms: u64,
        /// Minimum duration in milliseconds.
        min_ms: u64,
        /// Maximum duration in milliseconds.
        max_ms: u64,
    },
    /// The text has the wrong format.
    #[error("use {value:?} as {field}: {rule}")]
    Form {
        /// The name of the field, as users know it.
        field: &'static str,
        /// The refused text.
        value: String,
        /// Description of the correct format.
        rule: &'static str,
    },
    /// The bytes are not a valid unlock key.
    #[error("read the unlock key: it must have 32 bytes")]
    UnlockKey,
    /// The bytes are not a valid id.
    #[error(transparent)]
    Id(#[from] ParseIdError),
    /// The schedule is not valid.
    #[error(transparent)]
    Schedule(#[from] ScheduleError),
    /// The name is not valid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The config or secret is not valid.
    #[error(transparent)]
    Object(#[from] ObjectError),
}
