//! The questions that the orchestrator, the scheduler and the dispatcher ask the platform above them.
//!
//! Stacks, routes and backups answer them in the crate `skep-manager-platform`. The defaults are a swarm without all that.

use std::fmt::Debug;
use std::ops::Deref;
use std::sync::Arc;

use skep_proto::model::{Moment, NodeId, Service, ServiceId};
use skep_proto::pb;

use crate::updates::ReleaseGate;
use skep_manager_state::store::State;

/// The answers of the platform. They follow from the state and from the value itself, so the simulator can repeat them.
pub trait PlatformRules: Debug + Send + Sync {
    /// Returns whether the update of a service may go on.
    fn gate(&self, _state: &State, _service: &Service) -> ReleaseGate {
        ReleaseGate::Open
    }

    /// Returns the time until which the tasks of a service get no node, because their data first needs a snapshot.
    fn snapshot_deadline(&self, _state: &State, _service: &Service, _now: Moment) -> Option<Moment> {
        None
    }

    /// Returns what a node must do beside its tasks.
    fn orders(&self, _state: &State, _node: NodeId) -> NodeOrders {
        NodeOrders::default()
    }
}

/// The work of a node that travels with its assignments.
#[derive(Debug, Default)]
pub struct NodeOrders {
    /// The moves of volumes.
    pub moves: pb::VolumeOrders,
    /// The snapshots, checks and restores.
    pub jobs: pb::BackupJobs,
}

/// The rules of a swarm without a platform.
#[derive(Debug)]
pub struct NoPlatform;

impl PlatformRules for NoPlatform {}

/// Rules that several loops share. The default is [`NoPlatform`].
#[derive(Clone, Debug)]
pub struct SharedRules(pub Arc<dyn PlatformRules>);

impl Default for SharedRules {
    fn default() -> Self {
        Self(Arc::new(NoPlatform))
    }
}

impl Deref for SharedRules {
    type Target = dyn PlatformRules;

    fn deref(&self) -> &Self::Target {
        &*self.0
    }
}

/// New rules for the orchestrator.
#[derive(Debug)]
pub struct RulesChange {
    /// The rules from now on.
    pub rules: SharedRules,
    /// The services whose gates may differ from those of the earlier rules.
    pub services: Vec<ServiceId>,
}
