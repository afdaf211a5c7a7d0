//! Serves metrics for Prometheus at the address of `--metrics-addr`. All metrics are on one page.
//! The page is sent over HTTP without TLS, because it contains no secrets.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use http_body_util::Full;
use hyper::Response;
use hyper::body::Bytes;
use hyper::header::CONTENT_TYPE;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use skep_manager::run::Manager;
use skep_proto::model::NodeState;
use skep_proto::sys::essential;
use skep_runtime::ContainerStatus;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::membership::Membership;
use super::socket::delay_after_error;

/// Maximum number of connections that are served at the same time. Further connections wait in the
/// kernel's queue.
const CONNECTIONS_MAX: usize = 8;

/// Time after which a connection without a request is closed.
const IDLE: Duration = Duration::from_secs(10);

/// Values on the metrics page.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeMetrics {
    /// Number of containers on this node, by status.
    pub containers: BTreeMap<&'static str, u64>,
    /// Values of a manager. `None` on a worker.
    pub cluster: Option<ClusterSample>,
}

/// Metrics that exist only on a manager.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClusterSample {
    /// Whether this manager is the leader.
    pub leader: bool,
    /// The current Raft term.
    pub term: u64,
    /// Raft index of the last applied entry.
    pub applied_index: u64,
    /// Number of nodes, by state.
    pub nodes: BTreeMap<&'static str, u64>,
    /// Number of tasks, by observed state.
    pub tasks: BTreeMap<&'static str, u64>,
    /// Number of services.
    pub services: u64,
}

/// Returns the page in the text format of Prometheus.
#[must_use]
pub(crate) fn page(sample: &NodeMetrics) -> String {
    let mut text = String::new();
    family(&mut text, "skep_node_containers", "Containers on this node by status.", "status", &sample.containers);
    let Some(cluster) = &sample.cluster else { return text };
    single(&mut text, "skep_manager_leader", "Whether this manager leads.", u64::from(cluster.leader));
    single(&mut text, "skep_raft_term", "Raft term, which rises with each election.", cluster.term);
    single(&mut text, "skep_raft_applied_index", "Last log entry applied.", cluster.applied_index);
    single(&mut text, "skep_manager_services", "Services.", cluster.services);
    family(&mut text, "skep_manager_nodes", "Nodes by state.", "state", &cluster.nodes);
    family(&mut text, "skep_manager_tasks", "Tasks by observed state.", "state", &cluster.tasks);
    text
}

fn single(text: &mut String, name: &str, help: &str, value: u64) {
    write!(text, "# HELP {name} {help}\n# TYPE {name} gauge\n{name} {value}\n")
        .expect("writing to a string never fails");
}

fn family(text: &mut String, name: &str, help: &str, label: &str, values: &BTreeMap<&'static str, u64>) {
    write!(text, "# HELP {name} {help}\n# TYPE {name} gauge\n").expect("writing to a string never fails");
    for (key, value) in values {
        writeln!(text, "{name}{{{label}=\"{key}\"}} {value}").expect("writing to a string never fails");
    }
}

/// Serves the page until `stop` is cancelled.
///
/// # Errors
/// If the daemon cannot listen on the address.
pub(crate) async fn serve(
    address: SocketAddr,
    membership: Arc<Membership>,
    stop: CancellationToken,
) -> anyhow::Result<JoinHandle<()>> {
    let listener = TcpListener::bind(address).await.with_context(|| format!("serve metrics at {address}"))?;
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    Ok(tokio::spawn(essential("the metrics page", async move {
        loop {
            let permit = Arc::clone(&permits).acquire_owned().await.expect("the semaphore is never closed");
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                () = stop.cancelled() => return,
            };
            let Ok((stream, _)) = delay_after_error(accepted).await else { continue };
            let membership = Arc::clone(&membership);
            tokio::spawn(async move {
                answer(stream, membership).await;
                drop(permit);
            });
        }
    })))
}

async fn answer(stream: TcpStream, membership: Arc<Membership>) {
    let service = service_fn(move |_| {
        let membership = Arc::clone(&membership);
        async move {
            let mut response = Response::new(Full::new(Bytes::from(page(&sample(&membership).await))));
            let kind = "text/plain; version=0.0.4".parse().expect("a constant header value");
            response.headers_mut().insert(CONTENT_TYPE, kind);
            Ok::<_, Infallible>(response)
        }
    });
    // Ignore errors: a scraper that disconnects will try again.
    let _ = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE)
        .serve_connection(TokioIo::new(stream), service)
        .await;
}

async fn sample(membership: &Membership) -> NodeMetrics {
    let mut containers = BTreeMap::from([("created", 0), ("running", 0), ("exited", 0)]);
    for info in membership.config().runtime.list() {
        let status = match info.status {
            ContainerStatus::Created => "created",
            ContainerStatus::Running => "running",
            ContainerStatus::Exited => "exited",
        };
        *containers.entry(status).or_default() += 1;
    }
    NodeMetrics { containers, cluster: membership.read_manager(cluster_sample).await }
}

/// Returns the cluster statistics. Each call counts all tasks. This is fast enough, because the
/// metrics are read only a few times a minute.
fn cluster_sample(manager: &Manager) -> ClusterSample {
    let seen = manager.store().read();
    let (leader, term) = (manager.leads(), manager.term());
    let mut sample = ClusterSample { leader, term, applied_index: seen.index(), ..ClusterSample::default() };
    seen.services().for_each(|_| sample.services += 1);
    seen.nodes().for_each(|node| *sample.nodes.entry(node_state_name(node.status.state)).or_default() += 1);
    seen.tasks().for_each(|task| *sample.tasks.entry(task.status.state.name()).or_default() += 1);
    sample
}

fn node_state_name(state: NodeState) -> &'static str {
    match state {
        NodeState::Unknown => "unknown",
        NodeState::Ready => "ready",
        NodeState::Down => "down",
        NodeState::Disconnected => "disconnected",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_reports_only_container_metrics() {
        let sample = NodeMetrics { containers: BTreeMap::from([("running", 3)]), cluster: None };
        let text = page(&sample);
        assert!(text.contains("# TYPE skep_node_containers gauge\nskep_node_containers{status=\"running\"} 3\n"));
        assert!(!text.contains("manager"));
    }

    #[test]
    fn metrics_of_a_manager_include_the_number_of_tasks_in_each_state() {
        let cluster =
            ClusterSample { leader: true, tasks: BTreeMap::from([("failed", 2)]), ..ClusterSample::default() };
        let text = page(&NodeMetrics { cluster: Some(cluster), ..NodeMetrics::default() });
        assert!(text.contains("skep_manager_leader 1\n") && text.contains("skep_manager_tasks{state=\"failed\"} 2\n"));
    }
}
