//! Adds the blobs of the cluster's registry to `system df` and `image prune`.

use std::time::{Duration, SystemTime};

use skep_image::blobs::{BlobStore, BlobUsage, KeptBlobs, SweptBlobs};

use super::blocking;
use crate::call::Call;
use crate::error::HttpError;
use crate::node::SwarmState;

fn has_left(call: &Call) -> bool {
    matches!(call.api.config.node.swarm().state, SwarmState::Inactive)
}

async fn kept(call: &Call, blobs: &BlobStore) -> Option<KeptBlobs> {
    if has_left(call) {
        return Some(KeptBlobs { digests: Default::default(), asked_at: SystemTime::now() });
    }
    if blobs.is_empty() { None } else { blobs.kept().await }
}

/// Returns the space of the blobs, or `None` if this node has none.
pub(super) async fn disk_usage(call: &Call) -> Option<BlobUsage> {
    let blobs = call.api.config.images.store().cluster_blobs();
    let kept = kept(call, &blobs).await;
    Some(blocking(move || blobs.usage(kept.as_ref())).await).filter(|usage| usage.total_count > 0)
}

/// Returns the space of the compressed layers of images, or `None` if this node has none.
pub(super) async fn archive_usage(call: &Call) -> Option<BlobUsage> {
    let store = call.api.config.images.store().clone();
    Some(blocking(move || store.archive_usage()).await).filter(|usage| usage.total_count > 0)
}

/// Removes the blobs that the cluster does not need, and returns the freed space in bytes.
pub(super) async fn prune(call: &Call) -> Result<u64, HttpError> {
    let blobs = call.api.config.images.store().cluster_blobs();
    let Some(kept) = kept(call, &blobs).await else { return Ok(0) };
    let swept = if has_left(call) { SweptBlobs::OlderThan(Duration::ZERO) } else { SweptBlobs::Abandoned };
    let freed = blocking(move || blobs.free(&kept, &swept)).await;
    freed.map_err(|error| HttpError::internal(format!("failed to remove the unused blobs of the cluster: {error}")))
}
