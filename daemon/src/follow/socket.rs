//! Serves gRPC and Docker's API to the command of a follower, with the rights of its token.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use http::header::AUTHORIZATION;
use http::{HeaderValue, Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use skep_docker::{DockerApi, LimitedClient};
use skep_image::parse_reference;
use skep_manager::follow::wait_of;
use skep_manager::forward::policy::is_read_only;
use skep_manager::{Manager, sys};
use skep_proto::model::rights::USER_HEADER;
use skep_proto::model::{ApiToken, BearerToken};
use skep_proto::pb;
use tokio::net::{UnixListener, UnixStream};
use tonic::Status;
use tonic::body::Body;

use super::log::StepLog;
use crate::grpc::public::{credentials, encoded, first_message, read_request};
use crate::grpc::router::Router;
use crate::origin::Origin;
use crate::socket::{serve_clients, speaks_http2};

/// Maximum number of connections. Further ones wait in the kernel's queue.
const CONNECTIONS_MAX: usize = 64;

/// The pause between two checks of the running release.
const TURN_PERIOD: Duration = Duration::from_millis(250);

const DEPLOY_STACK: &str = "/skep.v1.Control/DeployStack";
const RESOLVE_IMAGE: &str = "/skep.v1.Local/ResolveImage";
const LIST_IMAGE_VOLUMES: &str = "/skep.v1.Local/ListImageVolumes";

/// Besides reads and lookups of images, a deploy may make only these calls. A Compose file can hand the socket to a build, as its
/// SSH agent.
const DEPLOY_CALLS: [&str; 2] = ["/skep.v1.Local/Info", DEPLOY_STACK];

/// The socket of one command.
pub(super) struct StepSocket {
    pub router: Router,
    pub api: DockerApi,
    pub follower: Arc<pb::Follower>,
    pub token: BearerToken,
    pub stored: Arc<ApiToken>,
    pub log: Arc<StepLog>,
    /// The command removes a preview, and reads nothing of the repository.
    pub is_removal: bool,
}

fn origin() -> Origin {
    Origin::Client(USER_HEADER, HeaderValue::from_static("follower"))
}

impl StepSocket {
    /// Serves clients. Dropping the future ends their connections.
    pub(super) async fn accept(self, listener: UnixListener) -> Infallible {
        let socket = Arc::new(self);
        serve_clients(listener, CONNECTIONS_MAX, move |stream| Arc::clone(&socket).serve(stream)).await
    }

    async fn serve(self: Arc<Self>, stream: UnixStream) {
        if !speaks_http2(&stream).await {
            let client = LimitedClient::with_token(self.token, &self.stored, origin().metadata());
            let logins = self.follower.secrets.as_ref().map(|it| it.registry_logins.clone()).unwrap_or_default();
            let client = client.for_follower(self.follower.makes_previews()).with_logins(logins);
            return self.api.serve_limited(stream, client).await;
        }
        let answer = move |request: Request<Incoming>| {
            let socket = Arc::clone(&self);
            async move { Ok::<_, Infallible>(socket.call(request.map(Body::new)).await.unwrap_or_else(Status::into_http)) }
        };
        // The command reports a broken connection.
        _ = http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), service_fn(answer)).await;
    }

    async fn call(&self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let (mut head, body) = request.into_parts();
        let body = match head.uri.path() {
            RESOLVE_IMAGE => {
                edited(body, |it: &mut pb::ResolveImageRequest| it.credentials = self.login(&it.reference)).await?
            }
            LIST_IMAGE_VOLUMES => {
                edited(body, |it: &mut pb::ListImageVolumesRequest| it.credentials = self.login(&it.reference)).await?
            }
            path if self.is_removal || is_read_only(path) || DEPLOY_CALLS.contains(&path) => body,
            _ => return Err(Status::permission_denied("failed to accept the call: a follower can only deploy")),
        };
        if head.uri.path() == DEPLOY_STACK {
            self.await_turn().await;
        }
        origin().label(&mut head.headers);
        let bearer =
            HeaderValue::try_from(format!("Bearer {}", self.token)).expect("a token has only visible characters");
        head.headers.insert(AUTHORIZATION, bearer);
        let Ok(response) = self.router.call(Request::from_parts(head, body)).await;
        Ok(response)
    }

    /// Waits while the stack has a release that a commit must not replace.
    async fn await_turn(&self) {
        let stack = self.stored.rights.stacks.concat();
        let check = |manager: &Manager| wait_of(&manager.store().read(), &stack, sys::now());
        let mut told = None;
        while let Some(wait) = self.router.local.membership.read_manager(check).await.flatten() {
            if told.as_ref() != Some(&wait.job) {
                let (what, way_out) = wait.describe(&stack, sys::now());
                self.log.add(&format!("Waiting, because {what}; {way_out}"));
                told = Some(wait.job);
            }
            tokio::time::sleep(TURN_PERIOD).await;
        }
    }

    fn login(&self, image: &str) -> Option<pb::RegistryCredentials> {
        let login = self.follower.secrets.as_ref()?.registry_logins.get(parse_reference(image).ok()?.registry())?;
        Some(credentials(login))
    }
}

/// Changes the message of a request.
async fn edited<M: Message + Default>(body: Body, edit: impl FnOnce(&mut M)) -> Result<Body, Status> {
    let bytes = read_request(body).await?;
    let message = first_message(&bytes).and_then(|message| M::decode(message).ok());
    let mut message = message.ok_or_else(|| Status::invalid_argument("failed to read the request: it is not valid"))?;
    edit(&mut message);
    Ok(encoded(&message))
}
