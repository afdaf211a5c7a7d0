//! Downloads files from web servers, with the proxies and root certificates of registries.

use std::io::{self, Write};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flate2::write::MultiGzDecoder;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_ENCODING, LAST_MODIFIED, LOCATION, PROXY_AUTHORIZATION, USER_AGENT};
use http::{Request, Response, Uri};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use tokio::time::timeout;

use super::connection::{Connector, RegistryConnectError};
use super::error::with_causes;
use super::settings::RegistrySettings;
use super::url::{resolve, same_server};

/// A download fails after this many redirects.
const REDIRECTS_MAX: usize = 20;

/// A download fails if the server sends nothing for this time.
const SILENCE_MAX: Duration = Duration::from_secs(300);

/// The decoder gets this many bytes at a time, so that its output stays below a few megabytes.
const ENCODED_BYTES_MAX: usize = 4096;

/// The rights of a download.
#[derive(Debug, Default)]
pub struct WebAccess {
    /// The value of the header `Authorization`. Only the first server gets it.
    pub authorization: Option<String>,
    /// `None` admits all targets.
    pub admitted: Option<AdmittedTargets>,
}

/// Decides on each address, after the lookup of a name and after each redirect.
#[derive(Clone)]
pub struct AdmittedTargets(pub(super) Arc<dyn Fn(SocketAddr) -> bool + Send + Sync>);

impl AdmittedTargets {
    /// Admits the targets for which `admits` returns `true`.
    pub fn new(admits: impl Fn(SocketAddr) -> bool + Send + Sync + 'static) -> Self {
        Self(Arc::new(admits))
    }
}

impl std::fmt::Debug for AdmittedTargets {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("AdmittedTargets")
    }
}

/// A running download.
#[derive(Debug)]
pub struct WebFile {
    response: Response<Incoming>,
    /// Undoes `Content-Encoding: gzip`, which some servers use for every client.
    decoder: Option<MultiGzDecoder<Vec<u8>>>,
    /// The bytes that the decoder has not got yet.
    rest: Bytes,
}

impl WebFile {
    /// Requests an absolute URL and follows redirects.
    ///
    /// # Errors
    /// If the URL is invalid, or if the server cannot be reached or reports no success.
    pub async fn open(url: &str, access: WebAccess) -> io::Result<Self> {
        let settings = Arc::new(RegistrySettings::for_web(access.admitted));
        let authorization = access.authorization.as_deref();
        let first = resolve(&Uri::from_static("http://invalid/"), url.as_bytes());
        let first = first.filter(|it| it.host() != Some("invalid"));
        let first = first.ok_or_else(|| io::Error::other("the address is not a valid URL"))?;
        let mut url = first.clone();
        for _ in 0..=REDIRECTS_MAX {
            let response = get(&settings, &url, authorization.filter(|_| same_server(&first, &url))).await?;
            let status = response.status();
            if status.is_success() {
                let is_gzip = response
                    .headers()
                    .get(CONTENT_ENCODING)
                    .is_some_and(|it| it.as_bytes().eq_ignore_ascii_case(b"gzip"));
                let decoder = is_gzip.then(|| MultiGzDecoder::new(Vec::new()));
                return Ok(Self { response, decoder, rest: Bytes::new() });
            }
            let location = response.headers().get(LOCATION).filter(|_| status.is_redirection());
            let next = location.and_then(|location| resolve(&url, location.as_bytes()));
            url = next.ok_or_else(|| io::Error::other(format!("the server answered {status}")))?;
        }
        Err(io::Error::other(format!("the server sent more than {REDIRECTS_MAX} redirects")))
    }

    /// Returns the Unix time of the header `Last-Modified`.
    #[must_use]
    pub fn modified_seconds(&self) -> Option<i64> {
        let text = self.response.headers().get(LAST_MODIFIED)?;
        jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(text).ok().map(jiff::Timestamp::as_second)
    }

    /// Returns the next part of the file, or `None` at its end.
    ///
    /// # Errors
    /// If the connection breaks, or if compressed data is damaged.
    pub async fn read(&mut self) -> io::Result<Option<Bytes>> {
        if self.rest.is_empty() {
            let Some(frame) = timeout(SILENCE_MAX, self.response.frame()).await? else {
                return self.decoder.take().map(|decoder| decoder.finish().map(Bytes::from)).transpose();
            };
            self.rest = frame.map_err(io::Error::other)?.into_data().unwrap_or_default();
        }
        let Some(decoder) = &mut self.decoder else { return Ok(Some(std::mem::take(&mut self.rest))) };
        decoder.write_all(&self.rest.split_to(self.rest.len().min(ENCODED_BYTES_MAX)))?;
        Ok(Some(std::mem::take(decoder.get_mut()).into()))
    }
}

async fn get(settings: &Arc<RegistrySettings>, url: &Uri, login: Option<&str>) -> io::Result<Response<Incoming>> {
    let connector = Connector::new(Arc::clone(settings), url.authority().map_or("", |it| it.as_str()));
    let mut request = Request::get(url).header(USER_AGENT, "skep").header(ACCEPT, "*/*");
    if let Some(login) = login {
        request = request.header(AUTHORIZATION, login);
    }
    if let Some(login) = connector.proxy_authorization(url) {
        request = request.header(PROXY_AUTHORIZATION, login);
    }
    let request = request.body(Empty::<Bytes>::new()).map_err(io::Error::other)?;
    let response = Client::builder(TokioExecutor::new()).build(connector).request(request);
    timeout(SILENCE_MAX, response).await?.map_err(|error| {
        let cause = std::error::Error::source(&error).unwrap_or(&error);
        if let Some(RegistryConnectError::NotTls(_)) = cause.downcast_ref() {
            return io::Error::other("the server does not use TLS; write http:// instead");
        }
        io::Error::other(with_causes(cause))
    })
}
