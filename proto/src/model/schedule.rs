//! Schedules of jobs: cron expressions and time zones.
//!
//! A spec contains both the name of a time zone and the zone's rule for UTC offsets. The client
//! looks up this rule when it builds the spec ([`crate::sys::time_zone`]). So all managers compute
//! the same times, and they need no time zone database.
//!
//! *Source*: crontab(5) of Vixie cron for the expressions, POSIX.1-2024 section 8.3 for the rules.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use jiff::Timestamp;
use jiff::civil::{Date, DateTime};
use jiff::tz::{AmbiguousOffset, TimeZone};

use super::moment::Moment;

/// Number of days to search for the next scheduled time. Within 40 years, every date falls on every
/// weekday, even February 29.
const SEARCHED_DAYS: usize = 41 * 366;

/// Maximum number of hours by which local time can jump, for example for daylight saving time.
const SHIFT_HOURS_MAX: i8 = 3;

/// Maximum length of a cron expression or a time zone rule in bytes. This is enough even for an
/// expression that lists all 60 minutes.
const TEXT_BYTES_MAX: usize = 512;

const MONTHS: [&str; 12] = ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const WEEKDAYS: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];
const ALL_HOURS: u64 = (1 << 24) - 1;

/// The times at which the runs of a job start.
#[derive(Clone, Debug, PartialEq)]
pub struct Schedule {
    /// The expression.
    pub cron: Cron,
    /// The time zone of the expression.
    pub zone: Zone,
    /// What happens to runs that were missed because the cluster had no leader.
    pub missed: MissedRuns,
}

/// What happens to runs that were missed because the cluster had no leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MissedRuns {
    /// A single run starts in place of all missed runs.
    #[default]
    RunOnce,
    /// The job waits for the next scheduled time.
    Skip,
}

/// A parsed cron expression. It is guaranteed to match at least one time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cron {
    text: String,
    times: Times,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Times {
    /// Fires at every multiple of this interval (in milliseconds) since the Unix epoch.
    Every(u64),
    Calendar(Calendar),
}

/// The five fields of an expression. Bit N of a field is set if the field contains the number N.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Calendar {
    minutes: u64,
    hours: u64,
    days: u64,
    months: u64,
    weekdays: u64,
    /// Whether a date needs to match only one of `days` and `weekdays`, instead of both. As in
    /// cron, this is the case if neither field begins with `*`.
    is_either_day: bool,
}

/// A time zone with its rule. The default is UTC.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Zone {
    name: String,
    rule: String,
}

/// A setting of a schedule is not valid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("use {text:?} as {what}: {rule}")]
pub struct ScheduleError {
    what: &'static str,
    text: String,
    rule: String,
}

impl ScheduleError {
    pub(crate) fn new(what: &'static str, text: &str, rule: impl Into<String>) -> Self {
        Self { what, text: text.chars().take(80).collect(), rule: rule.into() }
    }
}

impl Schedule {
    /// Returns the first scheduled time after `after`, or `None` if that time is beyond the
    /// supported range of dates.
    ///
    /// Daylight saving time can skip or repeat an hour. A run in a skipped hour is delayed by the
    /// length of the skipped time. A run in a repeated hour starts only once, the first time that
    /// the clock shows its start time. The exception is a job that runs every hour: it starts both
    /// times.
    #[must_use]
    pub fn next_after(&self, after: Moment) -> Option<Moment> {
        match self.cron.times {
            Times::Every(period) => (after.0 / period + 1).checked_mul(period).map(Moment),
            Times::Calendar(calendar) => {
                let after = Timestamp::from_millisecond(i64::try_from(after.0).ok()?).ok()?;
                let next = calendar.next_after(after, &self.zone.time_zone())?;
                u64::try_from(next.as_millisecond()).ok().map(Moment)
            }
        }
    }
}

impl Calendar {
    fn next_after(&self, after: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
        let begin = zone.to_datetime(after);
        let first_hour = |date: Date| if date == begin.date() { (begin.hour() - SHIFT_HOURS_MAX).max(0) } else { 0 };
        self.dates_from(begin.date()).find_map(|date| {
            let hours = (first_hour(date)..24).filter(|hour| has(self.hours, *hour));
            let local = hours.flat_map(|hour| {
                (0..60).filter(|minute| has(self.minutes, *minute)).map(move |minute| date.at(hour, minute, 0, 0))
            });
            local.flat_map(|local| self.instants(local, zone)).flatten().filter(|at| *at > after).min()
        })
    }

