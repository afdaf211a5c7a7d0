//! The body of a response on its way to the client: compresses it, counts its bytes, and limits its silence.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::Response;
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::{Sleep, sleep};

use super::registry::OpenRequest;
use crate::refusal::EdgeRefusal;
use crate::site::{GzipStream, JournalEntry, SiteResponse};
use crate::upstream::{ReplyBody, Upload};

pub(super) struct WatchedBody {
    body: ReplyBody,
    request: OpenRequest,
    entry: Option<JournalEntry>,
    timeout: Option<(Duration, Upload)>,
    gzip: Option<Box<GzipStream>>,
    /// Runs while the task is silent.
    timer: Option<Pin<Box<Sleep>>>,
}

impl WatchedBody {
    pub(super) fn wrap(answer: SiteResponse, mut request: OpenRequest) -> Response<Self> {
        let SiteResponse { response, entry, timeout, gzip } = answer;
        request.set_busy(false);
        response.map(|body| Self { body, request, entry, timeout, gzip, timer: None })
    }

    fn poll_encoded(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, EdgeRefusal>>> {
        let Some(gzip) = &mut self.gzip else { return Pin::new(&mut self.body).poll_frame(cx) };
        if gzip.has_ended() {
            return Poll::Ready(None);
        }
        // An error ends the response without gzip's trailer, so that no client takes it for complete.
        let part = ready!(Pin::new(&mut self.body).poll_frame(cx)).transpose()?.and_then(|it| it.into_data().ok());
        let is_last = part.is_none() || self.body.is_end_stream();
        Poll::Ready(Some(Ok(Frame::data(gzip.encode(&part.unwrap_or_default(), is_last)))))
    }

    fn poll_timeout(&mut self, cx: &mut Context<'_>) -> Poll<EdgeRefusal> {
        let Some((limit, upload)) = &self.timeout else { return Poll::Pending };
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(*limit)));
        loop {
            ready!(timer.as_mut().poll(cx));
            match upload.time_left(*limit) {
                Ok(left) => timer.set(sleep(left)),
                Err(refusal) => return Poll::Ready(refusal),
            }
        }
    }
}

impl Body for WatchedBody {
    type Data = Bytes;
    type Error = EdgeRefusal;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, EdgeRefusal>>> {
        let polled = self.poll_encoded(cx);
        self.request.set_busy(polled.is_pending());
        let frame = match polled {
            Poll::Ready(frame) => frame,
            Poll::Pending => Some(Err(ready!(self.poll_timeout(cx)))),
        };
        self.timer = None;
        match (&mut self.entry, &frame) {
            (Some(entry), Some(Ok(frame))) => entry.facts.bytes += frame.data_ref().map_or(0, Bytes::len) as u64,
            (Some(entry), Some(Err(refusal))) => entry.facts.refusal = Some(*refusal),
            _ => {}
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.gzip.as_ref().map_or_else(|| self.body.is_end_stream(), |gzip| gzip.has_ended())
    }

    fn size_hint(&self) -> SizeHint {
        if self.gzip.is_some() { SizeHint::default() } else { self.body.size_hint() }
    }
}
