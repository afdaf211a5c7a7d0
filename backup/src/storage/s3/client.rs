//! Sends signed S3 requests, and explains their failures.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use http::{Request, Response, StatusCode, header};
use percent_encoding::percent_decode_str;
use rusty_s3::actions::ListObjectsV2;
use skep_common::web::{WebClient, WebOptions};

use super::{S3Request, S3Signer};
use crate::error::{RepoError, RepoErrorKind, Result, unless};
use crate::storage::{OBJECT_BYTES_MAX, Storage, StoredObject, is_object_name, missing};

/// A longer list fails. A page has up to 1,000 objects.
const PAGES_MAX: usize = 10_000;
/// The limit for an answer whose length is not known beforehand.
const ANSWER_BYTES_MAX: usize = 128 << 20;

/// A bucket that is reached through signed URLs.
pub struct S3Storage {
    signer: Arc<dyn S3Signer>,
    web: Arc<dyn WebClient>,
}

impl S3Storage {
    /// Returns a storage that asks `signer` before each request.
    pub fn new(signer: Arc<dyn S3Signer>, web: Arc<dyn WebClient>) -> Self {
        Self { signer, web }
    }

    async fn call(&self, call: S3Request, body: Bytes, range: Option<Range<u64>>) -> Result<Bytes> {
        self.send(&call, &self.signer.sign(&call).await?, body, range).await
    }

    async fn send(&self, call: &S3Request, url: &str, body: Bytes, range: Option<Range<u64>>) -> Result<Bytes> {
        let mut request = match call {
            S3Request::Put(_) => Request::put(url).header(header::CONTENT_LENGTH, body.len()),
            S3Request::Delete(_) => Request::delete(url),
            S3Request::Get(_) | S3Request::List { .. } => Request::get(url),
        };
        let mut options = WebOptions { answer_bytes_max: ANSWER_BYTES_MAX, ..WebOptions::default() };
        if let Some(range) = &range {
            request = request.header(header::RANGE, format!("bytes={}-{}", range.start, range.end.saturating_sub(1)));
            let length = usize::try_from(range.end.saturating_sub(range.start)).unwrap_or(usize::MAX);
            options.answer_bytes_max = length.clamp(ANSWER_BYTES_MAX, OBJECT_BYTES_MAX);
        }
        let request = request.body(body).map_err(|_| RepoError::invalid("the signed URL of the target is invalid"))?;
        let host = request.uri().authority().map(ToString::to_string).unwrap_or_default();
        let unreachable =
            |error| RepoError::new(RepoErrorKind::Unreachable, format!("failed to reach {host}: {error}"));
        let response = self.web.send(request, &options).await.map_err(unreachable)?;
        match response.status() {
            StatusCode::RANGE_NOT_SATISFIABLE if range.is_some() => Ok(Bytes::new()),
            status if status.is_success() => Ok(response.into_body()),
            _ => Err(explain(&host, call, &response)),
        }
    }
}

#[async_trait]
impl Storage for S3Storage {
    async fn put(&self, name: &str, data: Bytes) -> Result<()> {
        self.call(S3Request::Put(name.into()), data, None).await.map(drop)
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes> {
        self.call(S3Request::Get(name.into()), Bytes::new(), range).await
    }

    async fn list(&self, folder: &str) -> Result<Vec<StoredObject>> {
        let invalid = || RepoError::new(RepoErrorKind::Refused, "the target sent no valid S3 list; check its URL");
        let mut objects = Vec::new();
        let mut token = None;
        for _ in 0..PAGES_MAX {
            let call = S3Request::List { folder: folder.into(), token };
            let url = self.signer.sign(&call).await?;
            // Only the signer knows the prefix of the target.
            let prefix = url.split(['?', '&']).find_map(|pair| pair.strip_prefix("prefix=")).unwrap_or_default();
            let prefix = percent_decode_str(prefix).decode_utf8_lossy();
            let body = self.send(&call, &url, Bytes::new(), None).await?;
            let page = ListObjectsV2::parse_response(&with_usual_namespace(&body)).map_err(|_| invalid())?;
            for object in page.contents {
                let rest = object.key.strip_prefix(&*prefix).ok_or_else(invalid)?;
                let name = if folder.is_empty() { rest.to_owned() } else { format!("{folder}/{rest}") };
                if is_object_name(&name) {
                    objects.push(StoredObject { name, size: object.size.ok_or_else(invalid)? });
                }
            }
            token = page.next_continuation_token;
            if token.is_none() {
                return Ok(objects);
            }
        }
        Err(invalid())
    }

    async fn delete(&self, name: &str) -> Result<()> {
        unless(RepoErrorKind::NotFound, self.call(S3Request::Delete(name.into()), Bytes::new(), None).await).map(drop)
    }
}

impl fmt::Debug for S3Storage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("S3Storage").finish_non_exhaustive()
    }
}

