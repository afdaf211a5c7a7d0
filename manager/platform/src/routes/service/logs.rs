//! Collects the access logs of all edges.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use skep_proto::model::route::wildcard_of;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{NodeId, Service};
use skep_proto::pb;
use tonic::Status;

use super::RouteService;
use crate::routes::EdgeAccess;
use crate::routes::listing::{UnknownRoute, names_service, selected};
use skep_manager_state::caller::CallerStacks;
use skep_manager_state::store::ProposeError;
use skep_manager_swarm::requests::ApiError;

/// Maximum number of records in one message. A node leaves out the older ones.
const RECORDS_MAX: u32 = 2_000;

/// Time between two questions to the nodes while a user follows the log.
const FOLLOW_PERIOD: Duration = Duration::from_millis(500);

/// The state of one call of `RouteLogs`.
pub(super) struct AccessLogReader {
    service: RouteService,
    request: pb::RouteLogsRequest,
    /// The time of the last record of each node, by the node's clock.
    positions: BTreeMap<NodeId, u64>,
    silent: BTreeSet<NodeId>,
    batches: VecDeque<pb::RequestRecords>,
}

impl AccessLogReader {
    /// Reads the records that exist now. A route outside of the caller's `stacks` counts as missing.
    pub(super) async fn open(
        service: RouteService,
        request: pb::RouteLogsRequest,
        stacks: CallerStacks,
    ) -> Result<Self, Status> {
        let is_visible = |(owner, _): &(&Service, &pb::HttpRoute)| stacks.cover(stack_of(&owner.spec.labels));
        if !request.refs.is_empty() && !selected(&service.store.read(), &request.refs).iter().any(is_visible) {
            return Err(UnknownRoute(request.refs.join(", ")).into());
        }
        let mut reader =
            Self { service, request, positions: BTreeMap::new(), silent: BTreeSet::new(), batches: VecDeque::new() };
        reader.read().await;
        Ok(reader)
    }

    /// Waits for the next records. Returns `None` at the end of the call.
    pub(super) async fn next(&mut self) -> Option<Result<pb::RequestRecords, Status>> {
        while self.batches.is_empty() && self.request.follow {
            tokio::time::sleep(FOLLOW_PERIOD).await;
            if self.service.store.edges().table.borrow().is_none() {
                return Some(Err(ApiError::Write(ProposeError::NotLeader).into()));
            }
            self.read().await;
        }
        self.batches.pop_front().map(Ok)
    }

    /// Returns the selected services, each with its selected hosts. No host stands for all.
    fn selection(&self) -> BTreeMap<String, BTreeSet<String>> {
        let words = &self.request.refs;
        let state = self.service.store.read();
        let mut selection: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for (service, route) in selected(&state, words).into_iter().filter(|_| !words.is_empty()) {
            let hosts = route.hosts().filter(|_| !names_service(words, service));
            selection.entry(service.spec.name.to_string()).or_default().extend(hosts.map(str::to_owned));
        }
        selection
    }

    async fn read(&mut self) {
        let selection = self.selection();
        let since_ns = self.request.since.saturating_mul(1_000_000);
        let question = |node: NodeId| pb::EdgeQuestion {
            tail: RECORDS_MAX,
            after_ns: self.positions.get(&node).copied().unwrap_or(since_ns),
            services: selection.keys().cloned().collect(),
            ..Default::default()
        };
        let answers = self.service.store.ask_edges(question).await;
        let mut records = self.merge(answers);
        records.retain(|record| {
            let names = [Some(record.host.clone()), wildcard_of(&record.host)];
            let has_host =
                |hosts: &BTreeSet<String>| hosts.is_empty() || names.iter().flatten().any(|it| hosts.contains(it));
            self.request.refs.is_empty() || selection.get(&record.service).is_some_and(has_host)
        });
        let first = self.request.tail.take().map_or(0, |tail| records.len().saturating_sub(tail as usize));
        for batch in records[first..].chunks(RECORDS_MAX as usize) {
            self.batches.push_back(pb::RequestRecords { records: batch.to_vec(), silent_nodes: Vec::new() });
        }
    }

    /// Returns the records of all answers by their time. Reports each silent node once.
    fn merge(&mut self, answers: Vec<(NodeId, Option<pb::EdgeReply>)>) -> Vec<pb::RequestRecord> {
        let mut records = Vec::new();
        for (id, answer) in answers {
            let name = self.service.store.read().node(id).map(|it| it.description.hostname.clone()).unwrap_or_default();
            if let Some(answer) = answer {
                self.positions.extend(answer.records.last().map(|last| (id, last.time_ns)));
                let own = answer.records.into_iter().take(RECORDS_MAX as usize);
                records.extend(own.map(|record| pb::RequestRecord { node: name.clone(), ..record }));
            } else if self.silent.insert(id) {
                self.batches.push_back(pb::RequestRecords { records: Vec::new(), silent_nodes: vec![name] });
            }
        }
        records.sort_by_key(|record| record.time_ns);
        records
    }
}
