//! The command `swarm upgrade`, which replaces Skep on one node after the other.
//!
//! Workers come first, so that a bad binary meets no manager. The leader comes last, so that there is
//! one election.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::Args;
use skep_proto::pb;

use super::files::{ProgramFile, ProgramFlags, ProgramKind, choose};
use super::login::{Login, on_machine, parse_machine, with_result};
use super::nodes::{self, KnownNode, SSH_LABEL, until};
use crate::connect::Daemon;
use crate::error::{all, split_results};
use crate::format::units::parse_duration;
use crate::host::DaemonHost;
use crate::json::{id_text, meta_id};
use crate::list::collect;
use crate::output::print;

/// With a shorter grace period, a restart of a daemon can replace its tasks. The command then refuses.
const GRACE_MS_MIN: u64 = 20_000;

/// Flags of `swarm upgrade`.
#[derive(Args, Clone, Debug)]
pub(crate) struct SwarmUpgradeFlags {
    #[command(flatten)]
    program: ProgramFlags,
    /// Time for which each node must stay healthy before the next one follows
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_duration)]
    monitor: Duration,
    /// Time for each node to become healthy
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_duration)]
    timeout: Duration,
    /// Upgrade only these nodes: names, or addresses as ssh://[USER@]HOST[:PORT] (default: all)
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
}

/// A machine to log in to, with the id of the node that it must be, if that is known.
struct UpgradeTarget {
    name: String,
    host: DaemonHost,
    id: Option<Vec<u8>>,
}

/// The values that all steps share.
struct SwarmUpgrade<'a> {
    swarm: &'a Daemon,
    flags: &'a SwarmUpgradeFlags,
    files: Vec<ProgramFile>,
    nodes: Vec<KnownNode>,
    /// The manager that gets the calls.
    contact: pb::InfoReply,
}

/// Checks all nodes, and then upgrades those that run another binary.
///
/// # Errors
/// At the first problem.
pub(crate) async fn run(swarm: &Daemon, flags: &SwarmUpgradeFlags) -> anyhow::Result<()> {
    let contact = swarm.local().info(pb::InfoRequest {}).await?.into_inner();
    let upgrade =
        SwarmUpgrade { swarm, flags, files: flags.program.read()?, nodes: nodes::list(swarm).await?, contact };
    let due = upgrade.plan().await.map_err(|error| with_result(&error, "no node was changed"))?;
    let mut replaced = 0;
    for (done, target) in due.iter().enumerate() {
        let result = format!("stopped after {done} of {} nodes; the same command continues", due.len());
        let outcome = upgrade.replace(target).await;
        replaced += usize::from(outcome.map_err(|error| with_result(&on_machine(&target.name, &error), &result))?);
    }
    print(&format!("Upgraded {replaced} of {} nodes.\n", upgrade.nodes.len()))
}

