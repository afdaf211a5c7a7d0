//! Parses timestamps in requests, and formats timestamps for responses.

use jiff::{SignedDuration, Timestamp};

use crate::error::HttpError;

/// Formats Unix nanoseconds with all nine digits of the fraction, as in Docker's logs.
pub(crate) fn rfc3339_fixed(at_ns: u64) -> String {
    let time = Timestamp::from_nanosecond(i128::from(at_ns)).unwrap_or_default();
    format!("{time:.9}")
}

/// Parses the `since` or `until` parameter of an events or logs request. The input is Unix seconds
/// with an optional fraction. Returns Unix nanoseconds, or `None` for an empty string. Times before
/// 1970 become 0.
///
/// # Errors
/// If the text is not a number of seconds.
pub(crate) fn parse_event_time(text: &str) -> Result<Option<u64>, HttpError> {
    if text.is_empty() {
        return Ok(None);
    }
    let invalid = |part: &str| HttpError::internal(format!("strconv.ParseInt: parsing {part:?}: invalid syntax"));
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let seconds: i64 = seconds.parse().map_err(|_| invalid(seconds))?;
    if !fraction.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(invalid(fraction));
    }
    let digits: String = fraction.chars().chain("000000000".chars()).take(9).collect();
    let nanos: u64 = digits.parse().unwrap_or(0);
    let seconds = u64::try_from(seconds).ok();
    Ok(Some(seconds.map_or(0, |seconds| seconds.saturating_mul(1_000_000_000).saturating_add(nanos))))
}

/// Parses the filter `until`, and returns Unix nanoseconds. The value is a duration (`24h` means 24
/// hours ago), a time in RFC 3339, or Unix seconds.
///
/// # Errors
/// If the text has none of these forms.
pub(crate) fn parse_moment(text: &str, now_ns: u64) -> Result<u64, HttpError> {
    if let Ok(Some(at_ns)) = parse_event_time(text) {
        return Ok(at_ns);
    }
    if let Ok(duration) = text.parse::<SignedDuration>() {
        let before = i128::from(now_ns) - duration.as_nanos();
        return Ok(u64::try_from(before.max(0)).unwrap_or(u64::MAX));
    }
    let time = text.parse::<Timestamp>().or_else(|_| format!("{text}Z").parse());
    let time = time.or_else(|_| format!("{text}T00:00:00Z").parse::<Timestamp>());
    let invalid = |_| HttpError::internal(format!("failed to parse value as time or duration: {text:?}"));
    Ok(u64::try_from(time.map_err(invalid)?.as_nanosecond().max(0)).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use skep_wire::bodies::{rfc3339_ns, rfc3339_s};

    use super::*;

    #[test]
    fn times_are_formatted_as_in_docker() {
        assert_eq!(rfc3339_ns(1_798_029_878_099_506_839), "2026-12-23T12:44:38.099506839Z");
        assert_eq!(rfc3339_s(1_798_029_878), "2026-12-23T12:44:38Z");
        assert_eq!(
            (rfc3339_ns(0), rfc3339_s(0)),
            ("0001-01-01T00:00:00Z".to_owned(), "0001-01-01T00:00:00Z".to_owned())
        );
    }

    #[test]
    fn event_times_are_parsed_as_unix_seconds() {
        for (text, expected) in [
            ("", None),
            ("0", Some(0)),
            ("-5", Some(0)),
            ("1.5", Some(1_500_000_000)),
            ("1797519519.250649589", Some(1_797_519_519_250_649_589)),
            ("1.2506495891234", Some(1_250_649_589)),
        ] {
            assert_eq!(parse_event_time(text).unwrap(), expected, "{text}");
        }
        assert_eq!(parse_event_time("x").unwrap_err().message, r#"strconv.ParseInt: parsing "x": invalid syntax"#);
        assert!(parse_event_time("1.x").is_err());
    }

    #[test]
    fn time_filter_accepts_durations_and_timestamps() {
        let now_ns = 7_200_000_000_000;
        for (text, expected) in [
            ("1h", 3_600_000_000_000),
            ("1h30m", 1_800_000_000_000),
            ("999999h", 0),
            ("1970-01-01T00:00:05Z", 5_000_000_000),
            ("1970-01-01T00:00:05", 5_000_000_000),
            ("1970-01-02", 86_400_000_000_000),
            ("7", 7_000_000_000),
        ] {
            assert_eq!(parse_moment(text, now_ns).unwrap(), expected, "{text}");
        }
        assert_eq!(parse_moment("x", now_ns).unwrap_err().message, r#"failed to parse value as time or duration: "x""#);
    }
}
