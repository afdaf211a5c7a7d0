//! Feature levels let managers of two versions work together during an upgrade.
//!
//! Every manager applies the Raft log by itself. If a manager with an older version did not know a
//! change, or applied it differently, the managers' states would diverge. To prevent this, the
//! cluster object stores a feature level. On every manager, `apply` follows the rules of that
//! level:
//!
//! - A new version of skep supports both the current level and the next one. The level stays the
//!   same while any manager still runs the old version. During that time, the upgraded managers
//!   write only log entries that the old version understands. So an operator can still downgrade.
//! - Once every manager and every connected node supports the next level, the leader raises the level with a log entry (see
//!   `manager/swarm/src/membership`). All later entries may use the new features.
//! - A manager refuses to start if its version does not support the cluster's level. A running
//!   manager stops if the next log entry sets an unsupported level or contains an unknown kind of
//!   change. It does not apply that entry.
//! - Managers exchange their levels at the beginning of each stream, snapshot and join request.
//!
//! A state below [`OLDEST`] comes from an old directory or backup. A manager then only replays its log,
//! votes, and commits the rise (`store/migrate`). `CONTRIBUTING.md` explains how a developer adds a level.

use skep_proto::model::FeatureLevel;
use skep_proto::pb;

/// The oldest level at which this version works. It is that of the last release.
pub const OLDEST: FeatureLevel = FeatureLevel::LAST_RELEASE;

/// The newest level that this version supports.
pub const NEWEST: FeatureLevel = FeatureLevel::NEWEST;

/// The feature levels of one manager.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ManagerLevels {
    /// The feature level in the manager's state. `None` if the manager has no state yet.
    pub current: Option<FeatureLevel>,
    /// The newest level that the manager supports.
    pub newest: FeatureLevel,
}

impl From<ManagerLevels> for pb::FeatureLevels {
    fn from(levels: ManagerLevels) -> Self {
        Self { current: levels.current.map_or(0, |level| level.0), newest: levels.newest.0 }
    }
}

impl From<Option<pb::FeatureLevels>> for ManagerLevels {
    /// Reads the feature levels from another manager's message. If the levels are missing, that
    /// manager is too old for every level.
    fn from(levels: Option<pb::FeatureLevels>) -> Self {
        let levels = levels.unwrap_or_default();
        let current = (levels.current != 0).then_some(FeatureLevel(levels.current));
        Self { current, newest: FeatureLevel(levels.newest) }
    }
}

/// This version of skep cannot work at the feature level of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "work at feature level {level} of the swarm: this skep supports levels up to {newest}; install the newer version \
     that the other managers run"
)]
pub struct UnsupportedLevel {
    /// The level of the cluster.
    pub level: FeatureLevel,
    /// The newest level that this manager supports.
    pub newest: FeatureLevel,
}

/// Two managers cannot work together, because their feature levels are incompatible.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IncompatibleLevels {
    /// This manager does not support the level of the cluster.
    #[error(transparent)]
    Own(UnsupportedLevel),
    /// The other manager does not support the level of the cluster.
    #[error(
        "work with the other manager: its skep is too old for feature level {level} of the swarm (it supports levels \
         up to {newest}); install the newer version there, too"
    )]
    Other {
        /// The level of the cluster.
        level: FeatureLevel,
        /// The newest level that the other manager supports.
        newest: FeatureLevel,
    },
}

/// Checks that a manager supports the given feature level. The argument `newest` is the highest
/// level that the manager supports.
///
/// # Errors
/// If the manager does not support the level.
pub fn check_level(level: FeatureLevel, newest: FeatureLevel) -> Result<(), UnsupportedLevel> {
    if level <= newest { Ok(()) } else { Err(UnsupportedLevel { level, newest }) }
}

/// Checks whether this manager and another one can work together.
///
/// # Errors
/// If the feature levels of the two managers are incompatible.
pub fn check_peer(own: ManagerLevels, other: ManagerLevels) -> Result<(), IncompatibleLevels> {
    if let Some(level) = other.current {
        check_level(level, own.newest).map_err(IncompatibleLevels::Own)?;
    }
    let level = own.current.map_or(OLDEST, |level| level.max(OLDEST));
    if level > other.newest { Err(IncompatibleLevels::Other { level, newest: other.newest }) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn levels(current: u32, newest: u32) -> ManagerLevels {
        Some(pb::FeatureLevels { current, newest }).into()
    }

    #[test]
    fn both_peers_must_support_the_current_feature_level() {
        for (own, other, refusal) in [
            (levels(8, 9), levels(8, 8), ""),
            (levels(8, 8), levels(8, 9), ""),
            (levels(9, 9), levels(8, 9), ""),
            (levels(9, 9), levels(0, 9), ""),
            (levels(3, 9), levels(3, 9), ""),
            (levels(9, 9), levels(8, 8), "its skep is too old for feature level 9"),
            (levels(7, 9), levels(7, 7), "its skep is too old for feature level 8"),
            (levels(0, 9), ManagerLevels::from(None), "its skep is too old for feature level 8"),
            (levels(8, 8), levels(9, 9), "install the newer version that the other managers run"),
        ] {
            let found = check_peer(own, other).err().map(|error| error.to_string()).unwrap_or_default();
            assert!(found.contains(refusal) && found.is_empty() == refusal.is_empty(), "{own:?}, {other:?}: {found}");
        }
    }
}
