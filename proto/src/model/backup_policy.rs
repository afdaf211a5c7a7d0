//! Says when and how a volume gets snapshots, and which of them stay.
//!
//! A policy is a label of a service, so a change restarts no task, and Docker's clients can set it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use super::mount::clean_path;
use super::{Cron, MissedRuns, Moment, Schedule, Zone};
use crate::pb;

/// The label with the policy for all volumes of a service. `skep.backup.PATH` is for the mount at PATH.
pub const POLICY_LABEL: &str = "skep.backup";

/// The label that lists the places at which a service writes to relative paths of its project, separated by colons.
pub const PROJECT_DATA_LABEL: &str = "skep.stack.data-paths";

/// The keys of a policy. The command comes last, because it takes the rest of the label.
pub const POLICY_KEYS: [&str; 6] = ["schedule", "to", "keep", "max_pause", "mode", "tar_command"];

const HOUR_MS: u64 = 3_600_000;

/// The rules of retention, each with the length of its periods.
const PERIODS: [(&str, u64); 6] = [
    ("last", 0),
    ("hourly", HOUR_MS),
    ("daily", 24 * HOUR_MS),
    ("weekly", 7 * 24 * HOUR_MS),
    ("monthly", 30 * 24 * HOUR_MS),
    ("yearly", 365 * 24 * HOUR_MS),
];

/// A longer pause is refused.
pub const PAUSE_MAX: Duration = Duration::from_secs(3_600);

/// The way in which a snapshot gets its files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CaptureMode {
    /// The volume gets no snapshots.
    Off,
    /// All writers pause.
    Pause,
    /// The files are read while they change.
    Live,
    /// This shell command prints a tar archive in a task of the service.
    Command(String),
}

/// The settings for the snapshots of one volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupPolicy {
    /// The times of the snapshots, in UTC. `None`: the leader chooses them.
    pub schedule: Option<Cron>,
    /// Whether the leader may restore the volume by itself, because its service has `recover_after`.
    pub is_for_recovery: bool,
    /// The names of the targets. Empty: all targets.
    pub targets: Vec<String>,
    /// The snapshots that stay.
    pub keep: Retention,
    /// The limit of one pause.
    pub max_pause: Duration,
    /// The way in which a snapshot gets its files.
    pub mode: CaptureMode,
}

/// For each rule, the number of periods whose newest snapshot stays.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retention([usize; PERIODS.len()]);

/// Returns the label for the mount at a path of the container.
#[must_use]
pub fn policy_label(path: &str) -> String {
    format!("{POLICY_LABEL}.{}", clean_path(path))
}

/// Returns the settings of a policy without its command, and the command.
#[must_use]
pub fn split_command(text: &str) -> (&str, Option<&str>) {
    text.split_once("tar_command=").map_or((text, None), |(settings, command)| (settings, Some(command.trim())))
}

/// Returns the retention that the text of a policy states, or `None` if it leaves it open.
#[must_use]
pub fn written_keep(text: &str) -> Option<Retention> {
    let mut settings = split_command(text).0.split(';').filter_map(|setting| setting.split_once('='));
    settings.rfind(|(key, _)| key.trim() == "keep")?.1.parse().ok()
}

impl Default for BackupPolicy {
    fn default() -> Self {
        Self {
            schedule: None,
            is_for_recovery: false,
            targets: Vec::new(),
            keep: Retention::STANDARD,
            max_pause: Duration::from_secs(10),
            mode: CaptureMode::Pause,
        }
    }
}

impl BackupPolicy {
    /// Returns whether a pause deserves a warning. A user who has chosen another limit has accepted it.
    #[must_use]
    pub fn is_long_pause(&self, pause: Duration) -> bool {
        pause > Duration::from_secs(2) && self.max_pause == Self::default().max_pause
    }
}

impl FromStr for BackupPolicy {
    type Err = String;

