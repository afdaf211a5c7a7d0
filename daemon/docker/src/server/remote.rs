//! Answers requests from a connection that the daemon serves itself, beside other protocols.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use http::header::{CONNECTION, UPGRADE};
use http::{HeaderValue, Request, Response, StatusCode};
use http_body_util::combinators::BoxBody;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::copy_bidirectional;
use tokio::net::UnixStream;
use tonic::Status;
use tonic::body::Body;

use super::api::DockerApi;
use super::dispatch::{dispatch, with_headers};
use crate::call::{ClientConnection, ClientIdentity, Hijack, LimitedClient, Reply};

impl DockerApi {
    /// Answers one request of a limited client.
    pub async fn answer(
        &self,
        mut request: Request<BoxBody<Bytes, io::Error>>,
        client: LimitedClient,
    ) -> Response<Body> {
        let deploy = request.extensions_mut().remove().unwrap_or_default();
        let client = ClientIdentity { deploy, ..client.into() };
        let upgrade = hyper::upgrade::on(&mut request);
        let revoked = client.revoked(&self.state.config.node);
        let takeover = match dispatch(&self.state, request, None, client).await.into_response() {
            Ok(response) => return response.map(Body::new),
            Err(takeover) => takeover,
        };
        let state = Arc::clone(&self.state);
        self.state.tasks.spawn(async move {
            tokio::select! {
                _ = relay(upgrade, takeover) => {}
                _ = revoked => {}
                () = state.stop.cancelled() => {}
            }
        });
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        response.headers_mut().insert(UPGRADE, HeaderValue::from_static("tcp"));
        response
    }

    /// Returns a refusal in the form that Docker's clients read.
    #[must_use]
    pub fn refusal(status: Status) -> Response<Body> {
        let response = with_headers(Reply::error(&status.into())).into_response();
        response.map(|response| response.map(Body::new)).unwrap_or_default()
    }
}

/// Connects a handler to an upgraded connection. Handlers need a socket of their own.
async fn relay(upgrade: OnUpgrade, takeover: Hijack) -> io::Result<()> {
    let mut client = TokioIo::new(upgrade.await.map_err(io::Error::other)?);
    let (near, mut far) = UnixStream::pair()?;
    tokio::spawn((takeover.run)(ClientConnection::new(near, Bytes::new())));
    copy_bidirectional(&mut client, &mut far).await.map(drop)
}
