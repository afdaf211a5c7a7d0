//! The cluster API on the local socket. It is available only while this node is a manager.
//! Otherwise each call fails with an explanation.

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use parking_lot::RwLock;
use skep_image::registry::PooledWebClient;
use skep_manager::client::WebAccess;
use skep_manager::store::Store;
use skep_manager::{ApiTokens, LocalApi, Manager};
use skep_proto::model::{ApiToken, BearerToken, Cluster};
use skep_proto::pb::{
    authority_server, backups_server, certificates_server, cluster_images_server, control_server, followers_server,
    rights_server, routes_server, tunnels_server, volumes_server,
};
use skep_proto::reason::Reason;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service, http};

use crate::leader_contact::{self, LeaderContact};

/// The gRPC services of a manager that are available on the local socket.
const SERVICES: [&str; 11] = [
    skep_proto::pb::history_server::SERVICE_NAME,
    followers_server::SERVICE_NAME,
    rights_server::SERVICE_NAME,
    routes_server::SERVICE_NAME,
    control_server::SERVICE_NAME,
    certificates_server::SERVICE_NAME,
    backups_server::SERVICE_NAME,
    cluster_images_server::SERVICE_NAME,
    authority_server::SERVICE_NAME,
    tunnels_server::SERVICE_NAME,
    volumes_server::SERVICE_NAME,
];

/// The future that returns the response of a call.
pub(crate) type ResponseFuture = Pin<Box<dyn Future<Output = Result<http::Response<Body>, Infallible>> + Send>>;

/// Forwards calls to the manager of this node. The manager may start and stop while the socket
/// stays open. If only the leader can answer a call, the manager forwards the call to the leader.
#[derive(Clone, Debug)]
pub(crate) struct Gate {
    state: Arc<RwLock<GateState>>,
    is_open: watch::Sender<bool>,
    contact: watch::Sender<LeaderContact>,
}

#[derive(Debug)]
enum GateState {
    Open { api: LocalApi, store: Store, _tracker: AbortOnDropHandle<()> },
    Closed(Status),
}

impl Gate {
    /// Returns a gate that refuses all calls with `reason`.
    #[must_use]
    pub(crate) fn closed(reason: &str) -> Self {
        Self {
            state: Arc::new(RwLock::new(GateState::Closed(Status::failed_precondition(reason)))),
            is_open: watch::Sender::default(),
            contact: watch::Sender::default(),
        }
    }

    /// Forwards all further calls to the manager.
    pub(crate) fn open(&self, manager: &Manager) {
        manager.store().set_web(Arc::new(PooledWebClient::default()));
        let api = manager.control();
        let tracker = tokio::spawn(leader_contact::track(api.leader(), self.contact.clone()));
        self.set(GateState::Open { api, store: manager.store().clone(), _tracker: AbortOnDropHandle::new(tracker) });
    }

    /// Refuses all further calls. Calls in progress continue.
    pub(crate) fn close(&self, reason: &str) {
        self.set(GateState::Closed(Status::failed_precondition(reason)));
    }

    /// Refuses all further calls, because this node is not a manager. Calls in progress continue.
    pub(crate) fn close_without_manager(&self, reason: &str) {
        self.set(GateState::Closed(Reason::NotAManager.add_to(Status::failed_precondition(reason))));
    }

    /// Returns a receiver that says whether the gate is open.
    pub(crate) fn watch(&self) -> watch::Receiver<bool> {
        self.is_open.subscribe()
    }

    /// Returns a receiver that says whether this node is a manager in contact with a leader.
    pub(crate) fn contact(&self) -> watch::Receiver<LeaderContact> {
        self.contact.subscribe()
    }

    fn set(&self, state: GateState) {
        let is_open = matches!(state, GateState::Open { .. });
        self.is_open.send_replace(is_open);
        *self.state.write() = state;
        if !is_open {
            self.contact.send_replace(LeaderContact::Lost);
        }
    }

    fn manager(&self) -> Result<LocalApi, Status> {
        match &*self.state.read() {
            GateState::Open { api, .. } => Ok(api.clone()),
            GateState::Closed(refusal) => Err(refusal.clone()),
        }
    }

    /// Returns the cluster object, while this node is a manager.
    pub(crate) fn cluster(&self) -> Option<Arc<Cluster>> {
        let store = match &*self.state.read() {
            GateState::Open { store, .. } => store.clone(),
            GateState::Closed(_) => return None,
        };
        store.read().cluster().cloned()
    }

    pub(crate) fn tokens(&self) -> Result<ApiTokens, Status> {
        Ok(ApiTokens::new(self.manager()?.store().view()))
    }

    /// Checks a token with the state of this manager, unless that state may be out of date.
    pub(crate) fn authenticate(&self, token: &BearerToken) -> Result<Arc<ApiToken>, Status> {
        let found = self.tokens()?.authenticate(token);
        match *self.contact.borrow() {
            LeaderContact::Present => found,
            LeaderContact::Interrupted if found.is_ok() => found,
            _ => Err(leader_contact::refusal()),
        }
    }

    /// Passes a call to the manager, or refuses it.
    pub(crate) fn call(&self, request: http::Request<Body>) -> ResponseFuture {
        if !is_cluster_call(request.uri().path()) {
            return refuse(Status::unimplemented("the local socket has no such service"));
        }
        match self.manager() {
            Ok(mut manager) => manager.call(request),
            Err(refusal) => refuse(refusal),
        }
    }
}

/// Reads the token of a request.
pub(crate) fn bearer_token(headers: &http::HeaderMap) -> Result<BearerToken, Status> {
    let missing = "failed to authenticate: the call has no token; send the header `authorization: Bearer TOKEN`";
    let value = headers.get(http::header::AUTHORIZATION).ok_or_else(|| Status::unauthenticated(missing))?;
    BearerToken::from_header(value.as_bytes()).map_err(|error| Status::unauthenticated(format!("failed to {error}")))
}

/// Returns whether the manager answers the call with this path.
pub(crate) fn is_cluster_call(path: &str) -> bool {
    SERVICES.iter().any(|service| is_call_of(service, path))
}

/// Returns whether a request path refers to a method of this gRPC service.
pub(crate) fn is_call_of(service: &str, path: &str) -> bool {
    path.strip_prefix('/').and_then(|path| path.strip_prefix(service)).is_some_and(|rest| rest.starts_with('/'))
}

/// Returns a response that contains only this status.
pub(crate) fn refuse(status: Status) -> ResponseFuture {
    Box::pin(std::future::ready(Ok(status.into_http())))
}

/// Returns the response of the call that `start` begins, or the status with which `start` fails.
pub(crate) fn answer(start: impl Future<Output = Result<ResponseFuture, Status>> + Send + 'static) -> ResponseFuture {
    Box::pin(async move { start.await.unwrap_or_else(refuse).await })
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[tokio::test]
    async fn daemon_forwards_only_user_api_calls_to_the_manager() {
        let cases = [
            ("/skep.v1.Control/ListTasks", true),
            ("/skep.v1.Authority/Get", true),
            ("/skep.v1.Tunnels/Open", true),
            ("/skep.v1.Raft/Step", false),
            ("/skep.v1.ControlX/ListTasks", false),
            ("/", false),
        ];
        for (path, is_passed) in cases {
            let request = http::Request::post(path).body(Body::empty()).unwrap();
            let response = Gate::closed("the test has no manager").call(request).await.unwrap();
            let code = Status::from_header_map(response.headers()).unwrap().code();
            assert_eq!(code != Code::Unimplemented, is_passed, "{path}");
        }
    }
}
