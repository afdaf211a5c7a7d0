//! Decides which responses are compressed, and compresses their bodies with gzip.

use std::io::Write;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::header::{
    ACCEPT_ENCODING, ACCEPT_RANGES, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, ETAG, IF_NONE_MATCH,
    RANGE, VARY,
};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::CompressionScope;
use crate::upstream::{RequestHead, list_items};

/// A smaller body gains too little.
const BYTES_MIN: u64 = 1 << 10;

/// Higher levels need twice the time for a few percent.
const LEVEL: u32 = 4;

/// An encoder needs about 350 KiB. While all are in use, responses are sent as they are.
static ENCODERS: Semaphore = Semaphore::const_new(64);

/// The headers that describe the exact bytes of a body.
const EXACT_HEADERS: [&str; 5] = ["content-range", "content-digest", "repr-digest", "digest", "content-md5"];

/// Returns the smallest scope that includes the type of a response.
fn scope_of(headers: &HeaderMap) -> Option<CompressionScope> {
    let kind = headers.get(CONTENT_TYPE)?.to_str().ok()?.split(';').next()?.trim().to_ascii_lowercase();
    match kind.split_once('/')? {
        ("text", "css" | "javascript")
        | ("application", "javascript" | "x-javascript" | "wasm")
        | ("image", "svg+xml") => Some(CompressionScope::Static),
        ("text", "event-stream") => None,
        ("text", _) | ("application", "json" | "xml") => Some(CompressionScope::All),
        ("application", name) if !name.starts_with("grpc") && (name.ends_with("+json") || name.ends_with("+xml")) => {
            Some(CompressionScope::All)
        }
        _ => None,
    }
}

fn forbids_change(headers: &HeaderMap) -> bool {
    list_items(headers, CACHE_CONTROL).any(|item| item.eq_ignore_ascii_case("no-transform"))
}

