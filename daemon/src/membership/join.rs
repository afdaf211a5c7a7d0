//! Joins a swarm, and waits until the swarm has accepted this node. So the node is ready for use as
//! soon as `swarm init` or `swarm join` succeeds.

use std::time::Duration;

use anyhow::{anyhow, bail};
use skep_agent::AgentView;
use skep_agent::identity::client::{IssuedIdentity, JoinOptions, is_token_for};
use skep_agent::identity::{self, Identity, IdentityError};
use skep_manager::run::Manager;
use skep_proto::model::{NodeId, NodeRole, NodeState};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::machine::Machine;
use super::manager::{self, advertised_for};
use super::pending_join::JoinStore;
use super::state::{Active, MembershipState, SharedState};
use crate::address::NodeAddresses;
use crate::data_dir::{SWARM_FORMAT, SwarmFile};

/// Time limit for the managers to open a session with this node. They need only a few milliseconds,
/// but the machine can be busy.
const SESSION_TIME_MAX: Duration = Duration::from_secs(10);

/// Interval for polling the node's own state.
const CHECK_INTERVAL: Duration = Duration::from_millis(2);

/// Timeout for asking the managers to undo a failed join. It is short, because the user waits for
/// the result. If the request fails, the managers remove the new node later.
const WITHDRAWAL_TIME_MAX: Duration = Duration::from_secs(5);

/// Joins a swarm. Asks the managers to undo a failed join, if the join request may have reached a
/// manager.
pub(super) async fn join_or_withdraw(
    machine: &Machine,
    addresses: &NodeAddresses,
    options: &JoinOptions,
) -> anyhow::Result<Box<Active>> {
    let joined = join_swarm(machine, addresses, options).await;
    if let Err(error) = &joined
        && error.downcast_ref::<IdentityError>().is_none_or(|error| !error.is_before_request())
    {
        withdraw(options).await;
    }
    joined
}

/// Joins a swarm and starts the node. First records the join on disk, so that the daemon can
/// finish it after a crash.
async fn join_swarm(
    machine: &Machine,
    addresses: &NodeAddresses,
    options: &JoinOptions,
) -> anyhow::Result<Box<Active>> {
    let files = &machine.files;
    files.pending_join.write(addresses, options)?;
    let IssuedIdentity { identity, lock } = identity::client::join(options).await?;
    files.vault.apply_lock(&lock)?;
    identity::disk::store(&files.vault, &identity)?;
    let manager = identity.role == NodeRole::Manager;
    let swarm = SwarmFile {
        format: SWARM_FORMAT,
        manager,
        listen: addresses.listen.to_string(),
        advertise: if manager { advertised_for(addresses, &options.address)? } else { addresses.advertise.clone() },
        managers: vec![options.address.clone()],
        data_path: addresses.data_path,
        election_ms: None,
    };
    files.write_swarm(&swarm)?;
    files.pending_join.forget()?;
    let manager = match manager {
        true => Some(Manager::join(manager::config(files, &swarm, &identity)?, &Default::default()).await?),
        false => None,
    };
    machine.activate(swarm, identity, manager, None).await
}

/// Finishes a join that was interrupted because the daemon ended. If the managers refuse the
/// join permanently, removes everything that the join has created.
pub(super) async fn finish_interrupted_join(machine: &Machine) -> anyhow::Result<MembershipState> {
    let Some((addresses, options)) = machine.files.pending_join.read()? else { return Ok(MembershipState::Inactive) };
    let options = JoinOptions { description: machine.description().await?, ..options };
    tracing::info!(manager = options.address, "this node finishes an interrupted join");
    machine.remove_identity().await?;
    match join_swarm(machine, &addresses, &options).await {
        Ok(active) => {
            tracing::info!(node.id = %active.identity.node, "the interrupted join is finished");
            Ok(MembershipState::Active(active))
        }
        Err(error) if is_settled(&error) => {
            tracing::error!(error = %format!("{error:#}"), "the interrupted join has failed; this node is not part of a swarm");
            machine.remove_all().await?;
            Ok(MembershipState::Inactive)
        }
        Err(error) => Err(error.context(
            "finish the interrupted join; this node continues to try, and another `skep swarm join` replaces it",
        )),
    }
}

