//! Parses the dates and times that users enter. This file does no I/O.

use jiff::Timestamp;
use jiff::civil::{Date, DateTime, Time};
use jiff::tz::TimeZone;
use skep_proto::model::Moment;

use crate::error::usage;
use crate::format::units::parse_duration;

/// Maps long time unit names to the short names that [`parse_duration`] accepts.
const UNIT_WORDS: [(&str, &str); 12] = [
    ("sec", "s"),
    ("second", "s"),
    ("seconds", "s"),
    ("min", "m"),
    ("minute", "m"),
    ("minutes", "m"),
    ("hour", "h"),
    ("hours", "h"),
    ("day", "d"),
    ("days", "d"),
    ("week", "w"),
    ("weeks", "w"),
];

/// Parses the value of `--since`. The value can be a duration before `now` such as `42m`, `1d` or
/// `2 days ago`, or a Unix time in seconds. It can also be `today`, `yesterday`, or a time such as
/// `2026-01-02T13:23:37`, `2026-01-02` or `13:23`. If the value does not contain a time zone,
/// `zone` is used.
///
/// # Errors
/// If the text is not a valid time.
pub(crate) fn since(text: &str, now: Moment, zone: &TimeZone) -> anyhow::Result<Moment> {
    let text = text.trim();
    let read = unix(text).or_else(|| span(text, now)).or_else(|| point(text, now, zone));
    read.ok_or_else(|| {
        usage(format!(
            "failed to use {text:?} as a time: give a duration such as 42m or 1d, yesterday, a Unix time, or a time such as \
             2026-01-02T13:23:37, which is local unless it has a time zone"
        ))
    })
}

/// Parses the value of `--before`, like [`since`]. A time as the lists of snapshots print it includes its whole
/// second, so that it selects the listed snapshot.
///
/// # Errors
/// If the text is not a valid time.
pub(crate) fn before(text: &str, now: Moment, zone: &TimeZone) -> anyhow::Result<Moment> {
    match text.trim().strip_suffix(" UTC") {
        Some(listed) => Ok(Moment(since(listed, now, &TimeZone::UTC)?.0.saturating_add(999))),
        None => since(text, now, zone),
    }
}

fn unix(text: &str) -> Option<Moment> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let seconds: u64 = whole.parse().ok()?;
    let millis: u64 = format!("{fraction:0<3}").get(..3)?.parse().ok()?;
    Some(Moment(seconds.checked_mul(1000)?.checked_add(millis)?))
}

fn span(text: &str, now: Moment) -> Option<Moment> {
    let text = text.strip_suffix(" ago").or_else(|| text.strip_prefix('-')).unwrap_or(text);
    let (mut short, mut rest) = (String::new(), text.trim());
    while !rest.is_empty() {
        let number = rest.find(|letter: char| !letter.is_ascii_digit() && letter != '.')?;
        let (digits, after) = rest.split_at(number);
        let after = after.trim_start();
        let (unit, after) = after.split_at(after.find(|letter: char| !letter.is_alphabetic()).unwrap_or(after.len()));
        if digits.is_empty() || unit.is_empty() {
            return None;
        }
        let known = UNIT_WORDS.iter().find(|(word, _)| *word == unit).map_or(unit, |(_, short)| short);
        short.extend([digits, known]);
        rest = after.trim_start();
    }
    parse_duration(&short).ok().map(|span| now - span)
}

fn point(text: &str, now: Moment, zone: &TimeZone) -> Option<Moment> {
    let named = text.parse::<Timestamp>().ok();
    let read =
        named.or_else(|| local(text, now, zone)?.to_zoned_datetime(zone.clone()).ok().map(|time| time.timestamp()))?;
    u64::try_from(read.as_millisecond()).ok().map(Moment)
}

/// Parses a time without a time zone.
fn local(text: &str, now: Moment, zone: &TimeZone) -> Option<DateTime> {
    let now = Timestamp::from_millisecond(i64::try_from(now.0).ok()?).ok()?.to_zoned_datetime(zone.clone());
    let midnight = |date: Date| date.to_datetime(Time::midnight());
    match text {
        "now" => Some(now.datetime()),
        "today" => Some(midnight(now.date())),
        "yesterday" => now.date().yesterday().ok().map(midnight),
        _ => text.parse().ok().or_else(|| Some(now.date().to_datetime(text.parse().ok()?))),
    }
}

#[cfg(test)]
mod tests {
    use jiff::tz::offset;

    use super::*;

    /// The time 2026-01-02T13:23:37Z.
    const NOW: Moment = Moment(1_767_360_217_000);

    #[test]
    fn listed_time_includes_its_whole_second() {
        let zone = TimeZone::fixed(offset(1));
        assert_eq!(before("2026-01-02 13:23:37 UTC", NOW, &zone).unwrap(), Moment(NOW.0 + 999));
    }

    #[test]
    fn since_flag_accepts_several_time_formats() {
        let cases = [
            ("1m30s", 1_767_360_127_000),
            ("1d", 1_767_273_817_000),
            ("2w", 1_766_150_617_000),
            ("1d12h", 1_767_230_617_000),
            ("2 days ago", 1_767_187_417_000),
            ("1 hour 30 min ago", 1_767_354_817_000),
            ("-1h", 1_767_356_617_000),
            ("1767360217", 1_767_360_217_000),
            ("1767360217.25", 1_767_360_217_250),
            ("2026-01-02T13:23:37Z", 1_767_360_217_000),
            ("2026-01-02T14:23:37+01:00", 1_767_360_217_000),
            ("2026-01-02T13:23:37", 1_767_360_217_000),
            ("2026-01-02 13:23", 1_767_360_180_000),
            ("2026-01-02", 1_767_312_000_000),
            ("today", 1_767_312_000_000),
            ("yesterday", 1_767_225_600_000),
            ("13:23", 1_767_360_180_000),
            ("now", 1_767_360_217_000),
        ];
        for (text, ms) in cases {
            assert_eq!(since(text, NOW, &TimeZone::UTC).unwrap(), Moment(ms), "{text}");
        }
        for bad in ["", "tomorrow", "1y", "5 fortnights", "2026-13-01", "ago", "1d ago ago", "25:00"] {
            assert!(since(bad, NOW, &TimeZone::UTC).is_err(), "{bad}");
        }
    }

    #[test]
    fn time_without_a_time_zone_is_interpreted_as_local_time() {
        let zone = TimeZone::fixed(offset(2));
        let cases = [
            ("2026-01-02T15:23:37", 1_767_360_217_000),
            ("2026-01-02T13:23:37Z", 1_767_360_217_000),
            ("2026-01-02", 1_767_304_800_000),
            ("today", 1_767_304_800_000),
            ("15:23", 1_767_360_180_000),
        ];
        for (text, ms) in cases {
            assert_eq!(since(text, NOW, &zone).unwrap(), Moment(ms), "{text}");
        }
    }
}
