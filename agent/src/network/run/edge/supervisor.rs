//! The loop that starts, configures and stops the edge.
#![expect(clippy::disallowed_methods, reason = "driver: the loop ends when the node leaves its swarm")]

use super::peers::until_isolation_changes;
use skep_edge::EdgeOptions;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use skep_edge::{EdgeConfig, EdgeError};
use skep_proto::model::route::PEER_PORT;
use skep_proto::model::{ServiceId, TaskId};
use skep_proto::pb;
use tokio::time::sleep;

use super::name_server::ChallengeServer;
use super::peers::PeerCheck;
use super::{EdgeState, NodeNetworks, ReceivedRoutes};
use crate::network::edge_config::RoutedTasks;
use crate::task_container::task_id;

/// Interval at which the loop tries taken ports again, and checks that the edge runs.
const CHECK_PERIOD: Duration = Duration::from_secs(2);

/// Converts an error of the edge to a fault of each route that it concerns.
fn faults_of(error: &EdgeError, config: &EdgeConfig) -> Vec<pb::EdgeFault> {
    let fault = |subject: &str, advice: &str| pb::EdgeFault {
        subject: subject.to_owned(),
        message: format!("{error}{advice}"),
        is_temporary: false,
    };
    match error {
        EdgeError::Certificate { host, .. } | EdgeError::Route { host, .. } => {
            let routes = config.routes.iter().filter(|route| route.host == *host || route.redirect_from.contains(host));
            routes.map(|route| fault(&route.upstream, "")).collect()
        }
        EdgeError::PortTaken { address } if address.port() != PEER_PORT => {
            vec![fault("", "; stop it, or use `skep swarm update` with --edge-ports HTTP,HTTPS or --edge-constraint")]
        }
        _ => vec![fault("", "")],
    }
}

impl NodeNetworks {
    /// Starts the loop, unless it runs. `adopted` are the running tasks of an earlier daemon.
    pub(in crate::network::run) fn supervise_edge(&self, adopted: Vec<TaskId>) {
        let mut state = self.0.edge.state.lock();
        state.adopted.extend(adopted);
        state.supervisor.get_or_insert_with(|| tokio::spawn(self.clone().supervise()));
    }

    /// Ends the loop and the edge.
    pub(in crate::network::run) async fn remove_edge(&self) {
        let edge = &self.0.edge;
        let supervisor = edge.state.lock().supervisor.take();
        if let Some(supervisor) = supervisor {
            supervisor.abort();
            drop(supervisor.await);
        }
        *edge.state.lock() = EdgeState::default();
        self.stop_edge().await;
    }

    async fn stop_edge(&self) {
        self.0.edge.process.stop().await;
        self.0.edge.state.lock().config = None;
        self.0.edge.report.send_replace(pb::EdgeReport::default());
    }

    async fn supervise(self) {
        let edge = &self.0.edge;
        for info in self.0.runtime.list() {
            if let Some(task) = task_id(&info).filter(|_| info.exit.is_some()) {
                self.withdraw_from_edge(task).await;
            }
        }
        let mut tasks = RoutedTasks::new();
        let mut check = PeerCheck::default();
        let mut names = ChallengeServer::default();
        let (mut may_run, mut is_isolated) = (true, false);
        loop {
            let routes = edge.state.lock().routes.clone().filter(|routes| !routes.items.is_empty());
            match (self.has_routes(), routes) {
                (Some(true), Some(routes)) => {
                    may_run = true;
                    // Resolvers then ask another node, which knows the current challenge.
                    let is_cut_off = edge.is_cut_off();
                    let dns_fault = names.serve(if is_cut_off { Vec::new() } else { routes.zones() });
                    is_isolated &= is_cut_off;
                    self.configure_edge(&routes, &mut tasks, &mut check, (dns_fault.clone(), is_isolated)).await;
                    let others = self.0.wanted.lock().view.edge_peers().following(usize::MAX);
                    let others = Vec::from_iter(others.into_iter().map(|(_, address)| address));
                    tokio::select! {
                        () = edge.changed.notified() => {}
                        () = check.progress() => {}
                        () = edge.until_contact_changes(is_cut_off) => {}
                        () = until_isolation_changes(&others, is_isolated), if is_cut_off => is_isolated = !is_isolated,
                        () = names.follow_addresses(&dns_fault) => {}
                        () = self.until_faulty() => {}
                    }
                }
                (Some(false), _) if may_run => {
                    may_run = false;
                    names = ChallengeServer::default();
                    self.stop_edge().await;
                }
                _ => edge.changed.notified().await,
            }
        }
    }

    /// Starts the edge again whenever it was killed. Returns if there is something to report or to retry.
    async fn until_faulty(&self) {
        loop {
            sleep(CHECK_PERIOD).await;
            let Some(config) = self.edge_config().filter(|_| self.edge_faults().is_empty()) else { return };
            let options = Arc::clone(&self.0.edge.state.lock().options);
            if !self.0.edge.process.apply(config, options).await.is_ok_and(|errors| errors.is_empty()) {
                return;
            }
        }
    }

    async fn configure_edge(
        &self,
        routes: &ReceivedRoutes,
        tasks: &mut RoutedTasks,
        check: &mut PeerCheck,
        (dns_fault, is_isolated): (String, bool),
    ) {
        let edge = &self.0.edge;
        // The mesh must have released the ports that a service has published until now.
        self.apply().await;
        self.update_routed_tasks(routes, tasks).await;
        let peers = self.0.wanted.lock().view.edge_peers();
        let (mut config, options, mut faults) = routes.config(tasks, &peers);
        check.lose(std::mem::take(&mut edge.state.lock().lost));
        check.end_holds(&mut config);
        // The next round looks at the sockets of the faulty services again.
        let faulty: BTreeSet<&String> = faults.iter().map(|fault| &fault.subject).collect();
        for (service, _) in routes.targets().filter(|(_, target)| faulty.contains(&target.key)) {
            tasks.remove(&service);
        }
        let (config, options) = (Arc::new(config), Arc::new(EdgeOptions { is_isolated, ..options }));
        let applied = edge.process.apply(Arc::clone(&config), Arc::clone(&options)).await;
        let errors = applied.unwrap_or_else(|error| vec![error]);
        faults.extend(errors.iter().flat_map(|error| faults_of(error, &config)));
        faults.extend(check.faults(&config));
        edge.state.lock().config = Some(config);
        edge.state.lock().options = options;
        let report = pb::EdgeReport { generation: routes.generation, faults, dns_fault: Some(dns_fault) };
        let earlier = edge.report.borrow().clone();
        if let Some(fault) = report.faults.iter().find(|it| !it.is_temporary).filter(|it| !earlier.faults.contains(it))
        {
            tracing::warn!(route = fault.subject, error = fault.message, "a route does not work on this node");
        }
        if report != earlier {
            edge.report.send_replace(report);
        }
    }

    /// Makes `tasks` list the ready tasks to which routes lead. Inspects only the new ones.
    async fn update_routed_tasks(&self, routes: &ReceivedRoutes, tasks: &mut RoutedTasks) {
        let services: BTreeSet<ServiceId> = routes.targets().map(|(service, _)| service).collect();
        let mut ready = self.0.edge.state.lock().ready.clone();
        ready.retain(|_, service| services.contains(service));
        let mut earlier = std::mem::take(tasks);
        for (id, service) in ready {
            let task = match earlier.get_mut(&service).and_then(|known| known.remove(&id)) {
                Some(known) => Some(known),
                None => self.inspect_routed_task(id).await,
            };
            tasks.entry(service).or_default().extend(task.map(|task| (id, task)));
        }
    }
}
