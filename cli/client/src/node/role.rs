//! The commands `node promote` and `node demote`. They wait until the node has its new role.

use clap::Args;
use skep_proto::pb;
use skep_proto::reason::Reason;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::inspect::get;
use crate::connect::{Daemon, TRIES_MAX, resolve_self};
use crate::error::{all, split_results, timed_out};
use crate::format::units::go_duration;
use crate::info::TWO_MANAGERS;
use crate::json::meta_id;
use crate::json::node::role_word;
use crate::list::collect;
use crate::output::{print, print_to_stderr};
use crate::wait::{PollPauses, WaitFlags, retry_after_delay};

/// Flags of `node promote` and `node demote`.
#[derive(Args, Clone, Debug)]
pub(crate) struct RoleFlags {
    #[command(flatten)]
    wait: WaitFlags,
    /// Names or ids of nodes
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
}

/// Gives each node the requested role.
///
/// # Errors
/// If a change is rejected, or if a node does not have its new role in time.
pub(super) async fn run(daemon: &Daemon, flags: &RoleFlags, role: pb::NodeRole) -> anyhow::Result<()> {
    let deadline = flags.wait.deadline();
    let (mut daemon, mut results) = (daemon.clone(), Vec::new());
    for word in &flags.nodes {
        results.push(change_and_wait(&daemon, word, role, (&flags.wait, deadline)).await);
        // A context chooses again, and so learns the new role. Its manager may also have become a worker.
        if daemon.docker().has_managers() {
            daemon = Daemon::beside(daemon.docker()).await.unwrap_or(daemon);
        }
    }
    all(split_results(results).1)?;
    warn_about_two_managers(&daemon).await
}

/// Warns if the swarm has exactly two managers after a role change. The change has already
/// succeeded, so a failure to list the nodes is ignored.
///
/// # Errors
/// If the warning cannot be written.
pub(crate) async fn warn_about_two_managers(daemon: &Daemon) -> anyhow::Result<()> {
    let Ok(nodes) = daemon.control().list_nodes(pb::ListNodesRequest { refs: Vec::new() }).await else {
        return Ok(());
    };
    let nodes = collect(nodes.into_inner()).await.unwrap_or_default();
    if managers(&nodes) == 2 {
        print_to_stderr(&format!("WARNING: {TWO_MANAGERS}; use one manager or three managers"))
    } else {
        Ok(())
    }
}

/// Returns the number of nodes whose desired role is manager.
fn managers(nodes: &[pb::NodeEntry]) -> usize {
    let specs = nodes.iter().filter_map(|entry| entry.node.as_ref()?.spec.as_ref());
    specs.filter(|spec| spec.role() == pb::NodeRole::Manager).count()
}

async fn change_and_wait(
    daemon: &Daemon,
    word: &str,
    role: pb::NodeRole,
    wait: (&WaitFlags, Instant),
) -> anyhow::Result<()> {
    let word = &resolve_self(daemon, word).await?;
    let (id, was) = change(daemon, word, role).await?;
    if was == role {
        return print(&format!("Node {word} is already a {}.\n", role_word(role.into())));
    }
    if !wait.0.detach {
        wait_for_role(daemon, &id, word, role, wait).await?;
    }
    match role {
        pb::NodeRole::Manager => print(&format!("Node {word} promoted to a manager in the swarm.\n")),
        _ => print(&format!("Manager {word} demoted in the swarm.\n")),
    }
}

