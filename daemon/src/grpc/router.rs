//! Passes each gRPC call to its service, on the local socket and on the address of the API.

use std::sync::Arc;

use http::Request;
use http::header::AUTHORIZATION;
use http_body_util::Full;
use prost::Message;
use skep_manager::guard::named_object;
use skep_proto::model::{ApiRole, ApiToken};
use skep_proto::pb::local_server::{self, LocalServer};
use skep_proto::pb::rescue_server::{self, RescueServer};
use skep_proto::pb::secret_import_server::{self, SecretImportServer};
use skep_proto::pb::{AuditKind, AuditRecord, ImageSelector};
use tonic::Status;
use tonic::body::Body;
use tower::Service;

use super::local::LocalService;
use super::public::{PublicApi, StandardServices, empty_reply, first_message, read_request};
use crate::audit;
use crate::deadline::with_deadline;
use crate::gate::{Gate, ResponseFuture, answer, bearer_token, is_call_of, is_cluster_call, refuse};
use crate::registry::ClusterRegistry;

/// Maximum size of a message on the local socket in bytes. A backup sends each object in one
/// message, and an object can be large.
const MESSAGE_LEN_MAX: usize = 72 << 20;

/// Maximum size of a message to the service `Local` with a token. A larger message is refused.
const TOKEN_MESSAGE_LEN_MAX: usize = 64 << 10;

/// The leader believes what these calls say about the blobs of a node. So the daemon makes them for a
/// token, but the client of the token must not.
const DAEMON_CALLS: [&str; 3] =
    ["/skep.v1.ClusterImages/ShareImage", "/skep.v1.ClusterImages/PushImage", "/skep.v1.ClusterImages/GetBlobCopy"];

/// This call also removes builds from the store of this node.
const REMOVE_IMAGE: &str = "/skep.v1.ClusterImages/RemoveClusterImage";

/// The called manager will look at the branch.
const FOLLOW_STACK: &str = "/skep.v1.Followers/FollowStack";
const UPDATE_FOLLOWER: &str = "/skep.v1.Followers/UpdateFollower";

/// All gRPC services of the daemon. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Router {
    pub local: Arc<LocalService>,
    pub gate: Gate,
    standard: StandardServices,
}

/// Returns the role that a token needs for a call that the daemon answers. `None`: no role is enough.
fn token_rule(service: &str, method: &str) -> Option<ApiRole> {
    match (service, method) {
        (local_server::SERVICE_NAME, "Info") => Some(ApiRole::Viewer),
        (local_server::SERVICE_NAME, "ResolveImage" | "ListImageVolumes" | "CheckRegistryLogin") => {
            Some(ApiRole::Deployer)
        }
        ("skep.v1.Automation", "WaitForService" | "WaitForStack" | "ListProblems") => Some(ApiRole::Viewer),
        ("skep.v1.Automation", "DeployCompose") => Some(ApiRole::Deployer),
        ("grpc.health.v1.Health", _) => Some(ApiRole::Viewer),
        ("grpc.reflection.v1.ServerReflection" | "grpc.reflection.v1alpha.ServerReflection", _) => {
            Some(ApiRole::Viewer)
        }
        _ => None,
    }
}

fn check(token: &ApiToken, service: &str, method: &str) -> Result<(), Status> {
    let (name, role) = (&token.name, token.rights.role);
    let why = match token_rule(service, method) {
        Some(needed) if role >= needed => return Ok(()),
        Some(needed) => format!("it needs the role {needed}, but the token {name} has the role {role}"),
        None => "a token has rights only in the swarm; use the node's own socket or ssh://, without a token".to_owned(),
    };
    Err(Status::permission_denied(format!("failed to call {method:.64}: {why}")))
}

impl Router {
    pub(crate) fn new(local: LocalService, gate: Gate) -> Self {
        Self { local: Arc::new(local), standard: StandardServices::new(gate.watch()).with_quorum(gate.contact()), gate }
    }

    /// Answers a call that has the label of its origin. A call without a token has all rights.
    pub(crate) fn call(&self, request: Request<Body>) -> ResponseFuture {
        with_deadline(request, |request| self.admit(request, |request| self.public().call(request)))
    }

