//! Routes each call to a gRPC service. The call's path begins with the name of that service.
//!
//! This module does not use a general-purpose HTTP router, because such a router would take longer
//! per call than the service itself. Simple routing is enough, because all paths have the same form
//! and there are only a few services.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use http::{Request, Response};
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tower::Service;
use tower::util::BoxCloneSyncService;

use skep_manager_platform::guard::Guard;
use skep_manager_state::net::RequestHandler;
use skep_manager_swarm::forward::LocalCalls;

/// All gRPC services of a manager. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Services(pub(super) Arc<ServiceSet>);

/// The cluster's API for the daemon's local socket. Calls are forwarded to the leader if necessary.
pub type LocalApi = LocalCalls<Services>;

/// The server of each gRPC service, by its name.
#[derive(Debug)]
pub(super) struct ServiceSet {
    guard: Guard,
    servers: BTreeMap<&'static str, BoxCloneSyncService<Request<Body>, Response<Body>, Infallible>>,
}

impl ServiceSet {
    pub(super) fn new(guard: Guard) -> Self {
        Self { guard, servers: BTreeMap::new() }
    }

    pub(super) fn add<S: RequestHandler + NamedService>(&mut self, server: S) {
        self.servers.insert(S::NAME, BoxCloneSyncService::new(server));
    }
}

type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

impl Service<Request<Body>> for Services {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> ResponseFuture {
        self.0.guard.call(request, |request| self.route(request))
    }
}

impl Services {
    fn route(&self, request: Request<Body>) -> ResponseFuture {
        let name = service_of(request.uri().path());
        match self.0.servers.get(name) {
            Some(server) => server.clone().call(request),
            None => {
                let status = Status::unimplemented(format!("there is no service {name:?} here"));
                Box::pin(std::future::ready(Ok(status.into_http())))
            }
        }
    }
}

fn service_of(path: &str) -> &str {
    path.strip_prefix('/').and_then(|path| path.split_once('/')).map_or(path, |(service, _)| service)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_service_name_is_read_from_the_request_path() {
        assert_eq!(service_of("/skep.v1.Control/ListTasks"), skep_proto::pb::control_server::SERVICE_NAME);
        assert_eq!(["", "/", "/x", "x/y"].map(service_of), ["", "/", "/x", "x/y"], "these paths name no service");
    }
}
