//! The state of this machine in a swarm, and the locks that protect it.

use std::sync::Arc;

use anyhow::anyhow;
use skep_agent::Agent;
use skep_agent::identity::Identity;
use skep_manager::backups::BackupAccess;
use skep_manager::run::Manager;
use skep_proto::model::{ClusterEpoch, KeyId};
use skep_runtime::keeper::Keeper;
use tokio::sync::{Mutex, MutexGuard};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::backups::Targets;
use crate::data_dir::SwarmFile;
use crate::gate::Gate;
use crate::swarm_events::SwarmEvents;

/// Error message for cluster calls on a machine that is not part of a swarm.
pub(super) const NOT_IN_A_SWARM: &str = "this node is not a swarm manager: it is not part of a swarm; use `skep swarm init` to make a \
                              swarm, or `skep swarm join` to join one, and try again";

/// Error message for cluster calls on a worker.
pub(super) const NOT_A_MANAGER: &str = "this node is not a swarm manager: worker nodes can't be used to view or modify cluster state; \
                             run this command on a manager node";

#[derive(Debug)]
pub(super) enum MembershipState {
    Inactive,
    Active(Box<Active>),
    /// The machine is a manager that waits for the unlock key.
    Locked(Box<LockedManager>),
    /// The machine is a member of a swarm, but the node could not be started. Contains the error
    /// message.
    Failed(String),
}

impl MembershipState {
    pub(super) fn active(&self) -> Option<&Active> {
        if let Self::Active(active) = self { Some(active) } else { None }
    }

    pub(super) fn manager(&self) -> Option<&Manager> {
        self.active()?.manager.as_ref()
    }

    pub(super) fn require_inactive(&self) -> anyhow::Result<()> {
        match self {
            Self::Inactive => Ok(()),
            Self::Active(_) => Err(AlreadyAMember.into()),
            Self::Locked(locked) => {
                Err(anyhow!("become part of a swarm: {}, or leave with --force first", locked.refusal()))
            }
            Self::Failed(why) => Err(anyhow!("become part of a swarm: {why}; use `skep swarm leave --force` first")),
        }
    }
}

/// The node cannot create or join a swarm, because it already belongs to a swarm.
#[derive(Debug, thiserror::Error)]
#[error("become part of a swarm: this node is part of one already; use `skep swarm leave` to leave it first")]
pub(crate) struct AlreadyAMember;

#[derive(Debug)]
pub(super) struct Active {
    pub swarm: SwarmFile,
    pub identity: Identity,
    pub agent: Agent,
    pub manager: Option<Manager>,
    /// Newest cluster epoch that this node knows. The agent may still have an older epoch from its
    /// last connection to a manager.
    pub known_epoch: ClusterEpoch,
    /// Whether the node has received manager addresses for the epoch `known_epoch`.
    pub has_new_managers: bool,
    /// Cancels a running attempt to become a manager when the node leaves the swarm.
    pub cancel_join: CancellationToken,
    /// Task that encrypts or decrypts the keys of a manager, as the cluster's autolock setting
    /// requires.
    pub autolock_task: Option<AbortOnDropHandle<()>>,
    /// Task that shows the keeper that the agent works.
    pub keeper_task: AbortOnDropHandle<()>,
    /// The ways to the backup targets.
    pub targets: Targets,
    /// Does the backup jobs of this node, and answers the calls of the leader.
    pub leader_task: AbortOnDropHandle<()>,
}

/// A manager that waits for the unlock key.
#[derive(Clone, Debug)]
pub(crate) struct LockedManager {
    /// Addresses of the node and its managers.
    pub swarm: SwarmFile,
    /// Identity of the node, without its private key.
    pub identity: Identity,
    /// Id of the unlock key that unlocks this manager.
    pub key: KeyId,
}

impl LockedManager {
    /// Returns the error message that swarm commands get while the manager is locked.
    pub(super) fn refusal(&self) -> String {
        format!(
            "this manager is locked: its keys are encrypted with the swarm's unlock key; run `skep swarm unlock` here and enter that key, \
             which starts with SWMKEY-1-; `skep swarm unlock-key -q --id {}` prints it on a manager that is not locked",
            self.key
        )
    }
}

/// The state that the commands and the background tasks share, and the parts that follow it.
#[derive(Debug)]
pub(super) struct SharedState {
    pub state: Mutex<MembershipState>,
    /// What the Docker API reports while `state` is locked. Each change of the state sets it.
    pub last_status: parking_lot::Mutex<skep_docker::SwarmStatus>,
    /// Lock that is held while the node becomes a manager in the background, or leaves the swarm.
    /// Always take this lock before `state`.
    pub role_lock: Mutex<()>,
    /// The cluster API on the local socket.
    pub gate: Gate,
    /// Publishes the changes of the swarm as events.
    pub events: SwarmEvents,
    pub keeper: Keeper,
}

impl SharedState {
    /// Cancels a running attempt to become a manager, and returns a lock guard that blocks new
    /// attempts. Without the lock, a stale attempt could bind the port and write files after the
    /// node has joined another swarm.
    pub(super) async fn cancel_manager_join(&self) -> MutexGuard<'_, ()> {
        if let MembershipState::Active(active) = &*self.state.lock().await
            && active.manager.is_none()
        {
            active.cancel_join.cancel();
        }
        self.role_lock.lock().await
    }

    /// Connects the cluster API and the swarm events to the running manager, if there is one.
    pub(super) fn update_gate(&self, state: &MembershipState) {
        *self.last_status.lock() = super::docker::status(state);
        self.events.follow(state.manager().map(Manager::store));
        match state {
            MembershipState::Inactive => {
                self.keeper.set_instructions(None);
                self.gate.close_without_manager(NOT_IN_A_SWARM);
            }
            MembershipState::Failed(why) => self.gate.close(why),
            MembershipState::Locked(locked) => self.gate.close(&locked.refusal()),
            MembershipState::Active(active) => match &active.manager {
                Some(manager) => {
                    manager.store().set_target_access(Arc::new(active.targets.clone()));
                    self.gate.open(manager);
                }
                None => self.gate.close_without_manager(NOT_A_MANAGER),
            },
        }
    }
}
