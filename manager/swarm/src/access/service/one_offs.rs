//! The RPC that creates a one-off container, and keeps it while the user's call is open.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use skep_proto::model::network::overlays;
use skep_proto::model::one_off::of_attachment;
use skep_proto::model::{AttachedContainer, NodeId, TaskId};
use skep_proto::pb;
use tokio::time::timeout;
use tonic::Status;

use super::{AccessService, Replies};
use crate::access::AccessError;
use crate::access::one_off::{OneOffError, order, place};
use crate::access::rules::OwnTask;
use skep_manager_state::net::NodeFailure;
use skep_manager_state::store::OneOff;
use skep_manager_state::sys;

/// How often the leader checks that the service of a one-off container still exists.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

impl AccessService {
    /// Waits until a node has created the container. The stream names it, and then ends only with
    /// an error. Dropping the stream makes the node remove the container.
    pub(super) async fn open_one_off(
        &self,
        request: pb::OneOffRequest,
        user: String,
    ) -> Result<Replies<pb::TunnelTarget>, Status> {
        let permit = self.take_permit()?;
        let service = self.store.read().service_by_name(&request.service).map(|service| service.id);
        let awake = self.waker.wake(service).await;
        let one_off = self.plan_one_off(&request, user)?;
        let entry = self.store.add_one_off(one_off.clone());
        let (node, order) = (one_off.node, order(&one_off, request));
        // The node may have to pull the image.
        let asking = self.links.ask(node, Duration::MAX, |mut it| async move { it.hold_one_off(order).await });
        let mut from_node = asking.await.map_err(|failure| match failure {
            NodeFailure::Refused(reason) => Status::from(OneOffError::Node { node: self.hostname(node), reason }),
            failure => self.unreached(node, failure).into(),
        })?;
        let target = pb::TunnelTarget { task: one_off.id.to_bytes() };
        let store = self.store.clone();
        let holding = async move {
            let _held = (permit, entry, awake);
            while timeout(CHECK_INTERVAL, from_node.next()).await.is_err() {
                if store.read().service(one_off.service.id).is_none_or(|service| service.removing) {
                    return Err(OneOffError::Removed(one_off.service.spec.name.to_string()).into());
                }
            }
            Err(AccessError::Broken.into())
        };
        Ok(stream::once(ready(Ok(target))).chain(stream::once(holding)).boxed())
    }

    fn plan_one_off(&self, request: &pb::OneOffRequest, user: String) -> Result<OneOff, OneOffError> {
        let state = self.store.read();
        let service = state.service_by_name(&request.service);
        let service = Arc::clone(service.ok_or_else(|| OneOffError::NoService(request.service.clone()))?);
        let (slot, node) = place(&state, &service, request, sys::now())?;
        Ok(OneOff { id: TaskId::new(sys::random_id()), service, slot, node, user: Some(user) })
    }

    /// Finds a task or a one-off container of a node.
    pub(super) fn own_task(&self, node: NodeId, id: TaskId) -> Result<OwnTask, AccessError> {
        match self.store.one_off_on(node, id) {
            Some(one_off) => OwnTask::of_one_off(&self.store.read(), one_off),
            None => OwnTask::find(&self.store.read(), node, id),
        }
    }

    /// Checks that a node connects only its own one-off containers, to the networks of their services.
    pub(super) fn admit_attachment(&self, node: NodeId, wanted: &AttachedContainer) -> Result<(), AccessError> {
        let Some(task) = of_attachment(&wanted.id).filter(|_| !wanted.names.is_empty()) else { return Ok(()) };
        let uses = |one_off: &OneOff| {
            one_off.user.is_some() && overlays(&one_off.service.spec.task.networks).any(|id| id == wanted.network)
        };
        self.store.one_off_on(node, task).filter(uses).map(drop).ok_or(AccessError::NotOnNode { task })
    }
}
