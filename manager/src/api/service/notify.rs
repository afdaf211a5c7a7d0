//! Sets the webhook of the swarm, and posts to it. The daemon decides what to post.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, StatusCode, Uri};
use skep_common::web::WebOptions;
use skep_manager_platform::client::WebAccess;
use skep_proto::pb;
use tonic::Status;

use super::control::propose_newest;
use crate::api::ApiError;
use crate::api::service_progress::to_u32;
use crate::api::webhook::Webhook;
use skep_manager_state::store::{CallStore, Change, State, StoreView};

/// A post fails after this time.
const POST_TIME_MAX: Duration = Duration::from_secs(20);

const GREETING: &str = "Skep will post the problems of a swarm here.";

/// Stores a URL after its receiver has accepted a message.
pub(super) async fn set_url(store: &CallStore, url: &str) -> Result<(), Status> {
    let refusal = |why: &str| format!("failed to set the URL for notifications: {why}");
    let webhook = Webhook::new(url);
    if !url.is_empty() {
        check_url(webhook.url).map_err(|why| Status::invalid_argument(refusal(why)))?;
        let swarm = store.read().cluster().map(|cluster| cluster.id.to_string()).unwrap_or_default();
        let posted = post_message(store, webhook.request(GREETING, &swarm, &[])).await;
        posted.map_err(|error| Status::failed_precondition(refusal(&format!("the test message failed: {error}"))))?;
    }
    let change = |state: &State| Ok::<_, ApiError>(Change::notify(with_url(state.notify(), url)));
    propose_newest(store, change).await?;
    Ok(())
}

fn check_url(url: &str) -> Result<(), &'static str> {
    let url = url.parse::<Uri>().ok().filter(|url| matches!(url.scheme_str(), Some("http" | "https")));
    match url.as_ref().and_then(Uri::authority) {
        None => Err("write it as https://HOST/PATH, without spaces"),
        Some(server) if server.as_str().contains('@') => {
            Err("it has a user name; put the token into its path or query")
        }
        Some(_) => Ok(()),
    }
}

/// A new receiver knows nothing, so it gets all current problems.
fn with_url(old: &pb::NotifyState, url: &str) -> pb::NotifyState {
    if old.url == url {
        return old.clone();
    }
    pb::NotifyState { url: url.to_owned(), version: old.version, last_number: old.last_number, ..Default::default() }
}

pub(super) fn status(state: &State) -> Option<pb::NotifyStatus> {
    let pb::NotifyState { url, error, outbox, .. } = state.notify();
    (!url.is_empty()).then(|| pb::NotifyStatus { error: error.clone(), waiting: to_u32(outbox.len()) })
}

/// Sends the request of a [`Webhook`].
///
/// # Errors
/// If the receiver does not accept it. The error omits the answer's body, which may repeat the URL.
/// The kind `InvalidData` means that the receiver works, and has refused the request.
pub async fn post_message(store: &StoreView, request: Result<Request<Bytes>, http::Error>) -> io::Result<()> {
    let request = request.map_err(io::Error::other)?;
    let posting = async { store.web().await.send(request, &WebOptions::default()).await };
    let late = |_| io::Error::other(format!("the receiver did not answer within {POST_TIME_MAX:?}"));
    let answer = tokio::time::timeout(POST_TIME_MAX, posting).await.map_err(late)?;
    let status = answer.map_err(io::Error::other)?.status();
    let is_busy = [StatusCode::REQUEST_TIMEOUT, StatusCode::TOO_MANY_REQUESTS].contains(&status);
    let kind = if status.is_client_error() && !is_busy { io::ErrorKind::InvalidData } else { io::ErrorKind::Other };
    if status.is_success() { Ok(()) } else { Err(io::Error::new(kind, format!("the receiver answered {status}"))) }
}
