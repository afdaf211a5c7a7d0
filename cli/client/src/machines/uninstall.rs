//! The command `node rm --uninstall`, which reverses `node add`. It deletes no data.
//!
//! The entry of a node goes last, because it has the address at which a repeated command logs in.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use skep_proto::model::backup::NODES;
use skep_proto::pb;
use tokio::sync::OnceCell;
use tonic::Code;

use super::files::ProgramKind;
use super::login::{Login, on_machine, parse_machine, with_result};
use super::nodes::{KnownNode, despite_election, until};
use super::swarm::ReachedSwarm;
use crate::connect::Daemon;
use crate::context;
use crate::error::{all, split_results};
use crate::exit::Exit;
use crate::host::DaemonHost;
use crate::json::id_text;
use crate::list::collect;
use crate::node::{NodeRemoveFlags, get_node, pause, retire, warn_about_two_managers};

const TASK_LABEL: &str = "com.docker.swarm.task.id";

/// The time for each step, unless the user gives another one.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(300);

/// A machine that loses Skep.
struct LeavingMachine {
    login: Login,
    /// The answer of its daemon, if one runs.
    info: Option<pb::InfoReply>,
    /// Its node, if the swarm has one.
    node: Option<KnownNode>,
}

/// The values that all steps share.
struct Uninstallation<'a> {
    host: &'a str,
    flags: &'a NodeRemoveFlags,
    /// A machine that is in no swarm needs no manager.
    swarm: OnceCell<ReachedSwarm>,
}

/// Checks all machines. Then takes one after the other out of the swarm, and removes Skep from it.
///
/// # Errors
/// At the first problem.
pub(crate) async fn run(host: &str, flags: &NodeRemoveFlags) -> anyhow::Result<Exit> {
    let mut work = Uninstallation { host, flags, swarm: OnceCell::new() };
    let mut machines = work.plan().await.map_err(|error| with_result(&error, "no machine was changed"))?;
    // Tasks must not move from one of these nodes to another one.
    for node in machines.iter().skip(1).filter_map(|machine| machine.node.as_ref()) {
        pause(&work.swarm().await?.daemon, &id_text(&node.id)).await?;
    }
    for machine in &mut machines {
        work.remove(machine).await.map_err(|error| {
            let word = machine.node.as_ref().map_or_else(|| machine.login.address(), |node| id_text(&node.id));
            let result = format!("correct this, and continue with `skep node rm --uninstall {word}`");
            with_result(&on_machine(&machine.login.name, &error), &result)
        })?;
    }
    if machines.iter().filter_map(|machine| machine.node.as_ref()).any(|node| node.manager.is_some()) {
        let daemon = &work.swarm().await?.daemon;
        context::learn(daemon).await;
        warn_about_two_managers(daemon).await?;
    }
    Ok(Exit::Done)
}