    fn dates_from(&self, first: Date) -> impl Iterator<Item = Date> {
        let all = std::iter::successors(Some(first), |date| date.tomorrow().ok()).take(SEARCHED_DAYS);
        all.filter(|date| {
            let (day, weekday) =
                (has(self.days, date.day()), has(self.weekdays, date.weekday().to_sunday_zero_offset()));
            has(self.months, date.month()) && if self.is_either_day { day || weekday } else { day && weekday }
        })
    }

    /// Converts a local time to the timestamps at which the job runs. There can be two timestamps
    /// if daylight saving time repeats the hour.
    fn instants(&self, local: DateTime, zone: &TimeZone) -> [Option<Timestamp>; 2] {
        let found = zone.to_ambiguous_timestamp(local);
        let is_repeated = matches!(found.offset(), AmbiguousOffset::Fold { .. }) && self.hours == ALL_HOURS;
        [found.compatible().ok(), is_repeated.then(|| found.later().ok()).flatten()]
    }
}

fn has(bits: u64, number: i8) -> bool {
    (bits >> number) & 1 == 1
}

impl FromStr for Cron {
    type Err = ScheduleError;

    fn from_str(text: &str) -> Result<Self, ScheduleError> {
        let times = if text.len() > TEXT_BYTES_MAX { Err("it is too long".to_owned()) } else { read_times(text) };
        let times = times.map_err(|rule| ScheduleError::new("a schedule", text, rule))?;
        Ok(Self { text: text.trim().to_owned(), times })
    }
}

impl fmt::Display for Cron {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

fn read_times(text: &str) -> Result<Times, String> {
    let text = text.to_ascii_lowercase();
    let words: Vec<&str> = text.split_whitespace().collect();
    let fields = match words[..] {
        ["@every", period] => return read_period(period).map(Times::Every),
        ["@hourly"] => ["0", "*", "*", "*", "*"],
        ["@daily" | "@midnight"] => ["0", "0", "*", "*", "*"],
        ["@weekly"] => ["0", "0", "*", "*", "0"],
        ["@monthly"] => ["0", "0", "1", "*", "*"],
        ["@yearly" | "@annually"] => ["0", "0", "1", "1", "*"],
        [minutes, hours, days, months, weekdays] => [minutes, hours, days, months, weekdays],
        _ => {
            return Err(
                "write the five fields MINUTE HOUR DAY MONTH WEEKDAY, as in \"30 2 * * *\", or @hourly, @daily, \
                        @weekly, @monthly, @yearly or @every DURATION"
                    .to_owned(),
            );
        }
    };
    let calendar = read_calendar(fields)?;
    if calendar.dates_from(Date::constant(2000, 1, 1)).next().is_none() {
        return Err("it never fires, because none of its months has such a day".to_owned());
    }
    Ok(Times::Calendar(calendar))
}

fn read_period(text: &str) -> Result<u64, String> {
    let period = text.parse::<jiff::SignedDuration>().ok().and_then(|period| Duration::try_from(period).ok());
    let period = period.filter(|period| (1..=366 * 24 * 3600).contains(&period.as_secs()));
    period.map(super::moment::millis).ok_or_else(|| "@every needs a duration from 1s to 8784h, as in 90m".to_owned())
}

fn read_calendar([minutes, hours, days, months, weekdays]: [&str; 5]) -> Result<Calendar, String> {
    let weekday_bits = read_field(weekdays, "weekday", (0, 7), &WEEKDAYS)?;
    Ok(Calendar {
        minutes: read_field(minutes, "minute", (0, 59), &[])?,
        hours: read_field(hours, "hour", (0, 23), &[])?,
        days: read_field(days, "day", (1, 31), &[])?,
        months: read_field(months, "month", (1, 12), &MONTHS)?,
        // Both 0 and 7 are Sunday.
        weekdays: weekday_bits | (weekday_bits >> 7),
        is_either_day: !days.starts_with('*') && !weekdays.starts_with('*'),
    })
}

/// Parses one field of a cron expression: a list of numbers, ranges and step values. The first
/// entry of `names` stands for the number `min`.
fn read_field(text: &str, field: &str, (min, max): (usize, usize), names: &[&str]) -> Result<u64, String> {
    let number = |word: &str| {
        let named = names.iter().position(|name| *name == word).map(|index| index + min);
        named.or_else(|| word.parse().ok()).filter(|number| (min..=max).contains(number))
    };
    let bits = |part: &str| {
        let (range, step) = part.split_once('/').map_or((part, None), |(range, step)| (range, Some(step)));
        let (first, last) = match range.split_once('-') {
            _ if range == "*" => (min, max),
            // A range of weekdays may end with Sunday.
            Some((first, "sun")) if first != "sun" && field == "weekday" => (number(first)?, max),
            Some((first, last)) => (number(first)?, number(last)?),
            None => (number(range)?, if step.is_some() { max } else { number(range)? }),
        };
        let step = step.map_or(Some(1), |step| step.parse().ok()).filter(|step| (1..=max).contains(step))?;
        (first <= last).then(|| (first..=last).step_by(step).fold(0_u64, |bits, number| bits | (1 << number)))
    };
    text.split(',').try_fold(0, |all, part| {
        let rule = || format!("the {field} {part:?} must be *, N or N-M, with an optional /STEP, from {min} to {max}");
        bits(part).map(|bits| all | bits).ok_or_else(rule)
    })
}

impl FromStr for MissedRuns {
    type Err = ScheduleError;

