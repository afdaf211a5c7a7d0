//! The responses that the edge writes itself: short texts for programs, and pages for browsers.

use bytes::Bytes;
use http::header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderMap, HeaderValue, Response, StatusCode};

use crate::EdgePause;
use crate::refusal::EdgeRefusal;
use crate::upstream::{ReplyBody, list_items};

const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
const HTML: HeaderValue = HeaderValue::from_static("text/html; charset=utf-8");

const STYLE: &str = "html{color-scheme:light dark}body{font:18px/1.5 system-ui,sans-serif;max-width:34em;\
                     margin:20vh auto 0;padding:0 1em}p{white-space:pre-line}small{opacity:.6}";

const MAINTENANCE: &str = "This site is down for maintenance";
const TRY_AGAIN: &str = "Please try again in a few minutes.";

/// The page of a pause, and the text for clients that ask for no page.
pub(super) struct PausePage {
    page: Bytes,
    /// `None` if all clients get the user's own page.
    text: Option<Bytes>,
}

impl PausePage {
    pub(super) fn new(pause: &EdgePause) -> Self {
        if !pause.page.is_empty() {
            return Self { page: pause.page.clone().into(), text: None };
        }
        let message = if pause.message.is_empty() { TRY_AGAIN } else { &pause.message };
        Self { page: page(MAINTENANCE, message, "").into(), text: Some(format!("{MAINTENANCE}. {message}\n").into()) }
    }

    /// Returns the response for a request with these headers.
    pub(super) fn response(&self, request: &HeaderMap) -> Response<ReplyBody> {
        let text = self.text.as_ref().filter(|_| !wants_page(request));
        let (kind, body) = text.map_or((HTML, &self.page), |text| (TEXT, text));
        let mut response = fixed(StatusCode::SERVICE_UNAVAILABLE, kind, body.clone());
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static("60"));
        response
    }
}

fn wants_page(request: &HeaderMap) -> bool {
    list_items(request, ACCEPT).any(|item| item.starts_with("text/html"))
}

fn page(title: &str, message: &str, detail: &str) -> String {
    let [message, detail] = [message, detail].map(|text| text.replace('&', "&amp;").replace('<', "&lt;"));
    format!(
        "<!doctype html>\n<html lang=\"en\"><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width\"><title>{title}</title><style>{STYLE}</style>\n\
         <h1>{title}</h1><p>{message}</p><small>{detail}</small></html>\n"
    )
}

/// Returns the response to a refused request that has these headers.
pub(super) fn refusal(refusal: EdgeRefusal, request: &HeaderMap) -> Response<ReplyBody> {
    let status = refusal.status();
    let line = format!("{status}: {refusal}\n");
    let mut response = if status.is_server_error() && wants_page(request) {
        fixed(status, HTML, page("This site is not available", TRY_AGAIN, &line).into())
    } else {
        text(status, line)
    };
    if refusal == EdgeRefusal::NoTask {
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static("10"));
    }
    if refusal == EdgeRefusal::NoPassword {
        let challenge = HeaderValue::from_static(r#"Basic realm="restricted", charset="UTF-8""#);
        response.headers_mut().insert(WWW_AUTHENTICATE, challenge);
    }
    response
}

pub(super) fn text(status: StatusCode, text: String) -> Response<ReplyBody> {
    fixed(status, TEXT, text.into())
}

fn fixed(status: StatusCode, kind: HeaderValue, body: Bytes) -> Response<ReplyBody> {
    let mut response = Response::new(ReplyBody::Text(body));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, kind);
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    forbid_caching_of_failure(&mut response);
    response
}

/// Keeps a cache from showing the edge's own failure after its end, whatever headers the route sets.
pub(super) fn forbid_caching_of_failure(response: &mut Response<ReplyBody>) {
    if response.status().is_server_error() && matches!(response.body(), ReplyBody::Text(_)) {
        response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    }
}
