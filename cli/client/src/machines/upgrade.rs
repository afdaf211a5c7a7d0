//! The command `swarm upgrade`, which replaces Skep on one node after the other.

use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use clap::Args;
use semver::Version;
use skep_common::terminal::quote;
use skep_proto::pb;

use super::files::{ProgramFlags, ProgramKind, Programs};
use super::login::{Login, on_machine, with_result};
use super::nodes::{self, until};
use super::swarm::NodeMachine;
use super::tour::{MachineTour, TourVerb, in_turn, unlock};
use super::transfer;
use crate::connect::Daemon;
use crate::error::all;
use crate::format::units::parse_duration;
use crate::json::{id_text, meta_id};
use crate::list::collect;
use crate::output::{now, print};

const VERB: TourVerb = TourVerb { present: "upgrade", past: "upgraded" };

/// A task whose predecessor has failed counts as stable after this time.
const STABLE_AFTER_MS: u64 = 600_000;

/// With a shorter grace period, a restart of a daemon can replace its tasks. The command then refuses.
const GRACE_MS_MIN: u64 = 20_000;

/// The oldest release that works beside this one, as its major and minor number, and its feature level.
const OLDEST_PEER: (u64, u64) = (0, 5);
const OLDEST_PEER_LEVEL: u32 = 8;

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

/// The values that all steps share.
struct SwarmUpgrade<'a> {
    tour: MachineTour,
    flags: &'a SwarmUpgradeFlags,
    programs: Programs,
}

/// Checks all nodes, and then upgrades those that run another binary.
///
/// # Errors
/// At the first problem.
pub(crate) async fn run(daemon: &Daemon, flags: &SwarmUpgradeFlags) -> anyhow::Result<()> {
    let programs = flags.program.read()?;
    let mut upgrade = SwarmUpgrade { tour: MachineTour::begin(daemon, VERB).await?, flags, programs };
    let due = upgrade.plan().await.map_err(|error| with_result(&error, "no node was upgraded"))?;
    let replaced = in_turn(VERB, &due, async |target, replaced| upgrade.replace(target, replaced).await).await?;
    print(&format!("Upgraded {replaced} of {} nodes.\n", upgrade.tour.swarm.nodes.len()))
}