    fn from_str(text: &str) -> Result<Self, ScheduleError> {
        match text {
            "run-once" => Ok(Self::RunOnce),
            "skip" => Ok(Self::Skip),
            _ => Err(ScheduleError::new("the rule for missed runs", text, "write run-once or skip")),
        }
    }
}

impl Zone {
    /// Creates a time zone from a name and a rule, such as `CET-1CEST,M3.5.0,M10.5.0/3`. If both
    /// strings are empty, the zone is UTC.
    ///
    /// # Errors
    /// If the rule is missing or malformed.
    pub fn new(name: &str, rule: &str) -> Result<Self, ScheduleError> {
        let is_valid = name.len().max(rule.len()) <= TEXT_BYTES_MAX && TimeZone::posix(rule).is_ok();
        if !(is_valid || (name.is_empty() && rule.is_empty())) {
            return Err(ScheduleError::new("a time zone", name, "the request must contain its rule in POSIX format"));
        }
        Ok(Self { name: name.to_owned(), rule: rule.to_owned() })
    }

    /// Reads the zone's rule from the last line of a time zone database file.
    ///
    /// # Errors
    /// If the file has no rule that is correct for the year after `now`.
    pub(crate) fn from_database_file(name: &str, file: &[u8], now: Timestamp) -> Result<Self, ScheduleError> {
        let refuse = |rule| ScheduleError::new("a time zone", name, rule);
        let exact = TimeZone::tzif(name, file).map_err(|_| refuse("its file in the time zone database is damaged"))?;
        let rule = file.rsplit(|byte| *byte == b'\n').nth(1).and_then(|line| str::from_utf8(line).ok());
        let agrees = |zone: &Self| {
            let (by_rule, day) = (zone.time_zone(), jiff::SignedDuration::from_hours(24));
            let mut days = std::iter::successors(Some(now), |at| at.checked_add(day).ok()).take(366);
            days.all(|at| by_rule.to_offset(at) == exact.to_offset(at))
        };
        let zone = rule.and_then(|rule| Self::new(name, rule).ok()).filter(agrees);
        zone.ok_or_else(|| refuse("its clocks change on irregular dates; use a fixed zone, such as UTC or Etc/GMT-1"))
    }

    /// Returns the name. It is empty for the default zone.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the rule in POSIX format. It is empty for the default zone.
    #[must_use]
    pub fn rule(&self) -> &str {
        &self.rule
    }

