//! Implements `skep swarm leave`: leaves the swarm, and removes the files of the swarm from this
//! machine.

use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use skep_agent::executor::data_of_services;
use skep_manager::group::{Group, quorum};
use skep_manager::run::Manager;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::join::{gets_session, withdraw_unfinished_join};
use super::machine::Machine;
use super::manager::stop_manager;
use super::state::{Active, MembershipState, NOT_IN_A_SWARM, SharedState};
use crate::backups::{HeldStandbys, Holder};
use crate::gate::Gate;

/// Time limit for a demoted manager to become a worker. The node needs a new certificate, and the
/// managers may have to elect a leader before they can issue it.
const DEMOTION_TIME_MAX: Duration = Duration::from_secs(15);

/// Time limit for the agent of a leaving manager to connect to another manager and report that the
/// node is leaving. Without this report, the other managers notice only through missed heartbeats
/// that the node is gone.
const SESSION_TIME_MAX: Duration = Duration::from_secs(3);

/// Polling interval while waiting for the manager to become a worker.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Time limit for the other managers to remove this manager from the voters. They need an election
/// and a few writes. The limit is short, because the user waits for the result.
const VOTE_TIME_MAX: Duration = Duration::from_secs(10);

/// Interval between checks for a lost quorum. This manager needs a moment to notice that the other
/// managers are gone.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Warning for the user if this manager has left, but is still a Raft voter.
const QUORUM_LOST_WARNING: &str = "the remaining managers have no quorum without this one, so nothing can be \
                                   changed in the swarm; its tasks continue to run; start the managers that \
                                   are down again and remove this node there (skep node rm --force), or run \
                                   `skep swarm init --force-new-cluster` on one of the remaining managers";

/// Maximum number of volumes and paths that a message names. It counts the others.
const DATA_NAMED_MAX: usize = 10;

/// Whether a manager that has left is still a Raft voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum VoterStatus {
    /// This manager was the only voter.
    OnlyVoter,
    /// The other managers have removed this manager from the voters.
    Removed,
    /// This manager has left permanently, but still counts as a voter.
    Kept,
}