impl SwarmUpgrade<'_> {
    async fn plan(&mut self) -> anyhow::Result<Vec<NodeMachine>> {
        self.require_last_release().await?;
        self.tour.recover_managers().await?;
        self.tour.check_all(self.tour.machines(&self.flags.nodes)?, async |target| self.check(target).await).await
    }

    /// Names each node that cannot work beside this version, and each manager that holds the feature level too low.
    async fn require_last_release(&self) -> anyhow::Result<()> {
        let (old, recent): (Vec<_>, Vec<_>) = self.tour.swarm.nodes.iter().partition(|node| is_too_old(&node.version));
        let mut errors = Vec::new();
        if !old.is_empty() {
            let names = Vec::from_iter(old.iter().map(|node| format!("{} ({})", node.name, node.version))).join(", ");
            errors.push(anyhow!(
                "upgrade: this version does not work beside nodes before 0.5.0: {names}; first run `skep swarm \
                 upgrade` with the skep of 0.5.0, or replace skep by hand and restart all managers at once; `skep node rm` \
                 removes a node that is gone"
            ));
        }
        let level = self.tour.swarm.contact.feature_level;
        if level >= OLDEST_PEER_LEVEL {
            return all(errors);
        }
        for node in recent.into_iter().filter(|node| node.manager.is_some() && node.is_up) {
            let entered = self.tour.swarm.enter(&self.tour.swarm.machine_of(node)?).await;
            match entered.map(|(_, info)| info.newest_feature_level) {
                Ok(OLDEST_PEER_LEVEL..) => {}
                Ok(newest) => errors.push(anyhow!(
                    "upgrade: the manager {} holds the feature level at {newest}, and this version needs \
                 {OLDEST_PEER_LEVEL}; restart it without --feature-level-max",
                    node.name
                )),
                Err(error) => errors.push(on_machine(&node.name, &error)),
            }
        }
        all(errors)?;
        bail!(
            "upgrade: the feature level is {level}, and rises to {OLDEST_PEER_LEVEL} when all managers run; try again then"
        )
    }

    /// Returns the id of the target's node, unless it runs the wanted binary.
    async fn check(&self, target: &NodeMachine) -> anyhow::Result<Option<Vec<u8>>> {
        let (mut login, info) = self.tour.settle(target).await?;
        if info.manager {
            require_grace(&info)?;
        }
        let running = login.run("daemon_digest").await.context("read the binary")?;
        if self.programs.files.iter().any(|file| file.digest == running) {
            return login.say(format!("already runs {}", version_of(&info))).map(|()| None);
        }
        self.programs.choose(&login.facts)?;
        require_grace(&self.tour.swarm.contact)?;
        login.say(format!("runs {}", version_of(&info)))?;
        Ok(Some(info.node_id))
    }

    /// Upgrades one node. Counts it in `replaced` as soon as it runs the new binary.
    async fn replace(&self, target: &NodeMachine, replaced: &mut usize) -> anyhow::Result<()> {
        let (mut login, old) = self.tour.settle(target).await?;
        let file = self.programs.choose(&login.facts)?;
        let new = transfer::upload(&mut login, file).await?;
        if login.run("daemon_digest").await.context("read the binary")? == new.digest {
            return login.say(format!("already runs {}", version_of(&old)));
        }
        ensure!(
            !is_downgrade(&old.version, &new.version),
            "upgrade: {} has the version {}, but the node runs {}; use a newer one",
            file.name,
            new.version,
            old.version
        );
        login.check("", &[]).await?;
        let key = self.tour.unlock_key(&old).await?;
        self.tour.until_all_managers(self.flags.timeout).await?;
        let tasks = self.tasks(&old.node_id).await?;

        login.say("restarting the daemon")?;
        let kind = ProgramKind::of_owner(&login.facts).unwrap_or(ProgramKind::Binary);
        let call = format!("upgrade {} {}", kind.word(), quote(key.as_deref().unwrap_or_default()));
        if let Err(error) = login.run(&call).await {
            // The previous daemon may run again, and wait for its key. The first error matters more.
            let _ = unlock(&login, key.as_deref()).await;
            return Err(error.context("upgrade"));
        }
        *replaced += usize::from(login.run("daemon_digest").await.is_ok_and(|running| running == new.digest));
        let info = self.wait_until_healthy(&login, key.as_deref()).await?;
        let running = login.run("daemon_digest").await.context("read the binary")?;
        ensure!(running == new.digest, "upgrade: the unit starts another binary; see `systemctl cat skep` there");
        let stopped = until(self.flags.timeout, || self.stopped_since(&info.node_id, &tasks)).await?;
        ensure!(
            stopped.is_empty(),
            "keep all tasks: the node is upgraded, but has stopped {}; see `skep node ps {}`",
            stopped.join(", "),
            info.hostname
        );
        login.say(format!("healthy with {}", version_of(&info)))
    }

    async fn wait_until_healthy(&self, login: &Login, key: Option<&str>) -> anyhow::Result<pb::InfoReply> {
        let healthy = || async move {
            let info = unlock(login, key).await?;
            ensure!(
                info.swarm() == pb::SwarmState::Active,
                "return to the swarm; see `skep info` there: {}",
                info.error
            );
            nodes::require_working(&self.tour.swarm.daemon, login).await?;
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

    /// Names the tasks of `before` that have stopped, unless their stack has fallen asleep.
    async fn stopped_since(&self, node: &[u8], before: &[pb::TaskEntry]) -> anyhow::Result<Vec<String>> {
        let after = self.tasks(node).await?;
        let services = self.tour.swarm.daemon.control().list_services(pb::ListServicesRequest::default()).await?;
        let asleep = collect(services.into_inner()).await?.into_iter().filter(|entry| entry.is_asleep);
        let names: Vec<String> = asleep.filter_map(|entry| Some(entry.service?.spec?.name)).collect();
        let awake: Vec<pb::TaskEntry> =
            before.iter().filter(|task| !names.contains(&task.service_name)).cloned().collect();
        Ok(stopped_tasks(&awake, &after, now().0))
    }

    async fn tasks(&self, node: &[u8]) -> anyhow::Result<Vec<pb::TaskEntry>> {
        let request = pb::ListTasksRequest { nodes: vec![id_text(node)], ..Default::default() };
        Ok(collect(self.tour.swarm.daemon.control().list_tasks(request).await?.into_inner()).await?)
    }
}

/// Names the stable tasks of `before` that neither run nor have completed in `after`. A slot that
/// kept failing before the restart says nothing about the new daemon.
fn stopped_tasks(before: &[pb::TaskEntry], after: &[pb::TaskEntry], now_ms: u64) -> Vec<String> {
    let state = |task: &pb::Task| task.status.as_ref().map(pb::TaskStatus::state).unwrap_or_default();
    let runs = |task: &pb::Task| state(task) == pb::TaskState::Running && task.desired() == pb::DesiredState::Running;
    let is_stable = |task: &pb::Task| {
        let since = task.status.as_ref().map_or(0, |status| status.running_since);
        task.failures_in_a_row == 0 || now_ms.saturating_sub(since) > STABLE_AFTER_MS
    };
    let well = after.iter().filter_map(|entry| entry.task.as_ref());
    let kept: Vec<String> = well
        .filter(|task| runs(task) || state(task) == pb::TaskState::Complete)
        .map(|task| meta_id(task.meta.as_ref()))
        .collect();
    let name_if_stopped = |entry: &pb::TaskEntry| {
        let task = entry.task.as_ref().filter(|task| runs(task) && is_stable(task))?;
        let id = meta_id(task.meta.as_ref());
        (!kept.contains(&id)).then(|| format!("the task {id} of {}", entry.service_name))
    };
    before.iter().filter_map(name_if_stopped).collect()
}

fn require_grace(manager: &pb::InfoReply) -> anyhow::Result<()> {
    ensure!(
        manager.daemon_grace_ms() >= GRACE_MS_MIN,
        "upgrade: a restart could replace tasks; run `skep swarm update --daemon-grace-period 1m`"
    );
    Ok(())
}

/// A node that has never reported a version does not count as old.
fn is_too_old(version: &str) -> bool {
    Version::parse(version).is_ok_and(|it| (it.major, it.minor) < OLDEST_PEER)
}

/// A version that cannot be read is lower than all others. Data about the build does not count.
fn is_downgrade(old: &str, new: &str) -> bool {
    let [old, new] = [old, new].map(|text| Version::parse(text.split([' ', '+']).next()?).ok());
    new < old
}

fn version_of(info: &pb::InfoReply) -> String {
    if info.commit.is_empty() {
        format!("Skep {}", info.version)
    } else {
        format!("Skep {} ({})", info.version, info.commit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_nodes_before_the_last_release_are_too_old() {
        for (version, expected) in [
            ("0.1.0", true),
            ("0.4.9", true),
            ("0.5.0-rc.1", false),
            ("0.5.0", false),
            ("0.10.0", false),
            ("1.0.0", false),
            ("", false),
        ] {
            assert_eq!(is_too_old(version), expected, "{version}");
        }
    }

    #[test]
    fn release_candidate_is_older_than_its_release() {
        for (old, new, expected) in [
            ("0.3.0", "0.3.0-rc.1", true),
            ("0.3.0-rc.1", "0.3.0", false),
            ("0.3.0+b", "0.3.0+a", false),
            ("0.9.0", "0.10.0", false),
            ("1.0.0", "0.10.0", true),
            ("0.3.0", "", true),
        ] {
            assert_eq!(is_downgrade(old, new), expected, "{old} to {new}");
        }
    }

    #[test]
    fn only_the_end_of_a_stable_task_fails_the_upgrade() {
        use pb::TaskState::{Complete, Failed, Running, Starting};
        let entry = |state: pb::TaskState, failures_in_a_row| {
            let status = Some(pb::TaskStatus { state: state.into(), ..Default::default() });
            let desired = pb::DesiredState::Running.into();
            let task = pb::Task { status, desired, failures_in_a_row, ..Default::default() };
            [pb::TaskEntry { task: Some(task), service_name: "web".into(), ..Default::default() }]
        };
        for (before, failures, ran_ms, after, fails) in [
            (Running, 0, 1, Running, false),
            (Running, 0, 1, Complete, false),
            (Running, 0, 1, Failed, true),
            (Starting, 0, 1, Failed, false),
            (Running, 2, 6_000, Failed, false),
            (Running, 2, 3_600_000, Failed, true),
        ] {
            let stopped = stopped_tasks(&entry(before, failures), &entry(after, failures), ran_ms);
            assert_eq!(stopped.concat().ends_with(" of web"), fails, "{before:?} {failures} {ran_ms} {after:?}");
        }
    }
}
