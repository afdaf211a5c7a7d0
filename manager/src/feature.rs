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
//! - Once every manager supports the next level, the leader raises the level with a log entry (see
//!   [`crate::membership`]). All later entries may use the new features.
//! - A manager refuses to start if its version does not support the cluster's level. A running
//!   manager stops if the next log entry sets an unsupported level or contains an unknown kind of
//!   change. It does not apply that entry.
//! - Managers exchange their levels at the beginning of each stream, snapshot and join request.
//!
//! `CONTRIBUTING.md` explains how a developer adds a feature level. Workers do not use feature
//! levels, but workers of the first release keep the cluster at the oldest level.

pub use skep_api::feature::OLDEST;
use skep_proto::model::FeatureLevel;
use skep_proto::pb;

/// The newest level that this version supports.
pub const NEWEST: FeatureLevel = FeatureLevel(8);

/// The level of version 0.5. Its fields have the numbers 800 to 899 in their messages.
pub const SAFE_DEFAULTS: FeatureLevel = FeatureLevel(8);

/// The first level that supports configs and secrets.
pub const OBJECTS: FeatureLevel = FeatureLevel(2);

/// The first level that supports networks, stacks, jobs, rollbacks, and the full set of container
/// options.
pub const WORKLOADS: FeatureLevel = FeatureLevel(3);

/// The first level at which a one-off container can join the networks of a service.
pub(crate) const ONE_OFFS: FeatureLevel = FeatureLevel(5);

/// The first level at which a cluster does not deny options that only repeat the default.
pub(crate) const HARDENING: FeatureLevel = FeatureLevel(5);

/// The level that adds the certificates of routes.
pub(crate) const CERTIFICATES: FeatureLevel = FeatureLevel(5);

/// The level that adds backup targets and the snapshots of volumes.
pub(crate) const BACKUPS: FeatureLevel = FeatureLevel(5);

/// The first level at which services can have routes.
pub(crate) const ROUTES: FeatureLevel = FeatureLevel(5);

/// The first level at which local data binds its tasks, and volumes can move.
pub const LOCAL_DATA: FeatureLevel = FeatureLevel(4);

/// The level that adds API tokens and the audit log.
pub const API_RIGHTS: FeatureLevel = FeatureLevel(4);

/// The first level at which a slot is bound to the identity of its data.
pub const DATA_IDENTITY: FeatureLevel = FeatureLevel(5);

/// The first level at which the rollback of a stack runs no job, a removal can wait for its turn, and
/// a revision has an author.
pub(crate) const ORDERED_RELEASES: FeatureLevel = FeatureLevel(5);

/// The level from which an image stores the stacks of its tags, and the subject of a signature.
pub const IMAGE_OWNERS: FeatureLevel = FeatureLevel(5);

/// The level that adds the webhook for problems.
pub(crate) const NOTIFICATIONS: FeatureLevel = FeatureLevel(5);

/// The level from which a build stays in the cluster while it has a name that a rollback has given back.
pub(crate) const RESTORED_BUILDS: FeatureLevel = FeatureLevel(6);

/// The level from which a node's description has the owners of its empty volumes.
pub(crate) const VOLUME_OWNERS: FeatureLevel = FeatureLevel(6);

/// The level that adds the pause of routes, more options of routes, and more settings for proxies.
pub(crate) const SITE_OPTIONS: FeatureLevel = FeatureLevel(6);

/// The level that stores the baselines of releases, and the failures that waits find after an update.
pub(crate) const RELEASE_RECORDS: FeatureLevel = FeatureLevel(6);

/// The first level at which the leader decides the claims on data, and `apply` only stores them.
pub(crate) const LEADER_CLAIMS: FeatureLevel = FeatureLevel(6);

/// The level that stores how often a target is checked, which volumes hold a target, and whether the note
/// about missing backups is off.
pub(crate) const TARGET_SETTINGS: FeatureLevel = FeatureLevel(6);

/// The first level at which a move or a restore stores the slots that it has stopped, and a restore its obstacle.
pub(crate) const HANDOVERS: FeatureLevel = FeatureLevel(6);

/// The first level at which the record of a volume stores its retention, and the leader takes safety snapshots.
pub(crate) const UNDO: FeatureLevel = FeatureLevel(6);

/// The first level at which the status of a repository has the damage that any read has met.
pub(crate) const DAMAGE_RECORDS: FeatureLevel = FeatureLevel(6);

/// The first level at which restarts do not push other versions out of the history of a service.
pub(crate) const RESTARTS: FeatureLevel = FeatureLevel(6);