impl SwarmUpgrade<'_> {
    async fn plan(&self) -> anyhow::Result<Vec<UpgradeTarget>> {
        require_managers(&self.nodes)?;
        let targets: anyhow::Result<Vec<UpgradeTarget>> = match self.flags.nodes.as_slice() {
            [] => self.nodes.iter().map(|node| self.target_of(node)).collect(),
            words => words.iter().map(|word| self.named(word)).collect(),
        };
        let mut results = Vec::new();
        for target in targets? {
            let name = target.name.clone();
            results.push(self.check(target).await.map_err(|error| on_machine(&name, &error)));
        }
        let (checked, errors) = split_results(results);
        all(errors)?;
        let mut due: Vec<UpgradeTarget> = checked.into_iter().flatten().collect();
        due.sort_by_key(|target| self.nodes.iter().position(|node| target.id.as_ref() == Some(&node.id)));
        Ok(due)
    }

    fn named(&self, word: &str) -> anyhow::Result<UpgradeTarget> {
        if word.contains("://") {
            let host = parse_machine(word)?;
            return Ok(UpgradeTarget { name: host.name().to_owned(), host: DaemonHost::Ssh(host), id: None });
        }
        let is_meant = |node: &&KnownNode| node.name == word || node.ip == word || id_text(&node.id) == word;
        let found: Vec<_> = self.nodes.iter().filter(is_meant).collect();
        match found.as_slice() {
            [node] => self.target_of(node),
            [] => bail!("find the node {word:?}: see `skep node ls`; a file needs --binary or --package"),
            _ => {
                bail!("find the node {word:?}: {} nodes have this name; give its id or its ssh:// address", found.len())
            }
        }
    }

    fn target_of(&self, node: &KnownNode) -> anyhow::Result<UpgradeTarget> {
        let name = node.name.clone();
        ensure!(node.is_up, "upgrade {name}: it is not ready; start or remove it, or name the other nodes");
        let used = self.swarm.docker().host();
        let host = match (used, &node.ssh) {
            (DaemonHost::Ssh(_) | DaemonHost::Local(_), _) if node.id == self.contact.node_id => used.clone(),
            (_, Some(label)) => DaemonHost::Ssh(parse_machine(label).map_err(|error| on_machine(&name, &error))?),
            (_, None) => DaemonHost::Ssh(parse_machine(&format!("[{}]", node.ip))?.with_user_of(used)),
        };
        Ok(UpgradeTarget { name, host, id: Some(node.id.clone()) })
    }

    /// Logs in, and makes sure that the machine is the expected node.
    async fn enter(&self, target: &UpgradeTarget) -> anyhow::Result<(Login, pb::InfoReply)> {
        let login = Login::open(&target.name, target.host.clone()).await?;
        let info = login.info().await?;
        ensure!(
            info.cluster_id == self.contact.cluster_id && target.id.as_ref().is_none_or(|id| *id == info.node_id),
            "find the node: {} is another machine; correct this address, or the label {SSH_LABEL} of the node",
            login.address()
        );
        login.require_unit(&info)?;
        Ok((login, info))
    }

    /// Returns the target with its id, unless it runs the wanted binary.
    async fn check(&self, target: UpgradeTarget) -> anyhow::Result<Option<UpgradeTarget>> {
        let (mut login, info) = self.enter(&target).await?;
        if info.manager {
            require_grace(&info)?;
        }
        nodes::examine(self.swarm, &info.node_id).await?;
        let running = login.run("daemon_digest").await.context("read the binary")?;
        if self.files.iter().any(|file| file.digest == running) {
            return login.say(format!("already runs {}", version_of(&info))).map(|()| None);
        }
        choose(&self.files, &login.facts)?;
        require_grace(&self.contact)?;
        login.say(format!("runs {}", version_of(&info)))?;
        Ok(Some(UpgradeTarget { id: Some(info.node_id), ..target }))
    }

    /// Upgrades one node. Returns false if it already runs the binary of the package.
    async fn replace(&self, target: &UpgradeTarget) -> anyhow::Result<bool> {
        let (mut login, old) = self.enter(target).await?;
        let file = choose(&self.files, &login.facts)?;
        let new = login.upload(file).await?;
        if login.run("daemon_digest").await.context("read the binary")? == new.digest {
            return login.say(format!("already runs {}", version_of(&old))).map(|()| false);
        }
        ensure!(
            numbers(&new.version) >= numbers(&old.version),
            "upgrade: {} has the version {}, but the node runs {}; use a newer one",
            file.name,
            new.version,
            old.version
        );
        login.check().await?;
        let key = self.unlock_key(&old).await?;
        until(self.flags.timeout, || async { require_managers(&nodes::list(self.swarm).await?) }).await?;
        let tasks = self.tasks(&old.node_id, &[pb::TaskState::Running]).await?;

        login.say("restarting the daemon")?;
        let restarted = match ProgramKind::of_owner(&login.facts) {
            Some(kind) => login.run(&format!("upgrade_package {}", kind.word())).await,
            None => login.run("upgrade_binary").await,
        };
        if let Err(error) = restarted {
            // The previous daemon may run again, and wait for its key. The first error matters more.
            let _ = unlock(&login, key.as_deref()).await;
            return Err(error.context("upgrade"));
        }
        let info = self.wait_until_healthy(&login, key.as_deref()).await?;
        let running = login.run("daemon_digest").await.context("read the binary")?;
        ensure!(running == new.digest, "upgrade: the unit starts another binary; see `systemctl cat skep` there");
        self.require_tasks(&info, &tasks).await?;
        login.say(format!("healthy with {}", version_of(&info))).map(|()| true)
    }

    /// Returns the key that the node needs after its restart. A worker could claim to be a locked manager,
    /// so the managers must confirm the role, and the node must know the id of the key.
    async fn unlock_key(&self, info: &pb::InfoReply) -> anyhow::Result<Option<String>> {
        let is_manager = self.nodes.iter().any(|node| node.id == info.node_id && node.manager.is_some());
        if !is_manager || info.unlock_key_id.is_empty() {
            return Ok(None);
        }
        let request = pb::UnlockKeyRequest { id: info.unlock_key_id.clone() };
        Ok(Some(self.swarm.control().get_unlock_key(request).await?.into_inner().key))
    }

    async fn wait_until_healthy(&self, login: &Login, key: Option<&str>) -> anyhow::Result<pb::InfoReply> {
        let healthy = || async move {
            let info = unlock(login, key).await?;
            ensure!(
                info.swarm() == pb::SwarmState::Active,
                "return to the swarm; see `skep info` there: {}",
                info.error
            );
            nodes::examine(self.swarm, &info.node_id).await?;
            anyhow::Ok(info)
        };
        let first = until(self.flags.timeout, healthy).await?;
        tokio::time::sleep(self.flags.monitor).await;
        let last = until(self.flags.timeout, healthy).await?;
        ensure!(
            first.pid == last.pid,
            "upgrade: the new daemon has ended after its start; see `journalctl -u skep` there"
        );
        Ok(last)
    }

    /// Returns the ids of the node's tasks that have one of these states, and that no loop has stopped.
    async fn tasks(&self, node: &[u8], states: &[pb::TaskState]) -> anyhow::Result<Vec<String>> {
        let request = pb::ListTasksRequest { nodes: vec![id_text(node)], ..Default::default() };
        let entries = collect(self.swarm.control().list_tasks(request).await?.into_inner()).await?;
        let is_meant = |task: &pb::Task| {
            let state = task.status.as_ref().map(pb::TaskStatus::state).unwrap_or_default();
            states.contains(&state) && (state == pb::TaskState::Complete || task.desired() == pb::DesiredState::Running)
        };
        let tasks = entries.into_iter().filter_map(|entry| entry.task).filter(is_meant);
        Ok(tasks.map(|task| meta_id(task.meta.as_ref())).collect())
    }

    async fn require_tasks(&self, node: &pb::InfoReply, before: &[String]) -> anyhow::Result<()> {
        let states = [pb::TaskState::Running, pb::TaskState::Complete];
        let after = until(self.flags.timeout, || self.tasks(&node.node_id, &states)).await?;
        let ended = before.iter().filter(|id| !after.contains(id)).count();
        ensure!(
            ended == 0,
            "keep all tasks: the node is upgraded, but {ended} of its tasks have stopped; see `skep node ps {}`",
            node.hostname
        );
        Ok(())
    }
}