/// Leaves the swarm and removes all swarm data from this machine. Returns warnings if the
/// remaining managers have no quorum, and if services lose access to their data.
///
/// # Errors
/// If the machine is not part of a swarm, or if something cannot be removed. Without `force`, also
/// if it is a manager or has the data of a service.
pub(super) async fn leave(machine: &Machine, shared: &SharedState, force: bool) -> anyhow::Result<Vec<String>> {
    let mut warnings = Vec::new();
    let must_leave = !force && wait_for_demotion(shared).await;
    // The swarm keeps the original of a copy's data.
    let is_copy = shared.state.lock().await.active().is_some_and(|it| it.agent.view().borrow().copy_notice.is_some());
    let data = held_data(machine).await.filter(|_| !is_copy);
    let _no_join = shared.cancel_manager_join().await;
    let mut state = shared.state.lock().await;
    match std::mem::replace(&mut *state, MembershipState::Inactive) {
        MembershipState::Inactive => bail!("leave the swarm: this node is not part of a swarm"),
        MembershipState::Active(mut active) => {
            let refusal = match &active.manager {
                _ if force => None,
                Some(_) if must_leave => Some(demotion_pending()),
                Some(manager) => Some(leave_refusal(&manager.group())),
                None => data
                    .as_ref()
                    .map(|data| data_refusal(data, &machine.config.hostname))
                    .or_else(|| holder_refusal(machine, &active)),
            };
            if let Some(refusal) = refusal {
                active.cancel_join = CancellationToken::new();
                *state = MembershipState::Active(active);
                return Err(refusal);
            }
            match leave_swarm(&shared.gate, *active).await {
                Ok(vote) => warnings.extend((vote == VoterStatus::Kept).then(|| QUORUM_LOST_WARNING.to_owned())),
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
        MembershipState::Failed(_) => drop(withdraw_unfinished_join(&machine.files.pending_join).await),
        MembershipState::Locked(_) => {}
    }
    shared.update_gate(&state);
    machine.remove_all().await?;
    let dir = machine.config.containers.volumes().standby_dir();
    let kept = spawn_blocking(move || HeldStandbys::remove_current(&dir)).await?;
    warnings.extend(
        kept.iter().map(|path| format!("{} stays, because it may be the newest copy of a volume", path.display())),
    );
    warnings.extend(data.map(|data| format!("the swarm has lost access to {data}; the files stay on this machine")));
    Ok(warnings)
}

/// Names the data of services on this machine's own disks. Returns `None` if there is none.
async fn held_data(machine: &Machine) -> Option<String> {
    let containers = machine.config.containers.clone();
    let mut names = spawn_blocking(move || data_of_services(&containers)).await.ok()?;
    if names.len() > DATA_NAMED_MAX {
        let others = names.split_off(DATA_NAMED_MAX);
        names.push(format!("and {} more", others.len()));
    }
    (!names.is_empty()).then(|| names.join(", "))
}

fn data_refusal(data: &str, hostname: &str) -> anyhow::Error {
    anyhow!(
        "leave the swarm: this node has {data}; move the volumes first with `skep node update --availability drain \
         --move-volumes {hostname}` on a manager, or use --force to leave anyway, which keeps the files on this machine"
    )
}

fn holder_refusal(machine: &Machine, active: &Active) -> Option<anyhow::Error> {
    Holder::has_volumes(&machine.config.data_dir, active.identity.cluster.to_string()).then(|| {
        anyhow!(
            "leave the swarm: this node keeps the snapshots of other nodes; drain it and wait until it has passed them \
             on, or use --force, after which the swarm cannot restore them"
        )
    })
}

/// If this manager was demoted, waits until it has become a worker and returns true. The wait
/// is needed because `node demote` can return a moment before the manager knows that it was
/// demoted.
async fn wait_for_demotion(shared: &SharedState) -> bool {
    let asking = shared.state.lock().await.manager().map(Manager::must_leave);
    let must_leave = match asking {
        Some(asking) => asking.await,
        None => false,
    };
    let deadline = Instant::now() + DEMOTION_TIME_MAX;
    while must_leave && Instant::now() < deadline && shared.state.lock().await.manager().is_some() {
        sleep(CHECK_INTERVAL).await;
    }
    must_leave
}

/// Leaves the swarm in three steps. First, the other managers remove this manager from the
/// voters, so that they keep their quorum when it stops. Second, the agent tells the leader
/// that the node is leaving. Third, the manager stops.
async fn leave_swarm(gate: &Gate, active: Active) -> anyhow::Result<VoterStatus> {
    gate.close_without_manager(NOT_IN_A_SWARM);
    // The vote of a copy is that of the original.
    let is_copy = active.agent.view().borrow().copy_notice.is_some();
    let vote = match &active.manager {
        Some(manager) if !is_copy => remove_vote(manager).await,
        _ => VoterStatus::Removed,
    };
    if active.manager.is_some() && vote == VoterStatus::Removed {
        // If this manager was the leader, it has just stepped down and closed the agent's
        // session. The agent must connect to the new leader to report that the node is leaving.
        gets_session(active.agent.view(), SESSION_TIME_MAX).await;
    }
    let left = active.agent.leave().await;
    stop_manager(active.manager).await;
    left.context("remove the tasks of this node")?;
    Ok(vote)
}

/// Asks the other managers to remove this manager from the Raft voters.
async fn remove_vote(manager: &Manager) -> VoterStatus {
    if manager.group().voters().count() < 2 {
        return VoterStatus::OnlyVoter;
    }
    let quorum_is_lost = async {
        while !manager.quorum_status().is_some_and(|status| status.is_lost()) {
            sleep(QUORUM_CHECK_INTERVAL).await;
        }
    };
    let left = tokio::select! {
        biased;
        () = quorum_is_lost => return VoterStatus::Kept,
        left = timeout(VOTE_TIME_MAX, manager.leave(true)) => left,
    };
    let why = match left {
        Ok(Ok(())) => return VoterStatus::Removed,
        Ok(Err(error)) => skep_proto::chain::chain(&error).to_string(),
        Err(_) => format!("no manager has answered within {} s", VOTE_TIME_MAX.as_secs()),
    };
    tracing::warn!(why, "the other managers could not remove this manager's vote");
    VoterStatus::Kept
}

/// Returns the error message for a manager that tries to leave without `--force`.
fn leave_refusal(group: &Group) -> anyhow::Error {
    let remaining = group.voters().count().saturating_sub(1);
    match remaining {
        0 => anyhow!(
            "leave the swarm: this node is its last manager, and leaving erases all current state of the swarm; use --force to \
             do so"
        ),
        remaining => anyhow!(
            "leave the swarm: this node is a manager, and without it {remaining} of them remain, of which {} must be reachable; \
             demote it first with `skep node demote`, or use --force to leave at once",
            quorum(remaining)
        ),
    }
}

fn demotion_pending() -> anyhow::Error {
    anyhow!(
        "leave the swarm: this manager was demoted, but has not become a worker within {} s; try again in a moment, or use --force to leave at \
         once",
        DEMOTION_TIME_MAX.as_secs()
    )
}

#[cfg(test)]
mod tests {
    use skep_manager::group::MemberView;

    use super::*;

    #[test]
    fn swarm_leave_error_shows_how_many_managers_would_remain() {
        let group = |count| {
            let member = |id| MemberView { id, is_voter: true, matched: 0, is_reachable: true, newest_level: None };
            Group { members: (1..=count).map(member).collect(), ..Group::default() }
        };
        assert!(leave_refusal(&group(1)).to_string().contains("last manager"));
        let three = leave_refusal(&group(3)).to_string();
        assert!(three.contains("2 of them remain, of which 2 must be reachable"), "{three}");
    }
}
