//! Parses the durations of flags, and formats ages.

use std::time::Duration;

use skep_common::duration::{self, human_duration};

use crate::format::error::FormatError;

/// Formats an age in words, as Docker does: `About a minute ago`.
pub(crate) fn ago(age: Duration) -> String {
    format!("{} ago", human_duration(age))
}

/// Parses a duration in Go's notation, which may also contain days and weeks: `1m30s`, `100ms`,
/// `1.5h`, `2d`, `0`.
///
/// # Errors
/// [`FormatError::ReadDuration`] if the text is not a duration, or if the duration is negative or
/// longer than 292 years. [`FormatError::TooFine`] if the duration is shorter than a millisecond
/// but not zero, because the cluster counts in milliseconds.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, FormatError> {
    let duration = duration::parse(text).filter(|duration| i64::try_from(duration.as_nanos()).is_ok());
    let duration = duration.ok_or_else(|| FormatError::ReadDuration { text: text.to_owned() })?;
    if !duration.is_zero() && duration < Duration::from_millis(1) {
        return Err(FormatError::TooFine { text: text.to_owned() });
    }
    Ok(duration)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ages_end_with_ago() {
        assert_eq!(ago(Duration::from_secs(300)), "5 minutes ago");
    }

    #[test]
    fn durations_above_63_bits_are_rejected_like_invalid_ones() {
        assert_eq!(parse_duration("2562047h"), Ok(Duration::from_secs(2_562_047 * 3_600)));
        for text in ["2562048h", "10000000h", "5", "-5s"] {
            assert_eq!(parse_duration(text), Err(FormatError::ReadDuration { text: text.to_owned() }), "{text}");
        }
    }

    #[test]
    fn durations_below_one_millisecond_are_rejected() {
        for text in ["1ns", "999us", "0.0009s"] {
            assert_eq!(parse_duration(text), Err(FormatError::TooFine { text: text.to_owned() }), "{text}");
        }
    }
}
