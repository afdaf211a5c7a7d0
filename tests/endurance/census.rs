//! Finds the containers that really run, in `/proc`. So the test does not rely on what a daemon
//! says, and it also sees the containers of a node whose daemon is away.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::Mutex;

use crate::cluster::NODES;
use crate::machine::{cgroup, hostname};

/// A running container.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RunningContainer {
    /// The name of its service in the Compose file, which is also the name of its image.
    pub(crate) service: String,
    pub(crate) node: usize,
    /// Its first process.
    pub(crate) pid: u32,
}

impl RunningContainer {
    pub(crate) fn still_runs(&self) -> bool {
        image_of(self.pid).is_some()
    }
}

impl std::fmt::Display for RunningContainer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} on {} (pid {})", self.service, hostname(self.node), self.pid)
    }
}

/// The containers of a period.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sightings {
    /// The containers that ran at the start of the period.
    pub(crate) first: BTreeSet<RunningContainer>,
    /// The containers that ran at its end.
    pub(crate) last: BTreeSet<RunningContainer>,
    /// The containers that ran at any time.
    pub(crate) all: BTreeSet<RunningContainer>,
    /// The pairs of containers of one service that ran at the same time.
    pub(crate) together: BTreeSet<(RunningContainer, RunningContainer)>,
}

/// Watches the containers of all machines.
#[derive(Debug)]
pub(crate) struct Census {
    cgroups: Vec<String>,
    sightings: Mutex<Sightings>,
}

impl Census {
    pub(crate) fn new(dir: &Path) -> Self {
        Self { cgroups: (0..NODES).map(|node| cgroup(dir, node)).collect(), sightings: Mutex::default() }
    }

    /// Looks for containers once. `others` remembers the processes that can never be the first of a
    /// container.
    pub(crate) fn scan(&self, others: &mut BTreeSet<u32>) {
        let pids: BTreeSet<u32> = processes().collect();
        others.retain(|pid| pids.contains(pid));
        let known = self.sightings.lock().unwrap().last.clone();
        let mut found = BTreeSet::new();
        for pid in pids {
            if let Some(container) = known.iter().find(|container| container.pid == pid) {
                found.insert(container.clone());
            } else if others.contains(&pid) || !is_first_of_its_namespace(pid) {
                others.insert(pid);
            } else if let Some(service) = image_of(pid)
                && has_started_its_program(pid)
                && let Some(node) = self.cgroups.iter().position(|name| is_in_cgroup(pid, name))
            {
                found.insert(RunningContainer { service, node, pid });
            }
        }
        // A container that still runs after the whole scan has run together with all the others.
        found.retain(RunningContainer::still_runs);
        let mut sightings = self.sightings.lock().unwrap();
        let pairs = found.iter().zip(found.iter().skip(1)).filter(|(one, next)| one.service == next.service);
        sightings.together.extend(pairs.map(|(one, next)| (one.clone(), next.clone())));
        sightings.all.extend(found.iter().cloned());
        sightings.last = found;
    }

    /// Returns the running containers that `select` accepts.
    pub(crate) fn running(&self, select: impl Fn(&RunningContainer) -> bool) -> Vec<RunningContainer> {
        self.sightings.lock().unwrap().last.iter().filter(|container| select(container)).cloned().collect()
    }

    /// Returns the node of each running container of a service.
    pub(crate) fn nodes_of(&self, service: &str) -> Vec<usize> {
        self.running(|container| container.service == service).iter().map(|container| container.node).collect()
    }

    /// Ends the current period, and begins the next one.
    pub(crate) fn take(&self) -> Sightings {
        let mut sightings = self.sightings.lock().unwrap();
        let now = sightings.last.clone();
        let next = Sightings { first: now.clone(), last: now.clone(), all: now, together: BTreeSet::new() };
        std::mem::replace(&mut sightings, next)
    }
}

/// Returns the ids of all processes.
pub(crate) fn processes() -> impl Iterator<Item = u32> {
    fs::read_dir("/proc").unwrap().flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Returns whether a process is in the cgroup with this name, or below it.
pub(crate) fn is_in_cgroup(pid: u32, name: &str) -> bool {
    let cgroups = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
    cgroups.split(['/', '\n']).any(|part| part == name)
}

fn is_first_of_its_namespace(pid: u32) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    status.lines().any(|line| line.starts_with("NSpid:") && line.ends_with("\t1"))
}

/// Returns false for a container that was only created, such as the next task in an update.
fn has_started_its_program(pid: u32) -> bool {
    /// The process has not called `exec` since its `fork`. *Source:* `include/linux/sched.h`.
    const PF_FORKNOEXEC: u32 = 0x40;
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let flags = stat.rsplit_once(") ").and_then(|(_, fields)| fields.split(' ').nth(6)?.parse::<u32>().ok());
    flags.is_some_and(|flags| flags & PF_FORKNOEXEC == 0)
}

/// Returns the name that `tests/endurance/prepare` has written into the root filesystem of a process.
fn image_of(pid: u32) -> Option<String> {
    Some(fs::read_to_string(format!("/proc/{pid}/root/etc/image")).ok()?.trim().to_owned())
}
