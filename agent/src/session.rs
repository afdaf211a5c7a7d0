//! Decides when to connect to which manager, when to send heartbeats, and when to give up a
//! connection. The code is a state machine without I/O.
//!
//! The agent keeps reconnecting until the node is removed from the cluster or the daemon stops.
//! After a failure, the agent tries another manager:
//!
//! - If a manager gave the address of the leader, the agent tries the leader almost immediately.
//! - Otherwise it tries each known manager once, in random order. So a thousand agents that lost
//!   the same leader do not all connect to the same manager.
//! - After all managers have failed, a new round begins. The delay between rounds doubles each
//!   time. The new round also tries the configured addresses, because they may still work when all
//!   stored manager addresses are stale.
//! - The delay between rounds stays short if a manager replied that there is no leader. A manager
//!   waits for an election before it sends this reply, and that wait already acts as a backoff.

mod message;

use std::collections::BTreeSet;
use std::time::Duration;

use skep_common::delay::DoublingDelay;
use skep_proto::model::{ClusterEpoch, Moment, Seed};

pub use self::message::{AgentSessionEffect, AgentSessionInput};

/// Maximum delay before the agent follows a redirect to the leader, or tries the next manager of a
/// round. The delay is random, so that a thousand agents do not connect at the same moment.
pub(crate) const NEXT_DELAY_MAX: Duration = Duration::from_millis(100);

/// Delay between the first and the second round of connection attempts. The managers need about one
/// second to replace a dead leader. With this delay, the agent finds the new leader soon, and does
/// not overload the managers.
pub(crate) const BACKOFF_MIN: Duration = Duration::from_millis(100);

/// Maximum delay between two rounds of connection attempts. A new leader waits three seconds before
/// it marks silent nodes as down. This delay is shorter, so all agents reconnect in time.
pub(crate) const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// Maximum time from the connection attempt to the welcome message. The timeout is long, because a
/// manager that knows no leader waits three seconds for an election before it answers.
pub(crate) const WELCOME_TIMEOUT: Duration = Duration::from_secs(7);

/// Maximum number of consecutive redirects to a leader. Without this limit, two managers that
/// redirect to each other would cause an endless loop.
pub const REDIRECTS_MAX: u32 = 3;

/// Maximum number of managers to store. No cluster has more managers. Further addresses are
/// ignored.
pub const MANAGERS_MAX: usize = 64;

/// Minimum number of unanswered heartbeats before the manager is considered dead. One would be too
/// few: after this machine resumes from suspend, one heartbeat can look unanswered even though the
/// manager is healthy.
const UNANSWERED_MAX: u32 = 2;

/// Minimum time without a message before a manager is considered dead, even with a short heartbeat
/// interval. With a shorter timeout, the agent would disconnect from a manager that is just busy
/// with thousands of new connections. With a longer timeout, the agent would reconnect too late: a
/// new leader marks the node as down after three seconds. In a large swarm, both the agent and the
/// leader wait longer.
const SILENCE_MIN: Duration = Duration::from_millis(2_900);

/// The heartbeat interval until a manager has named one. The timeouts of a connection are made for it.
const HEARTBEAT_DEFAULT: Duration = Duration::from_secs(1);

/// Time between two calls of a machine that has a copy of a node's disk.
const COPY_CALL_INTERVAL: Duration = Duration::from_secs(5);

/// Minimum heartbeat interval, even if a manager requests a shorter one.
const HEARTBEAT_MIN: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SessionPhase {
    Waiting { until: Moment },
    Connecting { until: Moment },
    Open { next_heartbeat: Moment, unanswered: u32, last_message: Moment },
    Removed,
}

/// The session of one agent.
#[derive(Debug)]
pub struct ManagerSession {
    managers: Vec<String>,
    /// Addresses from the configuration or from an operator.
    initial: Vec<String>,
    phase: SessionPhase,
    current: String,
    /// Managers that were tried in this round of connection attempts.
    tried: BTreeSet<String>,
    /// Whether a manager that was tried in this round answered that there is no leader.
    is_leaderless: bool,
    /// Number of consecutive rounds in which no manager accepted the node.
    rounds: u32,
    redirects: u32,
    /// Address of the leader, as reported by the last manager that answered.
    leader: Option<String>,
    period: Duration,
    /// Upper limit for the heartbeat interval, even if the manager allows a longer one.
    max_period: Option<Duration>,
    /// The latest known epoch of the cluster.
    epoch: ClusterEpoch,
    seed: Seed,
}

