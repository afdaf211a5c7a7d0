//! The request of a client, as it is passed to a handler.

use std::sync::Arc;

use http::HeaderMap;
use http::header::{CONNECTION, CONTENT_TYPE, UPGRADE};
use serde::de::DeserializeOwned;
use skep_image::registry::Credentials;

use super::client::ClientConnection;
use super::limited::ClientIdentity;
use super::reply::Reply;
use super::request_body::{ArchiveReader, RequestBody};
use super::restricted::RestrictedClient;
use super::state::ApiState;
use crate::error::HttpError;
use crate::model::stream_type;
use crate::request::{ApiVersion, Query, parse_json, registry_credentials};

/// Maximum size of a JSON body in bytes. The largest bodies of real clients contain a config or a
/// secret of 500 KB.
const JSON_BYTES_MAX: usize = 8 << 20;

/// One API request from a client.
pub(crate) struct Call {
    pub(crate) api: Arc<ApiState>,
    /// The API version that the client uses. It determines which fields the response must have.
    pub(crate) version: ApiVersion,
    /// The name or id in the path, decoded. Empty if the path has none.
    pub(crate) name: String,
    pub(crate) query: Query,
    pub(crate) headers: HeaderMap,
    pub(crate) body: RequestBody,
    /// Set if the client may use only one container.
    pub(crate) guest: Option<RestrictedClient>,
    pub(crate) client: ClientIdentity,
}

impl Call {
    /// Reads a JSON body.
    ///
    /// # Errors
    /// If there is no body, or if it is not JSON of this type.
    pub(crate) async fn json<T: DeserializeOwned>(&mut self) -> Result<T, HttpError> {
        if !self.body.is_empty() {
            self.check_json_type()?;
        }
        parse_json(&self.body.collect(JSON_BYTES_MAX).await?)
    }

    /// Parses the same JSON body as both type `A` and type `B`. Use this when the right type
    /// depends on the body's content.
    ///
    /// # Errors
    /// If there is no body, or if it is not JSON of both types.
    pub(crate) async fn json_twice<A: DeserializeOwned, B: DeserializeOwned>(&mut self) -> Result<(A, B), HttpError> {
        let text = self.json::<serde_json::Value>().await?.to_string();
        Ok((parse_json(text.as_bytes())?, parse_json(text.as_bytes())?))
    }

    /// Reads a JSON body, which may be missing.
    ///
    /// # Errors
    /// If the body is not JSON of this type.
    pub(crate) async fn json_or_default<T: DeserializeOwned + Default>(&mut self) -> Result<T, HttpError> {
        if self.body.is_empty() {
            return Ok(T::default());
        }
        self.check_json_type()?;
        let text = self.body.collect(JSON_BYTES_MAX).await?;
        if text.trim_ascii().is_empty() { Ok(T::default()) } else { parse_json(&text) }
    }

    /// Checks that the content type is JSON. This prevents cross-site request forgery: browsers
    /// allow cross-origin requests with some content types, but not with JSON.
    fn check_json_type(&self) -> Result<(), HttpError> {
        let text = self.header(CONTENT_TYPE.as_str());
        let essence = text.split(';').next().unwrap_or_default().trim();
        if essence.eq_ignore_ascii_case("application/json") {
            return Ok(());
        }
        Err(HttpError::invalid(format!("unsupported Content-Type header ({essence}): must be 'application/json'")))
    }

    /// Returns a reader for an archive in the body. The reader must be used on a blocking thread.
    pub(crate) fn archive_body(&mut self) -> ArchiveReader {
        self.body.reader()
    }

    /// Returns the value of a header, or an empty string if it is missing.
    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }

    /// Returns the protocol to which the client wants to switch, for example `tcp`. Returns `None`
    /// if the client does not want to switch.
    pub(crate) fn upgrade(&self) -> Option<&str> {
        let wants = self.header(CONNECTION.as_str()).to_ascii_lowercase().contains("upgrade");
        Some(self.header(UPGRADE.as_str())).filter(|protocol| wants && !protocol.is_empty())
    }

    /// Takes over the connection to forward a program's streams. Sends the HTTP response headers,
    /// and then passes the connection to `run`. If the client did not request a protocol upgrade,
    /// the data is sent as a response body that ends at EOF.
    pub(crate) fn hijack<F, Run>(&self, has_frames: bool, run: F) -> Reply
    where
        F: FnOnce(ClientConnection) -> Run + Send + 'static,
        Run: Future<Output = ()> + Send + 'static,
    {
        let head = if self.upgrade().is_some() {
            let kind = stream_type(self.version, has_frames);
            format!("HTTP/1.1 101 UPGRADED\r\nContent-Type: {kind}\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n")
        } else {
            format!("HTTP/1.1 200 OK\r\nContent-Type: {}\r\n\r\n", stream_type(self.version, false))
        };
        Reply::take_over(head, run)
    }

    /// Returns the credentials for a registry from the headers of the request.
    pub(crate) fn registry_credentials(&self) -> Option<Credentials> {
        registry_credentials(self.header("x-registry-auth"))
    }
}
