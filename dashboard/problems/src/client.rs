//! Calls the gRPC API in the name of one user.

use std::time::Duration;

use axum::http::StatusCode;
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
pub(crate) const READ_TIME_MAX: Duration = Duration::from_secs(5);

/// A WebSocket sends a ping at this interval, so that proxies keep it open.
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(20);

pub(crate) type UserChannel = InterceptedService<ApiLink, UserClient>;

/// The connection to the daemon, with the metadata of one user.
#[derive(Clone)]
pub(crate) struct UserClient {
    pub daemon: ApiLink,
    pub authorization: Option<AsciiMetadataValue>,
    /// The address of the browser, for the audit log.
    pub peer: Option<AsciiMetadataValue>,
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
    pub(crate) fn channel(&self) -> UserChannel {
        InterceptedService::new(self.daemon.clone(), self.clone())
    }

    pub(crate) fn control(&self) -> ControlClient<UserChannel> {
        ControlClient::new(self.channel())
    }

    pub(crate) async fn caller(&self) -> Result<pb::CallerReply, Status> {
        let mut rights = RightsClient::new(self.channel());
        Ok(within(READ_TIME_MAX, rights.get_caller(pb::GetCallerRequest {})).await?.into_inner())
    }
}

pub(crate) fn reference(word: &str) -> pb::RefRequest {
    pb::RefRequest { r#ref: word.to_owned() }
}

pub(crate) async fn within<T>(limit: Duration, call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let late = |_| Status::deadline_exceeded(format!("the managers did not answer within {limit:?}"));
    tokio::time::timeout(limit, call).await.map_err(late)?
}

pub(crate) fn http_status(status: &Status) -> StatusCode {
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
pub(crate) fn is_outage(status: &Status) -> bool {
    http_status(status) == StatusCode::SERVICE_UNAVAILABLE
}

/// Returns the failure of a call as a sentence.
pub(crate) fn explain(status: &Status) -> String {
    match status.code() {
        Code::Unimplemented => "The managers have an older version of Skep; upgrade them.".to_owned(),
        // Only an error of the connection has a source.
        _ if std::error::Error::source(status).is_some() => {
            "The connection to the daemon is lost; check that it runs.".to_owned()
        }
        _ => crate::html::sentence(status.message()),
    }
}