impl ManagerSession {
    /// Creates a session with the known managers. At its first tick, the session connects to the
    /// first manager of the list.
    #[must_use]
    pub fn new(managers: Vec<String>, seed: Seed, now: Moment) -> Self {
        let managers = bounded(managers);
        Self {
            initial: managers.clone(),
            managers,
            phase: SessionPhase::Waiting { until: now },
            current: String::new(),
            tried: BTreeSet::new(),
            is_leaderless: false,
            rounds: 0,
            leader: None,
            redirects: 0,
            period: HEARTBEAT_DEFAULT,
            max_period: None,
            epoch: ClusterEpoch::default(),
            seed,
        }
    }

    /// Returns the latest known epoch.
    #[must_use]
    pub fn epoch(&self) -> ClusterEpoch {
        self.epoch
    }

    /// Records a manager's epoch. Returns `false` if the epoch is stale, that is, older than the
    /// latest known one. The agent must then ignore this manager.
    pub(crate) fn observe_epoch(&mut self, epoch: ClusterEpoch) -> bool {
        self.epoch = self.epoch.max(epoch);
        self.epoch == epoch
    }

    /// Returns whether a session is open.
    #[must_use]
    pub fn is_open(&self) -> bool {
        matches!(self.phase, SessionPhase::Open { .. })
    }

    /// Returns the manager that was tried last.
    #[must_use]
    pub fn manager(&self) -> &str {
        &self.current
    }

    /// Returns the known managers.
    #[must_use]
    pub fn managers(&self) -> &[String] {
        &self.managers
    }

    /// Returns the heartbeat period that the managers have asked for.
    #[must_use]
    pub fn period(&self) -> Duration {
        self.period
    }

    /// Returns the time that a manager gets for a new connection, in addition to the usual timeouts.
    /// A large swarm has a longer heartbeat interval, and all its agents queue at a new leader. If
    /// they gave up early, the leader would only answer handshakes that their agents have left.
    pub(crate) fn extra_connect_time(&self) -> Duration {
        self.own_period().saturating_sub(HEARTBEAT_DEFAULT) * 2
    }

    /// Ends the connection, and calls the same manager again much later. A copy only reminds of itself.
    pub(crate) fn rest_as_copy(&mut self, now: Moment) {
        self.leader = Some(self.current.clone());
        self.redirects = 0;
        self.phase = SessionPhase::Waiting { until: now + COPY_CALL_INTERVAL };
    }

    fn own_period(&self) -> Duration {
        self.max_period.map_or(self.period, |max_period| max_period.min(self.period))
    }

    /// Sets an upper limit for the heartbeat interval. If `max_period` is `None`, the interval that
    /// the manager requested is used.
    pub(crate) fn set_max_period(&mut self, now: Moment, max_period: Option<Duration>) {
        if std::mem::replace(&mut self.max_period, max_period) == max_period {
            return;
        }
        let soon = now + self.heartbeat_delay();
        if let SessionPhase::Open { next_heartbeat, .. } = &mut self.phase {
            *next_heartbeat = soon.min(*next_heartbeat);
        }
    }

    /// Records that a message of any kind has arrived from the manager.
    pub(crate) fn message_received(&mut self, now: Moment) {
        if let SessionPhase::Open { unanswered, last_message, .. } = &mut self.phase {
            (*unanswered, *last_message) = (0, now);
        }
    }

    /// Returns the time when the next tick is due.
    #[must_use]
    pub fn wake_at(&self) -> Option<Moment> {
        match self.phase {
            SessionPhase::Waiting { until } | SessionPhase::Connecting { until } => Some(until),
            SessionPhase::Open { next_heartbeat, .. } => Some(next_heartbeat),
            SessionPhase::Removed => None,
        }
    }

