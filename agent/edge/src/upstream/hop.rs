//! The protocol between two edges: ordinary requests and responses with one more header.
//!
//! The header contains JSON. Edges of two versions work together, so the messages keep their form.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use http::header::CONTENT_LENGTH;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response};
use hyper::body::{Body, Incoming};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::deliver::Delivery;
use super::directory::UpstreamDirectory;
use super::group::{Affinity, GroupTarget, TargetPlace};
use super::link::{AttemptFailure, CONNECT_TIME_MAX, LinkSender, UpstreamLink};
use super::message::{HOP, HOP_RETIRED, ReplyBody, RequestHead, TaskReply, pass_on};
use super::task::TaskLease;
use super::upload::{Upload, UploadReader};
use crate::clock::uptime;

/// An unused reservation ends after this time.
const RESERVATION_TIME: Duration = Duration::from_secs(5);

/// A node that has answered within this time is assumed to be alive.
const ALIVE_TIME: Duration = Duration::from_millis(250);

/// Names the task that has broken its response.
const HOP_TASK: HeaderName = HeaderName::from_static("skep-hop-task");

#[derive(Serialize, Deserialize)]
struct HopRequest {
    upstream: String,
    /// The tag of the task of a sticky session.
    task: Option<u64>,
    step: HopStep,
}

#[derive(Serialize, Deserialize)]
enum HopStep {
    /// Delivers this request to any task.
    Deliver,
    /// Only keeps a task for a request that could not be sent a second time.
    Reserve,
    /// Delivers this request to the reserved task.
    Redeem(u64),
}

#[derive(Serialize, Deserialize)]
enum HopReply {
    /// The response is from the task with this id.
    Task(Arc<str>),
    Reserved(u64),
    Failed(AttemptFailure),
}

fn encode(message: &impl Serialize) -> Option<HeaderValue> {
    HeaderValue::try_from(serde_json::to_vec(message).ok()?).ok()
}

fn decode<T: DeserializeOwned>(headers: &HeaderMap) -> Option<T> {
    serde_json::from_slice(headers.get(HOP)?.as_bytes()).ok()
}

fn read_reply(response: &Response<Incoming>, link: &UpstreamLink) -> Option<HopReply> {
    link.last_reply.touch();
    if response.headers().contains_key(HOP_RETIRED) {
        link.close_all();
    }
    decode(response.headers())
}

impl Delivery<'_> {
    /// Sends the request to the edge of another node.
    pub(super) async fn hop(&self, node: &GroupTarget, body: UploadReader) -> Result<TaskReply, AttemptFailure> {
        let link = node.link();
        let mut sender = link.sender(self.head.upgrade.is_some()).await?;
        let needs_live_node = !self.head.method.is_idempotent() && link.last_reply.elapsed() > ALIVE_TIME;
        let mut step = HopStep::Deliver;
        if self.head.upgrade.is_none() && (needs_live_node || !self.upload.is_small()) {
            step = HopStep::Redeem(Box::pin(self.reserve(&mut sender, link)).await?);
        }
        let length = self.head.headers.get(CONTENT_LENGTH).and_then(|it| it.to_str().ok()?.parse().ok());
        let _upload = length.and_then(|length| sender.transfer(length));
        let response = sender.send(self.head, body, self.hop_header(step)).await?;
        match read_reply(&response, link) {
            Some(HopReply::Task(task)) => {
                let transfer = sender.transfer(response.body().size_hint().lower());
                Ok(TaskReply { response: pass_on(response, None, transfer), task, node: Some(node.tag) })
            }
            Some(HopReply::Failed(failure)) => {
                if let Some(task) = response.headers().get(HOP_TASK).and_then(|id| id.to_str().ok()) {
                    self.trace.lock().task = Some(task.into());
                }
                Err(failure)
            }
            Some(HopReply::Reserved(_)) | None => Err(AttemptFailure::Broken),
        }
    }

    async fn reserve(&self, sender: &mut LinkSender, link: &UpstreamLink) -> Result<u64, AttemptFailure> {
        let head = RequestHead { method: Method::GET, headers: HeaderMap::new(), ..self.head.clone() };
        let response = sender.send(&head, UploadReader::default(), self.hop_header(HopStep::Reserve));
        let response = timeout(2 * CONNECT_TIME_MAX, response).await.map_err(|_| AttemptFailure::Unreachable)?;
        match response.ok().and_then(|response| read_reply(&response, link)) {
            Some(HopReply::Reserved(ticket)) => Ok(ticket),
            Some(HopReply::Failed(failure)) => Err(failure),
            Some(HopReply::Task(_)) | None => Err(AttemptFailure::Closed),
        }
    }

    fn hop_header(&self, step: HopStep) -> Option<HeaderValue> {
        encode(&HopRequest { upstream: self.group.key.clone(), task: self.affinity.map(|it| it.task), step })
    }
}

