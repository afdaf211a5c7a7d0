//! The steps that `swarm upgrade` and `node reboot` share, while they visit one machine after the other.
//!
//! Workers come first, so that a bad change meets no manager. The leader comes last, so that there is one election.

use std::time::Duration;

use anyhow::{bail, ensure};
use skep_proto::pb;

use super::login::{Login, on_machine, parse_machine, with_result};
use super::nodes::{self, KnownNode, until};
use super::swarm::{NodeMachine, ReachedSwarm};
use crate::connect::Daemon;
use crate::error::{all, message, split_results};
use crate::host::DaemonHost;
use crate::json::id_text;

/// The time in which a daemon that an interrupted run has restarted returns to the swarm.
const RETURN_TIME: Duration = Duration::from_secs(30);

/// The words of a command in its messages, such as "upgrade" and "upgraded".
#[derive(Clone, Copy)]
pub(super) struct TourVerb {
    pub present: &'static str,
    pub past: &'static str,
}

/// A command that changes the machines of a swarm in turn.
pub(super) struct MachineTour {
    pub swarm: ReachedSwarm,
    verb: TourVerb,
}

impl MachineTour {
    pub(super) async fn begin(daemon: &Daemon, verb: TourVerb) -> anyhow::Result<Self> {
        Ok(Self { swarm: ReachedSwarm::read_despite_lock(daemon).await?, verb })
    }

    /// Brings back the managers that are locked or still start.
    pub(super) async fn recover_managers(&mut self) -> anyhow::Result<()> {
        for node in self.swarm.nodes.iter().filter(|node| node.manager.is_some() && !node.is_up) {
            if let Err(error) = self.settle(&self.swarm.machine_of(node)?).await {
                let (verb, why) = (self.verb.present, message(&error));
                bail!("{verb}: the manager {} is not ready ({why}); start or remove it first", node.name);
            }
        }
        self.swarm.nodes = nodes::list(&self.swarm.daemon).await?;
        Ok(())
    }

    /// Returns the machines that these words name, or all.
    pub(super) fn machines(&self, words: &[String]) -> anyhow::Result<Vec<NodeMachine>> {
        match words {
            [] => self.swarm.nodes.iter().map(|node| self.machine_of(node)).collect(),
            words => words.iter().map(|word| self.named(word)).collect(),
        }
    }

    fn named(&self, word: &str) -> anyhow::Result<NodeMachine> {
        if word.contains("://") {
            let host = parse_machine(word)?;
            return Ok(NodeMachine { name: host.name().to_owned(), host: DaemonHost::Ssh(host), id: None });
        }
        let is_meant = |node: &&KnownNode| node.name == word || node.ip == word || id_text(&node.id) == word;
        let found: Vec<_> = self.swarm.nodes.iter().filter(is_meant).collect();
        let advice = if self.verb.present == "upgrade" { "; a file needs --binary or --package" } else { "" };
        match found.as_slice() {
            [node] => self.machine_of(node),
            [] => bail!("find the node {word:?}: see `skep node ls`{advice}"),
            _ => {
                bail!("find the node {word:?}: {} nodes have this name; give its id or its ssh:// address", found.len())
            }
        }
    }

    fn machine_of(&self, node: &KnownNode) -> anyhow::Result<NodeMachine> {
        let verb = self.verb.present;
        let (name, id) = (&node.name, id_text(&node.id));
        ensure!(
            node.is_up,
            "{verb} {name}: it is not ready; start or remove it (its id is {id}), or name the other nodes"
        );
        self.swarm.machine_of(node)
    }

    /// Checks all machines before one changes. Returns those for which `check` gives an id, in the order of the tour.
    pub(super) async fn check_all(
        &self,
        machines: Vec<NodeMachine>,
        check: impl AsyncFn(&NodeMachine) -> anyhow::Result<Option<Vec<u8>>>,
    ) -> anyhow::Result<Vec<NodeMachine>> {
        let mut results = Vec::new();
        for machine in machines {
            let id = check(&machine).await.map_err(|error| on_machine(&machine.name, &error));
            results.push(id.map(|id| id.is_some().then_some(NodeMachine { id, ..machine })));
        }
        let (checked, errors) = split_results(results);
        all(errors)?;
        let mut due: Vec<NodeMachine> = checked.into_iter().flatten().collect();
        due.sort_by_key(|machine| self.swarm.nodes.iter().position(|node| machine.id.as_ref() == Some(&node.id)));
        due.dedup_by(|one, other| one.id == other.id);
        Ok(due)
    }

    /// Logs in, unlocks the node if it is locked, and waits until it is healthy.
    pub(super) async fn settle(&self, target: &NodeMachine) -> anyhow::Result<(Login, pb::InfoReply)> {
        let (login, found) = self.swarm.enter(target).await?;
        login.require_unit(&found)?;
        if found.swarm() == pb::SwarmState::Locked {
            login.say("is locked; unlocking it with the key from the other managers")?;
            unlock(&login, self.unlock_key(&found).await?.as_deref()).await?;
        }
        until(RETURN_TIME, || nodes::require_working(&self.swarm.daemon, &login)).await?;
        let info = login.info().await?;
        Ok((login, info))
    }

    /// Returns the key that the node needs after its restart. A worker could claim to be a locked manager,
    /// so the managers must confirm the role, and the node must know the id of the key.
    pub(super) async fn unlock_key(&self, info: &pb::InfoReply) -> anyhow::Result<Option<String>> {
        let is_manager = self.swarm.nodes.iter().any(|node| node.id == info.node_id && node.manager.is_some());
        if !is_manager || info.unlock_key_id.is_empty() {
            return Ok(None);
        }
        let request = pb::UnlockKeyRequest { id: info.unlock_key_id.clone() };
        Ok(Some(self.swarm.daemon.control().get_unlock_key(request).await?.into_inner().key))
    }

    /// Waits until no manager is missing, because a restart could otherwise end the quorum.
    pub(super) async fn until_all_managers(&self, limit: Duration) -> anyhow::Result<()> {
        let are_up = || async {
            match nodes::list(&self.swarm.daemon).await?.iter().find(|node| node.manager.is_some() && !node.is_up) {
                Some(node) => {
                    bail!("{}: the manager {} is not ready; start or remove it first", self.verb.present, node.name)
                }
                None => Ok(()),
            }
        };
        until(limit, are_up).await
    }
}

/// Visits the machines in turn, and stops at the first error. `visit` counts a machine as soon as it has changed.
/// Returns that count.
pub(super) async fn in_turn(
    verb: TourVerb,
    due: &[NodeMachine],
    mut visit: impl AsyncFnMut(&NodeMachine, &mut usize) -> anyhow::Result<()>,
) -> anyhow::Result<usize> {
    let mut changed = 0;
    for machine in due {
        visit(machine, &mut changed).await.map_err(|error| {
            let result = format!("{} {changed} of {} nodes; the same command continues", verb.past, due.len());
            with_result(&on_machine(&machine.name, &error), &result)
        })?;
    }
    Ok(changed)
}

/// Unlocks the daemon if it waits for the key, and returns its state.
pub(super) async fn unlock(login: &Login, key: Option<&str>) -> anyhow::Result<pb::InfoReply> {
    let info = login.info().await?;
    let Some(key) = key.filter(|_| info.swarm() == pb::SwarmState::Locked) else { return Ok(info) };
    login.daemon().await?.local().swarm_unlock(pb::SwarmUnlockRequest { key: key.to_owned() }).await?;
    login.info().await
}