    /// Handles one input and returns the resulting actions.
    pub fn step(&mut self, now: Moment, input: AgentSessionInput) -> Vec<AgentSessionEffect> {
        match (self.phase, input) {
            (SessionPhase::Removed, _) => Vec::new(),
            (_, AgentSessionInput::Tick) => self.tick(now),
            (_, AgentSessionInput::AddManager(address)) => self.add_manager(now, address),
            (SessionPhase::Waiting { .. }, _) => Vec::new(),
            (_, AgentSessionInput::Lost) => self.lost(now),
            (_, AgentSessionInput::Welcome { heartbeat, managers }) => self.welcome(now, heartbeat, managers),
            (_, AgentSessionInput::Heartbeat(period)) => self.set_heartbeat(now, period),
            (SessionPhase::Open { .. }, AgentSessionInput::Managers(managers)) => {
                self.update_managers(managers).into_iter().collect()
            }
            (_, AgentSessionInput::Managers(_)) => Vec::new(),
            (_, AgentSessionInput::EndSession { removed: true, .. }) => {
                self.phase = SessionPhase::Removed;
                vec![AgentSessionEffect::Disconnect, AgentSessionEffect::Removed]
            }
            (_, AgentSessionInput::EndSession { leader, .. }) => self.redirect(now, leader),
            (_, AgentSessionInput::Resync) => self.lost(now),
        }
    }

    fn tick(&mut self, now: Moment) -> Vec<AgentSessionEffect> {
        match self.phase {
            SessionPhase::Waiting { until } if until <= now => {
                let address = self.choose();
                self.connect(now, address)
            }
            SessionPhase::Connecting { until } if until <= now => self.lost(now),
            SessionPhase::Open { next_heartbeat, unanswered, last_message } if next_heartbeat <= now => {
                self.send_heartbeat(now, unanswered, last_message)
            }
            _ => Vec::new(),
        }
    }

    /// Sends a heartbeat, or closes the connection if earlier heartbeats got no answer. The agent
    /// cannot rely on TCP to detect a hung manager, because the kernel on the manager's machine
    /// still acknowledges the data.
    fn send_heartbeat(&mut self, now: Moment, unanswered: u32, last_message: Moment) -> Vec<AgentSessionEffect> {
        if unanswered >= UNANSWERED_MAX && now.since(last_message) >= SILENCE_MIN {
            return self.lost(now);
        }
        self.phase = SessionPhase::Open {
            next_heartbeat: now + self.heartbeat_delay(),
            unanswered: unanswered + 1,
            last_message,
        };
        vec![AgentSessionEffect::Heartbeat]
    }

    fn connect(&mut self, now: Moment, address: Option<String>) -> Vec<AgentSessionEffect> {
        let Some(address) = address else {
            self.phase = SessionPhase::Waiting { until: now + BACKOFF_MAX };
            return Vec::new();
        };
        self.current.clone_from(&address);
        self.tried.insert(address.clone());
        self.phase = SessionPhase::Connecting { until: now + WELCOME_TIMEOUT + self.extra_connect_time() };
        vec![AgentSessionEffect::Connect(address)]
    }

    /// Adds a manager to the current round and to all later rounds of connection attempts. Tries
    /// this manager next, unless a session is open.
    fn add_manager(&mut self, now: Moment, address: String) -> Vec<AgentSessionEffect> {
        if !self.initial.contains(&address) {
            self.initial.insert(0, address.clone());
        }
        if self.is_open() {
            return Vec::new();
        }
        self.leader = Some(address);
        self.phase = SessionPhase::Waiting { until: now };
        vec![AgentSessionEffect::Disconnect]
    }

    /// Returns the managers that were not tried in this round. The first round contains the known
    /// managers. Later rounds also contain the initial addresses.
    fn untried(&self) -> Vec<&String> {
        let initial = self.initial.iter().filter(|m| self.rounds > 0 && !self.managers.contains(m));
        self.managers.iter().chain(initial).filter(|m| !self.tried.contains(*m)).collect()
    }

    /// Chooses the next manager, in this order:
    ///
    /// 1. The leader, if a manager has given its address.
    /// 2. The manager of the last session, which is first in the list.
    /// 3. A random manager that was not tried in this round.
    fn choose(&mut self) -> Option<String> {
        if let Some(leader) = self.leader.take() {
            return Some(leader);
        }
        if self.current.is_empty() {
            return self.managers.first().cloned();
        }
        let bits = self.seed.draw();
        let untried = self.untried();
        let count = u128::try_from(untried.len()).expect("two lists of at most 64");
        let drawn = bits.checked_rem(count).and_then(|i| usize::try_from(i).ok());
        drawn.and_then(|i| untried.get(i).copied()).or(self.managers.first()).cloned()
    }

