//! Ends the agent. If only the daemon stops, the containers continue to run. If the node leaves the
//! cluster, the agent removes all its containers.

use std::time::Duration;

use skep_proto::model::Moment;
use skep_proto::pb;
use skep_proto::pb::agent_message::Message as ToManager;

use super::{NodeEffect, NodeMachine};

/// Maximum time that the agent waits for steps and disk writes during shutdown. If a step takes
/// longer, the daemon picks up its result after the next start.
pub(super) const STOP_MAX: Duration = Duration::from_secs(5);

/// Maximum time for the manager to close the stream after the goodbye message. A working manager
/// needs one round trip.
const FINISH_MAX: Duration = Duration::from_millis(500);

/// Maximum time for removing all tasks when the node leaves the cluster, after their grace periods.
/// The agent then waits only for the kernel.
const LEAVE_MAX: Duration = Duration::from_secs(60);

/// State of an agent that is shutting down.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shutdown {
    pub(super) until: Moment,
    /// Time until which the agent waits for the manager to close the stream. `None` before the
    /// goodbye message was sent.
    pub(super) finish_until: Option<Moment>,
    pub(super) leaving: bool,
}

impl NodeMachine {
    /// Stops the agent. The agent sends a goodbye message, and the containers continue to run.
    pub fn stop(&mut self, now: Moment) -> Vec<NodeEffect> {
        self.ending = Some(Shutdown { until: now + STOP_MAX, finish_until: Some(now + FINISH_MAX), leaving: false });
        goodbye(false)
    }

    /// Leaves the cluster: stops and removes all tasks, then sends the goodbye message. The message
    /// tells the managers that no task runs on this node any more. Without `hurry`, each task gets its
    /// grace period, in which it can save its data.
    pub fn leave(&mut self, now: Moment, hurry: bool) -> Vec<NodeEffect> {
        let grace =
            if hurry { Duration::ZERO } else { skep_proto::model::stop::stop_time_max(self.worker.longest_grace()) };
        self.ending = Some(Shutdown { until: now + grace + LEAVE_MAX, finish_until: None, leaving: true });
        let forgotten = self.worker.forget_all(now, hurry);
        let mut effects = self.apply_worker_effects(now, forgotten);
        effects.extend(self.finish_when_empty(now));
        effects
    }

    pub(super) fn finish_when_empty(&mut self, now: Moment) -> Vec<NodeEffect> {
        let gone = self.worker.is_empty();
        match &mut self.ending {
            Some(Shutdown { leaving: true, finish_until: until @ None, .. }) if gone => {
                *until = Some(now + FINISH_MAX);
                goodbye(true)
            }
            _ => Vec::new(),
        }
    }

    /// Returns whether the agent has ended. `idle` means that no step is in progress and no stream
    /// is open.
    #[must_use]
    pub fn has_ended(&self, now: Moment, idle: bool) -> bool {
        let Some(ending) = self.ending else { return false };
        let done = idle && if ending.leaving { self.worker.is_empty() } else { self.writes.is_clean() };
        done || ending.until <= now
    }
}

fn goodbye(leaving: bool) -> Vec<NodeEffect> {
    vec![NodeEffect::Send(ToManager::Goodbye(pb::Goodbye { leaving })), NodeEffect::FinishStream]
}
