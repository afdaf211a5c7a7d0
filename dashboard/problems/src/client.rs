//! Calls the gRPC API in the name of one user.

use std::time::Duration;

use http::StatusCode;
use skep_api::link::ApiLink;
use skep_proto::model::rights::PEER_HEADER;
use skep_proto::pb;
use skep_proto::pb::control_client::ControlClient;
use skep_proto::pb::rights_client::RightsClient;
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::{Code, Request, Status};

/// Time limit of a read. It is longer than a manager waits for a leader, so that the manager can
/// say why there is none.
pub const READ_TIME_MAX: Duration = Duration::from_secs(5);

/// A WebSocket sends a ping at this interval, so that proxies keep it open.
pub const PING_INTERVAL: Duration = Duration::from_secs(20);

/// A connection whose calls carry the metadata of a user.
pub type UserChannel = InterceptedService<ApiLink, UserClient>;

/// The connection to the daemon, with the metadata of one user.
#[derive(Clone)]
pub struct UserClient {
    /// The way to the public API.
    pub daemon: ApiLink,
    /// The user's token. On the local socket, a call without one has all rights.
    pub authorization: Option<AsciiMetadataValue>,
    /// The address of the browser, for the audit log.
    pub peer: Option<AsciiMetadataValue>,
}

/// Omits the token.
impl std::fmt::Debug for UserClient {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("UserClient").finish_non_exhaustive()
    }
}

impl Interceptor for UserClient {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        for (name, value) in [("authorization", &self.authorization), (PEER_HEADER, &self.peer)] {
            if let Some(value) = value {
                request.metadata_mut().insert(name, value.clone());
            }
        }
        Ok(request)
    }
}

impl UserClient {
    /// Returns a connection for a client of any gRPC service.
    pub fn channel(&self) -> UserChannel {
        InterceptedService::new(self.daemon.clone(), self.clone())
    }

    /// Returns a client of the service Control.
    pub fn control(&self) -> ControlClient<UserChannel> {
        ControlClient::new(self.channel())
    }

    pub(crate) async fn caller(&self) -> Result<pb::CallerReply, Status> {
        let mut rights = RightsClient::new(self.channel());
        Ok(within(READ_TIME_MAX, rights.get_caller(pb::GetCallerRequest {})).await?.into_inner())
    }
}

/// Returns a request for the object with this name or id.
pub fn reference(word: &str) -> pb::RefRequest {
    pb::RefRequest { r#ref: word.to_owned() }
}

/// Waits for a call, at most for this time.
///
/// # Errors
/// If the call fails or is late.
pub async fn within<T>(limit: Duration, call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let late = |_| Status::deadline_exceeded(format!("the managers did not answer within {limit:?}"));
    tokio::time::timeout(limit, call).await.map_err(late)?
}

/// Returns the HTTP status that stands for the failure of a call.
pub fn http_status(status: &Status) -> StatusCode {
    match status.code() {
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::InvalidArgument | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::FailedPrecondition | Code::Aborted | Code::AlreadyExists => StatusCode::CONFLICT,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    }
}

/// Returns whether the call failed because the managers could not answer it.
pub fn is_outage(status: &Status) -> bool {
    http_status(status) == StatusCode::SERVICE_UNAVAILABLE
}

/// Returns the failure of a call as a sentence.
pub fn explain(status: &Status) -> String {
    match status.code() {
        Code::Unimplemented => "The managers have an older version of Skep; upgrade them.".to_owned(),
        // Only an error of the connection has a source.
        _ if std::error::Error::source(status).is_some() => {
            "The connection to the daemon is lost; check that it runs.".to_owned()
        }
        _ => crate::words::sentence(status.message()),
    }
}
