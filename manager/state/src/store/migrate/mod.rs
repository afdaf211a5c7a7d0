//! Everything that `apply` did differently at earlier feature levels, and the conversion of their states.
//!
//! A stored log must always lead to the same state, so these rules are frozen. They run while an old log is
//! replayed, and at the level of the last release until an upgrade ends. No other code knows an old level.
//!
//! - **Small differences** are variants of [`OldRule`]. `store/rule` asks for them by name.
//! - **Data.** Up to level 5, `apply` made the claims. Up to level 7, it also recorded the node of each slot
//!   (`records.rs`). `data/` has the rules for both, and shares no code with the living ones in `skep_manager_swarm::data`.
//! - **The rise to level 8** turns these records into claims (`conversion.rs`).
//! - **Causes.** Up to 0.5.0, only a sentence told why a job, a node or a task had ended (`causes.rs`).
//!
//! A manager writes a snapshot after each rise, so it replays an old log only once. `manager/swarm/src/tests/log.rs`
//! checks that each level still gives the same state.

pub(super) mod causes;
mod conversion;
mod data;
mod descriptions;
mod records;
mod secrets;

pub use data::EarlierView;
pub(super) use secrets::check_secret;

use super::State;

/// A rule that has ended at some feature level.
#[derive(Clone, Copy, Debug)]
pub(super) enum OldRule {
    /// The cluster has no networks, and nodes have no numbers.
    NoNetworks,
    /// A service has no history of specs.
    NoSpecHistory,
    /// A node has no time of its drain, and no record says where data is.
    NoPlacementRecords,
    /// Only the orchestrator completes an update, each write of its status counts, and a new spec ends a pause.
    PlainUpdateStatus,
    /// Nodes report no data, only volumes with the slot in their name bind a slot, and jobs forget their last success.
    NoLocalData,
    /// Data has no identity, so a moved volume counts until its node reports it.
    NoDataIdentity,
    /// An attachment is never a one-off container.
    NoOneOffs,
    /// A cluster also denies an option that only repeats the default.
    DeniesDefaults,
    /// `apply` decides about claims, and nodes report no first writes.
    ApplyMakesClaims,
    /// `apply` checks the secrets of routes.
    ApplyChecksSecrets,
    /// Restarts push other specs out of the history of a service.
    RestartsDisplaceHistory,
    /// The message of an automatic rollback always names a task.
    RollbackBlamesTask,
    /// A task with data gets new addresses.
    NewAddresses,
    /// Services and nodes record where data is, beside the claims. Nodes have no protocol number.
    NodeRecords,
    /// The restore of a host path keeps no task from its node.
    NoRestoredPaths,
}

impl OldRule {
    /// Returns the first level without this rule.
    fn end(self) -> u32 {
        match self {
            Self::NoNetworks | Self::NoSpecHistory | Self::NoPlacementRecords | Self::PlainUpdateStatus => 3,
            Self::NoLocalData => 4,
            Self::NoDataIdentity | Self::NoOneOffs | Self::DeniesDefaults => 5,
            Self::ApplyMakesClaims
            | Self::ApplyChecksSecrets
            | Self::RestartsDisplaceHistory
            | Self::RollbackBlamesTask => 6,
            Self::NewAddresses => 7,
            Self::NodeRecords | Self::NoRestoredPaths => 8,
        }
    }
}

impl State {
    /// Returns whether an old rule holds at the level of this state.
    pub(super) fn follows(&self, rule: OldRule) -> bool {
        self.feature_level().0 < rule.end()
    }

    /// Returns whether the restore of a host path concerns the tasks that mount it.
    pub(super) fn restores_paths(&self) -> bool {
        !self.follows(OldRule::NoRestoredPaths)
    }
}