    /// Reads `true`, `false`, or settings as in `schedule=@daily; keep=daily:7,weekly:4`.
    fn from_str(text: &str) -> Result<Self, String> {
        let mut policy = Self::default();
        let (settings, command) = split_command(text);
        for setting in settings.split(';').map(str::trim).filter(|it| !it.is_empty()) {
            let (key, value) = setting.split_once('=').unwrap_or((setting, ""));
            policy.set(key.trim(), value.trim())?;
        }
        match command {
            None => Ok(policy),
            Some("") => Err("tar_command is empty".to_owned()),
            Some(_) if policy.mode != CaptureMode::Pause => Err("tar_command needs no mode; remove one".to_owned()),
            Some(command) => Ok(Self { mode: CaptureMode::Command(command.to_owned()), ..policy }),
        }
    }
}

impl BackupPolicy {
    fn set(&mut self, key: &str, value: &str) -> Result<(), String> {
        match (key, value) {
            ("true", "") | ("mode", "pause") => self.mode = CaptureMode::Pause,
            ("false", "") => self.mode = CaptureMode::Off,
            ("mode", "live") => self.mode = CaptureMode::Live,
            ("mode", _) => return Err(format!("the mode is pause or live, not {value:?}")),
            ("schedule", _) => self.schedule = Some(value.parse().map_err(|error| format!("cannot {error}"))?),
            ("to", "") => return Err("\"to\" names no target; write false for no snapshots".to_owned()),
            ("to", _) => self.targets = value.split(',').map(|name| name.trim().to_owned()).collect(),
            ("keep", _) => self.keep = value.parse()?,
            ("max_pause", _) => {
                let limit = skep_common::duration::parse(value).filter(|it| !it.is_zero() && *it <= PAUSE_MAX);
                self.max_pause =
                    limit.ok_or_else(|| format!("max_pause is a time up to 1h, as in 10s, not {value:?}"))?;
            }
            _ => return Err(format!("{key:?} is unknown; the settings are {}", POLICY_KEYS.join(", "))),
        }
        Ok(())
    }

    /// Returns whether the volume gets snapshots in a target.
    #[must_use]
    pub fn uses(&self, target: &str) -> bool {
        self.mode != CaptureMode::Off && (self.targets.is_empty() || self.targets.iter().any(|name| name == target))
    }

    /// Returns the time of the first scheduled snapshot after a moment. The default is an hour later.
    #[must_use]
    #[expect(clippy::missing_panics_doc, reason = "the expression is a constant")]
    pub fn next_after(&self, after: Moment) -> Moment {
        let cron = self.schedule.clone().unwrap_or_else(|| "@every 1h".parse().expect("the expression is valid"));
        let schedule = Schedule { cron, zone: Zone::default(), missed: MissedRuns::RunOnce };
        schedule.next_after(after).unwrap_or(Moment(u64::MAX))
    }
}

impl FromStr for Retention {
    type Err = String;

    /// Reads rules as in `daily:7,weekly:4`. The rule `last` has its default unless it is written.
    fn from_str(text: &str) -> Result<Self, String> {
        let mut keep = Self::default();
        let mut has_last = false;
        for rule in text.split(',') {
            let (name, count) = rule.split_once(':').unwrap_or_default();
            let position = PERIODS.iter().position(|(known, _)| *known == name.trim());
            let (position, count) = position.zip(count.trim().parse::<usize>().ok()).ok_or_else(|| {
                format!("keep has numbers for last, hourly, daily, weekly, monthly or yearly, not {rule:?}")
            })?;
            keep.0[position] = count;
            has_last |= position == 0;
        }
        if keep == Self::default() {
            return Err("keep needs a number above 0".to_owned());
        }
        if !has_last {
            keep.0[0] = Self::STANDARD.0[0];
        }
        Ok(keep)
    }
}

impl fmt::Display for Retention {
    /// Writes the text that [`FromStr`] reads.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "last:{}", self.0[0])?;
        let mut rules = PERIODS.iter().zip(self.0).skip(1).filter(|(_, count)| *count > 0);
        rules.try_for_each(|((name, _), count)| write!(f, ",{name}:{count}"))
    }
}

impl Retention {
    /// The retention of a volume without the setting `keep`.
    pub const STANDARD: Self = Self([10, 24, 14, 8, 0, 0]);

    /// Keeps every snapshot.
    pub const ALL: Self = Self([1_000_000_000, 0, 0, 0, 0, 0]);

    /// Returns the rules that keep what either keeps.
    #[must_use]
    pub fn union(self, other: Self) -> Self {
        Self(std::array::from_fn(|rule| self.0[rule].max(other.0[rule])))
    }