/// Gives a list the XML namespace that the parser requires. Some servers send another one, or none.
fn with_usual_namespace(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body);
    let rest = text.split_once("<ListBucketResult").and_then(|(_, rest)| rest.split_once('>'));
    // The parser would also accept a list that was cut off.
    let rest = rest.filter(|(_, rest)| rest.trim_end().ends_with("</ListBucketResult>"));
    let start = r#"<ListBucketResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/">"#;
    rest.map(|(_, rest)| format!("{start}{rest}")).unwrap_or_default()
}

/// Returns the text of an XML element, if it is one word. Other text could repeat the credentials.
fn word<'a>(body: &'a str, element: &str) -> Option<&'a str> {
    let (text, _) = body.split_once(&format!("<{element}>"))?.1.split_once('<')?;
    let is_word =
        (1..64).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    is_word.then_some(text)
}

fn explain(host: &str, call: &S3Request, response: &Response<Bytes>) -> RepoError {
    use RepoErrorKind::{Refused, Unreachable};
    let body = String::from_utf8_lossy(response.body());
    let status = response.status();
    let code = word(&body, "Code").or(status.canonical_reason()).unwrap_or_default();
    let region = response.headers().get("x-amz-bucket-region").and_then(|value| value.to_str().ok());
    let set_region = format!("end the URL with ?region={}", word(&body, "Region").or(region).unwrap_or("REGION"));
    let (kind, advice) = match (status.as_u16(), code) {
        (404, "NoSuchKey") if matches!(call, S3Request::Get(_) | S3Request::Delete(_)) => return missing(call.name()),
        (_, "NoSuchBucket") => (Refused, "create the bucket, or correct its name"),
        (_, "InvalidAccessKeyId" | "SignatureDoesNotMatch") => (Refused, "the credentials are wrong"),
        (_, "ExpiredToken" | "InvalidToken") => (Refused, "use credentials that do not expire"),
        (_, "AuthorizationQueryParametersError" | "PermanentRedirect" | "InvalidRegion") => (Refused, &*set_region),
        _ if status == 507 || code.contains("Quota") => {
            (Refused, "the target is full, so add space or raise its quota")
        }
        (400, _) if body.to_lowercase().contains("content-md5") => (Refused, "use a bucket without Object Lock"),
        (401 | 403, _) => (Refused, "check the credentials, their rights, and the clocks"),
        (408 | 429 | 500.., _) | (_, "RequestTimeout") => (Unreachable, "the server is busy or broken"),
        _ => (Refused, "check that the URL names the S3 port of the server and a bucket"),
    };
    let verb = match call {
        S3Request::Put(_) => "write",
        S3Request::Get(_) => "read",
        S3Request::Delete(_) => "remove",
        S3Request::List { .. } => "list",
    };
    RepoError::new(kind, format!("{host} refused to {verb} {} ({} {code}); {advice}", call.name(), status.as_u16()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_name_their_remedy_and_no_credentials() {
        use RepoErrorKind::{NotFound, Refused, Unreachable};
        for (status, body, kind, text) in [
            (404, "<Code>NoSuchKey</Code>", NotFound, "is missing"),
            (404, "<html>a proxy</html>", Refused, "check that the URL"),
            (403, "<Code>InvalidAccessKeyId</Code><Message>SECRET</Message>", Refused, "credentials are wrong"),
            (400, "<Code>AuthorizationQueryParametersError</Code><Region>eu-west-1</Region>", Refused, "=eu-west-1"),
            (507, "<Code>XMinioStorageFull</Code>", Refused, "is full"),
            (400, "<Message>Content-MD5 is required</Message>", Refused, "Object Lock"),
            (503, "<Code>GET /?key=SECRET</Code>", Unreachable, "busy"),
        ] {
            let response = Response::builder().status(status).body(Bytes::from(body)).unwrap();
            let error = explain("host", &S3Request::Get("config".into()), &response);
            assert_eq!(error.kind(), kind, "{error}");
            assert!(error.to_string().contains(text) && !error.to_string().contains("SECRET"), "{error}");
        }
    }

    #[test]
    fn only_complete_lists_are_accepted() {
        let count = |text: &str| {
            ListObjectsV2::parse_response(&with_usual_namespace(text.as_bytes())).ok().map(|page| page.contents.len())
        };
        let start = "<ListBucketResult><Contents><Key>a</Key><Size>1</Size></Contents>";
        assert_eq!(count(&format!("{start}</ListBucketResult>")), Some(1));
        assert_eq!(count(start), None);
        assert_eq!(count("<html></html>"), None);
    }
}
