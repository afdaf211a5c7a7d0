//! The leader's loop that asks the edges for their last requests, and lets stacks sleep and wake.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::routes::EdgeAccess;
use crate::sleep::StackWaking;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use skep_proto::model::moment::millis;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{Moment, NodeId, NodeState};
use skep_proto::pb;
use tokio::time::{Instant, sleep_until, timeout};

use super::plan::{SleepClock, SleepStep};
use skep_manager_state::store::{Change, ProposeError, Store, Topics, Transaction};
use skep_manager_state::sys;

/// The longest time between two checks of all stacks.
const CHECK_PERIOD: Duration = Duration::from_secs(30);

/// Delay after a proposal that has failed.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// If an edge lacks the route table after this time, no stack counts as idle.
const TABLE_WAIT_MAX: Duration = Duration::from_secs(5);

/// After a check of all stacks, the next one waits for its processor time multiplied by this factor.
const PAUSE_FACTOR: u32 = 10;

type EdgeAnswers = Vec<(NodeId, Option<pb::EdgeReply>)>;

struct SleepLoop<'a> {
    store: &'a Store,
    began: Instant,
    clock: SleepClock,
    /// The time of the next check of all stacks, unless the state changes.
    due: Moment,
    /// A change causes no such check before this time.
    resume_at: Instant,
    /// The used stacks that are not awake yet, because a proposal has failed.
    unserved: BTreeSet<String>,
}

/// Runs until this manager loses leadership.
pub(in crate::stack) async fn run(store: &Store) {
    let began = Instant::now();
    let mut own = SleepLoop {
        store,
        began,
        clock: SleepClock::default(),
        due: Moment(0),
        resume_at: began,
        unserved: BTreeSet::new(),
    };
    let mut subscription = store.subscribe_to(Topics { assignments: false, scheduling: false, ..Topics::ALL });
    let mut questions = FuturesUnordered::new();
    loop {
        let (resume_at, wait) = (own.resume_at, own.due.since(own.now()));
        let changed = async {
            sleep_until(resume_at).await;
            drop(timeout(wait, subscription.changed()).await);
        };
        let checks_all = tokio::select! {
            () = store.stack_uses().changed.notified() => false,
            () = changed, if questions.is_empty() => true,
            Some((asked_at, answers)) = questions.next() => {
                own.receive(asked_at, answers);
                true
            }
        };
        match own.run_round(checks_all).await {
            Err(ProposeError::NotLeader) => return,
            Ok(true) if questions.is_empty() => questions.push(ask(store, own.now())),
            Ok(_) | Err(_) => {}
        }
    }
}

/// Asks when all edges know which routes are closed, so that no request can reach a task after the answer.
async fn ask(store: &Store, now: Moment) -> (Moment, EdgeAnswers) {
    let index = store.read().index();
    if timeout(TABLE_WAIT_MAX, store.until_all_edges_have(index)).await.is_err() {
        return (Moment(0), Vec::new());
    }
    (now, store.ask_edges(|_| pb::EdgeQuestion { asks_visits: true, ..Default::default() }).await)
}

fn asleep_after(change: &Change) -> usize {
    let Change::ChangeStack { change, .. } = change else { return 0 };
    change.rollout.as_ref().map_or(0, |rollout| rollout.asleep.len())
}

impl SleepLoop<'_> {
    fn now(&self) -> Moment {
        Moment(millis(self.began.elapsed()))
    }

    /// Notes the last requests. A silent edge counts as busy, unless its node is down.
    fn receive(&mut self, asked_at: Moment, answers: EdgeAnswers) {
        let table = self.store.edges().table.borrow().clone().unwrap_or_default();
        let state = self.store.read();
        let now = self.now();
        self.clock.asked_at = Some(asked_at);
        for (node, reply) in answers {
            let visits = reply.and_then(|reply| reply.visits);
            if visits.is_none() && state.node(node).is_some_and(|node| node.status.state != NodeState::Down) {
                self.clock.restart();
            }
            for (key, idle_ms) in visits.unwrap_or_default().idle_ms {
                let service = table.service_of(&key).and_then(|id| state.service(id));
                if let Some(name) = service.and_then(|service| stack_of(&service.spec.labels)) {
                    self.clock.visit(&name.to_ascii_lowercase(), now - Duration::from_millis(idle_ms));
                }
            }
        }
    }

    /// Takes the next step of the used stacks, or of all. Returns whether the edges must be asked.
    async fn run_round(&mut self, checks_all: bool) -> Result<bool, ProposeError> {
        let uses = self.store.stack_uses();
        let mut used = uses.take_recent();
        used.append(&mut self.unserved);
        let (now, begun) = (self.now(), sys::thread_time());
        let mut names = self.clock.stacks(&self.store.read());
        names.retain(|name| checks_all || used.contains(name));
        // The idle time of a used stack begins with the next check of all.
        let mut due = match checks_all {
            _ if names.iter().any(|name| used.contains(name)) => now + RETRY_DELAY,
            true => now + CHECK_PERIOD,
            false => self.due,
        };
        let mut transactions = Vec::new();
        let mut asks = false;
        for name in &names {
            let is_used = used.contains(name) || uses.is_open(name);
            match self.clock.step(&self.store.read(), (name, is_used), now, sys::seed()) {
                SleepStep::Nothing => {}
                SleepStep::Due(at) if at <= now => asks = true,
                SleepStep::Due(at) => due = due.min(at),
                SleepStep::Propose(changes) => {
                    let asleep = changes.iter().map(asleep_after).sum::<usize>();
                    tracing::info!(stack.name = name, services.asleep = asleep, "a stack sleeps or wakes");
                    transactions.push(Transaction { changes, at: sys::now() });
                }
            }
        }
        self.clock.asked_at = None;
        self.due = if checks_all { due } else { due.min(self.due) };
        if checks_all {
            self.resume_at = Instant::now() + sys::thread_time().saturating_sub(begun) * PAUSE_FACTOR;
        }
        if transactions.is_empty() {
            return Ok(asks);
        }
        let results = self.store.propose_all(transactions).await;
        if !results.as_ref().is_ok_and(|results| results.iter().all(Result::is_ok)) {
            tracing::debug!(?results, "a step of a stack's sleep was not accepted");
            self.unserved = used;
            self.due = now;
            self.resume_at = Instant::now() + RETRY_DELAY;
        }
        results.map(|_| asks)
    }
}
