//! Routes each request to its handler.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue, Request};
use http_body_util::combinators::BoxBody;
use skep_proto::model::BearerToken;
use skep_proto::pb::{AuditKind, AuditRecord};

use super::audit;
use crate::call::{ApiState, Call, ClientIdentity, LimitedClient, Reply, RequestBody, RestrictedClient};
use crate::endpoint::{self, Answer, Route};
use crate::error::HttpError;
use crate::request::{NEWEST, Query, split_version};

/// The value of the response header `Server`. Docker's clients use it only to detect a daemon on
/// Windows.
const SERVER: &str = concat!("Skep/", env!("CARGO_PKG_VERSION"), " (linux)");

/// Answers a request.
pub(super) async fn dispatch(
    api: &Arc<ApiState>,
    request: Request<BoxBody<Bytes, io::Error>>,
    guest: Option<RestrictedClient>,
    mut client: ClientIdentity,
) -> Reply {
    let (head, body) = request.into_parts();
    let body = RequestBody::new(body, api.tasks.clone());
    let (version, path) = match split_version(head.uri.path()) {
        Ok(found) => found,
        Err(error) => return with_headers(Reply::error(&error)),
    };
    let Some((route, name)) = endpoint::find(&head.method, path) else {
        // Omit the usual API headers. Their absence tells clients that the path itself is unknown.
        return Reply::error(&HttpError::not_found("page not found"));
    };
    if guest.is_none()
        && let Err(error) = admit(api, route, &head.headers, &mut client)
    {
        if !(client.is_limited() && audit::is_probe(route)) {
            let record = client.record(AuditKind::Refusal, &route.title());
            let noun = route.pattern.split('/').nth(1).unwrap_or_default().trim_end_matches('s');
            let object = if name.is_empty() { name } else { format!("{noun} {name}") };
            api.config.node.audit(AuditRecord { object, detail: error.message.clone(), ..record });
        }
        return with_headers(Reply::error(&error));
    }
    let name = match &guest {
        Some(guest) => guest.container_for(&api.config.containers, name),
        None => name,
    };
    let query = Query::parse(head.uri.query().unwrap_or_default());
    let call = Call { api: Arc::clone(api), version, name, query, headers: head.headers, body, guest, client };
    // Run the call in its own tokio task, so that it continues if the client disconnects.
    let result = api.tasks.spawn(run(route, call)).await;
    let result = result.unwrap_or_else(|error| {
        tracing::error!(%error, method = %head.method, path, "a call of a Docker client has crashed");
        Err(HttpError::internal("the daemon has a bug and could not finish the call; its log has the details"))
    });
    with_headers(result.unwrap_or_else(|error| {
        let (status, message) = (error.status.as_u16(), &error.message);
        if error.status.is_server_error() {
            tracing::warn!(method = %head.method, path, status, message, "a call of a Docker client failed");
        } else {
            tracing::debug!(method = %head.method, path, status, message, "a call of a Docker client was refused");
        }
        Reply::error(&error)
    }))
}

/// Limits a client that has sent a token, and checks its role. Other values of the header
/// `Authorization` have no meaning on a local socket: proxies pass on those of their own users.
fn admit(api: &ApiState, route: &Route, headers: &HeaderMap, client: &mut ClientIdentity) -> Result<(), HttpError> {
    let header = headers.get(AUTHORIZATION).filter(|_| !client.is_limited());
    if let Some(token) = header.and_then(|value| BearerToken::from_header(value.as_bytes()).ok()) {
        let stored = api.config.node.authenticate(&token)?;
        *client = LimitedClient::with_token(token, &stored, client.metadata.clone()).into();
    }
    if client.limited.as_ref().is_some_and(LimitedClient::is_follower) && route.changes_swarm() {
        return Err(HttpError::forbidden(format!("failed to call {}: this client can only build", route.title())));
    }
    client.limited.as_ref().map_or(Ok(()), |limited| route.admit(limited.rights.role))
}

async fn run(route: &Route, call: Call) -> Answer {
    let (record, node) = (audit::begin(route, &call), Arc::clone(&call.api.config.node));
    let answer = (route.handler)(call).await;
    if let Some(record) = record.and_then(|record| audit::finish(record, &answer)) {
        node.audit(record);
    }
    answer
}

/// Adds the usual API headers to a response. Clients read the newest supported API version from
/// these headers.
pub(super) fn with_headers(mut reply: Reply) -> Reply {
    let version = HeaderValue::from_str(&NEWEST.to_string()).expect("a version has only digits and a dot");
    reply.headers.insert("api-version", version);
    reply.headers.insert("docker-experimental", HeaderValue::from_static("false"));
    reply.headers.insert("ostype", HeaderValue::from_static("linux"));
    reply.headers.insert("server", HeaderValue::from_static(SERVER));
    reply
}
