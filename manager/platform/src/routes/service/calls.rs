//! The RPCs with which users see routes and change the settings of the edges.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use skep_proto::model::{Cluster, NodeState};
use skep_proto::pb;
use skep_proto::pb::routes_server::Routes;
use tokio::time::timeout;
use tonic::{Request, Response, Status};

use super::RouteService;
use super::logs::AccessLogReader;
use super::pause::carry_out;
use super::settings::check_settings;
use crate::routes::EdgeAccess;
use crate::routes::listing::RouteListing;
use crate::routes::{pause, proxies};
use skep_manager_state::store::{Change, Transaction};
use skep_manager_state::sys;
use skep_manager_swarm::requests::ApiError;

/// A listing waits for slow nodes for at most this time, and then shows their routes as pending.
const NODES_WAIT_MAX: Duration = Duration::from_secs(3);

type RpcResult<T> = Result<Response<T>, Status>;

impl RouteService {
    fn list(&self, words: &[String]) -> Vec<pb::RouteEntry> {
        let table = self.store.edges().table.borrow().clone().unwrap_or_default();
        let reports = self.store.edges().reports.borrow().clone();
        let state = self.store.read();
        RouteListing::new(&state, &table, &reports).entries(words, sys::now())
    }

    fn failed_edges(&self) -> Vec<pb::FailedEdge> {
        let reports = self.store.edges().reports.borrow().clone();
        let state = self.store.read();
        let failed = reports.iter().filter_map(|(id, report)| {
            let fault = report.faults.iter().find(|fault| fault.subject.is_empty() && !fault.is_temporary)?;
            let node = state.node(*id).filter(|node| node.status.state == NodeState::Ready)?;
            Some(pb::FailedEdge {
                node: id.to_string(),
                node_name: node.description.hostname.clone(),
                message: fault.message.clone(),
            })
        });
        failed.collect()
    }

    /// Waits until the nodes have the current state. Returns `false` if one is too slow.
    async fn await_nodes(&self) -> bool {
        let index = self.store.read().index();
        timeout(NODES_WAIT_MAX, self.store.until_edges_have(index)).await.is_ok()
    }

    /// Adds what the leader remembers of the requests.
    fn add_history(&self, routes: &mut [pb::RouteEntry], with_series: bool) {
        let state = self.store.read();
        let traffic = self.store.edges().traffic.lock();
        let mut services = BTreeSet::new();
        for entry in routes {
            traffic.add_trouble(&state, entry, sys::now());
            if with_series && services.insert(entry.service.clone()) {
                entry.history = Some(traffic.series(&entry.service));
            }
        }
    }

    async fn add_traffic(&self, routes: &mut [pb::RouteEntry]) {
        let answers = self.store.ask_edges(|_| pb::EdgeQuestion::default()).await;
        for route in routes {
            let sum = route.traffic.insert(pb::ServiceTraffic::default());
            for part in answers.iter().filter_map(|(_, answer)| answer.as_ref()?.traffic.get(&route.service)) {
                sum.requests = sum.requests.saturating_add(part.requests);
                sum.client_errors = sum.client_errors.saturating_add(part.client_errors);
                sum.server_errors = sum.server_errors.saturating_add(part.server_errors);
                sum.latency_sum_us = sum.latency_sum_us.saturating_add(part.latency_sum_us);
            }
        }
    }
}

#[tonic::async_trait]
impl Routes for RouteService {
    type RouteLogsStream = BoxStream<'static, Result<pb::RequestRecords, Status>>;

    async fn list_routes(&self, request: Request<pb::ListRoutesRequest>) -> RpcResult<pb::RouteList> {
        self.store.require_manager(&request)?;
        let request = request.into_inner();
        let have_followed = request.awaits_nodes && self.await_nodes().await;
        let mut routes = self.list(&request.refs);
        if have_followed && !routes.is_empty() {
            // The list may show a certificate that has arrived during the first wait.
            self.await_nodes().await;
        }
        self.add_history(&mut routes, request.with_history);
        if request.with_traffic {
            self.add_traffic(&mut routes).await;
        }
        Ok(Response::new(pb::RouteList { routes, failed_edges: self.failed_edges() }))
    }

    async fn route_logs(&self, request: Request<pb::RouteLogsRequest>) -> RpcResult<Self::RouteLogsStream> {
        self.store.require_manager(&request)?;
        let stacks = self.store.for_call(&request)?.caller_stacks();
        let reader = AccessLogReader::open(self.clone(), request.into_inner(), stacks).await?;
        let batches = stream::unfold(reader, |mut reader| async move { Some((reader.next().await?, reader)) });
        Ok(Response::new(batches.boxed()))
    }

    async fn get_edge_settings(&self, request: Request<pb::GetEdgeSettingsRequest>) -> RpcResult<pb::EdgeSettings> {
        self.store.require_manager(&request)?;
        let state = self.store.read();
        Ok(Response::new(proxies::shown(state.edge_settings())))
    }

    async fn set_edge_settings(&self, request: Request<pb::EdgeSettings>) -> RpcResult<pb::EdgeSettings> {
        self.store.require_manager(&request)?;
        let store = self.store.for_call(&request)?;
        let edge = request.into_inner();
        check_settings(&self.store.read(), &edge)?;
        let mut cluster = Cluster::clone(self.store.read().cluster().ok_or(ApiError::NoCluster)?);
        cluster.edge = proxies::stored(edge, cluster.edge);
        let edge = proxies::shown(cluster.edge.clone());
        let changes = vec![Change::PutCluster(Box::new(cluster))];
        store.propose(Transaction { changes, at: sys::now() }).await.map_err(ApiError::Write)?;
        Ok(Response::new(edge))
    }

    async fn pause_routes(&self, request: Request<pb::PauseRoutesRequest>) -> RpcResult<pb::PausedHosts> {
        self.store.require_manager(&request)?;
        let store = self.store.for_call(&request)?;
        let plan = pause::pause(&self.store.read(), request.into_inner(), sys::now())?;
        carry_out(&store, plan).await.map(Response::new)
    }

    async fn resume_routes(&self, request: Request<pb::ResumeRoutesRequest>) -> RpcResult<pb::PausedHosts> {
        self.store.require_manager(&request)?;
        let store = self.store.for_call(&request)?;
        let plan = pause::resume(&self.store.read(), &request.get_ref().r#ref)?;
        carry_out(&store, plan).await.map(Response::new)
    }
}