    /// Returns the snapshots of one repository that no rule keeps.
    ///
    /// Only periods with a snapshot count, so neither a long failure nor a jump of the clock lets
    /// snapshots expire. Snapshots without files do not count against those with files. A snapshot
    /// without a counter is from another program, and stays.
    #[must_use]
    pub fn expired(self, snapshots: &[pb::VolumeSnapshot]) -> Vec<&pb::VolumeSnapshot> {
        let mut own: Vec<&pb::VolumeSnapshot> = snapshots.iter().filter(|it| it.counter > 0).collect();
        own.sort_by_key(|it| std::cmp::Reverse((it.order(), it.created_at)));
        let mut seen: BTreeMap<(bool, usize), BTreeSet<(u64, u64)>> = BTreeMap::new();
        own.retain(|snapshot| {
            let mut is_kept = false;
            for (rule, (_, length)) in PERIODS.iter().enumerate() {
                let period = snapshot.created_at.checked_div(*length).map_or(snapshot.order(), |period| (0, period));
                let periods = seen.entry((snapshot.files > 0, rule)).or_default();
                is_kept |= periods.len() < self.0[rule].max(1) && periods.insert(period);
            }
            !is_kept
        });
        own
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the counters that expire among snapshots with these hours and numbers of files.
    fn expired(keep: &str, snapshots: &[(u64, u64)]) -> Vec<u64> {
        let snapshot = |(counter, &(hour, files)): (u64, &(u64, u64))| pb::VolumeSnapshot {
            counter,
            files,
            created_at: hour * HOUR_MS,
            ..Default::default()
        };
        let all: Vec<_> = (1..).zip(snapshots).map(snapshot).collect();
        keep.parse::<Retention>().unwrap().expired(&all).iter().map(|it| it.counter).collect()
    }

    #[test]
    fn newest_snapshot_of_each_period_stays() {
        assert_eq!(
            expired("last:1,hourly:2,daily:2", &[(1, 1), (2, 1), (25, 1), (26, 1), (27, 1), (27, 1)]),
            [5, 3, 1]
        );
    }

    #[test]
    fn empty_snapshots_displace_none_with_files() {
        assert_eq!(expired("last:2", &[(1, 1), (2, 1), (3, 0), (4, 0), (5, 0)]), [3]);
    }

    #[test]
    fn snapshot_from_the_future_is_not_the_newest_and_expires_no_other() {
        assert_eq!(expired("last:1", &[(9_000, 1), (2, 1)]), [1]);
        assert!(expired("last:1,hourly:3", &[(1, 1), (2, 1), (9_000, 1)]).is_empty());
    }

    #[test]
    fn last_keeps_its_default_unless_it_is_written() {
        for (text, expected) in [
            ("keep=daily:7,weekly:4", Some("last:10,daily:7,weekly:4")),
            ("schedule=@daily; keep = last:0, yearly:1", Some("last:0,yearly:1")),
            ("keep=last:1; keep=last:2", Some("last:2")),
            ("tar_command=keep=last:1", None),
        ] {
            assert_eq!(written_keep(text).map(|it| it.to_string()).as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn long_pause_deserves_a_warning_unless_a_user_has_chosen_the_limit() {
        for (text, seconds, expected) in [("", 1, false), ("", 3, true), ("max_pause=30s", 20, false)] {
            let policy: BackupPolicy = text.parse().unwrap();
            assert_eq!(policy.is_long_pause(Duration::from_secs(seconds)), expected, "{text} {seconds}");
        }
    }

    #[test]
    fn command_takes_the_rest_of_the_label() {
        let policy: BackupPolicy = "to=a, b; tar_command=cd /d; X=1 tar c .".parse().unwrap();
        assert_eq!(policy.mode, CaptureMode::Command("cd /d; X=1 tar c .".to_owned()));
        assert!(policy.uses("b") && !policy.uses("c"));
    }

    #[test]
    fn invalid_settings_are_refused() {
        for text in
            ["no", "mode=fast", "keep=daily:0", "keep=3", "max_pause=0s", "schedule=often", "to=", "tar_command="]
        {
            assert!(text.parse::<BackupPolicy>().is_err(), "{text}");
        }
    }
}
