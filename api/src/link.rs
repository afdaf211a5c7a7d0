//! Lets the same gRPC client call a daemon through a connection, or from inside the daemon.

use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::TryFutureExt;
use futures_util::future::BoxFuture;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::{Service, ServiceExt};

type PendingReply<E> = BoxFuture<'static, Result<http::Response<Body>, E>>;

/// The way to the gRPC API of a daemon.
#[derive(Clone)]
pub enum ApiLink {
    /// A connection.
    Remote(Channel),
    /// A function within the daemon.
    Inside(Arc<dyn Fn(http::Request<Body>) -> PendingReply<Infallible> + Send + Sync>),
}

impl fmt::Debug for ApiLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ApiLink")
    }
}

impl Service<http::Request<Body>> for ApiLink {
    type Response = http::Response<Body>;
    type Error = tonic::transport::Error;
    type Future = PendingReply<Self::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        match self {
            Self::Remote(channel) => Box::pin(channel.clone().oneshot(request)),
            Self::Inside(answer) => Box::pin(TryFutureExt::map_err(answer(request), |never| match never {})),
        }
    }
}