/// The first level at which the URL for notifications can name the form of its messages.
pub(crate) const WEBHOOK_FORMS: FeatureLevel = FeatureLevel(6);

/// The first level at which a stack stores the services that are asleep.
pub(crate) const SLEEP: FeatureLevel = FeatureLevel(6);

/// The level that adds the followers of branches, and the limit on the certificates of their previews.
pub(crate) const FOLLOWERS: FeatureLevel = FeatureLevel(6);

/// The level that adds the records of lost copies, and restores that replace a volume with another name.
pub(crate) const LOST_COPIES: FeatureLevel = FeatureLevel(7);

/// The first level at which a deploy can say that no request judges it.
pub(crate) const UNJUDGED_DEPLOYS: FeatureLevel = FeatureLevel(7);

/// The first level at which a task with data gets the addresses of its predecessor.
pub(crate) const KEPT_ADDRESSES: FeatureLevel = FeatureLevel(7);

/// The first level at which a follower works on several branches at once, remembers its last release, and has
/// SSH addresses, tags and the names of its env files.
pub const FOLLOWER_RELEASES: FeatureLevel = FeatureLevel(7);

/// The level that adds confined stacks and tokens, and the logins of followers.
pub(crate) const CONFINEMENT: FeatureLevel = FeatureLevel(7);

/// The first level at which the leader orders wildcard certificates, and other hosts share them.
pub(crate) const WILDCARDS: FeatureLevel = FeatureLevel(7);

/// The level that adds rules for logins.
pub(crate) const LOGIN_RULES: FeatureLevel = FeatureLevel(7);

/// The number by which a manager of the first release recognizes a later release. That release has
/// no feature levels, and works only with managers whose number is 1.
pub(crate) const DIALECT: u32 = 2;

/// The reason why managers of the first release and of this one do not work together.
pub(crate) const FIRST_RELEASE: &str = "managers of the first release of skep cannot work with upgraded \
                                        managers; install the newer version on all managers, and restart them";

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
    /// manager supports only the first level.
    fn from(levels: Option<pb::FeatureLevels>) -> Self {
        let levels = levels.unwrap_or_default();
        let current = (levels.current != 0).then_some(FeatureLevel(levels.current));
        Self { current, newest: FeatureLevel(levels.newest.max(OLDEST.0)) }
    }
}

/// This version of skep cannot work at the feature level of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "work at feature level {level} of the swarm: this skep supports the levels {OLDEST} to {newest}; install {}",
    if level > newest {
        "the newer version that the other managers run"
    } else {
        "an older version first, and upgrade all managers version by version"
    }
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
    if (OLDEST..=newest).contains(&level) { Ok(()) } else { Err(UnsupportedLevel { level, newest }) }
}

/// Checks whether this manager and another one can work together.
///
/// # Errors
/// If the feature levels of the two managers are incompatible.
pub fn check_peer(own: ManagerLevels, other: ManagerLevels) -> Result<(), IncompatibleLevels> {
    if let Some(level) = other.current {
        check_level(level, own.newest).map_err(IncompatibleLevels::Own)?;
    }
    match own.current {
        Some(level) if level > other.newest => Err(IncompatibleLevels::Other { level, newest: other.newest }),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn levels(current: u32, newest: u32) -> ManagerLevels {
        Some(pb::FeatureLevels { current, newest }).into()
    }

    #[test]
    fn both_peers_must_support_the_current_feature_level() {
        assert_eq!(check_peer(levels(1, 2), levels(1, 1)), Ok(()), "the old version is not yet replaced");
        assert_eq!(check_peer(levels(1, 1), levels(1, 2)), Ok(()));
        assert_eq!(check_peer(levels(2, 2), levels(1, 2)), Ok(()), "the other manager has not yet applied the change");
        assert_eq!(check_peer(levels(2, 2), levels(0, 2)), Ok(()), "a joining manager has no state");
        let error = check_peer(levels(2, 2), levels(1, 1)).unwrap_err();
        assert!(error.to_string().contains("its skep is too old for feature level 2"), "{error}");
        let error = check_peer(levels(1, 1), levels(2, 2)).unwrap_err();
        assert!(error.to_string().contains("install the newer version that the other managers run"), "{error}");
    }

    #[test]
    fn missing_feature_levels_default_to_the_oldest_level() {
        let silent = ManagerLevels::from(None);
        assert_eq!(silent, ManagerLevels { current: None, newest: OLDEST });
        assert!(check_peer(levels(2, 2), silent).is_err());
    }
}
