//! Recovery after a quorum loss. One manager forces a new cluster and becomes its only manager. The
//! other managers rejoin that cluster later (`role.rs`). On all of these nodes, the agent and its
//! containers keep running.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use skep_manager::forward::quorum::LEFT_BEHIND;
use skep_manager::group::{Group, quorum};
use skep_manager::run::Manager;
use skep_proto::model::{Node, NodeId, NodeRole};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::autolock;
use super::files::SwarmFiles;
use super::manager::{self, advertised_for};
use super::state::{Active, MembershipState, SharedState};
use crate::address::{self, NodeAddresses, candidates};
use crate::data_dir::SwarmFile;

/// Delay before the daemon checks whether the swarm has a leader. A manager needs a few election
/// timeouts to notice that the leader has failed.
const LEADER_LOSS_TIME: Duration = Duration::from_secs(5);

/// Time limit for the reachable managers to elect a leader. After this time, the quorum counts as
/// lost.
const ELECTION_TIME_MAX: Duration = Duration::from_secs(10);

/// Lower bounds for [`LEADER_LOSS_TIME`] and [`ELECTION_TIME_MAX`], measured in election timeouts.
/// They matter only if the election timeout is long. Both are greater than two, because a leader
/// can need two election timeouts to notice that it has lost its followers.
const LEADER_LOSS_TIMEOUTS: u32 = 3;
const ELECTION_TIMEOUTS_MAX: u32 = 6;

/// Interval between checks for a quorum.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Error message for cluster calls while the manager restarts.
const RECOVERING: &str = "this manager is becoming the only one of its swarm; try again in a moment";

/// Result of an operation that made this machine the only manager of a swarm.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SoleManager {
    /// Address at which the other nodes reach this manager.
    pub advertise: String,
    /// Hostnames of the managers that are no longer part of the swarm.
    pub lost_managers: Vec<String>,
}

/// Makes this manager the only manager of its swarm. If the manager does not start again, stops the
/// node and calls `retry_start`. `listen` and `advertise` are new addresses; an empty one means no change.
///
/// # Errors
/// If this node is not a manager, if the managers still have a quorum, or if the state on disk
/// cannot be read or written. The swarm is then the same as before.
pub(super) async fn force_new_cluster(
    files: &SwarmFiles,
    shared: &Arc<SharedState>,
    listen: &str,
    advertise: &str,
    retry_start: impl FnOnce(),
) -> anyhow::Result<SoleManager> {
    wait_for_quorum_loss(files, shared).await?;
    let _no_join = shared.cancel_manager_join().await;
    let mut state = shared.state.lock().await;
    let MembershipState::Active(active) = &mut *state else {
        bail!("force a new cluster: this node has just left its swarm")
    };
    active.cancel_join = CancellationToken::new();
    let swarm = settings_after_move(&active.swarm, listen, advertise)?;
    let config = manager::config(files, &swarm, &active.identity)?;
    if let Some(manager) = &active.manager
        && manager.has_trust_mismatch().await
    {
        // Refuse, because the swarm still works. The only problem is that this manager trusts
        // an outdated root certificate. Forcing a new cluster would create a second,
        // conflicting copy of the swarm.
        bail!("force a new cluster: {LEFT_BEHIND}");
    }
    active.autolock_task = None;
    shared.gate.close(RECOVERING);
    let was_running = active.manager.is_some();
    match active.manager.take() {
        Some(manager) => manager.shutdown().await,
        None => {
            Manager::restore_archived_state(&config).await.context("force a new cluster: restore the archived state")?
        }
    }
    let made = Manager::force_new_cluster(&config).await.context("force a new cluster; nothing was changed");
    if let (Err(error), false) = (&made, was_running) {
        tracing::error!(error = %format!("{error:#}"), "the archived state could not be used");
        Manager::archive_state(&config).await?;
        shared.update_gate(&state);
        return made.map(|()| SoleManager::default());
    }
    if made.is_ok() {
        active.swarm = swarm;
        files.store_swarm_file(&active.swarm);
    }
    // Always restart the manager. After a success, it starts as the only manager. After a
    // failure, it starts with its old state.
    let opened = manager::open(files, &active.swarm, &active.identity).await;
    let advertise = active.swarm.advertise.clone();
    let mut lost_managers = Vec::new();
    match opened {
        Ok(manager) => {
            lost_managers = other_managers(&manager, active.identity.node);
            active.manager = Some(manager);
        }
        Err(error) => fail_and_retry(&mut state, &error, retry_start).await,
    }
    shared.update_gate(&state);
    autolock::start_task(files, shared, &mut state);
    made?;
    tracing::warn!(?lost_managers, "this manager is now the only one of its swarm");
    Ok(SoleManager { advertise, lost_managers })
}

/// Stops the agent, and retries starting the node in the background. These are the same retries
/// as after a failure during daemon startup.
async fn fail_and_retry(state: &mut MembershipState, error: &anyhow::Error, retry_start: impl FnOnce()) {
    let failed = MembershipState::Failed(format!("failed to start in its swarm: {error:#}"));
    if let MembershipState::Active(active) = std::mem::replace(state, failed)
        && let Err(error) = active.agent.shutdown(false).await
    {
        tracing::error!(error = %skep_proto::chain::chain(&error), "the agent did not stop cleanly");
    }
    retry_start();
}

