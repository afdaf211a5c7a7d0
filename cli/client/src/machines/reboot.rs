//! The command `node reboot`, which drains and reboots one machine after the other.
//!
//! A label of each node stores its progress, so the same command continues. The leader ends the drain when the node reports
//! another boot, or when this command falls silent before that. So no service stays down if this command is gone.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use clap::Args;
use ring::digest::{SHA256, digest};
use skep_common::terminal::quote;
use skep_proto::model::reboot::{DRAIN_LEASE, REBOOT_LABEL, RebootMark, RebootStage};
use skep_proto::model::{Availability, NodeSpec, ServiceSpec};
use skep_proto::pb;
use tokio::time::sleep;

use super::login::{Login, until_interrupted, with_result};
use super::nodes::{self, despite_election, until};
use super::swarm::{NodeMachine, ReachedSwarm};
use super::tour::{MachineTour, TourVerb, in_turn, unlock};
use crate::connect::Daemon;
use crate::error::message;
use crate::format::units::parse_duration;
use crate::host::DaemonHost;
use crate::json::id_text;
use crate::list::collect;
use crate::node::{change_spec, until_tasks_follow};
use crate::output::{now, print, print_to_stderr};
use crate::service::rebalance;

const VERB: TourVerb = TourVerb { present: "reboot", past: "rebooted" };

/// Time between two logins to a machine that boots. A firewall may block a client after six logins in half a minute.
const LOGIN_PAUSE: Duration = Duration::from_secs(6);

/// A command that fails tries for this time to end its drain. Then it leaves that to the leader.
const UNDO_TIME_MAX: Duration = Duration::from_secs(10);

/// After this time, the command says for which service it waits.
const SILENCE_MAX: Duration = Duration::from_secs(15);

/// Flags of `node reboot`.
#[derive(Args, Clone, Debug)]
pub(crate) struct NodeRebootFlags {
    /// Run this shell command as root on each machine first, while its node still works
    #[arg(long, value_name = "COMMAND")]
    run: Option<String>,
    /// Skip the machines whose system asks for no reboot
    #[arg(long)]
    if_required: bool,
    /// Only print the order of the machines, and the services that would be away
    #[arg(long)]
    dry_run: bool,
    /// Time for each drain, for the return of each machine, and for its services
    #[arg(long, value_name = "DURATION", default_value = "15m", value_parser = parse_duration)]
    timeout: Duration,
    /// Reboot only these nodes: names, or addresses as ssh://[USER@]HOST[:PORT] (default: all)
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
}

impl NodeRebootFlags {
    fn mark(&self, stage: RebootStage) -> RebootMark {
        RebootMark { stage, since: now(), run: self.run_digest() }
    }

    fn run_digest(&self) -> String {
        let words = self.run.iter().chain(&self.nodes).map(String::as_str);
        hex::encode(&digest(&SHA256, Vec::from_iter(words).join("\0").as_bytes()).as_ref()[..4])
    }
}

/// The number of running tasks of each service, by its name.
type RunningTasks = BTreeMap<String, u32>;

/// A service that runs fewer tasks than before a reboot.
struct MissingTasks {
    service: String,
    running: u32,
    wanted: u32,
}

struct SwarmReboot<'a> {
    tour: MachineTour,
    flags: &'a NodeRebootFlags,
    /// The machines of the managers, as the user reaches them. One takes the calls while another reboots.
    managers: Vec<NodeMachine>,
    /// The machine that is drained, and whose reboot has not begun. It works again when this command fails.
    draining: Option<NodeMachine>,
    /// Whether the machine of this command has begun to reboot.
    is_leaving: bool,
}

