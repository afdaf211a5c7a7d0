//! Applies the time limit that a client of the local socket sends in the header `grpc-timeout`.
//!
//! The limit applies only until the response begins. To end a streaming response after that, the
//! client must cancel the call.
//!
//! *Source*: "gRPC over HTTP2", section "Requests".

use std::time::Duration;

use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http;

use super::gate::{ResponseFuture, refuse};

/// Runs a gRPC call, and cancels it when its `grpc-timeout` expires. Rejects the call if this
/// header is malformed.
pub(crate) fn with_deadline(
    request: http::Request<Body>,
    start: impl FnOnce(http::Request<Body>) -> ResponseFuture,
) -> ResponseFuture {
    let start = |request| crate::metrics::timed(request, start);
    let Some(header) = request.headers().get("grpc-timeout") else { return start(request) };
    let Some(limit) = header.to_str().ok().and_then(parse) else {
        return refuse(Status::invalid_argument(
            "failed to read the header grpc-timeout: use up to eight digits and a unit, for example 500m",
        ));
    };
    let call = start(request);
    Box::pin(async move {
        let late = "failed to answer within the time limit of the call; a change may still have been made";
        tokio::time::timeout(limit, call).await.unwrap_or_else(|_| Ok(Status::deadline_exceeded(late).into_http()))
    })
}

fn parse(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let count: u64 = digits.parse().ok().filter(|_| digits.len() <= 8)?;
    match unit {
        "H" => Some(Duration::from_secs(count * 3_600)),
        "M" => Some(Duration::from_secs(count * 60)),
        "S" => Some(Duration::from_secs(count)),
        "m" => Some(Duration::from_millis(count)),
        "u" => Some(Duration::from_micros(count)),
        "n" => Some(Duration::from_nanos(count)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    fn never_answer(_: http::Request<Body>) -> ResponseFuture {
        Box::pin(std::future::pending())
    }

    #[test]
    fn grpc_timeout_accepts_all_time_units() {
        for text in ["1H", "60M", "3600S", "3600000m"] {
            assert_eq!(parse(text), Some(Duration::from_secs(3_600)), "{text}");
        }
        assert_eq!([parse("1000u"), parse("1000000n")], [Some(Duration::from_millis(1)); 2]);
        for text in ["", "S", "5", "5s", "-5S", "123456789S"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[tokio::test]
    async fn call_is_cancelled_when_its_timeout_expires() {
        for (limit, expected) in [("1m", Code::DeadlineExceeded), ("soon", Code::InvalidArgument)] {
            let request = http::Request::post("/").header("grpc-timeout", limit).body(Body::empty()).unwrap();
            let response = with_deadline(request, never_answer).await.unwrap();
            assert_eq!(Status::from_header_map(response.headers()).unwrap().code(), expected);
        }
    }
}