/// Changes the desired role. Returns the node's id and its previous desired role.
///
/// Each retry fetches the node again, because the previous attempt may have succeeded without a
/// reply. A reply is lost if the leader steps down or stops during the change, for example when the
/// leader demotes itself.
async fn change(daemon: &Daemon, word: &str, role: pb::NodeRole) -> anyhow::Result<(String, pb::NodeRole)> {
    let (mut tries, mut lost, mut before, mut asked) = (1, 0, None, None);
    loop {
        let node = match (get(daemon, word).await, asked.take()) {
            (Ok(entry), _) => entry.node.unwrap_or_default(),
            // Treat this error as a success. The previous attempt demoted the connected daemon, but
            // the reply was lost. The daemon is now a worker, so it refuses the retry.
            (Err(error), Some(asked)) if role == pb::NodeRole::Worker && is_not_a_manager_error(&error) => {
                return Ok(asked);
            }
            (Err(error), _) => return Err(error),
        };
        let id = meta_id(node.meta.as_ref());
        let spec = node.spec.unwrap_or_default();
        let was = *before.get_or_insert(spec.role());
        asked = Some((id.clone(), was));
        if spec.role() == role {
            return Ok((id, was));
        }
        let spec = pb::NodeSpec { role: role.into(), ..spec };
        let version = node.meta.map_or(0, |meta| meta.version);
        let request = pb::UpdateNodeRequest { r#ref: id.clone(), version, spec: Some(spec) };
        match daemon.control().update_node(request).await {
            Ok(_) => return Ok((id, was)),
            Err(status) if status.code() == Code::Aborted && tries < TRIES_MAX => tries += 1,
            Err(status) if status.code() == Code::Unavailable => retry_after_delay(&mut lost, status).await?,
            Err(status) => return Err(status.into()),
        }
    }
}

/// Waits until the node has its new role. A new manager must be reachable. A new worker must no
/// longer be a Raft voter.
///
/// # Errors
/// If the wait exceeds `--timeout`, or if the managers stop answering.
pub(super) async fn wait_for_role(
    daemon: &Daemon,
    id: &str,
    word: &str,
    role: pb::NodeRole,
    (flags, deadline): (&WaitFlags, Instant),
) -> anyhow::Result<()> {
    let mut tries = 0;
    let mut pauses = PollPauses::default();
    loop {
        match daemon.control().get_node(pb::RefRequest { r#ref: id.to_owned() }).await {
            Ok(entry) if is_settled(entry.get_ref(), role) => return Ok(()),
            Ok(_) => tries = 0,
            // A manager that has demoted itself refuses the call. So this error shows that the
            // demotion is complete.
            Err(status) if role == pb::NodeRole::Worker && is_not_a_manager(&status) => return Ok(()),
            Err(status) => retry_after_delay(&mut tries, status).await?,
        }
        if Instant::now() >= deadline {
            let waited = go_duration(flags.timeout.unwrap_or_default());
            return Err(timed_out(format!(
                "failed to make node {word} a {} within {waited}: skep continues in the background if the node's daemon runs and the \
                 other managers have a majority without it; see `skep node ls`",
                role_word(role.into())
            )));
        }
        pauses.next().await;
    }
}

fn is_settled(entry: &pb::NodeEntry, role: pb::NodeRole) -> bool {
    let node = entry.node.clone().unwrap_or_default();
    match role {
        pb::NodeRole::Manager => node.manager.is_some() && entry.reachable,
        _ => node.manager.is_none() && node.role() == pb::NodeRole::Worker,
    }
}

fn is_not_a_manager_error(error: &anyhow::Error) -> bool {
    error.downcast_ref::<Status>().is_some_and(is_not_a_manager)
}

/// Returns whether the request failed because the daemon is not a manager. A demoted daemon that
/// still acts as a manager forwards the request, and the leader then returns this error.
fn is_not_a_manager(status: &Status) -> bool {
    Reason::of(status) == Some(Reason::NotAManager)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn managers_are_counted_by_their_desired_role() {
        let entry = |role: pb::NodeRole| {
            let spec = Some(pb::NodeSpec { role: role.into(), ..Default::default() });
            pb::NodeEntry { node: Some(pb::Node { spec, ..Default::default() }), ..Default::default() }
        };
        let [manager, worker] = [pb::NodeRole::Manager, pb::NodeRole::Worker].map(entry);
        assert_eq!(managers(&[manager.clone(), worker, manager]), 2);
    }

    #[test]
    fn role_change_is_complete_when_the_node_has_the_new_role() {
        let entry = |role: pb::NodeRole, votes: bool, reachable| pb::NodeEntry {
            node: Some(pb::Node {
                role: role.into(),
                manager: votes.then(pb::ManagerStatus::default),
                ..Default::default()
            }),
            reachable,
            ..Default::default()
        };
        use pb::NodeRole::{Manager, Worker};
        let cases = [
            (entry(Manager, true, true), Manager, true),
            (entry(Manager, true, false), Manager, false),
            (entry(Manager, false, false), Manager, false),
            (entry(Worker, false, false), Worker, true),
            (entry(Manager, false, false), Worker, false),
            (entry(Worker, true, true), Worker, false),
        ];
        for (entry, role, settled) in cases {
            assert_eq!(is_settled(&entry, role), settled, "{entry:?} {role:?}");
        }
    }
}
