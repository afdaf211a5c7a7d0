//! The body of a request. It is streamed, and its beginning is kept for another attempt.
//!
//! Trailers of requests are dropped, because they could repeat the headers that the edge removes.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming};
use parking_lot::Mutex;

use crate::clock::uptime;
use crate::refusal::EdgeRefusal;

/// A request cannot be repeated after more of its body has been sent.
const KEPT_BYTES_MAX: u64 = 64 << 10;

/// The default is a request without a body.
#[derive(Clone, Default)]
pub(crate) struct Upload(Option<Arc<Mutex<UploadState>>>);

struct UploadState {
    source: Incoming,
    kept: Vec<u8>,
    received: u64,
    limit: u64,
    /// Number of the only reader that may continue.
    attempt: u32,
    last_data: Duration,
    waits_for_client: bool,
    end: Option<Result<(), EdgeRefusal>>,
}

impl Upload {
    pub(crate) fn new(source: Incoming, limit: Option<u64>) -> Self {
        if source.is_end_stream() {
            return Self(None);
        }
        Self(Some(Arc::new(Mutex::new(UploadState {
            source,
            kept: Vec::new(),
            received: 0,
            limit: limit.unwrap_or(u64::MAX),
            attempt: 0,
            last_data: uptime(),
            waits_for_client: false,
            end: None,
        }))))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Returns whether the whole body is certain to be kept.
    pub(crate) fn is_small(&self) -> bool {
        let Some(state) = self.0.as_deref().map(Mutex::lock) else { return true };
        state.source.size_hint().exact().is_some_and(|rest| rest.saturating_add(state.received) <= KEPT_BYTES_MAX)
    }

    /// Stops the previous reader, and returns one that starts at the beginning, if that is kept.
    pub(super) fn rewind(&self) -> Option<UploadReader> {
        let Some(mut state) = self.0.as_deref().map(Mutex::lock) else { return Some(UploadReader::default()) };
        state.attempt += 1;
        let reader = UploadReader { upload: self.clone(), attempt: state.attempt, replay: state.kept.clone() };
        (state.received <= KEPT_BYTES_MAX).then_some(reader)
    }

    /// Returns the client's fault, if one has ended the body.
    pub(super) fn failure(&self) -> Option<EdgeRefusal> {
        self.0.as_ref()?.lock().end?.err()
    }

    /// Returns how much of the `limit` for silence is left since the last data, or the silent side.
    pub(crate) fn time_left(&self, limit: Duration) -> Result<Duration, EdgeRefusal> {
        let state = self.0.as_ref().ok_or(EdgeRefusal::SilentTask)?.lock();
        let side = if state.waits_for_client { EdgeRefusal::SilentClient } else { EdgeRefusal::SilentTask };
        limit.checked_sub(uptime().saturating_sub(state.last_data)).ok_or(side)
    }
}

impl UploadState {
    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, EdgeRefusal>>> {
        if self.end.is_none() {
            self.waits_for_client = true;
            let frame = ready!(Pin::new(&mut self.source).poll_frame(cx));
            self.waits_for_client = false;
            self.last_data = uptime();
            self.end = Some(match frame.map(|frame| frame.map(Frame::into_data)) {
                Some(Ok(Ok(data))) if self.received + data.len() as u64 > self.limit => Err(EdgeRefusal::TooLarge),
                Some(Ok(Ok(data))) => {
                    self.keep(&data);
                    return Poll::Ready(Some(Ok(data)));
                }
                Some(Err(_)) => Err(EdgeRefusal::BadBody),
                Some(Ok(Err(_))) | None => Ok(()),
            });
        }
        Poll::Ready(self.end.and_then(Result::err).map(Err))
    }

    fn keep(&mut self, data: &[u8]) {
        self.received += data.len() as u64;
        if self.received <= KEPT_BYTES_MAX {
            self.kept.extend_from_slice(data);
        } else {
            self.kept = Vec::new();
        }
    }
}

/// The body for one attempt.
#[derive(Default)]
pub(super) struct UploadReader {
    upload: Upload,
    attempt: u32,
    replay: Vec<u8>,
}

impl Body for UploadReader {
    type Data = Bytes;
    type Error = EdgeRefusal;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, EdgeRefusal>>> {
        let replay = std::mem::take(&mut self.replay);
        let Some(mut state) = self.upload.0.as_deref().map(Mutex::lock) else { return Poll::Ready(None) };
        if state.attempt != self.attempt {
            return Poll::Ready(Some(Err(EdgeRefusal::BadBody)));
        }
        if !replay.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(replay.into()))));
        }
        state.poll_data(cx).map_ok(Frame::data)
    }

    fn is_end_stream(&self) -> bool {
        let Some(state) = self.upload.0.as_deref().map(Mutex::lock) else { return true };
        let is_intact = state.attempt == self.attempt && !matches!(state.end, Some(Err(_)));
        is_intact && self.replay.is_empty() && state.source.is_end_stream()
    }
}