    /// Handles a lost connection. The next attempt has a random delay, so that the agents do not
    /// all reconnect at once.
    fn lost(&mut self, now: Moment) -> Vec<AgentSessionEffect> {
        if self.is_open() {
            // The manager of the last session is probably down, so try it last.
            self.tried = BTreeSet::from([self.current.clone()]);
        }
        self.redirects = 0;
        let delay = if self.untried().is_empty() {
            self.next_round()
        } else {
            self.random_delay(Duration::ZERO, NEXT_DELAY_MAX)
        };
        self.phase = SessionPhase::Waiting { until: now + delay };
        vec![AgentSessionEffect::Disconnect]
    }

    fn next_round(&mut self) -> Duration {
        self.rounds = if self.is_leaderless { 1 } else { self.rounds.saturating_add(1) };
        self.is_leaderless = false;
        self.tried.clear();
        let ceiling = DoublingDelay { first: BACKOFF_MIN, max: BACKOFF_MAX }.nth(self.rounds - 1);
        self.random_delay(ceiling / 2, ceiling)
    }

    fn redirect(&mut self, now: Moment, leader: String) -> Vec<AgentSessionEffect> {
        if leader.is_empty() || self.redirects >= REDIRECTS_MAX {
            self.is_leaderless |= !self.is_open();
            return self.lost(now);
        }
        self.redirects += 1;
        self.leader = Some(leader);
        // All agents of this manager get the redirect at the same moment. A random delay prevents
        // them from all reconnecting at once.
        self.phase = SessionPhase::Waiting { until: now + self.random_delay(Duration::ZERO, NEXT_DELAY_MAX) };
        vec![AgentSessionEffect::Disconnect]
    }

    fn welcome(&mut self, now: Moment, period: Duration, managers: Vec<String>) -> Vec<AgentSessionEffect> {
        (self.rounds, self.redirects, self.is_leaderless) = (0, 0, false);
        self.tried.clear();
        self.period = period.max(HEARTBEAT_MIN);
        self.phase =
            SessionPhase::Open { next_heartbeat: now + self.heartbeat_delay(), unanswered: 0, last_message: now };
        let mut effects = vec![AgentSessionEffect::Opened];
        effects.extend(self.update_managers(managers));
        effects
    }

    /// Stores the list of managers. The manager of the current session is put first, so that the
    /// next daemon tries this manager first.
    fn update_managers(&mut self, mut managers: Vec<String>) -> Option<AgentSessionEffect> {
        if managers.is_empty() {
            managers.clone_from(&self.managers);
        }
        managers.retain(|m| *m != self.current);
        managers.sort_unstable();
        managers.insert(0, self.current.clone());
        let managers = bounded(managers);
        if managers == self.managers {
            return None;
        }
        self.managers.clone_from(&managers);
        Some(AgentSessionEffect::StoreManagers(managers))
    }

    fn set_heartbeat(&mut self, now: Moment, period: Duration) -> Vec<AgentSessionEffect> {
        self.period = period.max(HEARTBEAT_MIN);
        let soon = now + self.heartbeat_delay();
        if let SessionPhase::Open { next_heartbeat, .. } = &mut self.phase {
            *next_heartbeat = soon;
        }
        Vec::new()
    }

    /// Returns a random delay between 80% and 95% of the heartbeat interval. The margin lets a
    /// heartbeat arrive in time despite network latency. The jitter keeps the nodes from all
    /// sending at once.
    fn heartbeat_delay(&mut self) -> Duration {
        let period = self.own_period();
        self.random_delay(period * 4 / 5, period * 19 / 20)
    }

    fn random_delay(&mut self, low: Duration, high: Duration) -> Duration {
        let span = high.saturating_sub(low).as_millis() + 1;
        let extra = u64::try_from(self.seed.draw() % span).unwrap_or(0);
        low + Duration::from_millis(extra)
    }
}

fn bounded(mut managers: Vec<String>) -> Vec<String> {
    managers.truncate(MANAGERS_MAX);
    managers
}

#[cfg(test)]
mod tests;
