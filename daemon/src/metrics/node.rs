//! The metrics that every node has.

use std::path::PathBuf;
use std::{fmt, fs};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, prometheus_text};
use prometheus_client::registry::Registry;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use skep_agent::AgentView;
use skep_agent::executor::disk_space;
use skep_proto::{certificate, pb};
use skep_runtime::ContainerStatus;

use super::calls;
use super::cluster::ClusterMetrics;
use super::edge::EdgeMetrics;
use super::leader::LeaderMetrics;
use super::page::MetricsPage;
use crate::membership::Membership;

const CONTAINER_STATUSES: [(ContainerStatus, &str); 3] =
    [(ContainerStatus::Created, "created"), (ContainerStatus::Exited, "exited"), (ContainerStatus::Running, "running")];

/// Returns all metrics of this daemon in the text format of Prometheus.
pub(super) async fn page(membership: &Membership, api_certificate: Option<PathBuf>) -> String {
    let runtime = &membership.config().runtime;
    let containers = runtime.list().into_iter().map(|info| info.status).collect();
    let (disk, agent) = (disk_space(runtime).await, membership.agent_view().await);
    let node = NodeMetrics { containers, disk, agent, api_certificate };
    let mut registry = Registry::default();
    registry.register_collector(Box::new(node));
    if let Some(cluster) = membership.read_manager(ClusterMetrics::of).await {
        registry.register_collector(Box::new(cluster));
    }
    if let Some(api) = membership.read_manager(|manager| manager.leads().then(|| manager.control())).await.flatten()
        && let Some(leader) = LeaderMetrics::read(api).await
    {
        registry.register_collector(Box::new(leader));
    }
    let edge = EdgeMetrics::read(&membership.config().run_dir).await;
    registry.register_collector(Box::new(edge));
    calls::register(&mut registry);
    // A page with thousands of services must not delay the heartbeats on this thread.
    let encoding = tokio::task::spawn_blocking(move || {
        let mut text = String::new();
        if prometheus_text::encode(&mut text, &registry).is_err() {
            tracing::warn!("the metrics are incomplete, because a value is out of range");
        }
        text
    });
    encoding.await.unwrap_or_default()
}

#[derive(Debug)]
struct NodeMetrics {
    containers: Vec<ContainerStatus>,
    disk: Option<pb::DiskSpace>,
    /// `None` if the node is locked or belongs to no swarm.
    agent: Option<AgentView>,
    api_certificate: Option<PathBuf>,
}

impl Collector for NodeMetrics {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut page = MetricsPage(encoder);
        let count = |status| self.containers.iter().filter(|found| **found == status).count();
        let containers = CONTAINER_STATUSES.map(|(status, name)| ([("status", name)], count(status)));
        page.gauges("skep_node_containers", "Containers by `status`: created, running or exited.", containers)?;
        if let Some(disk) = self.disk {
            page.gauge("skep_node_disk_size_bytes", "Size of the data directory's filesystem.", disk.total_bytes)?;
            page.gauge("skep_node_disk_available_bytes", "Free space for the data directory.", disk.available_bytes)?;
        }
        let is_connected = self.agent.as_ref().is_some_and(|agent| agent.manager.is_some());
        page.gauge("skep_node_connected", "Whether this node has a session with the leader.", is_connected)?;
        let Some(AgentView { identity, .. }) = &self.agent else { return Ok(()) };
        // During a rotation, the node trusts two roots, and the old one may expire.
        let root = validities(&identity.root).max_by_key(|(_, end)| *end);
        let api = self.api_certificate.as_ref().and_then(|path| validities(&fs::read_to_string(path).ok()?).next());
        let all = [("node", validities(&identity.certificate).next()), ("root", root), ("api", api)];
        let all = all.into_iter().filter_map(|(name, validity)| Some(([("certificate", name)], validity?)));
        let ends = all.clone().map(|(labels, (_, end))| (labels, end));
        page.gauges(
            "skep_certificate_expiry_timestamp_seconds",
            "End of each `certificate`: node, root, or api for the file of --api-cert.",
            ends,
        )?;
        let lives = all.map(|(labels, (start, end))| (labels, end - start));
        page.gauges("skep_certificate_lifetime_seconds", "Whole time for which a `certificate` is valid.", lives)
    }
}

/// Returns the start and the end of each certificate in Unix seconds.
fn validities(pem: &str) -> impl Iterator<Item = (i64, i64)> {
    CertificateDer::pem_slice_iter(pem.as_bytes()).filter_map(|der| certificate::validity(&der.ok()?))
}