/// Checks all machines, and then reboots them.
///
/// # Errors
/// At the first machine that cannot be drained, or does not return with its services.
pub(crate) async fn run(host: &str, flags: &NodeRebootFlags) -> anyhow::Result<()> {
    let tour = until_interrupted(async { MachineTour::begin(&Daemon::connect(host).await?, VERB).await }).await?;
    let managers = tour.swarm.nodes.iter().filter(|node| node.manager.is_some());
    let managers = managers.map(|node| tour.swarm.machine_of(node)).collect::<anyhow::Result<_>>()?;
    let mut reboot = SwarmReboot { tour, flags, managers, draining: None, is_leaving: false };
    let result = until_interrupted(reboot.visit_all()).await;
    if let Some(machine) = &reboot.draining {
        let ended = tokio::time::timeout(UNDO_TIME_MAX, reboot.end_drain(machine)).await;
        let end = if matches!(ended, Ok(Ok(()))) { "has ended" } else { "ends by itself within a minute" };
        print(&format!("{}: its drain {end}\n", machine.name))?;
    }
    result
}

impl SwarmReboot<'_> {
    async fn visit_all(&mut self) -> anyhow::Result<()> {
        let (due, continues) = self.plan().await.map_err(|error| with_result(&error, "no node was rebooted"))?;
        if self.flags.dry_run {
            return self.describe(&due).await;
        }
        for machine in due.iter().filter(|_| !continues) {
            self.end_drain(machine).await?;
        }
        let count = in_turn(VERB, &due, async |machine, count| self.visit(machine, count).await).await?;
        if self.is_leaving {
            return Ok(());
        }
        if count > 0 || continues {
            self.rebalance().await?;
        }
        print(&format!("Rebooted {count} of {} nodes.\n", due.len()))
    }

    fn daemon(&self) -> &Daemon {
        &self.tour.swarm.daemon
    }

    /// Returns the machines in their order, and whether they are the rest of an earlier run.
    async fn plan(&mut self) -> anyhow::Result<(Vec<NodeMachine>, bool)> {
        let swarm = &self.tour.swarm;
        ensure!(
            swarm.contact.feature_level >= skep_proto::model::FeatureLevel::NEWEST.0,
            "reboot: some nodes run an earlier version of Skep; run `skep swarm upgrade` first"
        );
        self.tour.recover_managers().await?;
        let machines = self.tour.machines(&self.flags.nodes)?;
        let mut due = self.tour.check_all(machines, async |machine| self.check(machine).await.map(Some)).await?;
        let nodes = &self.tour.swarm.nodes;
        let stage = |machine: &NodeMachine| {
            let mark = nodes.iter().find(|node| machine.id.as_ref() == Some(&node.id))?.reboot.clone();
            mark.filter(|mark| mark.is_continued_by(&self.flags.run_digest(), now())).map(|mark| mark.stage)
        };
        let continues = due.iter().any(|machine| stage(machine).is_some());
        if continues {
            due.retain(|machine| stage(machine).is_some());
            let names = Vec::from_iter(due.iter().map(|machine| machine.name.as_str())).join(", ");
            print(&format!("Continuing an earlier run with {names}.\n"))?;
        }
        // The command ends with the reboot of its own machine.
        due.sort_by_key(|it| {
            (matches!(stage(it), None | Some(RebootStage::Due)), matches!(it.host, DaemonHost::Local(_)))
        });
        Ok((due, continues))
    }

    /// Returns the id of a machine's node, if the services of this node can return after a reboot.
    async fn check(&self, machine: &NodeMachine) -> anyhow::Result<Vec<u8>> {
        let id = self.tour.settle(machine).await?.1.node_id;
        let entry = self.entry(&NodeMachine { id: Some(id.clone()), ..machine.clone() }).await?;
        let node = entry.node.unwrap_or_default();
        ensure!(
            node.spec.unwrap_or_default().availability() != pb::Availability::Pause || entry.pinned_services.is_empty(),
            "reboot: the node is paused, so {} would not start again; run `skep node update --availability active {}` first",
            entry.pinned_services.join(", "),
            node.description.unwrap_or_default().hostname
        );
        Ok(id)
    }

    async fn describe(&self, due: &[NodeMachine]) -> anyhow::Result<()> {
        for machine in due {
            if self.flags.if_required
                && self.flags.run.is_none()
                && !needs_reboot(&mut self.tour.settle(machine).await?.0).await?
            {
                print(&format!("{}: needs no reboot\n", machine.name))?;
                continue;
            }
            let mut away = self.entry(machine).await?.pinned_services;
            if self.managers.len() < 3 && self.managers.iter().any(|manager| manager.id == machine.id) {
                away.push("the quorum of the managers".to_owned());
            }
            let away = if away.is_empty() { "nothing".to_owned() } else { away.join(", ") };
            print(&format!("{}: would reboot; away meanwhile: {away}\n", machine.name))?;
        }
        Ok(())
    }

    async fn entry(&self, machine: &NodeMachine) -> anyhow::Result<pb::NodeEntry> {
        let request = || pb::RefRequest { r#ref: id_of(machine) };
        Ok(despite_election(|| async { self.daemon().control().get_node(request()).await }).await??.into_inner())
    }

    async fn stage(&self, machine: &NodeMachine) -> anyhow::Result<Option<RebootStage>> {
        Ok(nodes::KnownNode::from(self.entry(machine).await?).reboot.map(|mark| mark.stage))
    }

    async fn edit(&self, machine: &NodeMachine, edit: impl Fn(&mut NodeSpec, &str)) -> anyhow::Result<()> {
        let edited = |node: pb::Node| {
            let mut spec = NodeSpec::try_from(node.spec.unwrap_or_default())?;
            edit(&mut spec, &node.description.unwrap_or_default().boot);
            Ok((&spec).into())
        };
        let id = id_of(machine);
        until(self.flags.timeout, || change_spec(self.daemon(), &id, &edited)).await.map(drop)
    }

    async fn remove_mark(&self, machine: &NodeMachine) -> anyhow::Result<()> {
        self.edit(machine, |spec, _| drop(spec.labels.remove(REBOOT_LABEL))).await
    }

    /// Takes one machine from its stage to the end. Counts it in `rebooted` as soon as it has returned.
    async fn visit(&mut self, machine: &NodeMachine, rebooted: &mut usize) -> anyhow::Result<()> {
        let mut before = None;
        let stage = self.stage(machine).await?;
        if stage != Some(RebootStage::Back) {
            if !matches!(stage, Some(RebootStage::Away { .. })) {
                if !self.prepare(machine).await? {
                    return self.remove_mark(machine).await;
                }
                before = Some(self.running_tasks().await?);
            }
            self.restart(machine).await?;
            if self.is_leaving {
                return Ok(());
            }
        }
        *rebooted += 1;
        let availability = self.entry(machine).await?.node.unwrap_or_default().spec.unwrap_or_default().availability();
        let takes_tasks = availability == pb::Availability::Active;
        match before.filter(|_| takes_tasks) {
            Some(before) => self.until_running(machine, &before).await?,
            None => until_tasks_follow(self.daemon(), &machine.name, &id_of(machine), self.flags.timeout).await?,
        }
        self.remove_mark(machine).await?;
        let name = &machine.name;
        print(&match takes_tasks {
            true => format!("{name}: is back, and its services run\n"),
            false => format!(
                "{name}: is back, and takes no tasks until `skep node update --availability active {}`\n",
                quote(name)
            ),
        })
    }

    /// Waits until all tasks run that ran before a reboot. Names a service that takes long.
    async fn until_running(&self, machine: &NodeMachine, before: &RunningTasks) -> anyhow::Result<()> {
        let mut running = pin!(until(self.flags.timeout, || self.require_running(before)));
        if let Ok(result) = tokio::time::timeout(SILENCE_MAX, &mut running).await {
            return result;
        }
        if let Ok(Some(MissingTasks { service, running, wanted })) = self.missing_tasks(before).await {
            print(&format!(
                "{}: is back; waiting for {service}, which runs {running} of {wanted} tasks\n",
                machine.name
            ))?;
        }
        running.await
    }

    /// Runs the user's command, and returns whether the machine must reboot.
    async fn prepare(&self, machine: &NodeMachine) -> anyhow::Result<bool> {
        let (mut login, _) = self.tour.settle(machine).await?;
        if login.run("command_runs").await.context("look for an earlier command")? == "yes" {
            login.say("waiting for the command of an earlier run")?;
            login.run("await_command").await.context("wait for the earlier command")?;
        }
        if let Some(command) = &self.flags.run {
            login.say("running the command")?;
            login.run(&format!("run_command {}", quote(command))).await.context("run the command")?;
        }
        let is_due = !self.flags.if_required || needs_reboot(&mut login).await?;
        if !is_due {
            login.say("needs no reboot")?;
        }
        Ok(is_due)
    }

    /// Drains a node, reboots its machine, and waits until the leader has ended the drain.
    async fn restart(&mut self, machine: &NodeMachine) -> anyhow::Result<()> {
        self.tour.until_all_managers(self.flags.timeout).await?;
        let is_contact = machine.id.as_ref() == Some(&self.tour.swarm.contact.node_id);
        let other = self.managers.iter().find(|manager| manager.id != machine.id).filter(|_| is_contact);
        if let Some(other) = other {
            self.tour.swarm = ReachedSwarm::read_through(self.tour.swarm.enter(other).await?.0).await?;
        }
        let (mut login, info) = self.tour.settle(machine).await?;
        let key = self.tour.unlock_key(&info).await?;
        login.say("draining")?;
        self.is_leaving = matches!(machine.host, DaemonHost::Local(_));
        self.draining = Some(machine.clone());
        self.drain(machine).await?;
        login.say(match self.is_leaving {
            true => "rebooting this machine; its node returns by itself, and the same command then ends the run",
            false => "rebooting",
        })?;
        // After an interruption from here on, the machine may be going down.
        self.draining = None;
        if let Err(error) = login.run_last("reboot_machine").await {
            self.draining = Some(machine.clone());
            return Err(error.context("reboot"));
        }
        drop(login);
        if self.is_leaving { Ok(()) } else { self.wait_for_return(machine, key.as_deref()).await }
    }

    /// Returns when the tasks have left a node and all managers are ready. The lease of the drain is fresh then.
    async fn drain(&self, machine: &NodeMachine) -> anyhow::Result<()> {
        let mark = |spec: &mut NodeSpec, boot: &str| {
            let stage = match RebootMark::of(spec).map(|mark| mark.stage) {
                Some(stage @ RebootStage::Away { .. }) => stage,
                _ => RebootStage::Away { boot: boot.to_owned(), availability: spec.availability },
            };
            self.flags.mark(stage).write(spec);
            spec.availability = Availability::Drain;
        };
        let renew = |spec: &mut NodeSpec, _: &str| {
            RebootMark::of(spec).into_iter().for_each(|mark| self.flags.mark(mark.stage).write(spec));
        };
        self.edit(machine, mark).await?;
        let mut drained = pin!(async {
            until_tasks_follow(self.daemon(), &machine.name, &id_of(machine), self.flags.timeout).await?;
            self.tour.until_all_managers(self.flags.timeout).await
        });
        loop {
            let ended = tokio::time::timeout(DRAIN_LEASE / 4, &mut drained).await;
            self.edit(machine, renew).await?;
            if let Ok(result) = ended {
                ensure!(
                    self.stage(machine).await? != Some(RebootStage::Due),
                    "drain the node: it was changed meanwhile"
                );
                return result;
            }
        }
    }

    /// Lets a node work that will not reboot now, and marks it as due.
    async fn end_drain(&self, machine: &NodeMachine) -> anyhow::Result<()> {
        self.edit(machine, |spec, _| {
            if let Some(RebootStage::Away { availability, .. }) = RebootMark::of(spec).map(|mark| mark.stage) {
                spec.availability = availability;
            }
            self.flags.mark(RebootStage::Due).write(spec);
        })
        .await
    }

    /// Waits until the leader has seen another boot. A locked manager and the only manager need a login for that.
    async fn wait_for_return(&mut self, machine: &NodeMachine, key: Option<&str>) -> anyhow::Result<()> {
        let is_contact = machine.id.as_ref() == Some(&self.tour.swarm.contact.node_id);
        let returned = || async {
            let mut swarm = None;
            if key.is_some() || is_contact {
                sleep(LOGIN_PAUSE).await;
                let (login, _) = self.tour.swarm.enter(machine).await?;
                unlock(&login, key).await?;
                if is_contact {
                    swarm = Some(ReachedSwarm::read_through(login).await?);
                }
            }
            let nodes = nodes::list(swarm.as_ref().map_or(self.daemon(), |swarm| &swarm.daemon)).await?;
            let is_away = |node: &nodes::KnownNode| {
                !node.is_up || node.reboot.as_ref().is_some_and(|mark| mark.stage != RebootStage::Back)
            };
            let node = nodes.iter().find(|node| machine.id.as_ref() == Some(&node.id));
            ensure!(!is_away(node.context("find the node: it was removed")?), "see its node again");
            Ok(swarm)
        };
        let swarm = until(self.flags.timeout, returned).await.map_err(|error| {
            let advice =
                "start the machine, and its node works again by itself; if it is lost, see `skep node recover`";
            with_result(&error, advice)
        })?;
        if let Some(swarm) = swarm {
            self.tour.swarm = swarm;
        }
        Ok(())
    }

    async fn services(&self) -> anyhow::Result<Vec<(ServiceSpec, pb::ServiceEntry)>> {
        let list = || async {
            collect(self.daemon().control().list_services(pb::ListServicesRequest::default()).await?.into_inner()).await
        };
        let with_spec = |entry: pb::ServiceEntry| Some((entry.service.as_ref()?.spec.clone()?.try_into().ok()?, entry));
        let all = despite_election(list).await??.into_iter().filter_map(with_spec);
        Ok(all.filter(|(spec, _): &(ServiceSpec, _)| !spec.mode.is_job()).collect())
    }

    async fn running_tasks(&self) -> anyhow::Result<RunningTasks> {
        Ok(self.services().await?.into_iter().map(|(spec, entry)| (spec.name.to_string(), entry.running)).collect())
    }

    async fn missing_tasks(&self, before: &RunningTasks) -> anyhow::Result<Option<MissingTasks>> {
        Ok(self.services().await?.into_iter().find_map(|(spec, entry)| {
            let (service, running) = (spec.name.to_string(), entry.running);
            let wanted = entry.desired.saturating_sub(entry.completed).min(*before.get(&service)?);
            (running < wanted).then_some(MissingTasks { service, running, wanted })
        }))
    }

    async fn require_running(&self, before: &RunningTasks) -> anyhow::Result<()> {
        let Some(MissingTasks { service, running, wanted }) = self.missing_tasks(before).await? else { return Ok(()) };
        bail!("start service {service} again: {running} of {wanted} tasks run; see `skep service ps {service}`")
    }

    /// Spreads the services whose tasks can move without a pause. A failure leaves them as they run.
    async fn rebalance(&self) -> anyhow::Result<()> {
        let mut services = self.services().await?;
        services.retain(|(spec, entry)| {
            entry.desired > 1
                && !spec.mode.is_global()
                && !spec.task.is_single_writer()
                && spec.task.writable_mounts().next().is_none()
        });
        let moves = services
            .iter()
            .filter_map(|(_, entry)| entry.service.as_ref())
            .map(|it| rebalance::spread(self.daemon(), it));
        let results = tokio::time::timeout(self.flags.timeout, futures_util::future::join_all(moves)).await;
        let results = results.unwrap_or_else(|_| vec![Err(anyhow!("rebalance all services in time"))]);
        results
            .into_iter()
            .filter_map(Result::err)
            .try_for_each(|error| print_to_stderr(&format!("WARNING: {}", message(&error))))
    }
}

fn id_of(machine: &NodeMachine) -> String {
    id_text(machine.id.as_deref().unwrap_or_default())
}

async fn needs_reboot(login: &mut Login) -> anyhow::Result<bool> {
    Ok(login.run("needs_reboot").await.context("ask whether the machine needs a reboot")? == "yes")
}
