//! The HTTP bodies of forwarded calls: request bodies that can be replayed for a retry, and
//! response bodies that can be aborted with an error.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::HeaderMap;
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use parking_lot::Mutex;
use tonic::Status;
use tonic::body::Body;

use super::error::ForwardError;
use skep_manager_state::limits::REQUEST_BYTES_MAX;

/// A request body that can be sent several times.
#[derive(Debug)]
pub struct ReplayBody(Arc<Mutex<BufferedBody>>);

/// The request body for one attempt to forward the call. It fails with an error as soon as a newer
/// attempt starts.
#[derive(Debug)]
pub struct AttemptBody {
    kept: Arc<Mutex<BufferedBody>>,
    number: u64,
    next: usize,
}

#[derive(Debug)]
struct BufferedBody {
    rest: Body,
    stored: Vec<BodyPart>,
    bytes: usize,
    is_stored: bool,
    /// How many attempts have started to send the body.
    attempts: u64,
}

#[derive(Clone, Debug)]
enum BodyPart {
    Data(Bytes),
    Trailers(HeaderMap),
}

/// The error that an attempt's body returns after a newer attempt has started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("send the request: a later attempt has replaced this one")]
pub struct Superseded;

/// The error type for all kinds of bodies.
type BoxError = Box<dyn std::error::Error + Send + Sync>;

impl ReplayBody {
    /// Creates a body that can be sent again.
    #[must_use]
    pub fn new(rest: Body) -> Self {
        Self(Arc::new(Mutex::new(BufferedBody { rest, stored: Vec::new(), bytes: 0, is_stored: true, attempts: 0 })))
    }

    /// Returns the whole body for the next attempt. Returns `None` if an earlier attempt has
    /// consumed a body that was too large to buffer.
    #[must_use]
    pub fn attempt(&self) -> Option<AttemptBody> {
        let mut kept = self.0.lock();
        kept.attempts += 1;
        let (first, number) = (kept.attempts == 1, kept.attempts);
        (first || kept.is_stored).then(|| AttemptBody { kept: Arc::clone(&self.0), number, next: 0 })
    }

    /// Returns the whole body, so that this manager can serve the call itself. After this, the call
    /// cannot be forwarded. If this manager never tried to forward the call, returns the original
    /// body without the buffering wrapper.
    #[must_use]
    pub fn into_body(self) -> Option<Body> {
        let shared = match Arc::try_unwrap(self.0) {
            Ok(kept) if kept.lock().attempts == 0 => return Some(kept.into_inner().rest),
            Ok(kept) => Self(Arc::new(kept)),
            Err(shared) => Self(shared),
        };
        let attempt = shared.attempt()?;
        shared.stop_storing();
        Some(Body::new(attempt))
    }

    /// Stops buffering the body. Call this once the response has started, because the request will
    /// not be retried after that.
    pub(crate) fn stop_storing(&self) {
        self.0.lock().is_stored = false;
    }
}

impl BufferedBody {
    fn store(&mut self, part: &BodyPart) {
        if let BodyPart::Data(data) = part {
            self.bytes += data.len();
        }
        if self.is_stored && self.bytes > REQUEST_BYTES_MAX {
            self.is_stored = false;
            self.stored = Vec::new();
        }
        if self.is_stored {
            self.stored.push(part.clone());
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<BodyPart, BoxError>>> {
        let frame = match ready!(Pin::new(&mut self.rest).poll_frame(cx)) {
            Some(Ok(frame)) => frame,
            Some(Err(status)) => return Poll::Ready(Some(Err(status.into()))),
            None => return Poll::Ready(None),
        };
        let part = match frame.into_data() {
            Ok(data) => BodyPart::Data(data),
            Err(frame) => BodyPart::Trailers(frame.into_trailers().unwrap_or_default()),
        };
        self.store(&part);
        Poll::Ready(Some(Ok(part)))
    }
}

impl HttpBody for AttemptBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let kept = Arc::clone(&self.kept);
        let mut kept = kept.lock();
        if kept.attempts != self.number {
            return Poll::Ready(Some(Err(Superseded.into())));
        }
        let part = match kept.stored.get(self.next).cloned() {
            Some(part) => Some(Ok(part)),
            None => ready!(kept.poll(cx)),
        };
        self.next += 1;
        Poll::Ready(part.map(|part| part.map(frame)))
    }

    fn is_end_stream(&self) -> bool {
        let kept = self.kept.lock();
        self.next >= kept.stored.len() && kept.rest.is_end_stream()
    }
}

fn frame(part: BodyPart) -> Frame<Bytes> {
    match part {
        BodyPart::Data(data) => Frame::data(data),
        BodyPart::Trailers(trailers) => Frame::trailers(trailers),
    }
}

/// Relays the leader's response to the caller. If the connection breaks, the error is sent in the
/// trailers, where gRPC clients expect it. The guard in `_held` is kept alive until the response
/// has ended.
#[derive(Debug)]
pub struct ResponseRelay<T> {
    leader: String,
    incoming: Option<Incoming>,
    _held: T,
}

impl<T> ResponseRelay<T> {
    /// Wraps the body of the leader's response.
    #[must_use]
    pub fn new(leader: String, incoming: Incoming, held: T) -> Self {
        Self { leader, incoming: Some(incoming), _held: held }
    }
}

impl<T: Unpin> HttpBody for ResponseRelay<T> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(incoming) = self.incoming.as_mut() else { return Poll::Ready(None) };
        let Ok(frame) = ready!(Pin::new(incoming).poll_frame(cx)).transpose() else {
            self.incoming = None;
            let leader = self.leader.clone();
            return Poll::Ready(Some(Ok(error_trailers(ForwardError::LeaderLost { leader }))));
        };
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.incoming.as_ref().is_none_or(HttpBody::is_end_stream)
    }
}

/// A response body from this manager's own services. It ends with an error if this manager loses
/// leadership before the response is complete.
pub(super) struct WhileLeading<F> {
    inner: Option<Body>,
    lost: Pin<Box<F>>,
}

impl<F: Future<Output = ()>> WhileLeading<F> {
    /// Creates a body that ends when the future `lost` completes.
    #[must_use]
    pub(super) fn new(inner: Body, lost: F) -> Self {
        Self { inner: Some(inner), lost: Box::pin(lost) }
    }
}

impl<F: Future<Output = ()>> HttpBody for WhileLeading<F> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(inner) = self.inner.as_mut() else { return Poll::Ready(None) };
        // Send all available data before the leadership error, so that the caller still gets the
        // reply to a change that has succeeded.
        if let Poll::Ready(frame) = Pin::new(inner).poll_frame(cx) {
            return Poll::Ready(frame);
        }
        ready!(self.lost.as_mut().poll(cx));
        self.inner = None;
        Poll::Ready(Some(Ok(error_trailers(ForwardError::LeaderChanged))))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.as_ref().map(HttpBody::size_hint).unwrap_or_default()
    }
}

/// Returns the gRPC trailers that end a response with `error`.
fn error_trailers(error: ForwardError) -> Frame<Bytes> {
    let mut trailers = HeaderMap::new();
    Status::from(error).add_header(&mut trailers).expect("a status is always text");
    Frame::trailers(trailers)
}

#[cfg(test)]
mod tests;
