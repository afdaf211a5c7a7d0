//! Limits the work that one node can cause for the leader. A node that sends too much must wait.
//! Other nodes are not affected.
//!
//! The rate limit is a leaky bucket. Each message has a price, measured in time, which the leader
//! adds to the node's debt. The debt decreases as real time passes. A debt up to [`ALLOWANCE`] has
//! no effect, so a healthy node never waits. Above that limit, the session stops reading from the
//! node's stream until enough time has passed. HTTP/2 flow control then slows the agent down. A new
//! session does not reset the debt.

use std::time::Duration;

use prost::Message as _;
use skep_proto::model::Moment;
use skep_proto::pb;
use skep_proto::pb::agent_message::Message as FromAgent;

use skep_manager_state::limits::{ALLOWANCE, ENTRY_PRICE, KIB_PRICE, MESSAGE_PRICE, TASK_PRICE};

/// Rate limiter for one node (a leaky bucket). Each message adds its cost to the node's debt, and
/// the debt drains over time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RateLimiter {
    debt: Duration,
    as_of: Moment,
}

impl RateLimiter {
    /// Charges `price` against the node's rate limit. Returns how long the session must wait before
    /// it reads from the node again.
    pub fn spend(&mut self, now: Moment, price: Duration) -> Duration {
        self.debt = self.debt(now) + price;
        self.as_of = now.max(self.as_of);
        self.debt.saturating_sub(ALLOWANCE)
    }

    /// Returns whether the node's debt is zero, so that its full rate limit is available again.
    #[must_use]
    pub fn is_clear(&self, now: Moment) -> bool {
        self.debt(now).is_zero()
    }

    fn debt(&self, now: Moment) -> Duration {
        self.debt.saturating_sub(now.since(self.as_of))
    }
}

/// Returns how much a message counts against its node's rate limit.
#[must_use]
pub(crate) fn price(message: &pb::AgentMessage) -> Duration {
    let Some(message) = &message.message else { return MESSAGE_PRICE };
    let (bytes, more) = match message {
        // Skip measuring the size of heartbeats, because they make up nearly all messages.
        FromAgent::Heartbeat(_) | FromAgent::Goodbye(_) => return MESSAGE_PRICE,
        FromAgent::Report(report) => (report.encoded_len(), TASK_PRICE * count(report.tasks.len())),
        FromAgent::Usage(report) => (report.encoded_len(), TASK_PRICE * count(report.tasks.len())),
        FromAgent::Hello(hello) => (hello.encoded_len(), ENTRY_PRICE),
        FromAgent::Description(description) => (description.encoded_len(), ENTRY_PRICE),
        FromAgent::Credentials(credentials) => (credentials.encoded_len(), ENTRY_PRICE),
    };
    MESSAGE_PRICE + KIB_PRICE * count(bytes / 1024) + more
}

/// Converts a count to `u32`, because `Duration` can be multiplied only by `u32`. The number of
/// items in a message always fits.
fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use skep_proto::model::{TaskId, TaskState, TaskStatus};

    use super::*;

    fn report(tasks: u128, status: &TaskStatus) -> pb::AgentMessage {
        let task = |id| pb::TaskReport { task: TaskId::new(id).to_bytes(), status: Some(status.into()) };
        let report = pb::StatusReport { seq: 1, tasks: (0..tasks).map(task).collect() };
        pb::AgentMessage { message: Some(FromAgent::Report(report)) }
    }

    fn description(bytes: usize) -> pb::AgentMessage {
        let description = pb::NodeDescription { trouble: "x".repeat(bytes), ..pb::NodeDescription::default() };
        pb::AgentMessage { message: Some(FromAgent::Description(Box::new(description))) }
    }

    /// Returns how long a node waits if it sends all these messages at the same moment.
    fn wait(messages: &[pb::AgentMessage]) -> Duration {
        let (mut allowance, now) = (RateLimiter::default(), Moment(5));
        messages.iter().map(|message| allowance.spend(now, price(message))).max().unwrap()
    }

    #[test]
    fn messages_of_a_healthy_node_are_handled_without_delay() {
        let container_id = "c".repeat(64).into();
        let status = TaskStatus { container_id, ..TaskStatus::new(TaskState::Running, Moment(1), "started") };
        let all_at_once = vec![report(1_000, &status); 5 * 5];
        assert_eq!(wait(&all_at_once), Duration::ZERO, "1,000 tasks run through all their states five times at once");
        let failed = TaskStatus { error: "x".repeat(2_048).into(), ..status };
        assert_eq!(wait(&vec![report(1_000, &failed); 5]), Duration::ZERO, "1,000 tasks fail at once, five times");
        assert_eq!(wait(&vec![description(300); 10]), Duration::ZERO, "its disk becomes full several times");
    }

    #[test]
    fn node_that_sends_too_much_data_is_slowed_down() {
        assert!(wait(&vec![description(300); 283]) > Duration::from_secs(100));
        assert!(wait(&vec![description(4 << 20); 16]) > Duration::from_secs(20));
        let (mut allowance, begun) = (RateLimiter::default(), Moment(1_000));
        assert_eq!(allowance.spend(begun, ALLOWANCE), Duration::ZERO);
        assert_eq!(allowance.spend(begun, ENTRY_PRICE), ENTRY_PRICE);
        assert_eq!(allowance.spend(begun + ENTRY_PRICE, Duration::ZERO), Duration::ZERO);
        assert!(!allowance.is_clear(begun + ALLOWANCE) && allowance.is_clear(begun + ALLOWANCE + ENTRY_PRICE));
    }
}
