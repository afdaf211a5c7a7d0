//! The RPCs with which a node gets an image from another node.

use std::sync::Arc;

use futures_util::StreamExt;
use parking_lot::Mutex;
use skep_proto::model::{NodeId, Task, TaskId};
use skep_proto::pb;
use tokio::time::sleep;
use tonic::{Response, Status};

use super::{AccessService, Parts, Replies, relayed, to_node};
use crate::access::AccessError;
use crate::access::images::{CopyLimits, permit, permit_spare, sources};
use crate::spare_images::SpareImages;
use crate::spare_images::uses_digest;
use crate::successors::places::next_task;
use skep_manager_state::limits::{IMAGE_COPY_TIME_MAX, TUNNEL_ACCEPT_TIME_MAX};
use skep_manager_state::sys;

/// A guard for an image transfer to a node. The transfer counts toward [`CopyLimits`] until the
/// guard is dropped.
struct RunningCopy(Arc<Mutex<CopyLimits>>, NodeId);

impl Drop for RunningCopy {
    fn drop(&mut self) {
        self.0.lock().end(self.1);
    }
}

impl AccessService {
    /// Returns the task or the one-off container for which a node may fetch an image.
    fn task_with_image(&self, node: NodeId, image: &pb::TaskImage) -> Result<Task, AccessError> {
        let id = TaskId::from_bytes(&image.task)?;
        match self.store.one_off_on(node, id).filter(|it| uses_digest(&it.service.spec.task.container, &image.digest)) {
            Some(one_off) => Ok(Task { id, node: Some(node), ..next_task(&one_off.service, one_off.slot, sys::now()) }),
            None => {
                let state = self.store.read();
                permit(&state, node, image).cloned().or_else(|error| permit_spare(&state, node, image).ok_or(error))
            }
        }
    }

    pub(super) fn image_sources(&self, node: NodeId, image: &pb::TaskImage) -> Result<pb::ImageSources, AccessError> {
        self.copies.lock().admit(node, sys::now())?;
        let task = self.task_with_image(node, image)?;
        let found = sources(&self.store.read(), &task, &image.digest);
        let has_run = !self.store.read().tasks_that_ran(task.service, &image.digest).is_empty();
        let source = |id: NodeId| pb::ImageSource { node: id.to_bytes(), hostname: self.hostname(id) };
        Ok(pb::ImageSources { sources: found.into_iter().map(source).collect(), has_run })
    }

    /// Opens a tunnel through which the calling node receives an image from a source node. The
    /// caller's first message names the source node and the image digest. The caller cannot request
    /// any other image through the tunnel, because this manager checks the digest and then passes
    /// it to the source node.
    pub(super) async fn open_copy(
        &self,
        node: NodeId,
        mut from_receiver: Parts,
    ) -> Result<Response<Replies<pb::TunnelPart>>, Status> {
        self.copies.lock().admit(node, sys::now())?;
        let start = from_receiver.message().await?.and_then(|part| part.copy).ok_or(AccessError::NoStart)?;
        let source = NodeId::from_bytes(&start.source).map_err(AccessError::Id)?;
        let image = start.image.clone().ok_or(AccessError::NoStart)?;
        let task = self.task_with_image(node, &image)?.id;
        self.copies.lock().begin(node)?;
        let running = RunningCopy(Arc::clone(&self.copies), node);
        tracing::info!(digest = %image.digest, task.id = %task, node.id = %node, source.id = %source, "a node asks another node for an image");
        let parts = to_node(pb::TunnelPart { copy: Some(start), ..Default::default() }, from_receiver);
        let asking = self.links.ask(source, TUNNEL_ACCEPT_TIME_MAX, |mut it| async move { it.send_image(parts).await });
        // The receiver tries the next node only after this kind of error.
        let from_source =
            asking.await.map_err(|failure| Status::unavailable(self.unreached(source, failure).to_string()))?;
        let parts = relayed(from_source.take_until(sleep(IMAGE_COPY_TIME_MAX)), &self.stop).inspect(move |_| {
            let _held = &running;
        });
        Ok(Response::new(parts.boxed()))
    }
}
