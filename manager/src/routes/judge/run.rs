//! The leader's loops that send the probes, and collect the counts of the edges.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use skep_proto::model::moment::millis;
use skep_proto::model::{Moment, NodeId, NodeState};
use skep_proto::pb;
use tokio::time::{Instant, sleep};

use super::probes::ReleaseScope;
use super::statistic::RequestCounts;
use super::trial::{CheckKey, ProbeOrder, ReleaseTrial, TrialOrders};
use super::visits::LogOrder;
use crate::policy::{Finding, Findings, TrafficHistory, TrialStage};
use crate::store::{Change, Release, State, Store, Topics, Transaction};
use crate::{feature, sys};

/// The interval at which open trials are checked without any news.
const TICK: Duration = Duration::from_millis(250);

/// The pause between two questions for the counts of the versions.
const COUNT_PAUSE: Duration = Duration::from_millis(500);

/// The requests of this period before a release show how often a service usually fails.
const HISTORY_TIME: Duration = Duration::from_secs(600);

/// A reading of the access logs takes so many records from each of so many nodes.
const RECORDS_MAX: u32 = 500;
const LOGS_MAX: usize = 8;

/// For this time after an election, a probe waits for its node to connect. The node's silence would pass the release.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(90);

/// After each round, the loop pauses for its processor time multiplied by this factor.
const PAUSE_FACTOR: u32 = 4;

/// The reply to a question of the judge.
enum EdgeAnswer {
    Probe(Release, CheckKey, Option<Box<pb::EdgeReply>>),
    Counts(Vec<pb::EdgeReply>),
    Logs(Release, Vec<(NodeId, Vec<pb::RequestRecord>)>),
    /// A write of records has ended.
    Written,
}

/// The stacks with a trial that has not passed, by [`Release::of_routes`]. Each may have a failure.
#[derive(Default)]
struct StackDoubts(BTreeMap<Release, Option<String>>);

impl StackDoubts {
    fn add(&mut self, release: &Release, trial: &ReleaseTrial, finding: Option<&Finding>) {
        let (Release::Stack { name, .. }, false) = (release, trial.has_passed) else { return };
        let failure = self.0.entry(Release::of_routes(name)).or_default();
        if let Some(Finding::Failed(why) | Finding::Uncured(why)) = finding {
            *failure = Some(why.clone());
        }
    }

    fn new_records(self, state: &State) -> impl Iterator<Item = Change> {
        let can_store = state.feature_level() >= feature::RELEASE_RECORDS;
        let new = self.0.into_iter().filter(move |(it, _)| can_store && state.release_failure(it.clone()).is_empty());
        new.filter_map(|(release, why)| Some(release.store_failure(why?)))
    }
}

struct ReleaseJudge<'a> {
    store: &'a Store,
    began: Instant,
    trials: BTreeMap<Release, ReleaseTrial>,
    questions: FuturesUnordered<BoxFuture<'a, EdgeAnswer>>,
    is_counting: bool,
    is_writing: bool,
}

/// Runs until the caller drops the future.
pub(in crate::routes) async fn run(store: &Store) {
    let restored = |(release, baseline): (&Release, _)| (release.clone(), ReleaseTrial::restored(baseline, Moment(0)));
    let trials = store.read().release_baselines().map(restored).collect();
    let mut judge = ReleaseJudge {
        store,
        began: Instant::now(),
        trials,
        questions: FuturesUnordered::new(),
        is_counting: false,
        is_writing: false,
    };
    tokio::join!(judge.run(), record_traffic(store));
}

async fn record_traffic(store: &Store) {
    *store.edges().traffic.lock() = TrafficHistory::default();
    loop {
        let answers = store.ask_edges(|_| pb::EdgeQuestion::default()).await;
        store.edges().traffic.lock().record(answers, sys::now());
        sleep(TrafficHistory::until_next_step(sys::now())).await;
    }
}

