//! Tries the targets of a group until one answers, and holds the request while none can.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::time::timeout;

use super::directory::UpstreamDirectory;
use super::group::{Affinity, GroupTarget, LEARNED_MAX, TargetPlace, TaskGroup};
use super::link::AttemptFailure;
use super::message::{RequestHead, TaskReply};
use super::trace::DeliveryTrace;
use super::upload::Upload;
use crate::clock::uptime;
use crate::refusal::EdgeRefusal;

/// A task must begin its response after this silence, unless the route has another limit.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);

/// An idempotent request reaches at most so many tasks, because it may be the cause of their crash.
const ARRIVALS_MAX: u32 = 3;

/// After so many closed connections in a round, a target with another one counts as unreachable.
const CLOSED_MAX: u32 = 4;

/// The most edges outside the group that one round asks. The next round asks others.
const PEERS_ASKED_MAX: u32 = 4;

/// One request on its way to a task.
pub(crate) struct Delivery<'a> {
    pub(crate) directory: &'a UpstreamDirectory,
    pub(crate) group: &'a TaskGroup,
    pub(crate) head: &'a RequestHead,
    pub(crate) upload: &'a Upload,
    pub(crate) affinity: Option<Affinity>,
    pub(crate) timeout: Option<Duration>,
    pub(crate) trace: &'a Mutex<DeliveryTrace>,
}

/// One pass over all targets.
#[derive(Default)]
struct DeliveryRound {
    tried: Vec<SocketAddr>,
    closed: u32,
    peers_asked: u32,
    has_unreachable: bool,
}

impl Delivery<'_> {
    pub(crate) fn run(&self) -> impl Future<Output = Result<TaskReply, EdgeRefusal>> {
        self.try_targets(true)
    }

    /// Tries each target once.
    pub(super) fn run_without_hold(&self) -> impl Future<Output = Result<TaskReply, EdgeRefusal>> {
        self.try_targets(false)
    }

    async fn try_targets(&self, may_hold: bool) -> Result<TaskReply, EdgeRefusal> {
        let mut round = DeliveryRound::default();
        let mut held_since = None;
        let mut arrivals = 0;
        loop {
            let Some(target) = self.next_target(&mut round) else {
                let since = *held_since.get_or_insert_with(uptime);
                let left = self.group.hold().saturating_sub(uptime().saturating_sub(since));
                if !may_hold && arrivals > 0 {
                    return Err(EdgeRefusal::BrokenResponse);
                }
                if !may_hold || left.is_zero() {
                    return Err(if round.has_unreachable { EdgeRefusal::Unreachable } else { EdgeRefusal::NoTask });
                }
                let _ = Box::pin(timeout(left, self.group.next_chance())).await;
                round = DeliveryRound::default();
                continue;
            };
            match self.attempt(&target).await? {
                Ok(reply) => {
                    if round.peers_asked > 0 && !target.is_local() {
                        self.group.learn(target);
                    }
                    if held_since.is_some() {
                        self.group.changed.notify_waiters();
                    }
                    return Ok(reply);
                }
                Err(AttemptFailure::Broken) => {
                    arrivals += 1;
                    if arrivals == ARRIVALS_MAX || !self.head.method.is_idempotent() {
                        return Err(EdgeRefusal::BrokenResponse);
                    }
                }
                Err(AttemptFailure::Closed) if round.closed < CLOSED_MAX => round.closed += 1,
                Err(AttemptFailure::Closed | AttemptFailure::Unreachable) => {
                    round.tried.push(target.link().address);
                    round.has_unreachable |= round.peers_asked == 0;
                }
                Err(AttemptFailure::NoTask(nodes)) => {
                    round.tried.push(target.link().address);
                    let nodes = nodes.into_iter().take(LEARNED_MAX).filter_map(|node| self.directory.node(node));
                    nodes.for_each(|node| self.group.learn(node));
                }
            }
        }
    }

    fn next_target(&self, round: &mut DeliveryRound) -> Option<Arc<GroupTarget>> {
        let member = self.group.choose(self.affinity, &|target| !round.tried.contains(&target.link().address));
        if member.is_some() || round.peers_asked == PEERS_ASKED_MAX {
            return member;
        }
        round.peers_asked += 1;
        self.directory.next_peer(&round.tried)
    }

    fn trace_start(&self, target: &GroupTarget) -> Instant {
        let mut trace = self.trace.lock();
        if let TargetPlace::Task(task) = &target.place {
            trace.task = Some(Arc::clone(&task.id));
        }
        *trace.sent_at.insert(Instant::now())
    }

    fn trace_end(&self, sent_at: Instant, failure: Option<&AttemptFailure>) {
        let mut trace = self.trace.lock();
        (trace.sent_at, trace.took) = (None, sent_at.elapsed());
        // The task has not got the request, and the next attempt may go to another node.
        if matches!(failure, Some(AttemptFailure::Closed | AttemptFailure::Unreachable | AttemptFailure::NoTask(_))) {
            trace.task = None;
        }
    }

    /// Sends the request once. The outer error ends the delivery.
    async fn attempt(&self, target: &GroupTarget) -> Result<Result<TaskReply, AttemptFailure>, EdgeRefusal> {
        let body = self.upload.rewind().ok_or(EdgeRefusal::BrokenResponse)?;
        target.health.lock().attempted(uptime());
        let sent_at = self.trace_start(target);
        let mut exchange = pin!(async {
            match &target.place {
                TargetPlace::Task(task) => task.lease(self.head.upgrade.is_some()).await?.send(self.head, body).await,
                TargetPlace::Node(_) => Box::pin(self.hop(target, body)).await,
            }
        });
        let limit = self.timeout.unwrap_or(DEFAULT_TIMEOUT);
        let mut left = limit;
        let result = loop {
            match timeout(left, &mut exchange).await {
                Ok(result) => break result,
                Err(_) => {
                    left = self.upload.time_left(limit).inspect_err(|_| target.health.lock().attempted(uptime()))?
                }
            }
        };
        self.trace_end(sent_at, result.as_ref().err());
        let clients_fault = self.upload.failure();
        target.record(result.as_ref().err().filter(|_| clients_fault.is_none()));
        clients_fault.map_or(Ok(result), Err)
    }
}
