//! Carries the requests of `instant_acme`, and sorts its errors. The CA's limits are read here,
//! because these errors lack the headers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt;
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient, Problem};
use skep_common::web::{WebClient, WebOptions};
use skep_proto::model::Moment;
use skep_proto::model::text::shorten;

use crate::certificates::error::OrderFailure;
use skep_manager_state::sys;

/// The pause after a 429 without a time.
const WAIT_DEFAULT: Duration = Duration::from_secs(3600);

/// A longer pause is cut to this one, which is the longest period of a known limit.
const WAIT_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

/// Longer texts of a CA are shortened.
const DETAIL_BYTES_MAX: usize = 500;

/// The connection to an ACME server.
pub(super) struct AcmeTransport {
    pub(super) web: Arc<dyn WebClient>,
    /// PEM of further roots.
    pub(super) root: String,
}

impl HttpClient for AcmeTransport {
    fn request(&self, request: Request<BodyWrapper<Bytes>>) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        let web = Arc::clone(&self.web);
        let options = WebOptions { extra_roots: self.root.clone(), ..WebOptions::default() };
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let server = head.uri.authority().map(ToString::to_string).unwrap_or_default();
            let Ok(body) = body.collect().await;
            let sent = web.send(Request::from_parts(head, body.to_bytes()), &options).await;
            let sent = sent.map_err(|error| unreachable(&server, &error));
            let (parts, body) = sent.and_then(check).map_err(|failure| Error::Other(Box::new(failure)))?.into_parts();
            Ok(BytesResponse { parts, body: Box::new(body) })
        })
    }
}

/// The client's advice for an unknown root helps only one manager, so the flag takes its place.
fn unreachable(server: &str, error: &std::io::Error) -> OrderFailure {
    let file = format!("as /etc/skep/certs.d/{server}/ca.crt");
    let reason = error.to_string().replace(&file, "with `skep swarm update --acme-root FILE`");
    OrderFailure::Temporary(format!("cannot reach the CA at {server}: {reason}"))
}

/// Lets successes and the problems of a single request pass.
fn check(response: Response<Bytes>) -> Result<Response<Bytes>, OrderFailure> {
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    let problem = serde_json::from_slice::<Problem>(response.body()).ok().filter(|it| it.r#type.is_some());
    let reason = problem.as_ref().map_or_else(|| format!("the CA answers with the status {status}"), problem_text);
    let header = response.headers().get(http::header::RETRY_AFTER).and_then(|value| value.to_str().ok());
    match (status, header.and_then(|text| retry_after(text, sys::now()))) {
        (StatusCode::TOO_MANY_REQUESTS, wait) => {
            Err(OrderFailure::Limited { reason, wait: wait.unwrap_or(WAIT_DEFAULT), is_for_all: false })
        }
        (StatusCode::SERVICE_UNAVAILABLE, Some(wait)) => Err(OrderFailure::Limited { reason, wait, is_for_all: true }),
        _ if status.is_client_error() && problem.is_some() => Ok(response),
        (StatusCode::NOT_FOUND, _) => Err(OrderFailure::Temporary(reason + "; check --acme-directory")),
        _ => Err(OrderFailure::Temporary(reason)),
    }
}

/// Reads seconds or a date. *Source*: RFC 9110, section 10.2.3.
fn retry_after(text: &str, now: Moment) -> Option<Duration> {
    let wait = match text.parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => {
            let date = jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(text).ok()?;
            Moment(u64::try_from(date.as_millisecond()).ok()?).since(now)
        }
    };
    Some(wait.min(WAIT_MAX))
}

fn kind(problem: &Problem) -> &str {
    problem.r#type.as_deref().and_then(|urn| urn.rsplit(':').next()).unwrap_or_default()
}

/// Quotes the CA.
pub(super) fn problem_text(problem: &Problem) -> String {
    let hint = match kind(problem) {
        "externalAccountRequired" => "; set --acme-eab",
        "invalidContact" | "unsupportedContact" => "; correct --acme-email",
        "rejectedIdentifier" => "; for a private name, use `tls: internal`",
        "invalidProfile" => "; correct --acme-profile",
        _ => "",
    };
    format!("the CA says: {}{hint}", shorten(problem.detail.as_deref().unwrap_or(kind(problem)), DETAIL_BYTES_MAX))
}

impl From<Error> for OrderFailure {
    fn from(error: Error) -> Self {
        match error {
            Error::Api(problem) => match kind(&problem) {
                "accountDoesNotExist" => Self::NoAccount,
                // An order is not ready if a request of the previous leader has just finalized it.
                "badNonce" | "orderNotReady" | "serverInternal" => Self::Temporary(problem_text(&problem)),
                _ => Self::Rejected(problem_text(&problem)),
            },
            Error::Other(other) => other.downcast::<Self>().map_or_else(|it| Self::Temporary(it.to_string()), |it| *it),
            Error::Json(_) => Self::Temporary("the CA does not answer in ACME; check --acme-directory".to_owned()),
            other => Self::Temporary(format!("the exchange with the CA has failed: {other}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_of_a_ca_is_seconds_or_a_date() {
        let seconds = |text| retry_after(text, Moment(60_000)).map(|wait| wait.as_secs());
        let texts = ["90", "Thu, 01 Jan 1970 00:03:00 GMT", "99999999999", "soon"];
        assert_eq!(texts.map(seconds), [Some(90), Some(120), Some(WAIT_MAX.as_secs()), None]);
    }
}
