//! Takes the failed requests and the counters from the edge, for the node's history.

use std::collections::BTreeMap;

use skep_edge::{LATENCY_BOUNDS, ServiceCounters};
use skep_proto::model::history::LATENCY_BOUNDS_MS;
use skep_proto::pb;
use skep_proto::pb::edge_item::Item;

use super::NodeNetworks;
use super::feed::record;

/// What the edge has seen of one service.
#[derive(Debug, Default)]
pub struct ServiceRequests {
    /// The stack of the service.
    pub stack: String,
    /// The failed and slow requests since the last call.
    pub records: Vec<pb::RequestRecord>,
    /// Number of further ones, for which the edge had no room.
    pub lost: u64,
    /// Number of responses with 5xx since the start of the edge.
    pub errors: u64,
    /// The counts of `SamplePoint.latencies` since then.
    pub latencies: [u64; 8],
}

fn latencies(counters: &ServiceCounters) -> [u64; 8] {
    let mut counts = [0; 8];
    let buckets = counters.latency_buckets.iter().zip(counters.usual_waits);
    for ((count, usual), seconds) in buckets.zip(LATENCY_BOUNDS.into_iter().chain([f64::MAX])) {
        counts[LATENCY_BOUNDS_MS.partition_point(|ms| (*ms as f64) / 1e3 < seconds)] += count - usual;
        // Nobody waits for a long poll.
        counts[0] += usual;
    }
    counts
}

impl NodeNetworks {
    /// Returns whether an edge runs, or may run.
    pub async fn has_edge(&self) -> bool {
        !matches!(self.0.edge.process.counters().await, Ok(None))
    }

    /// Returns the requests of each service with a route. Returns `None` if the edge does not answer, or if no
    /// leader has sent the routes. The edge then keeps its records.
    pub async fn take_requests(&self) -> Option<BTreeMap<String, ServiceRequests>> {
        let edge = &self.0.edge;
        let routes = edge.state.lock().routes.clone()?;
        let counters = edge.process.counters().await.ok()??.services;
        let mut failed = edge.process.take_failed_requests().await;
        let mut all = BTreeMap::new();
        for item in routes.items.values() {
            let Item::Route(route) = &**item else { continue };
            all.entry(route.service.clone()).or_insert_with(|| {
                let (records, lost) = failed.remove(&route.service).unwrap_or_default();
                let counters = counters.get(&route.service).cloned().unwrap_or_default();
                ServiceRequests {
                    stack: route.stack.clone(),
                    records: records.into_iter().map(record).collect(),
                    lost,
                    errors: counters.responses[4],
                    latencies: latencies(&counters),
                }
            });
        }
        Some(all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_of_the_edge_fall_into_the_counts_with_their_bounds() {
        let counters = ServiceCounters { latency_buckets: [1; 14], ..Default::default() };
        assert_eq!(latencies(&counters), [4, 2, 1, 1, 1, 1, 1, 3]);
        assert_eq!(latencies(&ServiceCounters { usual_waits: [1; 14], ..counters }), [14, 0, 0, 0, 0, 0, 0, 0]);
    }
}
