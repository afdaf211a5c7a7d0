//! What the delivery of one request has tried so far. The access log needs it also if the client leaves.

use std::sync::Arc;
use std::time::{Duration, Instant};

/// The attempts of one request.
#[derive(Clone, Default)]
pub(crate) struct DeliveryTrace {
    /// The task of the last attempt, as far as this edge knows it.
    pub(crate) task: Option<Arc<str>>,
    /// The start of the attempt that is under way.
    pub(super) sent_at: Option<Instant>,
    /// The duration of the last attempt that has ended.
    pub(crate) took: Duration,
    /// While a route has two versions: the number of the one that got the request first.
    pub(crate) version: u64,
    /// The status from this version and that from the other one, if the request was repeated.
    pub(crate) repeat: Option<[u16; 2]>,
}

impl DeliveryTrace {
    /// Returns how long the attempt that is under way has had no response.
    pub(crate) fn silence(&self) -> Duration {
        self.sent_at.map_or(Duration::ZERO, |at| at.elapsed())
    }
}
