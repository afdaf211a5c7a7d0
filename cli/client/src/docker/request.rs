//! Builds the calls of the Docker API. This file does no I/O.

use std::io;

use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Empty, Full};
use hyper::header::{CONNECTION, CONTENT_TYPE, HOST, HeaderName, HeaderValue, UPGRADE};
use hyper::{Method, Request};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use skep_proto::pb;
use skep_wire::bodies::AuthConfig;

use crate::json::base64;

/// The API version that this client uses.
const VERSION: &str = "v1.51";

/// Characters that are escaped in the values of a query.
const QUERY: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
/// Characters that are escaped in a path. Slashes and colons are not escaped, because image names
/// contain them.
const PATH: &AsciiSet = &QUERY.remove(b'/').remove(b':').remove(b'@');

/// Body of a request.
pub(crate) type Body = UnsyncBoxBody<Bytes, io::Error>;

/// A call of the Docker API.
#[derive(Debug)]
pub struct ApiRequest {
    method: Method,
    path: String,
    query: Vec<String>,
    headers: Vec<(HeaderName, String)>,
    body: Body,
}

impl ApiRequest {
    /// Creates a request without a body. `path` begins with a slash and has no API version prefix.
    /// `{}` in the path is replaced by `name`.
    pub(crate) fn new(method: Method, path: &str, name: &str) -> Self {
        let path = path.replace("{}", &utf8_percent_encode(name, PATH).to_string());
        let body = Empty::new().map_err(|never| match never {}).boxed_unsync();
        Self { method, path, query: Vec::new(), headers: Vec::new(), body }
    }

    /// Creates a GET request.
    pub fn get(path: &str, name: &str) -> Self {
        Self::new(Method::GET, path, name)
    }

    /// Creates a POST request.
    pub fn post(path: &str, name: &str) -> Self {
        Self::new(Method::POST, path, name)
    }

    /// Adds a parameter to the query.
    pub fn with(mut self, key: &str, value: &str) -> Self {
        self.query.push(format!("{key}={}", utf8_percent_encode(value, QUERY)));
        self
    }

    /// Adds a parameter to the query, unless its value is empty.
    pub(crate) fn with_non_empty(self, key: &str, value: &str) -> Self {
        if value.is_empty() { self } else { self.with(key, value) }
    }

    /// Adds `key=1` to the query if `is_set` is true.
    pub(crate) fn with_flag(self, key: &str, is_set: bool) -> Self {
        if is_set { self.with(key, "1") } else { self }
    }

    /// Adds the credentials for a registry.
    pub(crate) fn with_credentials(mut self, credentials: Option<&pb::RegistryCredentials>) -> Self {
        self.headers.push((HeaderName::from_static("x-registry-auth"), registry_auth(credentials)));
        self
    }

    /// Sets a JSON body.
    ///
    /// # Panics
    /// If the body has a map whose keys are no text.
    pub fn json(self, body: &impl Serialize) -> Self {
        let body = serde_json::to_vec(body).expect("the requests of the commands have text keys");
        let body = Full::new(body.into()).map_err(|never| match never {}).boxed_unsync();
        self.body("application/json", body)
    }

    /// Sets a body with the content type `kind`.
    pub fn body(mut self, kind: &str, body: Body) -> Self {
        self.headers.push((CONTENT_TYPE, kind.to_owned()));
        self.body = body;
        self
    }

    /// Asks the server to upgrade the connection. The connection then becomes a raw stream to a
    /// program in a container.
    pub(super) fn upgrade(mut self) -> Self {
        self.headers.extend([(CONNECTION, "Upgrade".to_owned()), (UPGRADE, "tcp".to_owned())]);
        self
    }

    /// Returns the path of the URL, with the API version and the query.
    fn target(&self) -> String {
        let query = self.query.join("&");
        format!("/{VERSION}{}{}{query}", self.path, if query.is_empty() { "" } else { "?" })
    }

    /// Converts this call to an HTTP request.
    ///
    /// # Errors
    /// If a name from the user is too long for a URL.
    pub(super) fn into_http(self) -> Result<Request<Body>, hyper::http::Error> {
        let mut request = Request::builder().method(self.method.clone()).uri(self.target()).header(HOST, "docker");
        for (name, value) in self.headers {
            request = request.header(name, HeaderValue::try_from(value)?);
        }
        request.body(self.body)
    }
}

/// Encodes registry credentials as the value of an HTTP header. The value is JSON in URL-safe
/// base64.
fn registry_auth(credentials: Option<&pb::RegistryCredentials>) -> String {
    let text = credentials.map_or_else(
        || "{}".to_owned(),
        |credentials| {
            let pb::RegistryCredentials { username, password, identity_token, .. } = credentials.clone();
            let auth = AuthConfig { username, password, identitytoken: identity_token, ..AuthConfig::default() };
            serde_json::to_string(&auth).expect("a structure with texts is valid JSON")
        },
    );
    base64(text.as_bytes()).replace('+', "-").replace('/', "_")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn special_characters_are_escaped_in_the_path_and_the_query() {
        let request = ApiRequest::get("/images/{}/json", "127.0.0.1:5000/a b?/c").with("filters", r#"{"a":["b&c"]}"#);
        let wanted = "/v1.51/images/127.0.0.1:5000/a%20b%3F/c/json?filters=%7B%22a%22%3A%5B%22b%26c%22%5D%7D";
        assert_eq!(request.target(), wanted);
        let request = ApiRequest::post("/containers/{}/stop", "c1").with_non_empty("t", "").with_flag("x", false);
        assert_eq!(request.target(), "/v1.51/containers/c1/stop");
    }

    #[test]
    fn missing_credentials_are_sent_as_an_empty_object() {
        assert_eq!(registry_auth(None), "e30=");
        let given = pb::RegistryCredentials { username: "a".into(), password: "b".into(), ..Default::default() };
        assert_eq!(
            registry_auth(Some(&given)),
            base64(br#"{"username":"a","password":"b","identitytoken":""}"#),
            "this base64 text contains neither + nor /"
        );
    }
}