impl Uninstallation<'_> {
    async fn swarm(&self) -> anyhow::Result<&ReachedSwarm> {
        self.swarm.get_or_try_init(|| async { ReachedSwarm::read(Daemon::connect(self.host).await?).await }).await
    }

    async fn plan(&mut self) -> anyhow::Result<Vec<LeavingMachine>> {
        let mut results = Vec::new();
        for word in &self.flags.nodes {
            let host = word.contains("://").then(|| parse_machine(word)).transpose()?;
            let name = host.as_ref().map_or(word.as_str(), |host| host.name()).to_owned();
            let checked = async {
                let machine = match host {
                    Some(host) => self.at_address(Login::open(&name, DaemonHost::Ssh(host)).await?).await?,
                    None => self.of_node(word).await?,
                };
                self.check(&machine).await.map(|()| machine)
            };
            results.push(checked.await.map_err(|error| on_machine(&name, &error)));
        }
        let (machines, errors) = split_results(results);
        all(errors)?;
        let leaving: Vec<&[u8]> =
            machines.iter().filter_map(|it| it.node.as_ref()).map(|node| node.id.as_slice()).collect();
        ensure!(
            leaving.iter().enumerate().all(|(index, id)| !leaving[..index].contains(id)),
            "remove the nodes: two arguments name the same one; give it once"
        );
        if let Some(swarm) = self.swarm.get().filter(|swarm| leaving.contains(&swarm.contact.node_id.as_slice())) {
            self.swarm = OnceCell::from(remaining_manager(swarm, &leaving).await?);
        }
        Ok(machines)
    }

    async fn at_address(&self, login: Login) -> anyhow::Result<LeavingMachine> {
        let info = login.own_daemon().await?;
        let Some(member) = info.as_ref().filter(|info| !info.node_id.is_empty()) else {
            return Ok(LeavingMachine { login, info, node: None });
        };
        let node = self.swarm().await?.nodes.iter().find(|node| node.id == member.node_id).cloned();
        ensure!(node.is_some(), "uninstall: the machine is in another swarm; run `skep swarm leave` there first");
        Ok(LeavingMachine { login, info, node })
    }

    async fn of_node(&self, word: &str) -> anyhow::Result<LeavingMachine> {
        let swarm = self.swarm().await?;
        let node = KnownNode::from(get_node(&swarm.daemon, word).await?);
        let advice = "if its machine is lost, remove the node without --uninstall";
        let login = Login::open(&node.name, swarm.machine_of(&node)?.host).await;
        let login = login.map_err(|error| with_result(&error, advice))?;
        let info = login.own_daemon().await?;
        let has_left = |info: &pb::InfoReply| info.node_id.is_empty() && info.hostname == node.name && !node.is_up;
        // The address of a lost node can belong to another machine by now.
        let has_stopped = !node.is_up && (!login.facts.has("unit") || login.facts.get("hostname") == node.name);
        ensure!(
            info.as_ref().map_or(has_stopped, |info| info.node_id == node.id || has_left(info)),
            "find the node: {} is another machine; {advice}",
            login.address()
        );
        Ok(LeavingMachine { login, info, node: Some(node) })
    }

    async fn check(&self, LeavingMachine { login, info, node }: &LeavingMachine) -> anyhow::Result<()> {
        ensure!(
            !login.facts.has("unit") || login.facts.has("marked") || ProgramKind::of_owner(&login.facts).is_some(),
            "uninstall: neither `node add` nor a package has installed skep.service; remove this node by hand"
        );
        if let Some(info) = info {
            ensure!(info.copy_notice.is_empty(), "uninstall: {}", info.copy_notice);
            ensure!(
                matches!(info.swarm(), pb::SwarmState::Active | pb::SwarmState::Inactive),
                "uninstall: the node is locked or has an error; see `skep info` there"
            );
        }
        if let Some(node) = node.as_ref().filter(|_| info.as_ref().is_some_and(|info| !info.node_id.is_empty())) {
            let nodes = &self.swarm().await?.nodes;
            let is_stuck = |volume: &pb::VolumeBackup, status: &pb::RepositoryStatus| {
                let is_lost = volume.is_protected() && !nodes.iter().any(|it| it.is_up && it.id == volume.node);
                let is_stuck = if status.target == NODES { is_lost } else { !can_pass_on(nodes, node, volume, status) };
                status.holder == node.id && is_stuck
            };
            self.refuse_snapshots(is_stuck).await?;
        }
        if self.flags.force {
            return Ok(());
        }
        if let Some(node) = node {
            let held = get_node(&self.swarm().await?.daemon, &id_text(&node.id)).await?;
            let data = held.bound_data.join(", ");
            ensure!(
                data.is_empty(),
                "remove the node: only it has {data}; move the volumes with `skep node update --availability drain \
                 --move-volumes {}`, or add --force, after which these services lack it",
                node.name
            );
        }
        ensure!(
            info.is_some() || !login.facts.has("containers"),
            "uninstall: the daemon is stopped, but its containers may run; start it, or add --force"
        );
        if info.is_some() {
            let request = pb::ListContainersRequest { all: false };
            let running = collect(login.daemon().await?.local().list_containers(request).await?.into_inner()).await?;
            let own = running.iter().filter(|container| !container.labels.contains_key(TASK_LABEL));
            let names = Vec::from_iter(own.map(|container| container.name.as_str())).join(", ");
            ensure!(
                names.is_empty(),
                "uninstall: the containers {names} belong to no service; stop them, or add --force"
            );
        }
        Ok(())
    }

    /// Fails with the volumes whose snapshots the node still keeps. `--force` has other reasons, and must
    /// not cost these.
    async fn refuse_snapshots(
        &self,
        is_kept: impl Fn(&pb::VolumeBackup, &pb::RepositoryStatus) -> bool,
    ) -> anyhow::Result<()> {
        let mut client = self.swarm().await?.daemon.backups();
        let volumes = client.list_volume_backups(pb::ListVolumeBackupsRequest {}).await?.into_inner().volumes;
        let kept = volumes.iter().filter(|volume| volume.repositories.iter().any(|status| is_kept(volume, status)));
        let names = Vec::from_iter(kept.map(|volume| volume.volume.as_str())).join(", ");
        ensure!(
            names.is_empty(),
            "remove the node: only it keeps snapshots of {names}, and no other node has taken them; add a node, or \
             give them up with `skep swarm leave --force` on the machine"
        );
        Ok(())
    }

    async fn remove(&self, LeavingMachine { login, info, node }: &mut LeavingMachine) -> anyhow::Result<()> {
        let limit = self.flags.timeout.unwrap_or(TIMEOUT_DEFAULT);
        if let Some(node) = node.as_ref().filter(|_| info.as_ref().is_some_and(|info| !info.node_id.is_empty())) {
            login.say("moving its tasks and snapshots, and leaving the swarm")?;
            retire(&self.swarm().await?.daemon, &node.name, &id_text(&node.id), limit).await?;
            let nodes = &self.swarm().await?.nodes;
            let is_kept = |volume: &pb::VolumeBackup, status: &pb::RepositoryStatus| {
                (status.holder == node.id || status.former_holders.contains(&node.id))
                    && (status.target != NODES || (status.failures == 0 && can_pass_on(nodes, node, volume, status)))
            };
            until(limit, || self.refuse_snapshots(is_kept)).await?;
            let warnings = until(limit, || leave(login, self.flags.force)).await?;
            warnings.lines().try_for_each(|line| login.warn(line))?;
        }
        if login.facts.has("unit") {
            let kind = ProgramKind::of_owner(&login.facts).unwrap_or(ProgramKind::Binary);
            login.run(&format!("uninstall {}", kind.word())).await.context("uninstall")?;
            let dir = info.as_ref().map_or("the data directory", |info| info.data_dir.as_str());
            login.say(format!("removed Skep; {dir} stays, with its volumes and images"))?;
        } else {
            login.say("has no Skep")?;
        }
        login.run("remove_rules").await.context("remove the rules of sudo")?;
        let Some(node) = node else { return Ok(()) };
        let (daemon, id) = (&self.swarm().await?.daemon, id_text(&node.id));
        until(limit, || require_down(daemon, &id)).await?;
        let request = pb::RemoveNodeRequest { r#ref: id, force: self.flags.force };
        match despite_election(|| async { daemon.control().remove_node(request.clone()).await }).await? {
            Err(status) if status.code() != Code::NotFound => Err(status.into()),
            _ => login.say("removed from the swarm"),
        }
    }
}

