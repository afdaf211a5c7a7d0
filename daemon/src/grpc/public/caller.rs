//! Calls the other services in the name of a client.

use std::sync::Arc;

use http::{HeaderMap, Request};
use skep_api::link::ApiLink;
use skep_proto::pb::control_client::ControlClient;
use tonic::body::Body;

use crate::gate::ResponseFuture;

/// The services of this machine and of the cluster. They check the rights of each call.
pub(crate) type InnerServices = Arc<dyn Fn(Request<Body>) -> ResponseFuture + Send + Sync>;

/// A way to the other services. Each call gets the metadata of the client, and so has only its rights.
#[derive(Clone)]
pub(super) struct CallerChannel {
    inner: InnerServices,
    metadata: HeaderMap,
}

impl CallerChannel {
    pub(super) fn new(inner: InnerServices, mut metadata: HeaderMap) -> Self {
        // These headers describe only the client's own request.
        for name in ["content-length", "grpc-encoding", "grpc-timeout"] {
            metadata.remove(name);
        }
        Self { inner, metadata }
    }

    /// Returns whether the client has sent a token.
    pub(super) fn has_token(&self) -> bool {
        self.metadata.contains_key(http::header::AUTHORIZATION)
    }

    /// Returns a client that accepts large replies. A plan has two specs of each service.
    pub(super) fn control(&self) -> ControlClient<ApiLink> {
        ControlClient::new(self.link()).max_decoding_message_size(usize::MAX)
    }

    pub(super) fn link(&self) -> ApiLink {
        let Self { inner, metadata } = self.clone();
        ApiLink::Inside(Arc::new(move |mut request: Request<Body>| {
            request.headers_mut().extend(metadata.clone());
            inner(request)
        }))
    }
}