fn is_settled(error: &anyhow::Error) -> bool {
    error.downcast_ref::<IdentityError>().is_some_and(IdentityError::is_final)
}

/// Cancels an unfinished join, so that the user can start a new join.
pub(super) async fn cancel_unfinished_join(machine: &Machine, state: &mut MembershipState) -> anyhow::Result<()> {
    if matches!(state, MembershipState::Failed(_)) && withdraw_unfinished_join(&machine.files.pending_join).await {
        machine.remove_all().await?;
        *state = MembershipState::Inactive;
    }
    Ok(())
}

/// Asks the managers to undo an unfinished join. Returns whether such a join existed.
pub(super) async fn withdraw_unfinished_join(store: &JoinStore) -> bool {
    let Some((_, options)) = store.read().ok().flatten() else { return false };
    withdraw(&options).await;
    true
}

async fn withdraw(options: &JoinOptions) {
    let why = match timeout(WITHDRAWAL_TIME_MAX, identity::client::withdraw(options)).await {
        Ok(Ok(())) => return,
        Ok(Err(error)) => skep_proto::chain::chain(&error).to_string(),
        Err(_) => format!("no manager has answered within {} s", WITHDRAWAL_TIME_MAX.as_secs()),
    };
    tracing::warn!(
        why,
        "the join could not be withdrawn; if it has created a node, the managers remove that after an hour"
    );
}

/// Returns whether the agent has a session with a manager within the time `limit`.
pub(super) async fn gets_session(mut view: watch::Receiver<AgentView>, limit: Duration) -> bool {
    timeout(limit, view.wait_for(|view| view.manager.is_some())).await.is_ok_and(|met| met.is_ok())
}

/// Waits for the first session with a manager.
///
/// # Errors
/// If no manager has opened a session in time. The agent continues to try.
pub(super) async fn wait_for_session(view: watch::Receiver<AgentView>) -> anyhow::Result<()> {
    if !gets_session(view, SESSION_TIME_MAX).await {
        bail!(
            "join the swarm: this node has its certificate, but no manager has opened a session with it within {} s; it continues \
             to try, and `skep info` shows its state",
            SESSION_TIME_MAX.as_secs()
        );
    }
    Ok(())
}

/// Gives the agent a new manager address, so that a node that has lost all known managers can
/// reconnect without leaving the swarm. Returns `None` if the node is still connected to a
/// manager, or if the token belongs to another swarm.
pub(super) async fn reconnect(shared: &SharedState, options: &JoinOptions) -> Option<anyhow::Result<Identity>> {
    let (identity, view) = {
        let state = shared.state.lock().await;
        let active = state.active()?;
        let view = active.agent.view();
        if view.borrow().manager.is_some() || !is_token_for(options.digest, &active.identity) {
            return None;
        }
        active.agent.add_manager(options.address.clone()).await;
        (active.identity.clone(), view)
    };
    Some(match gets_session(view, SESSION_TIME_MAX).await {
        true => Ok(identity),
        false => Err(anyhow!(
            "find the swarm again: no manager has opened a session with this node within {} s; its tasks continue to run, and it \
             continues to try, also at {}",
            SESSION_TIME_MAX.as_secs(),
            options.address
        )),
    })
}

/// Waits until the scheduler can place tasks on this manager's own node. A timeout only causes
/// a warning, because the swarm already exists.
pub(super) async fn wait_until_ready(shared: &SharedState, node: NodeId) {
    let ready = async {
        while !is_ready(&*shared.state.lock().await, node) {
            sleep(CHECK_INTERVAL).await;
        }
    };
    if timeout(SESSION_TIME_MAX, ready).await.is_err() {
        tracing::warn!("the swarm exists, but its first node is not ready yet");
    }
}

fn is_ready(state: &MembershipState, node: NodeId) -> bool {
    let Some(manager) = state.manager() else { return true };
    let seen = manager.store().read();
    seen.node(node).is_some_and(|node| node.status.state == NodeState::Ready)
}
