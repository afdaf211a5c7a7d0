//! The tasks and nodes of one upstream, and the choice among them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use tokio::sync::Notify;

use super::health::TargetHealth;
use super::link::{AttemptFailure, UpstreamLink};
use super::task::ServedTask;
use super::visits::GroupVisits;
use crate::clock::uptime;

/// The most nodes that a group learns from other edges. The oldest one is forgotten first.
pub(super) const LEARNED_MAX: usize = 16;

/// One of the held requests of a group looks for a task at this interval.
const SEARCH_INTERVAL: Duration = Duration::from_millis(50);

/// Returns a number that stands for a name in cookies. It is the same on all nodes.
pub(crate) fn tag(name: &str) -> u64 {
    digest(&SHA256, name.as_bytes()).as_ref().first_chunk().copied().map_or(0, u64::from_be_bytes)
}

/// The tags of the task of a sticky session, and of its node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Affinity {
    pub(crate) task: u64,
    pub(crate) node: u64,
}

pub(super) enum TargetPlace {
    Task(Arc<ServedTask>),
    Node(Arc<UpstreamLink>),
}

pub(super) struct GroupTarget {
    pub(super) place: TargetPlace,
    pub(super) tag: u64,
    pub(super) health: Mutex<TargetHealth>,
}

impl GroupTarget {
    pub(super) fn new(place: TargetPlace) -> Arc<Self> {
        let tag = match &place {
            TargetPlace::Task(task) => tag(&task.id),
            TargetPlace::Node(link) => tag(&link.address.to_string()),
        };
        Arc::new(Self { place, tag, health: Mutex::default() })
    }

    pub(super) fn link(&self) -> &UpstreamLink {
        match &self.place {
            TargetPlace::Task(task) => &task.link,
            TargetPlace::Node(link) => link,
        }
    }

    pub(super) fn is_local(&self) -> bool {
        matches!(self.place, TargetPlace::Task(_))
    }

    /// Notes the end of an attempt.
    pub(super) fn record(&self, failure: Option<&AttemptFailure>) {
        match failure {
            None => self.health.lock().answered(),
            Some(AttemptFailure::Closed) => {}
            Some(_) => self.health.lock().failed(uptime()),
        }
    }
}

/// A group lasts as long as its key, so a held request sees each new configuration.
#[derive(Default)]
pub(crate) struct TaskGroup {
    pub(super) key: String,
    members: Mutex<GroupMembers>,
    /// Wakes the held requests.
    pub(super) changed: Notify,
    searching: tokio::sync::Mutex<()>,
    pub(crate) visits: Arc<GroupVisits>,
}

#[derive(Default)]
struct GroupMembers {
    /// Each target has its number of tasks. A learned node has 0, and comes last.
    targets: Vec<(Arc<GroupTarget>, u32)>,
    hold: Duration,
    /// Counts the choices among all targets, and those among the local tasks. With one counter,
    /// requests of clients and of other edges could alternate so that a target is never chosen.
    turns: [u64; 2],
}

impl TaskGroup {
    pub(super) fn new(key: &str) -> Self {
        Self { key: key.to_owned(), ..Self::default() }
    }

    /// Replaces the targets. Those that stay keep their health.
    pub(super) fn configure(&self, mut targets: Vec<(Arc<GroupTarget>, u32)>, hold: Duration) {
        let mut members = self.members.lock();
        let mut has_news = hold != members.hold;
        for (target, _) in &mut targets {
            match members.targets.iter().find(|(known, tasks)| *tasks > 0 && std::ptr::eq(known.link(), target.link()))
            {
                Some((known, _)) => *target = Arc::clone(known),
                None => has_news = true,
            }
        }
        members.targets = targets;
        members.hold = hold;
        if has_news {
            self.changed.notify_waiters();
        }
    }

    /// Adds a node that the configuration does not name, but that seems to have a task.
    pub(super) fn learn(&self, node: Arc<GroupTarget>) {
        let targets = &mut self.members.lock().targets;
        if targets.iter().all(|(known, _)| known.tag != node.tag) {
            let oldest = targets.partition_point(|(_, tasks)| *tasks > 0);
            if targets.len() - oldest == LEARNED_MAX {
                targets.remove(oldest);
            }
            targets.push((node, 0));
        }
    }

    pub(super) fn hold(&self) -> Duration {
        self.members.lock().hold
    }

    /// Returns whether the group has no target that seems to work.
    pub(super) fn is_avoided(&self) -> bool {
        let now = uptime();
        let is_avoided = |it: &GroupTarget| it.health.lock().is_avoided(now) || it.link().health.lock().is_avoided(now);
        self.members.lock().targets.iter().all(|(target, _)| is_avoided(target))
    }

    /// Returns some of the other nodes that the configuration names.
    pub(super) fn nodes(&self) -> Vec<SocketAddr> {
        let members = self.members.lock();
        let nodes = members.targets.iter().filter(|(target, tasks)| *tasks > 0 && !target.is_local());
        nodes.map(|(target, _)| target.link().address).take(LEARNED_MAX).collect()
    }

    /// Chooses the target of the session, or else the next one of the best kind. Each task gets the
    /// same share, wherever it runs.
    pub(super) fn choose(
        &self,
        affinity: Option<Affinity>,
        is_wanted: &dyn Fn(&GroupTarget) -> bool,
    ) -> Option<Arc<GroupTarget>> {
        let now = uptime();
        let members = &mut *self.members.lock();
        let mut usable = Vec::with_capacity(members.targets.len());
        for (target, tasks) in &members.targets {
            if !is_wanted(target) || matches!(&target.place, TargetPlace::Task(task) if task.is_stopped()) {
                continue;
            }
            let health = target.health.lock();
            let is_unreachable = target.link().health.lock().is_avoided(now);
            if affinity.is_some_and(|it| [it.task, it.node].contains(&target.tag))
                && !health.is_lost(now)
                && !is_unreachable
            {
                return Some(Arc::clone(target));
            }
            let rank = (is_unreachable, health.is_avoided(now), *tasks == 0);
            usable.push((rank, u64::from(*tasks).max(1), target));
        }
        let best = usable.iter().map(|(rank, ..)| *rank).min()?;
        usable.retain(|(rank, ..)| *rank == best);
        let turn = &mut members.turns[usize::from(usable.iter().all(|(.., target)| target.is_local()))];
        *turn += 1;
        let mut position = *turn % usable.iter().map(|(_, share, _)| share).sum::<u64>();
        for (_, share, target) in usable {
            if position < share {
                return Some(Arc::clone(target));
            }
            position -= share;
        }
        None
    }

    /// Waits until a held request should try again.
    pub(super) async fn next_chance(&self) {
        let own_turn = async {
            let _alone = self.searching.lock().await;
            tokio::time::sleep(SEARCH_INTERVAL).await;
        };
        tokio::select! {
            () = self.changed.notified() => {}
            () = own_turn => {}
        }
    }
}
