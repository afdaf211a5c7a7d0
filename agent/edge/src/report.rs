//! The values that an edge reports to the daemon.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

/// The upper bounds of the latency buckets, in seconds.
pub const LATENCY_BOUNDS: [f64; 13] = [0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0];

/// The counters of an edge. They start at zero with each new process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EdgeCounters {
    /// The requests that clients sent to this node, by service. Requests without a route have an
    /// empty name.
    pub services: BTreeMap<String, ServiceCounters>,
    /// Number of open connections of clients.
    pub connections: u64,
    /// How often the proxy was started again after a crash.
    pub restarts: u64,
}

/// The requests for one service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceCounters {
    /// Number of responses with the status 1xx, 2xx, 3xx, 4xx and 5xx.
    pub responses: [u64; 5],
    /// Number of 5xx responses that the edge wrote itself, because no task answered.
    pub failures: u64,
    /// Number of responses by the time until their head. The buckets are not cumulative. The last
    /// one has the times above all [`LATENCY_BOUNDS`].
    pub latency_buckets: [u64; LATENCY_BOUNDS.len() + 1],
    /// The part of them that is slow on a path which is usually slow, such as a long poll.
    pub usual_waits: [u64; LATENCY_BOUNDS.len() + 1],
    /// The sum of these times.
    pub latency_sum: Duration,
}

/// The responses of one route to this node's clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteCounts {
    /// Number of all responses.
    pub requests: u64,
    /// Number of requests that have failed, as in [`NotedRecord::has_failed`].
    pub server_errors: u64,
}

/// The open requests of a task, without those whose response has begun and may never end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OpenRequests {
    /// Number of requests whose response has not begun.
    pub unanswered: usize,
    /// Number of responses with a known length that have begun.
    pub downloads: usize,
}

impl std::iter::Sum for OpenRequests {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), |sum, part| Self {
            unanswered: sum.unanswered + part.unanswered,
            downloads: sum.downloads + part.downloads,
        })
    }
}

/// Selects records of the access log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AccessQuery {
    /// Only requests for these services. `None` also selects requests without a route.
    pub services: Option<Vec<String>>,
    /// Only requests for this host or wildcard.
    pub host: Option<String>,
    /// Only records with a later time. To follow the log, pass the time of the last record.
    pub after: Option<SystemTime>,
    /// Only so many of the newest records.
    pub tail: Option<usize>,
}

/// One request. The texts of the client are shortened, and contain no control codes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessRecord {
    /// The end of the response.
    pub time: SystemTime,
    /// The service, or an empty text if no route matched.
    pub service: String,
    /// The address of the client, also behind a trusted proxy.
    pub client: IpAddr,
    /// The method.
    pub method: String,
    /// The host, without a port.
    pub host: String,
    /// The path. The query is left out, because it often contains credentials.
    pub path: String,
    /// The status of the response, or 499 if the client left before it.
    pub status: u16,
    /// Size of the response's body.
    pub bytes: u64,
    /// The time from the request's head to the end of the response.
    pub duration: Duration,
    /// The id of the task that answered.
    pub task: Option<String>,
    /// Why the edge refused the request, or why the response broke off.
    pub error: Option<String>,
}

/// One request, with the facts that judge a release.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotedRecord {
    /// The request. It has the status 0 if it is still open.
    #[serde(flatten)]
    pub record: AccessRecord,
    /// While its route has two versions: the number of the one that got it first.
    #[serde(default)]
    pub version: u64,
    /// The status from this version and that from the other one, if the request was repeated.
    pub repeat: Option<[u16; 2]>,
    /// Whether a client that is no crawler has got 5xx or a broken response, or has left a request that hung.
    pub has_failed: bool,
}