impl ReleaseJudge<'_> {
    fn now(&self) -> Moment {
        Moment(millis(self.began.elapsed()))
    }

    async fn run(&mut self) {
        let mut subscription = self.store.subscribe_to(Topics { services: true, objects: true, ..Topics::NONE });
        loop {
            let begun = sys::thread_time();
            self.step();
            let pause = sys::thread_time().saturating_sub(begun) * PAUSE_FACTOR;
            if pause >= Duration::from_millis(1) {
                sleep(pause).await;
            }
            let has_trials = !self.trials.is_empty();
            tokio::select! {
                _ = subscription.changed() => {}
                Some(answer) = self.questions.next() => self.receive(answer),
                () = sleep(TICK), if has_trials => {}
            }
            while let Some(Some(answer)) = self.questions.next().now_or_never() {
                self.receive(answer);
            }
        }
    }

    /// Asks the questions that are due, and publishes the findings.
    fn step(&mut self) {
        let (store, now) = (self.store, self.now());
        let state = store.read();
        let mut earlier = std::mem::take(&mut self.trials);
        let mut findings = Findings::new();
        let mut changes = Vec::new();
        let mut doubts = StackDoubts::default();
        for open in state.trials() {
            let scope = ReleaseScope::new(&state, &open.release);
            let stored = state.release_baseline(&open.release);
            let known = earlier.remove(&open.release).or_else(|| Some(ReleaseTrial::restored(stored?, now)));
            let mut trial = known.unwrap_or_else(|| {
                let name = scope.own.map_or("", |service| service.spec.name.as_str());
                let (requests, failures) = store.edges().traffic.lock().totals(name, sys::now() - HISTORY_TIME);
                let mut trial = ReleaseTrial::new(RequestCounts::new(requests, failures), now);
                earlier.values().chain(self.trials.values()).for_each(|other| trial.adopt_answers(other, &scope, now));
                trial
            });
            let mut orders = TrialOrders::default();
            let finding = trial.step(&scope, open.stage, now, &mut orders);
            doubts.add(&open.release, &trial, finding.as_ref());
            let can_store = stored.is_none() && state.feature_level() >= feature::RELEASE_RECORDS;
            match can_store.then(|| trial.baseline_to_store(now)).flatten() {
                Some(baseline) => changes.push(open.release.store_baseline(baseline)),
                None => findings.extend(finding.map(|it| (open.release.clone(), it))),
            }
            self.ask(&open.release, orders);
            if open.stage == TrialStage::Beside && !std::mem::replace(&mut self.is_counting, true) {
                self.questions.push(count(store).boxed());
            }
            self.trials.insert(open.release, trial);
        }
        for (ended, mut trial) in earlier {
            // The old tasks have returned after a crash, perhaps long ago.
            let has_crashed = !trial.has_failed && state.has_update_failed(&ended);
            let Some(heir) = state.heir_of(&ended).filter(|_| !has_crashed) else { continue };
            let scope = ReleaseScope::new(&state, &heir.release);
            let mut orders = TrialOrders::default();
            let Some(finding) = trial.step_for(&heir, &scope, now, &mut orders) else { continue };
            doubts.add(&heir.release, &trial, Some(&finding));
            if let Some(own) = findings.get_mut(&heir.release).filter(|it| **it == Finding::Passed(TrialStage::After)) {
                *own = finding;
            }
            self.ask(&ended, orders);
            self.trials.insert(ended, trial);
        }
        let is_on_trial = |release: &Release| self.trials.contains_key(release) || doubts.0.contains_key(release);
        changes.extend(state.outdated_release_records(is_on_trial));
        changes.extend(doubts.new_records(&state));
        drop(state);
        if !changes.is_empty() && !std::mem::replace(&mut self.is_writing, true) {
            self.questions.push(write(store, changes).boxed());
        }
        store.edges().findings.send_if_modified(|known| std::mem::replace(known, findings) != *known);
    }

    fn ask(&mut self, release: &Release, orders: TrialOrders) {
        let store = self.store;
        let probes = orders.probes.into_iter().map(|order| probe(store, release.clone(), order, self.began).boxed());
        self.questions.extend(probes);
        self.questions.extend(orders.log.map(|order| read_logs(store, release.clone(), order).boxed()));
    }

    fn receive(&mut self, answer: EdgeAnswer) {
        let now = self.now();
        match answer {
            EdgeAnswer::Written => self.is_writing = false,
            EdgeAnswer::Probe(release, check, reply) => {
                if let Some(trial) = self.trials.get_mut(&release) {
                    trial.receive_probe(&check, reply.as_deref(), now);
                }
            }
            EdgeAnswer::Logs(release, logs) => {
                if let Some(trial) = self.trials.get_mut(&release) {
                    trial.visits.receive(logs, now);
                }
            }
            EdgeAnswer::Counts(replies) => {
                self.is_counting = false;
                let state = self.store.read();
                for (release, trial) in &mut self.trials {
                    if let Release::Service { id, spec_version } = release
                        && let Some(service) = state.service(*id)
                    {
                        trial.receive_counts(service, *spec_version, &replies);
                    }
                }
            }
        }
    }
}

async fn write(store: &Store, changes: Vec<Change>) -> EdgeAnswer {
    if let Err(error) = store.propose(Transaction { changes, at: sys::now() }).await {
        tracing::debug!(%error, "the records of releases were not stored");
        sleep(TICK).await;
    }
    EdgeAnswer::Written
}

/// Returns whether a node that is not down has no stream to this leader.
fn is_unconnected(store: &Store, node: NodeId) -> bool {
    let has_stream = store.edges().streams.lock().get(&node).is_some_and(|stream| !stream.is_closed());
    !has_stream && store.read().node(node).is_some_and(|it| it.status.state != NodeState::Down)
}

async fn probe(store: &Store, release: Release, order: ProbeOrder, elected_at: Instant) -> EdgeAnswer {
    while elected_at.elapsed() < CONNECT_TIME_MAX && is_unconnected(store, order.node) {
        sleep(TICK).await;
    }
    let question = pb::EdgeQuestion { probe: Some(order.probe), ..Default::default() };
    EdgeAnswer::Probe(release, order.check, store.ask_edge(order.node, question).await.map(Box::new))
}

async fn count(store: &Store) -> EdgeAnswer {
    sleep(COUNT_PAUSE).await;
    let answers = store.ask_edges(|_| pb::EdgeQuestion { asks_versions: true, ..Default::default() }).await;
    EdgeAnswer::Counts(answers.into_iter().filter_map(|(_, reply)| reply).collect())
}

async fn read_logs(store: &Store, release: Release, order: LogOrder) -> EdgeAnswer {
    let positions = order.positions.unwrap_or_else(|| {
        let table = store.edges().table.borrow().clone().unwrap_or_default();
        let streams = store.edges().streams.lock();
        table.public.iter().filter(|node| streams.contains_key(node)).take(LOGS_MAX).map(|node| (*node, 0)).collect()
    });
    let mut logs = Vec::new();
    for (node, after_ns) in positions {
        let question =
            pb::EdgeQuestion { tail: RECORDS_MAX, after_ns, services: order.services.clone(), ..Default::default() };
        logs.push(async move { Some((node, store.ask_edge(node, question).await?.records)) });
    }
    EdgeAnswer::Logs(release, join_all(logs).await.into_iter().flatten().collect())
}