    /// Returns the zone in the form that `jiff` uses.
    #[must_use]
    pub fn time_zone(&self) -> TimeZone {
        TimeZone::posix(&self.rule).unwrap_or(TimeZone::UTC)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const BERLIN: &str = "CET-1CEST,M3.5.0,M10.5.0/3";

    fn schedule(cron: &str, rule: &str) -> Schedule {
        Schedule { cron: cron.parse().unwrap(), zone: Zone::new(rule, rule).unwrap(), missed: MissedRuns::RunOnce }
    }

    /// Returns the next three scheduled times after `after`, all in UTC and without the year.
    fn next_times(schedule: &Schedule, after: &str) -> String {
        let after = Moment(u64::try_from(format!("{after}Z").parse::<Timestamp>().unwrap().as_millisecond()).unwrap());
        let times = std::iter::successors(Some(after), |at| schedule.next_after(*at)).skip(1).take(3);
        let text = |at: Moment| Timestamp::from_millisecond(i64::try_from(at.0).unwrap()).unwrap().to_string();
        times.map(|at| text(at)[5..16].to_owned()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn schedule_follows_its_cron_expression() {
        let table = [
            ("*/5 * * * *", "01-01T00:05 01-01T00:10 01-01T00:15"),
            ("10,40 8-9 * * *", "01-01T08:10 01-01T08:40 01-01T09:10"),
            ("0 0 31 * *", "01-31T00:00 03-31T00:00 05-31T00:00"),
            ("0 6 * * SAT-sun", "01-03T06:00 01-04T06:00 01-10T06:00"),
            ("0 0 * * 7", "01-04T00:00 01-11T00:00 01-18T00:00"),
            ("0 0 13 * fri", "01-02T00:00 01-09T00:00 01-13T00:00"),
            ("0 0 */10 * sun", "01-11T00:00 02-01T00:00 03-01T00:00"),
            ("0 0 29 feb *", "02-29T00:00 02-29T00:00 02-29T00:00"),
            ("@monthly", "02-01T00:00 03-01T00:00 04-01T00:00"),
            ("@every 1h30m", "01-01T01:30 01-01T03:00 01-01T04:30"),
        ];
        for (cron, expected) in table {
            assert_eq!(next_times(&schedule(cron, ""), "2026-01-01T00:00"), expected, "{cron}");
        }
    }

    #[test]
    fn daily_job_runs_once_when_daylight_saving_time_changes() {
        let daily = schedule("30 2 * * *", BERLIN);
        assert_eq!(next_times(&daily, "2026-03-28T00:00"), "03-28T01:30 03-29T01:30 03-30T00:30");
        assert_eq!(next_times(&daily, "2026-10-24T00:00"), "10-24T00:30 10-25T00:30 10-26T01:30");
    }

    #[test]
    fn daylight_saving_time_does_not_affect_an_hourly_job() {
        let hourly = schedule("30 * * * *", BERLIN);
        assert_eq!(next_times(&hourly, "2026-03-29T00:00"), "03-29T00:30 03-29T01:30 03-29T02:30");
        assert_eq!(next_times(&hourly, "2026-10-25T00:00"), "10-25T00:30 10-25T01:30 10-25T02:30");
    }

    #[test]
    fn invalid_schedule_is_refused() {
        let refusal = |text: &str| text.parse::<Cron>().unwrap_err().to_string();
        assert_eq!(
            refusal("0 0 30 2 *"),
            "use \"0 0 30 2 *\" as a schedule: it never fires, because none of its months has such a day"
        );
        assert!(refusal("0 24 * * *").contains("the hour \"24\" must be"));
        for bad in ["", "* * * *", "* * * * * *", "5-1 * * * *", "*/0 * * * *", "1,,2 * * * *", "@every 0s", "@reboot"]
        {
            assert!(bad.parse::<Cron>().is_err(), "{bad}");
        }
        assert!(Zone::new("Europe/Berlin", "").is_err());
    }

    proptest! {
        #[test]
        fn next_run_is_the_earliest_future_time_that_matches_the_schedule(
            cron in "(\\*|[0-5]?[0-9](/[1-9])?) (\\*|[0-9]|1-3) (\\*|[1-3][0-1]) (\\*|[1-9]) (\\*|[0-7])",
            after in 0_u64..4_000_000_000_000,
            part in 0_u64..100,
        ) {
            prop_assume!(cron.parse::<Cron>().is_ok());
            let schedule = schedule(&cron, BERLIN);
            let next = schedule.next_after(Moment(after)).unwrap();
            prop_assert!(next.0 > after);
            prop_assert_eq!(schedule.next_after(Moment(after + (next.0 - after) * part / 100)), Some(next));
        }

        #[test]
        fn cron_parser_does_not_panic_on_any_text(text in "[-*/,0-9a-zä@ ]{0,30}") {
            let _ = text.parse::<Cron>();
        }
    }
}
