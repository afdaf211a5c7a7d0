//! Keeps idle streams from being silent.
//!
//! A machine that loses power closes no connection. With heartbeats, a client can read silence as the
//! loss of its manager.

use std::time::Duration;

use futures_util::{StreamExt, stream};

use super::control::ReplyStream;

/// Maximum time between two messages.
const PERIOD: Duration = Duration::from_secs(5);

/// Adds a message to a stream whenever it is idle. `beat` derives it from the last message, and must not
/// add any news.
pub(super) fn with_heartbeat<T: Send + 'static>(replies: ReplyStream<T>, beat: fn(&T) -> T) -> ReplyStream<T> {
    Box::pin(
        stream::unfold((replies, None::<T>), move |(mut replies, idle)| async move {
            let reply = match idle {
                Some(idle) => tokio::time::timeout(PERIOD, replies.next()).await.unwrap_or(Some(Ok(idle))),
                None => replies.next().await,
            }?;
            let idle = reply.as_ref().ok().map(beat);
            Some((reply, (replies, idle)))
        })
        .fuse(),
    )
}
