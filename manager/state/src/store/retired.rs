//! The reason why this manager has permanently stopped acting as a manager.

use skep_proto::model::ClusterEpoch;

/// The reason why a manager has permanently stopped acting as a manager (has retired).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RetiredReason {
    /// The cluster was recovered without this manager and is now in a later epoch.
    NewerEpoch {
        /// The later epoch.
        epoch: ClusterEpoch,
        /// HOST:PORT of known managers in that epoch. May be empty.
        managers: Vec<String>,
    },
    /// This manager was removed from the Raft group. Its Raft id can never be used again.
    Removed,
}

impl RetiredReason {
    /// Returns the `new` reason if it should replace the stored one (`before`), or `None`
    /// otherwise.
    ///
    /// `NewerEpoch` takes precedence over `Removed`, because an operator may want to inspect the
    /// old cluster's data after a recovery. Between two `NewerEpoch` reasons, the one with manager
    /// addresses takes precedence, because this node needs an address to rejoin.
    #[must_use]
    pub fn merge(before: Option<&Self>, new: Self) -> Option<Self> {
        let is_better = match (before, &new) {
            (None, _) | (Some(Self::Removed), Self::NewerEpoch { .. }) => true,
            (Some(Self::NewerEpoch { managers: known, .. }), Self::NewerEpoch { managers, .. }) => {
                known.is_empty() && !managers.is_empty()
            }
            (Some(_), Self::Removed) => false,
        };
        is_better.then_some(new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retired_manager_keeps_the_most_informative_reason() {
        let with_managers =
            || RetiredReason::NewerEpoch { epoch: ClusterEpoch(7), managers: vec!["10.0.0.9:2377".to_owned()] };
        let without_managers = || RetiredReason::NewerEpoch { epoch: ClusterEpoch(7), managers: Vec::new() };
        let cases = [
            (None, without_managers(), true),
            (None, RetiredReason::Removed, true),
            (Some(RetiredReason::Removed), without_managers(), true),
            (Some(without_managers()), with_managers(), true),
            (Some(without_managers()), without_managers(), false),
            (Some(with_managers()), without_managers(), false),
            (Some(without_managers()), RetiredReason::Removed, false),
            (Some(RetiredReason::Removed), RetiredReason::Removed, false),
        ];
        for (before, new, is_better) in cases {
            let after = RetiredReason::merge(before.as_ref(), new.clone());
            assert_eq!(after, is_better.then_some(new), "{before:?}");
        }
    }
}
