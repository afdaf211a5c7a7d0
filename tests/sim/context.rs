//! The state that all parts of the simulation share: time, random numbers, events, network and log.

use std::collections::VecDeque;
use std::fmt::{Arguments, Write};

use super::check::{Verdict, Violation};
use super::net::Net;
use super::queue::{EventQueue, SimEvent};
use super::rng::SimRng;
use super::scenarios::Scenarios;
use super::time::Micros;

/// Maximum number of lines that the event log keeps. This is enough to see the cause of a
/// violation.
const LINES_MAX: usize = 400;

/// The log of all events in a simulation. Two simulations are equal if their logs have the same
/// hash. The text of the events is stored only if `is_enabled` is set.
#[derive(Debug, Default)]
pub(crate) struct EventLog {
    pub(crate) is_enabled: bool,
    pub(crate) is_printed: bool,
    pub(crate) hash: u64,
    pub(crate) lines: VecDeque<String>,
}

/// Failure rates and delays of simulated operations.
#[derive(Clone, Debug)]
pub(crate) struct FaultSettings {
    /// True after the end of the fault phase. From then on, nothing fails, and programs exit only
    /// if they are stopped.
    pub(crate) is_off: bool,
    /// Probability that an executor step fails, in permille.
    pub(crate) step_failures: u64,
    /// Probability that a task list write fails, in permille.
    pub(crate) write_failures: u64,
    /// Maximum delay of a message.
    pub(crate) latency_max: Micros,
    /// Maximum time that a manager needs to sync its Raft log.
    pub(crate) sync_max: Micros,
    /// Probability that a message between managers is lost, in permille.
    pub(crate) losses: u64,
    /// Probability that a message between managers is delivered twice, in permille.
    pub(crate) duplicates: u64,
}

/// The shared state of a simulation.
#[derive(Debug)]
pub(crate) struct SimContext {
    pub(crate) now: Micros,
    pub(crate) rng: SimRng,
    pub(crate) queue: EventQueue,
    pub(crate) net: Net,
    pub(crate) event_log: EventLog,
    pub(crate) faults: FaultSettings,
    pub(crate) scenarios: Scenarios,
    /// Up to this number of nodes, the swarm counts as small, and its nodes get further peers.
    pub(crate) small_swarm_max: usize,
    /// The first violation of an invariant. It ends the run.
    pub(crate) violation: Option<Violation>,
}

impl EventLog {
    /// Adds a number to the hash of the log.
    pub(crate) fn mix(&mut self, number: u64) {
        self.hash = (self.hash ^ number).wrapping_mul(0x0000_0100_0000_01b3).rotate_left(23);
    }
}

impl SimContext {
    /// Records the result of a check.
    pub(crate) fn record_verdict(&mut self, verdict: Verdict) {
        self.violation = self.violation.take().or(verdict.err());
    }

    /// Schedules an event after a delay.
    pub(crate) fn schedule_in(&mut self, delay: Micros, event: SimEvent) {
        self.schedule_at(self.now + delay, event);
    }

    /// Schedules an event at a time. If this time has already passed, the event happens now.
    pub(crate) fn schedule_at(&mut self, at: Micros, event: SimEvent) {
        self.queue.push(at.max(self.now), &mut self.rng, event);
    }

    /// Writes a line to the event log.
    pub(crate) fn log(&mut self, line: Arguments<'_>) {
        if !self.event_log.is_enabled {
            return;
        }
        let (seconds, rest) = (self.now / 1_000_000, self.now % 1_000_000);
        let mut text = String::new();
        write!(text, "{seconds:4}.{rest:06} {line}").expect("writing to a string never fails");
        for byte in text.bytes() {
            self.event_log.mix(u64::from(byte));
        }
        if self.event_log.is_printed {
            println!("{text}");
        }
        if self.event_log.lines.len() == LINES_MAX {
            self.event_log.lines.pop_front();
        }
        self.event_log.lines.push_back(text);
    }
}
