//! The cluster API on the local socket. It is available only while this node is a manager.
//! Otherwise each call fails with an explanation.

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, PoisonError, RwLock};
use std::task::{Context, Poll};

use skep_manager::LocalApi;
use skep_proto::pb::authority_server;
use skep_proto::pb::control_server::SERVICE_NAME;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;

use super::service::status::{closed, not_a_manager};

/// Forwards calls to the manager of this node. The manager may start and stop while the socket
/// stays open. If only the leader can answer a call, the manager forwards the call to the leader.
#[derive(Clone, Debug)]
pub(crate) struct Gate {
    state: Arc<RwLock<GateState>>,
}

#[derive(Debug)]
enum GateState {
    Open(LocalApi),
    Closed(Status),
}

impl Gate {
    /// Returns a gate that refuses all calls with `reason`.
    #[must_use]
    pub(crate) fn closed(reason: &str) -> Self {
        Self { state: Arc::new(RwLock::new(GateState::Closed(closed(reason)))) }
    }

    /// Forwards all further calls to the manager.
    pub(crate) fn open(&self, manager: LocalApi) {
        self.set(GateState::Open(manager));
    }

    /// Refuses all further calls. Calls in progress continue.
    pub(crate) fn close(&self, reason: &str) {
        self.set(GateState::Closed(closed(reason)));
    }

    /// Refuses all further calls, because this node is not a manager. Calls in progress continue.
    pub(crate) fn close_without_manager(&self, reason: &str) {
        self.set(GateState::Closed(not_a_manager(reason)));
    }

    fn set(&self, state: GateState) {
        *self.state.write().unwrap_or_else(PoisonError::into_inner) = state;
    }

    fn manager(&self) -> Result<LocalApi, Status> {
        match &*self.state.read().unwrap_or_else(PoisonError::into_inner) {
            GateState::Open(manager) => Ok(manager.clone()),
            GateState::Closed(refusal) => Err(refusal.clone()),
        }
    }
}

impl NamedService for Gate {
    const NAME: &'static str = SERVICE_NAME;
}

/// Wraps the [`Gate`] for the gRPC service that manages the root certificate.
#[derive(Clone, Debug)]
pub(crate) struct AuthorityGate(pub Gate);

impl NamedService for AuthorityGate {
    const NAME: &'static str = authority_server::SERVICE_NAME;
}

impl Service<http::Request<Body>> for AuthorityGate {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        self.0.call(request)
    }
}

/// Wraps the [`Gate`] for the gRPC service that opens tunnels to tasks.
#[derive(Clone, Debug)]
pub(crate) struct TunnelGate(pub Gate);

impl NamedService for TunnelGate {
    const NAME: &'static str = skep_proto::pb::tunnels_server::SERVICE_NAME;
}

impl Service<http::Request<Body>> for TunnelGate {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        self.0.call(request)
    }
}

impl Service<http::Request<Body>> for Gate {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        match self.manager() {
            Ok(mut manager) => manager.call(request),
            Err(refusal) => Box::pin(std::future::ready(Ok(refusal.into_http()))),
        }
    }
}
