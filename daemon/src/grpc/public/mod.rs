//! The parts of the gRPC API that exist for other programs than `skep`.
//!
//! - **No rights of its own.** Each call reaches the leader through the gate, with all metadata of
//!   the caller ([`caller`]). So the leader checks and records it like any other call.
//! - **Why not in the leader?** A wait must outlive a change of leader, image names are resolved on
//!   the caller's node, and parsing a Compose file must not delay the leader.
//!
//! Files: [`compose`] deploys the files that [`project`] reads, [`wait`] waits for convergence, and
//! [`images`] and [`stack_images`] resolve image names, and [`resolved`] reads the names that a client
//! has sent back. [`replies`] adds the ids as text. [`standard`] has reflection and health.

mod caller;
mod compose;
mod images;
mod project;
mod replies;
mod resolved;
mod stack_images;
mod standard;
mod wait;

use std::sync::Arc;

use skep_problems::list_problems;
use skep_proto::model::rights::PLAN_FOR_HEADER;
use skep_proto::pb;
use skep_proto::pb::automation_server::{self, Automation, AutomationServer};
use tonic::body::Body;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response};
use tower::Service;

use super::Reply;
use crate::gate::{ResponseFuture, answer, is_call_of};
use caller::{CallerChannel, InnerServices};
pub(crate) use images::credentials;
use replies::with_derived_fields;
pub(crate) use replies::{empty_reply, encoded, first_message, read_request};
pub(crate) use standard::StandardServices;

/// Answers the calls of this module, and passes all others on.
#[derive(Clone)]
pub(crate) struct PublicApi {
    pub inner: InnerServices,
    pub standard: StandardServices,
}

impl PublicApi {
    pub(crate) fn call(&self, request: http::Request<Body>) -> ResponseFuture {
        with_derived_fields(request, |request| match request.uri().path() {
            images::CREATE_SERVICE | images::UPDATE_SERVICE => {
                answer(images::call_with_digest(Arc::clone(&self.inner), request))
            }
            stack_images::DEPLOY_STACK | stack_images::GET_STACK_PLAN => {
                answer(stack_images::call_with_digests(Arc::clone(&self.inner), request))
            }
            path if path.starts_with("/grpc.") => self.standard.call(request),
            path if is_call_of(automation_server::SERVICE_NAME, path) => {
                AutomationServer::new(self.clone()).call(request)
            }
            _ => (self.inner)(request),
        })
    }

    fn channel<T>(&self, request: &Request<T>) -> CallerChannel {
        CallerChannel::new(Arc::clone(&self.inner), request.metadata().clone().into_headers())
    }
}

#[tonic::async_trait]
impl Automation for PublicApi {
    async fn deploy_compose(&self, mut request: Request<pb::DeployComposeRequest>) -> Reply<pb::DeployComposeReply> {
        if !request.get_ref().dry_run {
            request.metadata_mut().insert(PLAN_FOR_HEADER, MetadataValue::from_static("DeployCompose"));
        }
        compose::deploy(&self.channel(&request), request.into_inner()).await.map(Response::new)
    }

    async fn list_problems(&self, request: Request<pb::ListProblemsRequest>) -> Reply<pb::ProblemList> {
        list_problems(self.channel(&request).link()).await.map(Response::new)
    }

    async fn wait_for_service(&self, request: Request<pb::WaitForServiceRequest>) -> Reply<pb::ServiceProgress> {
        wait::for_service(&self.channel(&request), request.get_ref()).await.map(Response::new)
    }

    async fn wait_for_stack(&self, request: Request<pb::WaitForStackRequest>) -> Reply<pb::StackProgress> {
        wait::for_stack(&self.channel(&request), request.get_ref(), &[]).await.map(Response::new)
    }
}

/// Cuts a text for a status. Clients drop a status of more than 8 KiB, and its encoding can triple
/// the length.
fn short(text: &str) -> &str {
    (0..=text.len().min(2_000)).rev().find_map(|end| text.get(..end)).unwrap_or_default()
}