/// Waits until it is certain that the managers have lost their quorum.
async fn wait_for_quorum_loss(files: &SwarmFiles, shared: &SharedState) -> anyhow::Result<()> {
    let begun = Instant::now();
    loop {
        let check = match &*shared.state.lock().await {
            MembershipState::Active(active) => match &active.manager {
                Some(manager) => {
                    let election = manager.summary().map_or(Duration::ZERO, |summary| summary.raft.election);
                    check_quorum(&manager.group(), election, begun.elapsed())
                }
                None => check_archived(files, active, begun.elapsed())?,
            },
            MembershipState::Locked(locked) => bail!("force a new cluster: {}", locked.refusal()),
            MembershipState::Failed(why) => {
                bail!("force a new cluster: this node has not started in its swarm ({why})")
            }
            MembershipState::Inactive => bail!(
                "force a new cluster: this node is not part of a swarm; create a new one with `skep swarm init`, or restore a backup \
                 with `skep restore`"
            ),
        };
        match check {
            QuorumCheck::Lost => return Ok(()),
            QuorumCheck::Available(why) => return Err(why),
            QuorumCheck::Unclear => sleep(CHECK_INTERVAL).await,
        }
    }
}

/// Like [`check_quorum`], but for a manager that has archived its Raft state and has not
/// rejoined yet. A manager archives its state when it is removed, or when another manager
/// forces a new cluster.
///
/// # Errors
/// If the node has no archived state.
fn check_archived(files: &SwarmFiles, active: &Active, since: Duration) -> anyhow::Result<QuorumCheck> {
    let config = manager::config(files, &active.swarm, &active.identity)?;
    if active.identity.role != NodeRole::Manager || !Manager::has_archived_state(&config) {
        bail!(
            "force a new cluster: this node is a worker and has no copy of the swarm's state; run this on a manager, or restore a \
             backup with `skep restore`"
        );
    }
    let election = Duration::from_millis(active.swarm.election_ms.unwrap_or(0));
    let serves = active.agent.view().borrow().manager.clone();
    Ok(match serves {
        Some(manager) => QuorumCheck::Available(anyhow!(
            "force a new cluster: the swarm has a leader, and the manager at {manager} is connected to it; this \
             node joins the managers again by itself"
        )),
        None if since < time_to_detect_leader_loss(election) => QuorumCheck::Unclear,
        None => QuorumCheck::Lost,
    })
}

/// Result of a check for a quorum.
enum QuorumCheck {
    /// The quorum is lost, because too many managers do not answer.
    Lost,
    /// The managers have a quorum, so `--force-new-cluster` is refused. Contains the error message
    /// for the user.
    Available(anyhow::Error),
    /// The result is not certain yet.
    Unclear,
}

/// Returns how long a swarm with this election timeout needs to notice the loss of its leader.
fn time_to_detect_leader_loss(election: Duration) -> Duration {
    LEADER_LOSS_TIME.max(election.saturating_mul(LEADER_LOSS_TIMEOUTS))
}

fn check_quorum(group: &Group, election: Duration, since: Duration) -> QuorumCheck {
    let (voters, reachable) = (group.voters().count(), group.voters().filter(|voter| voter.is_reachable).count());
    let is_led = group.leadership.leader.is_some();
    if is_led && voters < 2 {
        return QuorumCheck::Available(anyhow!(
            "force a new cluster: this node is the only manager of its swarm already; use `skep daemon --advertise-addr` to change its address"
        ));
    }
    if is_led && since >= time_to_detect_leader_loss(election) {
        return QuorumCheck::Available(anyhow!(
            "force a new cluster: the swarm has a leader, and enough of its {voters} managers answer; demote and remove the \
             lost ones with `skep node demote` and `skep node rm`"
        ));
    }
    let may_elect = reachable >= quorum(voters) && since < ELECTION_TIME_MAX.max(election * ELECTION_TIMEOUTS_MAX);
    if is_led || may_elect { QuorumCheck::Unclear } else { QuorumCheck::Lost }
}

/// Returns the hostnames of the managers, sorted.
pub(super) fn hostnames<'a>(managers: impl Iterator<Item = &'a Arc<Node>>) -> Vec<String> {
    let mut hostnames: Vec<String> = managers.map(|node| node.description.hostname.clone()).collect();
    hostnames.sort_unstable();
    hostnames
}

/// Returns the names of the other nodes whose desired role is manager.
fn other_managers(manager: &Manager, own: NodeId) -> Vec<String> {
    let state = manager.store().read();
    hostnames(state.nodes().filter(|node| node.id != own && node.spec.role == NodeRole::Manager))
}

/// Returns the `swarm.json` settings for this manager, with the address change applied.
fn settings_after_move(swarm: &SwarmFile, new_listen: &str, new_advertise: &str) -> anyhow::Result<SwarmFile> {
    let listen: SocketAddr = match new_listen {
        "" => address::listen(&swarm.listen)?,
        asked => address::listen(asked)?,
    };
    let advertise = match new_advertise {
        "" if new_listen.is_empty() && swarm.manager => swarm.advertise.clone(),
        // After a manager has archived its state, `swarm.json` describes it as a worker. A
        // worker's stored address has no port.
        "" if new_listen.is_empty() => {
            let manager = swarm.managers.first().cloned().unwrap_or_default();
            advertised_for(
                &NodeAddresses { listen, advertise: address::host(&swarm.advertise), data_path: swarm.data_path },
                &manager,
            )?
        }
        asked => address::advertise(asked, listen, &candidates()?)?.to_string(),
    };
    let (listen, managers) = (listen.to_string(), vec![advertise.clone()]);
    Ok(SwarmFile { manager: true, listen, managers, advertise, ..swarm.clone() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longer_election_timeout_delays_leader_loss_detection() {
        let waits = [0, 1, 4, 20].map(|seconds| time_to_detect_leader_loss(Duration::from_secs(seconds)).as_secs());
        assert_eq!(waits, [5, 5, 12, 60]);
    }
}
