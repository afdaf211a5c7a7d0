//! Checks that managers of two versions can work together.

use skep_manager::feature::NEWEST;
use skep_manager::store::State;
use skep_proto::model::FeatureLevel;

use super::{InvariantChecker, Verdict, violated};

impl InvariantChecker {
    /// The feature level must never decrease. Otherwise, the managers would misread objects that
    /// were created at the higher level.
    pub(super) fn invariant_feature_level_never_falls(&mut self, state: &State) -> Verdict {
        let (before, now) = (self.feature_level, state.feature_level());
        self.feature_level = now;
        if now == NEWEST && self.newest_level_since.is_none() {
            self.newest_level_since = state.cluster().map(|cluster| cluster.meta.version);
        }
        if now >= before {
            return Ok(());
        }
        violated("feature_level_never_falls", format!("it was {before} and is {now}"))
    }

    /// A manager with the old version must not apply the Raft entry that raises the feature level.
    /// Otherwise, it would apply later entries differently than the new managers. The rule also
    /// holds if an operator installs the old version after the level was raised.
    pub(crate) fn invariant_old_managers_stop_before_the_new_level(
        &self,
        version: FeatureLevel,
        applied: u64,
    ) -> Verdict {
        match self.newest_level_since.filter(|since| version < NEWEST && applied >= *since) {
            Some(since) => violated(
                "old_managers_stop_before_the_new_level",
                format!("the level rises in entry {since}, but an old manager has applied entry {applied}"),
            ),
            None => Ok(()),
        }
    }
}

/// After all managers were upgraded, the leader must raise the feature level. Otherwise users could
/// never use the new features.
pub(super) fn invariant_feature_level_is_raised_after_the_upgrade(state: &State) -> Verdict {
    match state.feature_level() {
        NEWEST => Ok(()),
        level => violated("feature_level_is_raised_after_the_upgrade", format!("it is still {level}")),
    }
}
