//! The leader's loop that asks the questions of the trials, and publishes their findings.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use skep_proto::model::moment::millis;
use skep_proto::model::{Moment, NodeId, ServiceId};
use skep_proto::pb;
use tokio::time::{Instant, sleep};

use super::check::{CheckKey, ProbeOrder};
use super::scope::ReleaseScope;
use super::trial::{ReleaseTrial, TrialOrders};
use super::visits::{LogOrder, by_last_visit};
use crate::releases::Findings;
use crate::releases::Trials;
use crate::routes::EdgeAccess;
use crate::routes::run::watch::{known_broken, record_broken};
use skep_manager_state::store::{Change, Release, Store, Topics, Transaction};
use skep_manager_state::sys;

/// The interval at which open trials are checked without any news.
const TICK: Duration = Duration::from_millis(250);

/// The report of a release stays for this time after its end.
const REPORT_LIFE: Duration = Duration::from_secs(120);

/// A reading of the access logs takes so many records from each of so many nodes.
const RECORDS_MAX: u32 = 500;
const LOGS_MAX: usize = 8;

/// For this time after an election, a probe waits for its node to connect. The node's silence would pass the release.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(90);

/// The same for a reading of the logs.
const LOGS_WAIT_MAX: Duration = Duration::from_secs(10);

/// After each round, the loop pauses for its processor time multiplied by this factor.
const PAUSE_FACTOR: u32 = 4;

/// The reply to a question of the judge.
enum EdgeAnswer {
    Probe(Release, CheckKey, Option<Box<pb::EdgeReply>>),
    /// The reply to the probe that shows whether the task with this id has started.
    Start(Release, String, Option<Box<pb::EdgeReply>>),
    Backend(Release, ServiceId, Option<bool>),
    Logs(Release, Vec<(NodeId, pb::EdgeReply)>),
    /// A write of records has ended.
    Written,
}

struct ReleaseJudge<'a> {
    store: &'a Store,
    began: Instant,
    trials: BTreeMap<Release, ReleaseTrial>,
    questions: FuturesUnordered<BoxFuture<'a, EdgeAnswer>>,
    /// Each report has the time of its last step.
    reports: BTreeMap<Release, (Moment, pb::ReleaseReport)>,
    is_writing: bool,
}

