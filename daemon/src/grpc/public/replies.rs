//! Adds the derived fields, such as the ids as text, to the replies that leave the daemon.

use bytes::{Buf, Bytes, BytesMut};
use futures_util::TryFutureExt;
use http::{HeaderMap, HeaderValue};
use http_body_util::{BodyExt, Full, Limited};
use prost::Message;
use skep_manager::limits::REQUEST_BYTES_MAX;
use skep_proto::derived::DerivedFields;
use tonic::Status;
use tonic::body::Body;

use crate::gate::ResponseFuture;

/// Each gRPC message begins with a flag for compression, and its length in four bytes.
const PREFIX_BYTES: usize = 5;

/// Starts a call, and adds the derived fields to each message of its response.
pub(super) fn with_derived_fields(
    request: http::Request<Body>,
    start: impl FnOnce(http::Request<Body>) -> ResponseFuture,
) -> ResponseFuture {
    let Some(fields) = DerivedFields::of_call(request.uri().path()) else { return start(request) };
    map_messages(start(request), move |message, out| fields.add(message, out))
}

/// Replaces each message of a response with the one that `write` makes of it.
pub(super) fn map_messages(
    response: ResponseFuture,
    write: impl Fn(&[u8], &mut Vec<u8>) + Send + 'static,
) -> ResponseFuture {
    let mut pending = BytesMut::new();
    let mut convert = move |data: Bytes| {
        pending.extend_from_slice(&data);
        let mut out = Vec::with_capacity(2 * data.len());
        while let Some(message) = first_message(&pending) {
            put_message(&mut out, |out| write(message, out));
            pending.advance(PREFIX_BYTES + message.len());
        }
        Bytes::from(out)
    };
    let converted = |body: Body| Body::new(body.map_frame(move |frame| frame.map_data(&mut convert)));
    Box::pin(response.map_ok(|response| response.map(converted)))
}

/// Reads the whole body of a request.
pub(crate) async fn read_request(body: Body) -> Result<Bytes, Status> {
    let Ok(body) = Limited::new(body, PREFIX_BYTES + REQUEST_BYTES_MAX).collect().await else {
        let text = format!("failed to read the request: it is incomplete, or has more than {REQUEST_BYTES_MAX} bytes");
        return Err(Status::out_of_range(text));
    };
    Ok(body.to_bytes())
}

/// Returns the first message of a body, if it is complete. The daemon uses no compression.
pub(crate) fn first_message(body: &[u8]) -> Option<&[u8]> {
    let ([0, length @ ..], rest) = body.split_first_chunk::<PREFIX_BYTES>()? else { return None };
    rest.get(..u32::from_be_bytes(*length) as usize)
}

/// Appends the message that `write` produces to a body.
fn put_message(body: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    body.extend([0; PREFIX_BYTES]);
    let start = body.len();
    write(body);
    let length = u32::try_from(body.len() - start).unwrap_or(u32::MAX).to_be_bytes();
    body[start - length.len()..start].copy_from_slice(&length);
}

/// Returns the body of a request with this message.
pub(crate) fn encoded(message: &impl Message) -> Body {
    let mut bytes = Vec::new();
    put_message(&mut bytes, |out| out.extend(message.encode_to_vec()));
    Body::new(Full::new(Bytes::from(bytes)))
}

/// Returns a successful response whose message has no fields.
pub(crate) fn empty_reply() -> http::Response<Body> {
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    let body = Full::new(Bytes::from_static(&[0; PREFIX_BYTES])).with_trailers(std::future::ready(Some(Ok(trailers))));
    let mut response = http::Response::new(Body::new(body));
    response.headers_mut().insert(http::header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}
