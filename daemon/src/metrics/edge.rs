//! The metrics of the requests that clients send to the edge of this node.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use skep_edge::{Edge, EdgeCounters, LATENCY_BOUNDS};

use super::page::MetricsPage;

/// After this time, the page has no counters of the edge.
const READ_TIME_MAX: Duration = Duration::from_secs(2);

const STATUS_CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

/// `None` if no edge answers.
#[derive(Debug)]
pub(super) struct EdgeMetrics(Option<EdgeCounters>);

impl EdgeMetrics {
    pub(super) async fn read(run_dir: &Path) -> Self {
        let edge = Edge::new(run_dir, Vec::new());
        let counters = tokio::time::timeout(READ_TIME_MAX, edge.counters()).await;
        Self(counters.ok().and_then(Result::ok).flatten())
    }
}

impl Collector for EdgeMetrics {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut page = MetricsPage(encoder);
        page.gauge("skep_edge_running", "Whether an edge runs on this node.", self.0.is_some())?;
        page.gauge(
            "skep_edge_connections",
            "Open connections of clients.",
            self.0.as_ref().map_or(0, |it| it.connections),
        )?;
        let services = || self.0.iter().flat_map(|edge| &edge.services);
        let responses = services().flat_map(|(name, counters)| {
            STATUS_CLASSES
                .map(|class| [("service", name.as_str()), ("code", class)])
                .into_iter()
                .zip(counters.responses)
        });
        page.counters("skep_edge_requests", "Requests by `service` and `code`, from 1xx to 5xx.", responses)?;
        let failures = services().map(|(name, counters)| ([("service", name.as_str())], counters.failures));
        page.counters(
            "skep_edge_unanswered_requests",
            "Requests that got 5xx because no task answered, by `service`.",
            failures,
        )?;
        let mut metric = page.0.encode_descriptor(
            "skep_edge_request_duration_seconds",
            "Time until the response begins, by `service`.",
            None,
            MetricType::Histogram,
        )?;
        for (name, counters) in services() {
            let buckets: Vec<_> = LATENCY_BOUNDS.into_iter().zip(counters.latency_buckets).collect();
            let count = counters.latency_buckets.iter().sum();
            let labels = [("service", name.as_str())];
            metric.encode_family(&labels)?.encode_histogram::<NoLabelSet>(
                counters.latency_sum.as_secs_f64(),
                count,
                &buckets,
                None,
            )?;
        }
        Ok(())
    }
}