/// Logs in to a manager that stays.
async fn remaining_manager(swarm: &ReachedSwarm, leaving: &[&[u8]]) -> anyhow::Result<ReachedSwarm> {
    let stays = |node: &&KnownNode| node.manager.is_some() && node.is_up && !leaving.contains(&node.id.as_slice());
    let Some(node) = swarm.nodes.iter().find(stays) else {
        bail!(
            "remove the last manager: the swarm would lose its services, secrets and keys; to give it up, run `skep \
             swarm leave --force` on the manager, and then give this command its ssh:// address"
        );
    };
    let entered = swarm.enter(&swarm.machine_of(node)?).await;
    ReachedSwarm::read_through(entered.map_err(|error| on_machine(&node.name, &error))?.0).await
}

/// Makes the machine leave its swarm, and returns the warnings.
async fn leave(login: &Login, force: bool) -> anyhow::Result<String> {
    let info = login.info().await?;
    if info.swarm() == pb::SwarmState::Inactive {
        return Ok(String::new());
    }
    ensure!(!info.manager, "leave the swarm: the node has not become a worker; see `skep info` there");
    Ok(login.daemon().await?.local().swarm_leave(pb::SwarmLeaveRequest { force }).await?.into_inner().warning)
}

async fn require_down(daemon: &Daemon, id: &str) -> anyhow::Result<()> {
    let status = get_node(daemon, id).await?.node.unwrap_or_default().status.unwrap_or_default();
    ensure!(status.state() == pb::NodeState::Down, "remove the node: it is not down; see `skep node ls`");
    Ok(())
}

/// Returns whether another node will take the snapshots of a volume from a holder that leaves.
fn can_pass_on(
    nodes: &[KnownNode],
    holder: &KnownNode,
    volume: &pb::VolumeBackup,
    status: &pb::RepositoryStatus,
) -> bool {
    status.is_wanted() && nodes.iter().any(|it| it.is_up && it.id != holder.id && it.id != volume.node)
}
