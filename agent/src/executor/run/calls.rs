//! The calls of the leader that the executor answers. `NodeAgent` in `node.proto` describes them.
#![expect(clippy::missing_errors_doc, reason = "each error is the reply to the leader")]

use skep_api::tunnel::TunnelParts;
use skep_proto::chain::chain;
use skep_proto::model::TaskId;
use skep_proto::pb;
use tonic::{Status, Streaming};

use super::RuntimeExecutor;
use crate::executor::cluster_images::ImageExchange;
use crate::executor::image_copy;

impl RuntimeExecutor {
    /// Answers `NoteFileChanges`.
    pub fn note_file_changes(&self, notice: pb::FileChanges) {
        self.supervisor.manager.note_file_changes(notice);
    }

    /// Answers `ReportData`.
    pub async fn report_data(&self) -> pb::FilledSources {
        self.inventory.until_reported().await;
        pb::FilledSources { sources: self.inventory.filled_sources() }
    }

    /// Answers `FetchImages`.
    pub async fn fetch_images(&self, order: pb::ImageOrder) -> Result<(), Status> {
        let task = TaskId::from_bytes(&order.task).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let fetched = Box::pin(self.fetch_all_images(task, order.images)).await;
        fetched.map_err(|error| Status::failed_precondition(format!("failed to {}", chain(&error))))
    }

    /// Answers `SendImage`.
    pub async fn send_image(&self, inbound: Streaming<pb::TunnelPart>) -> Result<TunnelParts, Status> {
        image_copy::send(self.runtime.images().clone(), inbound).await
    }

    /// Returns the part that answers the calls about the images of the cluster.
    #[must_use]
    pub fn exchange(&self) -> &ImageExchange {
        &self.exchange
    }
}