type LeasedTarget = (Arc<GroupTarget>, TaskLease);

/// The tasks that are kept for other edges, each with the time of its reservation.
#[derive(Default)]
pub(super) struct TaskReservations {
    last_ticket: u64,
    open: HashMap<u64, (LeasedTarget, Duration)>,
}

impl TaskReservations {
    fn add(&mut self, leased: LeasedTarget) -> u64 {
        self.last_ticket += 1;
        self.open.insert(self.last_ticket, (leased, uptime()));
        self.last_ticket
    }

    pub(super) fn expire(&mut self, now: Duration) {
        self.open.retain(|_, (_, made)| now < *made + RESERVATION_TIME);
    }
}

impl UpstreamDirectory {
    /// Answers the request of another edge. That edge applies all rules, time limits and retries.
    pub(crate) async fn serve_hop(&self, request: Request<Incoming>) -> Response<ReplyBody> {
        let result = self.try_hop(request).await;
        let (reply, mut response) = result.unwrap_or_else(|failure| (HopReply::Failed(failure), Response::default()));
        if let Some(reply) = encode(&reply) {
            response.headers_mut().insert(HOP, reply);
        }
        response
    }

    async fn try_hop(&self, request: Request<Incoming>) -> Result<(HopReply, Response<ReplyBody>), AttemptFailure> {
        let (parts, body) = request.into_parts();
        let hop: HopRequest = decode(&parts.headers).ok_or(AttemptFailure::Unreachable)?;
        let head = RequestHead::new(parts).map_err(|_| AttemptFailure::Unreachable)?;
        let (target, lease) = match hop.step {
            HopStep::Redeem(ticket) => self.reservations.lock().open.remove(&ticket).ok_or(AttemptFailure::Closed)?.0,
            HopStep::Deliver | HopStep::Reserve => self.lease_any(&hop, head.upgrade.is_some()).await?,
        };
        if matches!(hop.step, HopStep::Reserve) {
            return Ok((HopReply::Reserved(self.reservations.lock().add((target, lease))), Response::default()));
        }
        let upload = Upload::new(body, None);
        let result = lease.send(&head, upload.rewind().ok_or(AttemptFailure::Closed)?).await;
        target.record(result.as_ref().err().filter(|_| upload.failure().is_none()));
        match (result, &target.place) {
            (Err(AttemptFailure::Broken), TargetPlace::Task(task)) => {
                let response = Response::builder().header(HOP_TASK, &*task.id).body(ReplyBody::default());
                Ok((HopReply::Failed(AttemptFailure::Broken), response.unwrap_or_default()))
            }
            (result, _) => result.map(|reply| (HopReply::Task(reply.task), reply.response)),
        }
    }

    async fn lease_any(&self, hop: &HopRequest, is_upgrade: bool) -> Result<LeasedTarget, AttemptFailure> {
        let group = self.group(&hop.upstream);
        // This also wakes a stack for an edge whose daemon is away or old.
        let _visit = group.visits.begin();
        let affinity = hop.task.map(|task| Affinity { task, node: 0 });
        let mut tried = Vec::new();
        loop {
            let chosen = group.choose(affinity, &|target| target.is_local() && !tried.contains(&target.tag));
            let Some(target) = chosen else { break };
            let TargetPlace::Task(task) = &target.place else { break };
            target.health.lock().attempted(uptime());
            match task.lease(is_upgrade).await {
                Ok(lease) => return Ok((target, lease)),
                Err(failure) => target.record(Some(&failure)),
            }
            tried.push(target.tag);
        }
        let nodes = group.nodes();
        Err(if nodes.is_empty() && !tried.is_empty() {
            AttemptFailure::Unreachable
        } else {
            AttemptFailure::NoTask(nodes)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_keep_their_form() {
        let request = HopRequest { upstream: "web".to_owned(), task: Some(1), step: HopStep::Redeem(2) };
        assert_eq!(encode(&request).unwrap(), r#"{"upstream":"web","task":1,"step":{"Redeem":2}}"#);
        let failure = AttemptFailure::NoTask(vec!["10.0.0.1:2".parse().unwrap()]);
        let replies = [HopReply::Task("a".into()), HopReply::Reserved(2), HopReply::Failed(failure)];
        assert_eq!(encode(&replies).unwrap(), r#"[{"Task":"a"},{"Reserved":2},{"Failed":{"NoTask":["10.0.0.1:2"]}}]"#);
    }
}
