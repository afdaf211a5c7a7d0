//! Downloads files from web servers, with the proxies and root certificates of registries.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, LAST_MODIFIED, LOCATION, PROXY_AUTHORIZATION, USER_AGENT};
use http::{Request, Response, Uri};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use tokio::time::timeout;

use super::connection::{Connector, RegistryConnectError};
use super::settings::RegistrySettings;
use super::url::{resolve, same_server};

/// A download fails after this many redirects.
const REDIRECTS_MAX: usize = 20;

/// A download fails if the server sends nothing for this time.
const SILENCE_MAX: Duration = Duration::from_secs(300);

/// A running download.
#[derive(Debug)]
pub struct WebFile(Response<Incoming>);

impl WebFile {
    /// Requests an absolute URL and follows redirects. Only the first server gets `authorization`.
    ///
    /// # Errors
    /// If the URL is invalid, or if the server cannot be reached or reports no success.
    pub async fn open(url: &str, authorization: Option<&str>) -> io::Result<Self> {
        let settings = Arc::new(RegistrySettings::for_web());
        let first = resolve(&Uri::from_static("http://invalid/"), url.as_bytes());
        let first = first.filter(|it| it.host() != Some("invalid"));
        let first = first.ok_or_else(|| io::Error::other("the address is not a valid URL"))?;
        let mut url = first.clone();
        for _ in 0..=REDIRECTS_MAX {
            let response = get(&settings, &url, authorization.filter(|_| same_server(&first, &url))).await?;
            let status = response.status();
            if status.is_success() {
                return Ok(Self(response));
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
        let text = self.0.headers().get(LAST_MODIFIED)?;
        jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(text).ok().map(jiff::Timestamp::as_second)
    }

    /// Returns the next part of the file, or `None` at its end.
    ///
    /// # Errors
    /// If the connection breaks.
    pub async fn read(&mut self) -> io::Result<Option<Bytes>> {
        let frame = timeout(SILENCE_MAX, self.0.frame()).await?.transpose().map_err(io::Error::other)?;
        Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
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
        let causes = std::iter::successors(Some(cause), |cause| cause.source());
        io::Error::other(causes.map(ToString::to_string).collect::<Vec<_>>().join(": "))
    })
}