/// Runs until the caller drops the future.
pub(crate) async fn run(store: &Store) {
    let (trials, questions, reports) = Default::default();
    ReleaseJudge { store, began: Instant::now(), trials, questions, reports, is_writing: false }.run().await;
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
        for open in state.trials() {
            let scope = ReleaseScope::new(&state, &open.release);
            let stored = state.release_baseline(&open.release);
            let mut trial = earlier.remove(&open.release).unwrap_or_else(|| {
                let mut trial = stored.map(ReleaseTrial::restored).unwrap_or_default();
                let others = earlier.values().chain(self.trials.values()).filter(|_| stored.is_none());
                others.for_each(|other| trial.adopt_answers(other, &scope, now));
                trial.known_broken.extend(known_broken(store, &state, &Vec::from_iter(scope.routed_services())));
                trial
            });
            let mut orders = TrialOrders::default();
            let finding = trial.step(&scope, open.stage, now, &mut orders);
            let baseline = if stored.is_none() { trial.baseline_to_store(now) } else { None };
            match baseline {
                Some(baseline) => changes.push(open.release.store_baseline(baseline)),
                None => drop(findings.insert(open.release.clone(), finding)),
            }
            changes.extend(record_broken(&state, &trial.broken));
            if let Release::Stack { revision, .. } = open.release {
                let spared = scope.routed_services().filter(|it| !trial.baseline.can_affect(it.id));
                store.edges().traffic.lock().spared.extend(spared.map(|it| ((it.id, revision), sys::now())));
            }
            let (report, notes) = trial.report(now);
            notes.into_iter().for_each(|(key, note)| store.edges().traffic.lock().note(&key, note, sys::now()));
            self.reports.insert(open.release.clone(), (now, report));
            self.ask(&open.release, orders);
            self.trials.insert(open.release, trial);
        }
        changes.extend(state.outdated_release_records(|release| self.trials.contains_key(release)));
        drop(state);
        if !changes.is_empty() && !std::mem::replace(&mut self.is_writing, true) {
            self.questions.push(write(store, changes).boxed());
        }
        self.reports.retain(|release, (at, report)| {
            self.trials.contains_key(release) || (now < *at + REPORT_LIFE && !report.judged.is_empty())
        });
        let reports = self.reports.iter().map(|(release, (_, report))| (release.clone(), report.clone())).collect();
        store.edges().releases.send_if_modified(|known| std::mem::replace(known, reports) != *known);
        store.edges().findings.send_if_modified(|known| std::mem::replace(known, findings) != *known);
    }

    fn ask(&mut self, release: &Release, orders: TrialOrders) {
        let store = self.store;
        let probes = orders.probes.into_iter().map(|order| probe(store, release.clone(), order, self.began).boxed());
        self.questions.extend(probes);
        self.questions.extend(orders.log.map(|order| read_logs(store, release.clone(), order, self.began).boxed()));
        for (node, probe) in orders.starts {
            let (release, task) = (release.clone(), probe.task.clone());
            self.questions.push(Box::pin(async move {
                let reply = store.ask_edge(node, pb::EdgeQuestion { probe: Some(probe), ..Default::default() }).await;
                EdgeAnswer::Start(release, task, reply.map(Box::new))
            }));
        }
        for (service, node, listening_task) in orders.backends {
            let release = release.clone();
            self.questions.push(Box::pin(async move {
                let reply = store.ask_edge(node, pb::EdgeQuestion { listening_task, ..Default::default() }).await;
                EdgeAnswer::Backend(release, service, reply.and_then(|it| it.is_listening))
            }));
        }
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
            EdgeAnswer::Start(release, task, reply) => {
                if let Some(trial) = self.trials.get_mut(&release) {
                    trial.receive_start(&task, reply.as_deref(), now);
                }
            }
            EdgeAnswer::Logs(release, logs) => {
                if let Some(trial) = self.trials.get_mut(&release) {
                    trial.receive_logs(&ReleaseScope::new(&self.store.read(), &release), &logs, now);
                }
            }
            EdgeAnswer::Backend(release, service, is_listening) => {
                if let Some(trial) = self.trials.get_mut(&release) {
                    trial.baseline.receive_backend(service, is_listening);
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

async fn probe(store: &Store, release: Release, order: ProbeOrder, elected_at: Instant) -> EdgeAnswer {
    while elected_at.elapsed() < CONNECT_TIME_MAX && store.is_unconnected(order.node) {
        sleep(TICK).await;
    }
    let question = pb::EdgeQuestion { probe: Some(order.probe), ..Default::default() };
    EdgeAnswer::Probe(release, order.check, store.ask_edge(order.node, question).await.map(Box::new))
}

/// Returns the nodes whose logs judge these services. In a large swarm, visitors may enter only at some nodes.
async fn entry_nodes(store: &Store, services: &[String]) -> Vec<NodeId> {
    let public = store.edges().table.borrow().as_ref().map(|table| table.public.clone()).unwrap_or_default();
    let mut nodes = Vec::from_iter(public.into_iter().filter(|node| store.edges().streams.lock().contains_key(node)));
    if nodes.len() > LOGS_MAX {
        let question = |_| pb::EdgeQuestion { tail: 1, services: services.to_vec(), ..Default::default() };
        nodes = by_last_visit(store.ask_edges(question).await);
        nodes.truncate(LOGS_MAX);
    }
    nodes
}

async fn read_logs(store: &Store, release: Release, order: LogOrder, elected_at: Instant) -> EdgeAnswer {
    let public = || store.edges().table.borrow().as_ref().map(|table| table.public.clone());
    let is_connected = || public().is_some_and(|nodes| !nodes.into_iter().any(|node| store.is_unconnected(node)));
    while order.positions.is_none() && elected_at.elapsed() < LOGS_WAIT_MAX && !is_connected() {
        sleep(TICK).await;
    }
    let positions = match order.positions {
        Some(positions) => positions,
        None => entry_nodes(store, &order.services).await.into_iter().map(|node| (node, 0)).collect(),
    };
    let mut logs = Vec::new();
    for (node, after_ns) in positions {
        let services = order.services.clone();
        let question =
            pb::EdgeQuestion { tail: RECORDS_MAX, after_ns, services, asks_waiting: true, ..Default::default() };
        logs.push(async move { Some((node, store.ask_edge(node, question).await?)) });
    }
    EdgeAnswer::Logs(release, join_all(logs).await.into_iter().flatten().collect())
}
