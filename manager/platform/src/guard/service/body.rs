//! Filters the messages of a gRPC body, and ends the body when its user loses the rights.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use http::HeaderMap;
use hyper::body::{Body as HttpBody, Frame};
use tonic::Status;
use tonic::body::Body;

use super::calls::UserCall;
use super::tokens::until_refused;
use crate::guard::GuardError;
use crate::guard::scope::Filter;
use skep_manager_state::limits::REQUEST_BYTES_MAX;

/// Each message follows a compression flag and its length.
pub(super) const PREFIX_LEN: usize = 5;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BodySide {
    Request,
    Reply,
}

pub(super) struct GuardedBody {
    inner: Option<Body>,
    side: BodySide,
    call: Arc<UserCall>,
    filter: Option<Filter>,
    /// The beginning of the next message.
    buffer: BytesMut,
    /// Set when the body waits or has many frames. So short calls need no timer.
    revoked: Option<BoxFuture<'static, Status>>,
    frames: usize,
}

impl GuardedBody {
    pub(super) fn wrap(inner: Body, side: BodySide, call: &Arc<UserCall>, filter: Option<Filter>) -> Body {
        let (inner, call) = (Some(inner), Arc::clone(call));
        Body::new(Self { inner, side, call, filter, buffer: BytesMut::new(), revoked: None, frames: 0 })
    }

    fn filtered(&mut self, data: Bytes) -> Result<Bytes, GuardError> {
        let Some(filter) = self.filter else { return Ok(data) };
        self.buffer.put(data);
        let mut passed = BytesMut::new();
        while let Some(mut prefix) = self.buffer.get(..PREFIX_LEN) {
            let (compression, length) = (prefix.get_u8(), prefix.get_u32() as usize);
            if compression != 0 {
                return Err(GuardError::Malformed);
            }
            if self.side == BodySide::Request && length > REQUEST_BYTES_MAX {
                return Err(GuardError::TooLarge(REQUEST_BYTES_MAX));
            }
            if self.buffer.len() < PREFIX_LEN + length {
                break;
            }
            let message = self.buffer.split_to(PREFIX_LEN + length).freeze().slice(PREFIX_LEN..);
            if let Some(message) = self.call.filter(filter, message)? {
                passed.put_u8(0);
                passed.put_u32(u32::try_from(message.len()).map_err(|_| GuardError::Malformed)?);
                passed.put(message);
            }
        }
        Ok(passed.freeze())
    }

    fn poll_passed(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Frame<Bytes>>, Status>> {
        let Some(inner) = &mut self.inner else { return Poll::Ready(Ok(None)) };
        let next = Pin::new(inner).poll_frame(cx);
        self.frames += 1;
        if next.is_pending() || self.frames > 2 {
            let revoked = self.revoked.get_or_insert_with(|| {
                let call = Arc::clone(&self.call);
                Box::pin(until_refused(move || call.confirm()))
            });
            if let Poll::Ready(status) = revoked.as_mut().poll(cx) {
                return Poll::Ready(Err(status));
            }
        }
        let data = match ready!(next).transpose()?.map(Frame::into_data) {
            Some(Ok(data)) => self.filtered(data).map_err(|error| self.call.refuse(error))?,
            other => return Poll::Ready(Ok(other.and_then(Result::err))),
        };
        if data.is_empty() {
            // Yield, because a long list may have nothing for this user.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(Ok(Some(Frame::data(data))))
    }
}

impl HttpBody for GuardedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let status = match ready!(self.poll_passed(cx)) {
            Ok(frame) => return Poll::Ready(frame.map(Ok)),
            Err(status) => status,
        };
        self.inner = None;
        let mut trailers = HeaderMap::new();
        Poll::Ready(Some(match self.side {
            BodySide::Request => Err(status),
            BodySide::Reply => status.add_header(&mut trailers).map(|()| Frame::trailers(trailers)),
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.as_ref().is_none_or(HttpBody::is_end_stream)
    }
}
