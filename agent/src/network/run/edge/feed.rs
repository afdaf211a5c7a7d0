//! Receives the route table from the leader, and sends reports and answers.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};
use tokio::time::Instant;

use futures_util::StreamExt;
use futures_util::stream::{self, FuturesUnordered};
use prost::Message;
use skep_edge::{AccessQuery, EdgeError, NotedRecord, ServiceCounters};
use skep_proto::model::digest::KNOWN_ROUTES_HEADER;
use skep_proto::pb;
use skep_proto::pb::edge_agent_client::EdgeAgentClient;
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, WatchStream};
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::{NodeEdge, NodeNetworks, ReceivedRoutes};

/// Delay before the stream is opened again.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// A request for a stack that stays asleep is reported again after this time.
const REPEAT_DELAY: Duration = Duration::from_secs(1);

/// Maximum number of questions that are answered at once. Further ones get no answer.
const QUESTIONS_MAX: usize = 64;

/// Larger digests of a table might not fit into a message. The node then gets the whole table.
const KNOWN_BYTES_MAX: usize = 3 << 20;

impl NodeNetworks {
    /// Follows the route table while the swarm has routes, until the caller drops the future.
    pub(crate) async fn serve_routes(&self, channel: Channel) -> Infallible {
        loop {
            self.until_has_routes(true).await;
            tokio::select! {
                () = self.until_has_routes(false) => self.0.edge.state.lock().routes = None,
                ended = self.0.edge.follow(self, channel.clone()) => {
                    tracing::debug!(?ended, "the manager sends no routes; will try again");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    async fn until_has_routes(&self, wanted: bool) {
        let mut updates = self.0.attachments.updates.subscribe();
        while self.has_routes() != Some(wanted) {
            let _ = updates.changed().await;
        }
    }
}

/// A node without a leader counts as cut off after this time, which outlasts an election.
const CUT_OFF_DELAY: Duration = Duration::from_secs(5);

/// Exists while the leader sends the table.
struct LeaderContact<'a>(&'a NodeEdge);

impl<'a> LeaderContact<'a> {
    fn begin(edge: &'a NodeEdge) -> Self {
        edge.cut_off_at.send_replace(None);
        Self(edge)
    }
}

impl Drop for LeaderContact<'_> {
    fn drop(&mut self) {
        self.0.cut_off_at.send_replace(Some(Instant::now() + CUT_OFF_DELAY));
    }
}

impl NodeEdge {
    pub(super) fn is_cut_off(&self) -> bool {
        self.cut_off_at.borrow().is_some_and(|at| at <= Instant::now())
    }

    /// Waits until [`Self::is_cut_off`] differs from `was`.
    pub(super) async fn until_contact_changes(&self, was: bool) {
        let mut changes = self.cut_off_at.subscribe();
        while self.is_cut_off() == was {
            let at = *changes.borrow_and_update();
            match at {
                Some(at) if !was => drop(tokio::time::timeout_at(at, changes.changed()).await),
                _ => drop(changes.changed().await),
            }
        }
    }

    async fn follow(&self, networks: &NodeNetworks, channel: Channel) -> Result<(), Status> {
        // The generation of an earlier table means nothing to a leader that was restored from a backup.
        let reports = WatchStream::from_changes(self.report.subscribe());
        let reports = reports.map(|report| pb::EdgeReply { report: Some(report), ..Default::default() });
        let (answers, outgoing) = mpsc::channel(QUESTIONS_MAX);
        let mut earlier = self.state.lock().routes.clone();
        let known = earlier.as_ref().map(|routes| routes.digests()).filter(|it| it.encoded_len() <= KNOWN_BYTES_MAX);
        let first = stream::iter([pb::EdgeReply { known, ..Default::default() }]);
        let mut request = Request::new(first.chain(stream::select(reports, ReceiverStream::new(outgoing))));
        request.metadata_mut().insert(KNOWN_ROUTES_HEADER, MetadataValue::from_static("1"));
        let mut orders = EdgeAgentClient::new(channel).follow_routes(request).await?.into_inner();
        let _contact = LeaderContact::begin(self);
        let mut routes = ReceivedRoutes::default();
        let mut answering = FuturesUnordered::new();
        let mut reporting = pin!(self.report_visits(&answers));
        loop {
            tokio::select! {
                order = orders.message() => {
                    let Some(mut order) = order? else { return Ok(()) };
                    if let Some(question) = order.question.take().filter(|_| answering.len() < QUESTIONS_MAX) {
                        answering.push(self.answer(networks, question, &answers));
                    }
                    if let Some(earlier) = earlier.take_if(|_| order.continues) {
                        routes.items.clone_from(&earlier.items);
                    }
                    self.receive(&mut routes, order);
                }
                Some(()) = answering.next() => {}
                never = &mut reporting => match never {},
            }
        }
    }

    /// Tells the leader at once of each request for a stack that is asleep.
    async fn report_visits(&self, answers: &mpsc::Sender<pb::EdgeReply>) -> Infallible {
        // The report changes when the edge has a new table.
        let mut applied = self.report.subscribe();
        let mut reported = BTreeSet::new();
        loop {
            let routes = self.state.lock().routes.clone().unwrap_or_default();
            let asleep =
                routes.targets().map(|(_, target)| target).filter(|it| it.is_asleep && !reported.contains(&it.key));
            let keys: Vec<String> = asleep.map(|target| target.key.clone()).collect();
            tokio::select! {
                visited = self.process.until_visited(keys.clone()), if !keys.is_empty() => match visited {
                    Some(visited) => {
                        reported.insert(visited.clone());
                        drop(answers.send(pb::EdgeReply { visited, ..Default::default() }).await);
                    }
                    None => tokio::time::sleep(RETRY_DELAY).await,
                },
                _ = applied.changed() => reported.clear(),
                () = tokio::time::sleep(REPEAT_DELAY), if !reported.is_empty() => reported.clear(),
            }
        }
    }

    fn receive(&self, routes: &mut ReceivedRoutes, order: pb::EdgeOrder) {
        for (key, pb::EdgeItem { item }) in order.items {
            match item {
                Some(item) => routes.items.insert(key, Arc::new(item)),
                None => routes.items.remove(&key),
            };
        }
        if order.generation != 0 {
            if routes.generation == 0 {
                // A new stream needs a report, even if the table is the same.
                self.report.send_modify(|report| report.generation = 0);
            }
            routes.generation = order.generation;
            self.state.lock().routes = Some(Arc::new(routes.clone()));
            self.changed.notify_one();
        }
    }

    async fn answer(&self, networks: &NodeNetworks, question: pb::EdgeQuestion, answers: &mpsc::Sender<pb::EdgeReply>) {
        let id = question.id;
        let reply = if let Some(probe) = question.probe {
            networks.probe_task(probe).await
        } else if !question.listening_task.is_empty() {
            let is_listening = networks.is_listening(&question.listening_task).await;
            Some(pb::EdgeReply { is_listening, ..Default::default() })
        } else {
            self.read(question).await.inspect_err(|error| tracing::debug!(%error, "the edge does not answer")).ok()
        };
        if let Some(reply) = reply {
            drop(answers.send(pb::EdgeReply { question: id, ..reply }).await);
        }
    }

    async fn read(&self, question: pb::EdgeQuestion) -> Result<pb::EdgeReply, EdgeError> {
        let mut reply = pb::EdgeReply::default();
        if question.asks_visits {
            let times = self.process.idle_times().await?.into_iter();
            let idle_ms = times.map(|(key, time)| (key, saturated(time.as_millis()))).collect();
            reply.visits = Some(pb::TargetVisits { idle_ms });
        } else if question.tail == 0 {
            let services = self.process.counters().await?.unwrap_or_default().services;
            reply.traffic = services.into_iter().map(|(name, counters)| (name, traffic(&counters))).collect();
            for (key, counts) in self.process.route_counts().await.unwrap_or_default() {
                let (requests, server_errors) = (counts.requests, counts.server_errors);
                reply.route_traffic.insert(key, pb::ServiceTraffic { requests, server_errors, ..Default::default() });
            }
        } else {
            let query = AccessQuery {
                services: Some(question.services).filter(|names| !names.is_empty()),
                after: Some(UNIX_EPOCH + Duration::from_nanos(question.after_ns)),
                tail: Some(question.tail as usize),
                ..AccessQuery::default()
            };
            reply.records = self.process.noted_log(query).await?.into_iter().map(record).collect();
            if question.asks_waiting {
                for mut hanging in self.process.hanging_requests().await.unwrap_or_default() {
                    hanging.record.duration = hanging.record.time.elapsed().unwrap_or_default();
                    reply.waiting.push(record(hanging));
                }
            }
        }
        Ok(reply)
    }
}

fn saturated(number: u128) -> u64 {
    u64::try_from(number).unwrap_or(u64::MAX)
}

fn traffic(counters: &ServiceCounters) -> pb::ServiceTraffic {
    let [.., client_errors, server_errors] = counters.responses;
    let latency_sum_us = saturated(counters.latency_sum.as_micros());
    pb::ServiceTraffic { requests: counters.responses.iter().sum(), client_errors, server_errors, latency_sum_us }
}

pub(super) fn record(NotedRecord { record, version, repeat, has_failed }: NotedRecord) -> pb::RequestRecord {
    let [first_status, repeat_status] = repeat.unwrap_or_default().map(u32::from);
    pb::RequestRecord {
        spec_version: version,
        first_status,
        repeat_status,
        has_failed: Some(has_failed),
        time_ns: saturated(record.time.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos()),
        node: String::new(),
        service: record.service,
        client: record.client.to_string(),
        method: record.method,
        host: record.host,
        path: record.path,
        status: record.status.into(),
        bytes: record.bytes,
        duration_us: saturated(record.duration.as_micros()),
        task: record.task.unwrap_or_default(),
        error: record.error.unwrap_or_default(),
    }
}