fn is_compressible(scope: CompressionScope, headers: &HeaderMap) -> bool {
    let length = headers.get(CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
    length >= Some(BYTES_MIN)
        && scope_of(headers).is_some_and(|needed| needed <= scope)
        && !headers.contains_key(CONTENT_ENCODING)
        && !EXACT_HEADERS.iter().any(|name| headers.contains_key(*name))
        && !forbids_change(headers)
}

/// Reads `Accept-Encoding`. *Source:* RFC 9110, section 12.5.3.
fn accepts_gzip(headers: &HeaderMap) -> bool {
    let wants = |wanted: &str| {
        list_items(headers, ACCEPT_ENCODING).find_map(|item| {
            let (name, parameter) = item.split_once(';').unwrap_or((item, "q=1"));
            let weight = parameter.split_once('=').and_then(|(_, weight)| weight.trim().parse::<f32>().ok());
            name.trim().eq_ignore_ascii_case(wanted).then_some(weight > Some(0.0))
        })
    };
    wants("gzip").or_else(|| wants("*")).unwrap_or(false)
}

fn extend_vary(headers: &mut HeaderMap) {
    if !list_items(headers, VARY).any(|item| item == "*" || item.eq_ignore_ascii_case("accept-encoding")) {
        // Some caches read only one line.
        let earlier = headers.get_all(VARY).iter().map(HeaderValue::as_bytes);
        let items: Vec<&[u8]> = earlier.chain([&b"Accept-Encoding"[..]]).collect();
        if let Ok(value) = HeaderValue::from_bytes(&items.join(&b", "[..])) {
            headers.insert(VARY, value);
        }
    }
}

/// Returns the weak form of a strong `ETag`.
fn weakened_tag(headers: &HeaderMap) -> Option<HeaderValue> {
    let strong = headers.get(ETAG).map(HeaderValue::as_bytes).filter(|tag| !tag.starts_with(b"W/"))?;
    HeaderValue::from_bytes(&[b"W/", strong].concat()).ok()
}

/// Adapts the head of a response. Returns the encoder if its body must be compressed.
pub(super) fn begin<B>(
    scope: CompressionScope,
    request: &RequestHead,
    response: &mut Response<B>,
) -> Option<Box<GzipStream>> {
    let status = response.status();
    let headers = response.headers_mut();
    if status == StatusCode::NOT_MODIFIED && scope != CompressionScope::Off {
        // A cache copies these headers to the compressed response that it has.
        let is_known = |tag: &HeaderValue| list_items(&request.headers, IF_NONE_MATCH).any(|item| *tag == item);
        let tag = weakened_tag(headers).filter(is_known)?;
        headers.insert(ETAG, tag);
        extend_vary(headers);
    }
    if status != StatusCode::OK || !is_compressible(scope, headers) {
        return None;
    }
    extend_vary(headers);
    let asked = &request.headers;
    if request.method == Method::HEAD || !accepts_gzip(asked) || asked.contains_key(RANGE) || forbids_change(asked) {
        return None;
    }
    let permit = ENCODERS.try_acquire().ok()?;
    if let Some(tag) = weakened_tag(headers) {
        headers.insert(ETAG, tag);
    }
    headers.remove(CONTENT_LENGTH);
    headers.remove(ACCEPT_RANGES);
    headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    Some(Box::new(GzipStream(Some((GzEncoder::new(Vec::new(), Compression::new(LEVEL)), permit)))))
}

/// The encoder of one body, until its end.
pub(crate) struct GzipStream(Option<(GzEncoder<Vec<u8>>, SemaphorePermit<'static>)>);

impl GzipStream {
    pub(crate) fn has_ended(&self) -> bool {
        self.0.is_none()
    }

    /// Returns all output for the next part of the body, so that nothing waits for a slow task. Only the
    /// last part gets gzip's trailer.
    pub(crate) fn encode(&mut self, part: &[u8], is_last: bool) -> Bytes {
        let Some((encoder, _)) = &mut self.0 else { return Bytes::new() };
        let written =
            encoder.write_all(part).and_then(|()| if is_last { encoder.try_finish() } else { encoder.flush() });
        written.expect("a vector takes all bytes");
        let output = std::mem::take(encoder.get_mut());
        if is_last {
            self.0 = None;
        }
        output.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use CompressionScope::{All, Off, Static};

    /// Reads lines of the form `NAME:VALUE`, separated by `|`.
    fn headers(text: &str) -> HeaderMap {
        let lines = text.split('|').filter_map(|line| line.split_once(':'));
        lines.map(|(name, value)| (name.parse::<http::HeaderName>().unwrap(), value.parse().unwrap())).collect()
    }

    #[test]
    fn scope_selects_the_types() {
        for (kind, expected) in [
            ("Text/CSS; charset=utf-8", [false, true, true]),
            ("application/wasm", [false, true, true]),
            ("image/svg+xml", [false, true, true]),
            ("text/html", [false, false, true]),
            ("application/problem+json", [false, false, true]),
            ("application/grpc+json", [false; 3]),
            ("text/event-stream", [false; 3]),
            ("image/png", [false; 3]),
            (";;=/", [false; 3]),
            ("", [false; 3]),
        ] {
            let response = headers(&format!("content-length:1024|content-type:{kind}"));
            assert_eq!([Off, Static, All].map(|scope| is_compressible(scope, &response)), expected, "{kind}");
        }
    }

    #[test]
    fn response_that_must_keep_its_bytes_is_left_alone() {
        for lines in [
            "",
            "content-length:1023",
            "content-length:2000|content-encoding:br",
            "content-length:2000|cache-control:public, No-Transform",
            "content-length:2000|content-digest:a",
        ] {
            assert!(!is_compressible(All, &headers(&format!("content-type:text/css|{lines}"))), "{lines}");
        }
    }

    #[test]
    fn client_must_accept_gzip() {
        assert!(!accepts_gzip(&HeaderMap::new()));
        for (value, expected) in [
            ("br, GZIP", true),
            ("gzip ; q=0.1", true),
            ("*", true),
            ("", false),
            ("br, identity", false),
            ("*, gzip;q=0", false),
            ("gzip;q=x", false),
        ] {
            assert_eq!(accepts_gzip(&headers(&format!("accept-encoding:{value}"))), expected, "{value}");
        }
    }

    #[test]
    fn vary_is_kept_and_not_doubled() {
        for (lines, expected) in [
            ("", "Accept-Encoding"),
            ("vary:Origin|vary:Cookie", "Origin, Cookie, Accept-Encoding"),
            ("vary:accept-encoding, Origin", "accept-encoding, Origin"),
            ("vary:*", "*"),
        ] {
            let mut response = headers(lines);
            extend_vary(&mut response);
            assert_eq!(Vec::from_iter(response.get_all(VARY)), [expected]);
        }
    }
}
