//! Measures how long the daemon takes to answer gRPC calls. The swarm calls of the Docker API and of
//! the dashboard are among them.

use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::time::Instant;

use futures_util::TryFutureExt;
use http::{HeaderMap, Request};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use prost::Message;
use prost_types::FileDescriptorSet;
use tonic::Code;
use tonic::body::Body;

use crate::gate::ResponseFuture;

/// Upper bounds of the buckets in seconds.
const BUCKETS: [f64; 11] = [0.001, 0.0025, 0.005, 0.01, 0.025, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0];

/// Empty without `--metrics-addr`, so that calls then cost nothing.
static CALLS: OnceLock<CallMetrics> = OnceLock::new();

struct CallMetrics {
    /// All methods as `SERVICE/METHOD`. Other paths share one label, so clients cannot add series.
    methods: BTreeSet<String>,
    durations: Family<[(&'static str, &'static str); 2], Histogram>,
}

/// Starts to measure the calls of this process.
pub(super) fn enable() {
    CALLS.get_or_init(|| {
        let files = FileDescriptorSet::decode(skep_proto::pb::DESCRIPTORS).expect("the build has encoded them");
        let mut methods = BTreeSet::new();
        for service in files.file.iter().flat_map(|file| &file.service) {
            methods.extend(service.method.iter().map(|method| format!("{}/{}", service.name(), method.name())));
        }
        CallMetrics { methods, durations: Family::new_with_constructor(|| Histogram::new(BUCKETS)) }
    });
}

pub(super) fn register(registry: &mut Registry) {
    if let Some(calls) = CALLS.get() {
        registry.register(
            "skep_call_duration_seconds",
            "Time until a gRPC reply begins, by `method` and `result`: ok, refused (a wrong request), denied (a \
             missing right), failed or cancelled. It includes the swarm calls of the Docker API",
            calls.durations.clone(),
        );
    }
}

/// Runs a gRPC call, and measures the time until its reply begins.
pub(crate) fn timed(request: Request<Body>, start: impl FnOnce(Request<Body>) -> ResponseFuture) -> ResponseFuture {
    let Some(calls) = CALLS.get() else { return start(request) };
    let method = request.uri().path().strip_prefix("/skep.v1.").and_then(|name| calls.methods.get(name));
    let method = method.map_or("other", String::as_str);
    let timer = CallTimer { calls, method, result: "cancelled", begun: Instant::now() };
    Box::pin(start(request).inspect_ok(|reply| timer.finish(reply.headers())))
}

/// Measures one call until it is dropped. So a call also counts if its client gives up.
struct CallTimer {
    calls: &'static CallMetrics,
    method: &'static str,
    result: &'static str,
    begun: Instant,
}

impl CallTimer {
    /// Ends the measurement with the headers of the reply. Only a failure has its status there.
    fn finish(mut self, headers: &HeaderMap) {
        self.result = match headers.get("grpc-status").map_or(Code::Ok, |code| Code::from_bytes(code.as_bytes())) {
            Code::Ok => "ok",
            Code::Cancelled => "cancelled",
            Code::Unauthenticated | Code::PermissionDenied => "denied",
            Code::Unknown | Code::Internal | Code::Unavailable | Code::DeadlineExceeded | Code::DataLoss => "failed",
            _ => "refused",
        };
    }
}

impl Drop for CallTimer {
    fn drop(&mut self) {
        let labels = [("method", self.method), ("result", self.result)];
        self.calls.durations.get_or_create(&labels).observe(self.begun.elapsed().as_secs_f64());
    }
}
