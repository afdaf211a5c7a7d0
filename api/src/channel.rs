//! The gRPC metadata that says for whom a call is made.

use http::HeaderMap;
use skep_proto::model::BearerToken;
use skep_proto::model::rights::{PEER_HEADER, USER_HEADER};
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Status};

const AUTHORIZATION: &str = "authorization";

/// A gRPC channel whose calls name their caller.
pub type DaemonChannel = InterceptedService<Channel, CallMetadata>;

/// The metadata that a channel adds to each call. `Debug` does not print the values.
#[derive(Clone, Debug, Default)]
pub struct CallMetadata(Vec<(&'static str, AsciiMetadataValue)>);

impl CallMetadata {
    /// Copies the token, the user and the address from a request that the daemon has labelled.
    #[must_use]
    pub fn of(headers: &HeaderMap) -> Self {
        let given = [AUTHORIZATION, USER_HEADER, PEER_HEADER].into_iter().filter_map(|it| Some((it, headers.get(it)?)));
        given.fold(Self::default(), |all, (name, value)| all.with(name, &String::from_utf8_lossy(value.as_bytes())))
    }

    /// Adds an entry. A character that a header cannot contain becomes `?`.
    #[must_use]
    pub fn with(mut self, name: &'static str, text: &str) -> Self {
        let text = text.replace(|letter| !(' '..='~').contains(&letter), "?");
        let mut value = text.parse().unwrap_or_else(|_| AsciiMetadataValue::from_static("?"));
        value.set_sensitive(true);
        self.0.push((name, value));
        self
    }

    /// Adds a token.
    #[must_use]
    pub fn with_token(self, token: &BearerToken) -> Self {
        self.with(AUTHORIZATION, &format!("Bearer {token}"))
    }

    /// Returns the text of an entry, which is empty if the entry is missing.
    #[must_use]
    pub fn get(&self, name: &str) -> &str {
        self.0.iter().find(|(key, _)| *key == name).and_then(|(_, value)| value.to_str().ok()).unwrap_or_default()
    }

    /// Returns a channel that adds this metadata.
    #[must_use]
    pub fn on(self, channel: Channel) -> DaemonChannel {
        InterceptedService::new(channel, self)
    }
}

impl Interceptor for CallMetadata {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        for (name, value) in &self.0 {
            request.metadata_mut().insert(*name, value.clone());
        }
        Ok(request)
    }
}
