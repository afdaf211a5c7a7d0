//! API endpoints for building images.
//!
//! `/session` and `/grpc` are deliberately not routed. This tells `docker buildx` that the daemon
//! has no BuildKit, so `buildx` runs BuildKit in a container.

use super::Answer;
use crate::call::{Call, Reply};
use crate::error::HttpError;
use crate::model::CachesPruned;

routes! {
    POST "/build" => build,
    POST "/build/prune" => prune,
}

async fn build(_: Call) -> Answer {
    Err(HttpError::unsupported(
        "this version of Skep does not build images by itself; use docker buildx, which runs BuildKit in a container",
    ))
}

/// Skep has no build cache, so this call removes nothing.
async fn prune(_: Call) -> Answer {
    Ok(Reply::json(&CachesPruned::default()))
}
