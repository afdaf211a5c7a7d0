//! The progress of `skep node reboot`, which a label of each node stores.

use std::fmt;
use std::time::Duration;

use super::{Availability, Moment, NodeSpec};

/// The label of a node that a reboot of the machines has not finished with.
pub const REBOOT_LABEL: &str = "skep.reboot";

/// A later command does not continue an older run, because that may be the one of last month.
const RUN_TIME_MAX: Duration = Duration::from_secs(24 * 3600);

/// A run in which all machines have booted lacks only its last look. A daily job must not take that for its own run.
const LAST_LOOK_TIME_MAX: Duration = Duration::from_secs(3600);

/// The leader ends the drain of a node that has not begun to reboot after this time without word from the command.
pub const DRAIN_LEASE: Duration = Duration::from_secs(60);

/// How far the reboot of a node has come.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RebootStage {
    /// The node waits for its turn.
    Due,
    /// The node is drained. When it reports another boot, the leader gives it its earlier availability.
    Away {
        /// The boot that the node had when it was drained.
        boot: String,
        /// The availability that it had then.
        availability: Availability,
    },
    /// The node has returned, and its tasks may still start.
    Back,
}

/// The value of [`REBOOT_LABEL`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RebootMark {
    /// The stage.
    pub stage: RebootStage,
    /// The time at which it began. During a drain, the command renews it.
    pub since: Moment,
    /// A digest of the command's arguments. Only the same command continues a run.
    pub run: String,
}

const AVAILABILITIES: [(&str, Availability); 3] =
    [("active", Availability::Active), ("pause", Availability::Pause), ("drain", Availability::Drain)];

impl RebootMark {
    /// Reads the label of a node. Returns `None` if it is missing or invalid.
    #[must_use]
    pub fn of(spec: &NodeSpec) -> Option<Self> {
        let (run, rest) = spec.labels.get(REBOOT_LABEL)?.split_once(':')?;
        let (since, stage) = match Vec::from_iter(rest.split(':'))[..] {
            ["due", since] => (since, RebootStage::Due),
            ["back", since] => (since, RebootStage::Back),
            ["away", since, word, boot] => {
                let (_, availability) = AVAILABILITIES.into_iter().find(|(known, _)| *known == word)?;
                (since, RebootStage::Away { boot: boot.to_owned(), availability })
            }
            _ => return None,
        };
        Some(Self { stage, since: Moment(since.parse().ok()?), run: run.to_owned() })
    }

    /// Returns whether the node is drained only for its reboot.
    #[must_use]
    pub fn is_away(spec: &NodeSpec) -> bool {
        let stage = Self::of(spec).map(|mark| mark.stage);
        matches!(stage, Some(RebootStage::Away { availability, .. }) if availability != Availability::Drain)
    }

    /// Returns whether a command that begins now continues the run of this mark.
    #[must_use]
    pub fn is_continued_by(&self, run: &str, now: Moment) -> bool {
        self.run == run
            && match self.stage {
                RebootStage::Due => now.since(self.since) < RUN_TIME_MAX,
                RebootStage::Away { .. } => true,
                RebootStage::Back => now.since(self.since) < LAST_LOOK_TIME_MAX,
            }
    }

    /// Writes the label.
    pub fn write(&self, spec: &mut NodeSpec) {
        spec.labels.insert(REBOOT_LABEL.to_owned(), self.to_string());
    }
}

impl fmt::Display for RebootMark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let since = self.since.0;
        write!(f, "{}:", self.run)?;
        match &self.stage {
            RebootStage::Due => write!(f, "due:{since}"),
            RebootStage::Back => write!(f, "back:{since}"),
            RebootStage::Away { boot, availability } => {
                let word = AVAILABILITIES.iter().find(|(_, known)| known == availability).map_or("", |(word, _)| word);
                write!(f, "away:{since}:{word}:{boot}")
            }
        }
    }
}
