//! Removes the blobs that the cluster does not need on this node.

use std::convert::Infallible;
use std::time::{Duration, SystemTime};

use skep_image::Digest;
use skep_image::blobs::{KeptBlobs, SweptBlobs};
use skep_proto::chain::chain;
use skep_proto::pb;
use skep_proto::pb::image_agent_client::ImageAgentClient;
use tokio::time::{MissedTickBehavior, interval};
use tonic::Status;
use tonic::transport::Channel;

use super::{ExchangeError, ImageExchange};

const SWEEP_PERIOD: Duration = Duration::from_secs(600);
const DISK_CHECK_PERIOD: Duration = Duration::from_secs(60);

/// While the disk has room, a blob stays this long after its last use, so that a push can continue.
const BLOB_GRACE: Duration = Duration::from_secs(3 * 3_600);

impl ImageExchange {
    /// Sweeps from time to time, and tells `system df` and `image prune` which blobs must stay.
    pub(in crate::executor) async fn sweep_regularly(&self, leader: Channel) -> Infallible {
        let client = &ImageAgentClient::new(leader);
        let mut questions = self.images.kept_blobs_questions();
        let [mut sweeps, mut checks] = [SWEEP_PERIOD, DISK_CHECK_PERIOD].map(interval);
        sweeps.set_missed_tick_behavior(MissedTickBehavior::Delay);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let result = tokio::select! {
                _ = sweeps.tick() => self.sweep(client, SweptBlobs::OlderThan(BLOB_GRACE)).await,
                _ = checks.tick() => self.relieve_disk(client).await,
                Some(question) = questions.recv() => kept(client.clone()).await.map(|kept| drop(question.send(kept))),
            };
            if let Err(error) = result {
                tracing::debug!(error = %chain(&error), "unused blobs were not removed");
            }
        }
    }

    async fn relieve_disk(&self, client: &ImageAgentClient<Channel>) -> Result<(), ExchangeError> {
        if self.with_store(|images| Ok(images.cluster_blobs().is_disk_almost_full())).await? {
            self.sweep(client, SweptBlobs::Abandoned).await?;
        }
        Ok(())
    }

    /// Removes the blobs of images that a user has removed.
    ///
    /// # Errors
    /// If the leader does not list the blobs to keep.
    pub async fn sweep_as_ordered(&self, leader: Channel, order: &pb::BlobSweep) -> Result<(), ExchangeError> {
        let swept = match &order.blobs[..] {
            [] => SweptBlobs::OlderThan(Duration::ZERO),
            blobs => SweptBlobs::Listed(blobs.iter().map(|it| Digest::parse(it)).collect::<Result<_, _>>()?),
        };
        self.sweep(&ImageAgentClient::new(leader), swept).await
    }

    async fn sweep(&self, client: &ImageAgentClient<Channel>, swept: SweptBlobs) -> Result<(), ExchangeError> {
        if self.images.cluster_blobs().is_empty() {
            return Ok(());
        }
        let kept = kept(client.clone()).await?;
        let freed_bytes = self.with_store(move |images| Ok(images.cluster_blobs().free(&kept, &swept)?)).await?;
        if freed_bytes > 0 {
            tracing::info!(freed_bytes, "unused blobs of the cluster's registry were removed");
        }
        Ok(())
    }
}

#[expect(clippy::disallowed_methods, reason = "the time is compared with the times of files")]
async fn kept(mut client: ImageAgentClient<Channel>) -> Result<KeptBlobs, ExchangeError> {
    let mut kept = KeptBlobs { digests: Default::default(), asked_at: SystemTime::now() };
    let mut list = client.list_kept_images(pb::ImageAgentRequest {}).await?.into_inner();
    while let Some(parts) = list.message().await? {
        // An empty entry ends the list. A stream that was cut can look like a complete one.
        if parts.blobs.is_empty() {
            return Ok(kept);
        }
        kept.digests.extend(parts.blobs.keys().filter_map(|digest| Digest::parse(digest).ok()));
    }
    Err(Status::unavailable("list the needed blobs: the leader has changed").into())
}
