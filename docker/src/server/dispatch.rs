//! Routes each request to its handler.

use std::sync::Arc;

use http::{HeaderValue, Request};
use hyper::body::Incoming;

use crate::call::{ApiState, Call, Reply, RequestBody, RestrictedClient};
use crate::endpoint;
use crate::error::HttpError;
use crate::request::{NEWEST, Query, split_version};

/// The value of the response header `Server`. Docker's clients use it only to detect a daemon on
/// Windows.
const SERVER: &str = concat!("Skep/", env!("CARGO_PKG_VERSION"), " (linux)");

/// Answers a request.
pub(super) async fn dispatch(
    api: &Arc<ApiState>,
    request: Request<Incoming>,
    guest: Option<RestrictedClient>,
) -> Reply {
    let (head, body) = request.into_parts();
    let body = RequestBody::new(body, api.tasks.clone());
    let (version, path) = match split_version(head.uri.path()) {
        Ok(found) => found,
        Err(error) => return with_headers(Reply::error(&error)),
    };
    let Some((handler, name)) = endpoint::find(&head.method, path) else {
        // Omit the usual API headers. Their absence tells clients that the path itself is unknown.
        return Reply::error(&HttpError::not_found("page not found"));
    };
    let name = match &guest {
        Some(guest) => guest.container_for(&api.config.containers, name),
        None => name,
    };
    let query = Query::parse(head.uri.query().unwrap_or_default());
    let call = Call { api: Arc::clone(api), version, name, query, headers: head.headers, body, guest };
    // Run the call in its own tokio task, so that it continues if the client disconnects.
    let result = api.tasks.spawn(handler(call)).await;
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

/// Adds the usual API headers to a response. Clients read the newest supported API version from
/// these headers.
fn with_headers(mut reply: Reply) -> Reply {
    let version = HeaderValue::from_str(&NEWEST.to_string()).expect("a version has only digits and a dot");
    reply.headers.insert("api-version", version);
    reply.headers.insert("docker-experimental", HeaderValue::from_static("false"));
    reply.headers.insert("ostype", HeaderValue::from_static("linux"));
    reply.headers.insert("server", HeaderValue::from_static(SERVER));
    reply
}
