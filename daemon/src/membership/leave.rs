//! Implements `skep swarm leave`: leaves the swarm, and removes the files of the swarm from this
//! machine.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use skep_agent::executor::container::task_id;
use skep_agent::identity;
use skep_engine::container::RemoveRequest;
use skep_manager::raft::sibling_dirs;
use skep_manager::run::Manager;
use tokio::sync::MutexGuard;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::manager::{QUORUM_LOST_WARNING, VoterStatus};
use super::{Active, Membership, MembershipConfig, MembershipState, NOT_IN_A_SWARM, manager};
use crate::data_dir;

/// Time limit for a demoted manager to become a worker. The node needs a new certificate, and the
/// managers may have to elect a leader before they can issue it.
const DEMOTION_TIME_MAX: Duration = Duration::from_secs(15);

/// Time limit for the agent of a leaving manager to connect to another manager and report that the
/// node is leaving. Without this report, the other managers notice only through missed heartbeats
/// that the node is gone.
const SESSION_TIME_MAX: Duration = Duration::from_secs(3);

/// Polling interval while waiting for the manager to become a worker.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

impl Membership {
    /// Leaves the swarm and removes all swarm data from this machine. Returns a warning if the
    /// remaining managers have no quorum.
    ///
    /// # Errors
    /// If the machine is not part of a swarm, if it is a manager and `force` is not set, or if
    /// something cannot be removed.
    pub(crate) async fn leave(&self, force: bool) -> anyhow::Result<Option<&'static str>> {
        let mut warning = None;
        let must_leave = !force && self.wait_for_demotion().await;
        let _no_join = self.cancel_manager_join().await;
        let mut state = self.state.lock().await;
        match std::mem::replace(&mut *state, MembershipState::Inactive) {
            MembershipState::Inactive => bail!("leave the swarm: this node is not part of a swarm"),
            MembershipState::Active(mut active) => {
                if let Some(manager) = active.manager.as_ref().filter(|_| !force) {
                    let refusal =
                        if must_leave { demotion_pending() } else { manager::leave_refusal(&manager.group()) };
                    active.cancel_join = CancellationToken::new();
                    *state = MembershipState::Active(active);
                    return Err(refusal);
                }
                match self.leave_swarm(*active).await {
                    Ok(vote) => warning = (vote == VoterStatus::Kept).then_some(QUORUM_LOST_WARNING),
                    Err(error) => {
                        *state = MembershipState::Failed(format!("failed to leave the swarm: {error:#}"));
                        return Err(error);
                    }
                }
            }
            MembershipState::Locked(locked) if !force => {
                let refusal = anyhow!(
                    "leave the swarm: {}, or use --force to leave anyway, which erases this node's copy of the swarm's state",
                    locked.refusal()
                );
                *state = MembershipState::Locked(locked);
                return Err(refusal);
            }
            MembershipState::Failed(why) if !force => {
                let refusal = anyhow!(
                    "leave the swarm: this would erase this node's files of the swarm, which may still be repaired ({why}); \
                     use --force to leave anyway"
                );
                *state = MembershipState::Failed(why);
                return Err(refusal);
            }
            MembershipState::Failed(_) => drop(self.withdraw_unfinished_join().await),
            MembershipState::Locked(_) => {}
        }
        self.update_gate(&state);
        self.remove_all().await?;
        Ok(warning)
    }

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

    /// If this manager was demoted, waits until it has become a worker and returns true. The wait
    /// is needed because `node demote` can return a moment before the manager knows that it was
    /// demoted.
    async fn wait_for_demotion(&self) -> bool {
        let asking = match &*self.state.lock().await {
            MembershipState::Active(active) => active.manager.as_ref().map(Manager::must_leave),
            _ => None,
        };
        let must_leave = match asking {
            Some(asking) => asking.await,
            None => false,
        };
        let deadline = Instant::now() + DEMOTION_TIME_MAX;
        while must_leave && Instant::now() < deadline && self.has_manager().await {
            sleep(CHECK_INTERVAL).await;
        }
        must_leave
    }

    async fn has_manager(&self) -> bool {
        matches!(&*self.state.lock().await, MembershipState::Active(active) if active.manager.is_some())
    }

    /// Leaves the swarm in three steps. First, the other managers remove this manager from the
    /// voters, so that they keep their quorum when it stops. Second, the agent tells the leader
    /// that the node is leaving. Third, the manager stops.
    async fn leave_swarm(&self, active: Active) -> anyhow::Result<VoterStatus> {
        self.config.gate.close_without_manager(NOT_IN_A_SWARM);
        let vote = match &active.manager {
            Some(manager) => manager::remove_vote(manager).await,
            None => VoterStatus::Removed,
        };
        if active.manager.is_some() && vote == VoterStatus::Removed {
            // If this manager was the leader, it has just stepped down and closed the agent's
            // session. The agent must connect to the new leader to report that the node is leaving.
            let mut view = active.agent.view();
            let _ = timeout(SESSION_TIME_MAX, view.wait_for(|view| view.manager.is_some())).await;
        }
        let left = active.agent.leave().await;
        if let Some(manager) = active.manager {
            manager.shutdown().await;
        }
        left.context("remove the tasks of this node")?;
        Ok(vote)
    }

    /// Removes everything that belongs to a swarm from the machine. `swarm.json` is removed last.
    pub(super) async fn remove_all(&self) -> anyhow::Result<()> {
        self.forget_join()?;
        self.remove_identity().await
    }

    /// Does the same as [`Self::remove_all`], but keeps the files of an unfinished join.
    pub(super) async fn remove_identity(&self) -> anyhow::Result<()> {
        self.remove_tasks().await?;
        self.remove_all_states().await?;
        remove_dir(&self.config.data_dir.join("agent"))?;
        identity::disk::remove(&self.config.data_dir)?;
        self.vault.remove()?;
        data_dir::remove_swarm(&self.config.data_dir)
    }

    /// Removes the containers of tasks, their secrets, and the swarm networks. Containers that were
    /// created directly by users are kept. If no container remains, also removes the local
    /// container network and the cgroups.
    async fn remove_tasks(&self) -> anyhow::Result<()> {
        let MembershipConfig { containers, runtime, .. } = &self.config;
        for info in runtime.list().iter().filter(|info| task_id(info).is_some()) {
            let removed = containers.remove(info.id.as_str(), RemoveRequest { force: true, volumes: true }).await;
            removed.with_context(|| format!("remove the task {}", info.spec.name))?;
        }
        skep_agent::executor::remove_task_files(&self.config.tasks.dir).context("remove the secrets of tasks")?;
        self.config.tasks.networks.remove_all().await.context("remove the networks of the swarm")?;
        Ok(runtime.purge_unused().await?)
    }

    /// Removes the manager's copy of the cluster state.
    pub(super) async fn remove_state(&self) -> anyhow::Result<()> {
        let dir = self.state_dir();
        tokio::task::spawn_blocking(move || remove_dir(&dir)).await?
    }

    /// Removes the manager's copy of the cluster state and all archived copies.
    pub(super) async fn remove_all_states(&self) -> anyhow::Result<()> {
        let dir = self.state_dir();
        let removing = move || sibling_dirs(&dir).iter().chain([&dir]).try_for_each(|dir| remove_dir(dir));
        tokio::task::spawn_blocking(removing).await?
    }
}

fn demotion_pending() -> anyhow::Error {
    anyhow!(
        "leave the swarm: this manager was demoted, but has not become a worker within {} s; try again in a moment, or use --force to leave at \
         once",
        DEMOTION_TIME_MAX.as_secs()
    )
}

fn remove_dir(dir: &Path) -> anyhow::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).with_context(|| format!("remove {}", dir.display()))
        }
        _ => Ok(()),
    }
}
