//! Describes the pace of a volume's snapshots to users. The leader decides it (`manager/platform/src/backups/pace.rs`).

use std::fmt;
use std::time::Duration;

use skep_common::duration::go_duration;

use crate::pb::{self, PaceLimit};

/// Why a volume gets its snapshots more rarely than the leader intends. Each figure is the usual one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PaceCause {
    /// A snapshot keeps the node busy for this long.
    Work(Duration),
    /// A snapshot freezes the writers for this long.
    Pause(Duration),
}

impl fmt::Display for PaceCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Work(work) => write!(f, "each snapshot takes {}", rounded(*work)),
            Self::Pause(pause) => write!(f, "each snapshot pauses the services for {}", rounded(*pause)),
        }
    }
}

impl PaceCause {
    /// Returns the way to more frequent snapshots.
    #[must_use]
    pub fn advice(self) -> &'static str {
        match self {
            Self::Work(_) => "move files without value to a cache, or give the nodes faster disks or links",
            Self::Pause(_) => "set `tar_command` for a database or `mode: live` for other files in x-skep.backup",
        }
    }
}

/// Returns a measured time without needless digits.
fn rounded(time: Duration) -> String {
    go_duration(match time.as_secs() {
        0 => time,
        seconds @ 1..10 => Duration::new(seconds, time.subsec_millis() / 100 * 100_000_000),
        seconds => Duration::from_secs(seconds),
    })
}

impl pb::SnapshotPace {
    /// Returns the time from the start of one snapshot to that of the next.
    #[must_use]
    pub fn period(&self) -> Duration {
        Duration::from_millis(self.period_ms)
    }

    /// Returns why the snapshots are rarer than intended, if they are.
    #[must_use]
    pub fn cause(&self) -> Option<PaceCause> {
        let cost = self.usual_cost?;
        match self.limit() {
            PaceLimit::None => None,
            PaceLimit::Work => Some(PaceCause::Work(Duration::from_millis(cost.work_ms))),
            PaceLimit::Pause => Some(PaceCause::Pause(Duration::from_millis(cost.pause_ms))),
        }
    }

    /// Returns the writes that the loss of the node can cost. A snapshot counts only from the end of its upload.
    #[must_use]
    pub fn loss_text(&self) -> String {
        let work_ms = self.usual_cost.map_or(0, |cost| cost.work_ms);
        format!("up to {} minutes of writes", self.period_ms.saturating_add(work_ms).div_ceil(60_000))
    }

    /// Returns the usual pause, if it has been measured and is not the cause of the pace.
    #[must_use]
    pub fn other_pause(&self) -> Option<PaceCause> {
        let cost = self.usual_cost.filter(|cost| cost.pause_ms > 0 && self.limit() != PaceLimit::Pause)?;
        Some(PaceCause::Pause(Duration::from_millis(cost.pause_ms)))
    }
}

impl fmt::Display for pb::SnapshotPace {
    /// Writes the written schedule, or the period with its cause.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.schedule.is_empty() {
            return f.write_str(&self.schedule);
        }
        match self.period_ms / 60_000 {
            1 => f.write_str("every minute")?,
            60 => f.write_str("every hour")?,
            minutes => write!(f, "every {minutes} minutes")?,
        }
        self.cause().map_or(Ok(()), |cause| write!(f, ", because {cause}"))
    }
}