/// Unlocks the daemon if it waits for the key, and returns its state.
async fn unlock(login: &Login, key: Option<&str>) -> anyhow::Result<pb::InfoReply> {
    let info = login.info().await?;
    let Some(key) = key.filter(|_| info.swarm() == pb::SwarmState::Locked) else { return Ok(info) };
    login.daemon().await?.local().swarm_unlock(pb::SwarmUnlockRequest { key: key.to_owned() }).await?;
    login.info().await
}

/// Refuses a restart while a manager is missing, because the restart could end the quorum.
fn require_managers(nodes: &[KnownNode]) -> anyhow::Result<()> {
    match nodes.iter().find(|node| node.manager.is_some() && !node.is_up) {
        Some(node) => bail!("upgrade: the manager {} is not ready; start or remove it first", node.name),
        None => Ok(()),
    }
}

fn require_grace(manager: &pb::InfoReply) -> anyhow::Result<()> {
    match manager.daemon_grace_ms {
        Some(GRACE_MS_MIN..) => Ok(()),
        Some(_) => bail!("upgrade: a restart could replace tasks; run `skep swarm update --daemon-grace-period 1m`"),
        None => bail!("upgrade: the managers are too old to keep the tasks during a restart; upgrade them by hand"),
    }
}

fn numbers(version: &str) -> Vec<u64> {
    version.split(['.', '-', '+']).take(3).map_while(|part| part.parse().ok()).collect()
}

fn version_of(info: &pb::InfoReply) -> String {
    if info.commit.is_empty() {
        format!("Skep {}", info.version)
    } else {
        format!("Skep {} ({})", info.version, info.commit)
    }
}
