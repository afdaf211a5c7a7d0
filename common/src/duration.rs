//! Parses and formats durations in Go's notation (`1m30s`), which Docker and Compose use. Also
//! formats them in words (`3 weeks`).

use std::time::Duration;

use crate::decimal;

const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// Duration units and their lengths in nanoseconds. These are Go's units, plus days and weeks. The
/// parser takes the first unit that matches, so `ms` must be listed before `m`.
const UNITS: [(&str, u64); 10] = [
    ("ns", 1),
    ("us", 1_000),
    ("µs", 1_000),
    ("μs", 1_000),
    ("ms", 1_000_000),
    ("s", NANOS_PER_SECOND),
    ("m", 60 * NANOS_PER_SECOND),
    ("h", 3_600 * NANOS_PER_SECOND),
    ("d", 24 * 3_600 * NANOS_PER_SECOND),
    ("w", 7 * 24 * 3_600 * NANOS_PER_SECOND),
];

/// Parses a duration in Go's notation, which may also contain days and weeks: `1m30s`, `100ms`,
/// `1.5h`, `2d`, `0`. Returns `None` if a number has no unit, or if the duration is negative or
/// does not fit in a [`Duration`].
#[must_use]
pub fn parse(text: &str) -> Option<Duration> {
    let mut rest = text.strip_prefix('+').unwrap_or(text);
    if rest == "0" {
        return Some(Duration::ZERO);
    }
    let mut total = Duration::ZERO;
    loop {
        let (number, after) = decimal::split(rest);
        let (unit, after) = UNITS.iter().find_map(|(name, unit)| Some((*unit, after.strip_prefix(name)?)))?;
        let (nanos, second): (u128, u128) = (decimal::parse(number, unit)?, NANOS_PER_SECOND.into());
        let part = Duration::new((nanos / second).try_into().ok()?, (nanos % second).try_into().ok()?);
        (total, rest) = (total.checked_add(part)?, after);
        if rest.is_empty() {
            return Some(total);
        }
    }
}

/// Returns a duration in Go's notation: `1h0m0s`, `2.5s`, `100ms`, `0s`.
#[must_use]
pub fn go_duration(duration: Duration) -> String {
    let nanos = duration.subsec_nanos();
    match (duration.as_secs(), nanos) {
        (0, 0) => "0s".to_owned(),
        (0, 1..1_000) => format!("{nanos}ns"),
        (0, 1_000..1_000_000) => format!("{}µs", decimal::format(nanos.into(), 3)),
        (0, _) => format!("{}ms", decimal::format(nanos.into(), 6)),
        (seconds, _) => {
            let rest = format!("{}s", decimal::format(seconds % 60 * NANOS_PER_SECOND + u64::from(nanos), 9));
            match (seconds / 3_600, seconds / 60 % 60) {
                (0, 0) => rest,
                (0, minutes) => format!("{minutes}m{rest}"),
                (hours, minutes) => format!("{hours}h{minutes}m{rest}"),
            }
        }
    }
}

/// Formats a duration in words, as Docker does: `Less than a second`, `About a minute`, `3 weeks`.
#[must_use]
pub fn human_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let minutes = seconds / 60;
    // Like Docker, rounds to the nearest hour: 90 minutes are 2 hours.
    let hours = (seconds + 1_800) / 3_600;
    match (seconds, minutes, hours) {
        (0, ..) => "Less than a second".to_owned(),
        (1, ..) => "1 second".to_owned(),
        (2..60, ..) => format!("{seconds} seconds"),
        (_, 1, _) => "About a minute".to_owned(),
        (_, 2..60, _) => format!("{minutes} minutes"),
        (.., 1) => "About an hour".to_owned(),
        (.., 2..48) => format!("{hours} hours"),
        (.., 48..336) => format!("{} days", hours / 24),
        (.., 336..1_440) => format!("{} weeks", hours / 24 / 7),
        (.., 1_440..17_520) => format!("{} months", hours / 24 / 30),
        _ => format!("{} years", seconds / 3_600 / 24 / 365),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn durations_look_the_same_as_in_docker() {
        let cases = [
            (0, "Less than a second"),
            (1, "1 second"),
            (2, "2 seconds"),
            (59, "59 seconds"),
            (60, "About a minute"),
            (119, "About a minute"),
            (120, "2 minutes"),
            (3_599, "59 minutes"),
            (3_600, "About an hour"),
            (5_399, "About an hour"),
            (5_400, "2 hours"),
            (47 * 3_600, "47 hours"),
            (48 * 3_600, "2 days"),
            (13 * 86_400, "13 days"),
            (14 * 86_400, "2 weeks"),
            (21 * 86_400, "3 weeks"),
            (59 * 86_400, "8 weeks"),
            (60 * 86_400, "2 months"),
            (729 * 86_400, "24 months"),
            (730 * 86_400, "2 years"),
        ];
        for (seconds, words) in cases {
            assert_eq!(human_duration(Duration::from_secs(seconds)), words, "{seconds} s");
        }
        assert_eq!(human_duration(Duration::from_millis(999)), "Less than a second");
    }

    #[test]
    fn durations_are_printed_like_in_go() {
        let cases = [
            (0, "0s"),
            (1, "1ns"),
            (1_500, "1.5µs"),
            (100_000_000, "100ms"),
            (1_100_000, "1.1ms"),
            (2_500_000_000, "2.5s"),
            (90_000_000_000, "1m30s"),
            (60_000_000_000, "1m0s"),
            (3_600_000_000_000, "1h0m0s"),
            (7_776_000_000_000_000, "2160h0m0s"),
            (3_600_000_000_001, "1h0m0.000000001s"),
        ];
        for (nanos, text) in cases {
            assert_eq!(go_duration(Duration::from_nanos(nanos)), text);
        }
    }

    #[test]
    fn durations_are_parsed_like_in_go() {
        let cases = [
            ("0", 0),
            ("0s", 0),
            ("5s", 5_000_000_000),
            ("+5s", 5_000_000_000),
            ("1m30s", 90_000_000_000),
            ("0h0m1s", 1_000_000_000),
            ("100ms", 100_000_000),
            ("1.5h", 5_400_000_000_000),
            ("1d12h", 129_600_000_000_000),
            ("2w", 1_209_600_000_000_000),
            (".5s", 500_000_000),
            ("1.s", 1_000_000_000),
            ("10000us", 10_000_000),
            ("10000µs", 10_000_000),
            ("10000μs", 10_000_000),
            ("250ms", 250_000_000),
            ("10us", 10_000),
            ("1ns", 1),
            ("1.0000000000000000000009s", 1_000_000_000),
        ];
        for (text, nanos) in cases {
            assert_eq!(parse(text), Some(Duration::from_nanos(nanos)), "{text}");
        }
    }

    #[test]
    fn invalid_durations_are_rejected() {
        let too_long = ["99999999999999999999s", "9999999999999999999999h", "18446744073709551615s1s"];
        for text in
            ["", "+", "5", "30", "-5s", "s", ".s", "1x", "1s2", "1 s", "1..s", "1..5s"].into_iter().chain(too_long)
        {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn duration_survives_printing_and_parsing(nanos in 0..u64::MAX) {
            let duration = Duration::from_nanos(nanos);
            prop_assert_eq!(parse(&go_duration(duration)), Some(duration));
        }

        #[test]
        fn parsing_arbitrary_text_as_a_duration_does_not_panic(text in ".{0,40}") {
            let _ = parse(&text);
        }
    }
}