    /// Returns the outer layer. Its own calls in the name of a client are checked like the client's.
    fn public(&self) -> PublicApi {
        let router = self.clone();
        let inner = move |request| router.admit(request, |request| router.route(request));
        PublicApi { inner: Arc::new(inner), standard: self.standard.clone() }
    }

    fn route(&self, request: Request<Body>) -> ResponseFuture {
        if is_call_of(local_server::SERVICE_NAME, request.uri().path()) {
            let has_token = request.headers().contains_key(AUTHORIZATION);
            let limit = if has_token { TOKEN_MESSAGE_LEN_MAX } else { MESSAGE_LEN_MAX };
            LocalServer::from_arc(Arc::clone(&self.local)).max_decoding_message_size(limit).call(request)
        } else if is_call_of(secret_import_server::SERVICE_NAME, request.uri().path()) {
            SecretImportServer::from_arc(Arc::clone(&self.local)).call(request)
        } else if is_call_of(rescue_server::SERVICE_NAME, request.uri().path()) {
            RescueServer::from_arc(Arc::clone(&self.local)).call(request)
        } else if request.uri().path() == REMOVE_IMAGE {
            let router = self.clone();
            Box::pin(async move { Ok(router.remove_image(request).await.unwrap_or_else(Status::into_http)) })
        } else if [FOLLOW_STACK, UPDATE_FOLLOWER].contains(&request.uri().path())
            && self.gate.cluster().is_some()
            && crate::follow::lacks_git()
        {
            let name = &self.local.membership.config().hostname;
            refuse(Status::failed_precondition(format!(
                "failed to follow a branch: the manager {name} lacks the program git; install it on each manager"
            )))
        } else if request.uri().path() == UPDATE_FOLLOWER {
            answer(crate::follow::update_follower(self.clone(), request))
        } else {
            self.gate.call(request)
        }
    }

    async fn remove_image(&self, request: Request<Body>) -> Result<http::Response<Body>, Status> {
        let (head, body) = request.into_parts();
        let body = read_request(body).await?;
        let wanted = first_message(&body).and_then(|message| ImageSelector::decode(message).ok());
        let Some((registry, wanted)) = ClusterRegistry::open(&self.local, &head.headers).await.zip(wanted) else {
            let Ok(response) = self.gate.call(Request::from_parts(head, Body::new(Full::new(body)))).await;
            return Ok(response);
        };
        registry.remove_with_builds(self.local.runtime.images(), wanted).await.map(|()| empty_reply())
    }

    /// Checks the token of a call, unless the leader does so, and passes the call to `serve`.
    fn admit(&self, request: Request<Body>, serve: impl FnOnce(Request<Body>) -> ResponseFuture) -> ResponseFuture {
        let (headers, path) = (request.headers(), request.uri().path());
        if !headers.contains_key(AUTHORIZATION) || (is_cluster_call(path) && !DAEMON_CALLS.contains(&path)) {
            return serve(request);
        }
        let (service, method) = path.strip_prefix('/').and_then(|rest| rest.split_once('/')).unwrap_or_default();
        let mut record = audit::record(AuditKind::Refusal, &format!("{method:.40}"), headers);
        let checked = bearer_token(headers).and_then(|token| self.gate.authenticate(&token)).and_then(|token| {
            record.actor = token.actor();
            check(&token, service, method)
        });
        let Err(refusal) = checked else { return serve(request) };
        let audit = self.local.audit.clone();
        Box::pin(async move {
            let object = named_object(request).await.unwrap_or_default();
            audit.add(AuditRecord { object, detail: refusal.message().into(), ..record });
            Ok(refusal.into_http())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_reaches_no_call_that_controls_the_machine() {
        let lines = include_str!("../../../proto/skep/v1/local.proto").lines();
        let calls = lines.filter_map(|line| line.trim().strip_prefix("rpc ")?.split('(').next());
        let open: Vec<_> = calls.filter_map(|it| Some((it, token_rule(local_server::SERVICE_NAME, it)?))).collect();
        assert_eq!(
            open,
            [
                ("Info", ApiRole::Viewer),
                ("ResolveImage", ApiRole::Deployer),
                ("ListImageVolumes", ApiRole::Deployer),
                ("CheckRegistryLogin", ApiRole::Deployer)
            ]
        );
        assert_eq!(token_rule(secret_import_server::SERVICE_NAME, "ImportSecret"), None);
    }
}
