//! Finds the paths that an image declares as volumes, and whether it has a health check, without a pull.

use std::collections::BTreeMap;
use std::time::Duration;

use http::HeaderMap;
use parking_lot::Mutex;
use serde_json::Value;
use skep_image::oci::{Document, OciIndex, OciManifest};
use skep_image::{Digest, parse_reference};
use skep_proto::model::image::digest_in;
use skep_proto::pb;

use super::ClusterRegistry;
use crate::grpc::image::blocking;
use crate::grpc::local::LocalService;
use crate::grpc::registry::credentials;

/// After this time, the search ends without a result, because a deploy waits for it.
const TIME_MAX: Duration = Duration::from_secs(3);

/// Maximum number of documents from an index down to a configuration. A deeper image has no result.
const DEPTH_MAX: usize = 4;

/// The answers of registries by `NAME@DIGEST`, because Docker Hub counts each question as a pull.
static ANSWERS: Mutex<BTreeMap<String, pb::ImageVolumes>> = Mutex::new(BTreeMap::new());

/// [`ANSWERS`] is emptied when it has this many entries.
const ANSWERS_MAX: usize = 512;

/// Maximum number of paths from one configuration, and their maximum length. Others are left out.
const PATHS_MAX: (usize, usize) = (32, 512);

/// Returns the volumes of an image, or an empty list if its configuration is not at hand.
pub(crate) async fn image_volumes(
    local: &LocalService,
    headers: &HeaderMap,
    request: pb::ListImageVolumesRequest,
) -> pb::ImageVolumes {
    let found = tokio::time::timeout(TIME_MAX, Box::pin(find(local, headers, request))).await;
    found.ok().flatten().unwrap_or_default()
}

async fn find(
    local: &LocalService,
    headers: &HeaderMap,
    request: pb::ListImageVolumesRequest,
) -> Option<pb::ImageVolumes> {
    let pinned = if request.content.is_empty() { &request.reference } else { &request.content };
    let (images, wanted) = (local.runtime.images().clone(), pinned.clone());
    if let Ok(image) = blocking(move || images.get(&wanted)).await {
        let has_health_check =
            image.config.health.is_some_and(|check| runs_command(check.test.first().map(String::as_str)));
        return Some(pb::ImageVolumes { paths: image.config.volumes, is_known: true, has_health_check });
    }
    let (name, digest) = (parse_reference(&request.reference).ok()?, Digest::parse(digest_in(pinned)?).ok()?);
    let key = format!("{}@{digest}", name.repository());
    if let Some(paths) = ANSWERS.lock().get(&key) {
        return Some(paths.clone());
    }
    if let Some(cluster) = ClusterRegistry::open(local, headers).await {
        for repository in [name.repository().as_str(), name.path()] {
            if let Some(config) = cluster.config(repository, digest.clone()).await {
                return Some(volumes_in(&config));
            }
        }
    }
    let name = parse_reference(&key).ok().filter(|_| request.asks_registry && pinned.contains('@'))?;
    let login = request.credentials.map(credentials);
    let paths = volumes_in(&local.registries.config(&name, login.as_ref()).await.ok()?);
    let mut answers = ANSWERS.lock();
    if answers.len() >= ANSWERS_MAX {
        answers.clear();
    }
    answers.insert(key, paths.clone());
    Some(paths)
}

impl ClusterRegistry {
    /// Returns the configuration with this digest, or that of the first image in this manifest or index.
    async fn config(&self, repository: &str, mut digest: Digest) -> Option<Document> {
        for _ in 0..DEPTH_MAX {
            self.fetch(repository, &digest).await.ok().filter(|size| *size <= skep_image::blobs::DOCUMENT_BYTES_MAX)?;
            let document = self.document(&digest).await.ok()?;
            let entry = document.json::<OciIndex>().ok().and_then(|index| index.manifests.into_iter().next());
            match entry.or_else(|| document.json::<OciManifest>().ok()?.image_config().cloned()) {
                Some(next) => digest = next.digest,
                None => return Some(document),
            }
        }
        None
    }
}

fn volumes_in(config: &Document) -> pb::ImageVolumes {
    let config: Value = config.json().unwrap_or_default();
    let paths = config["config"]["Volumes"].as_object().into_iter().flat_map(|volumes| volumes.keys());
    pb::ImageVolumes {
        paths: paths.filter(|path| path.len() <= PATHS_MAX.1).take(PATHS_MAX.0).cloned().collect(),
        is_known: true,
        has_health_check: runs_command(config["config"]["Healthcheck"]["Test"][0].as_str()),
    }
}

/// Returns whether a health check with this first word runs a command.
fn runs_command(kind: Option<&str>) -> bool {
    matches!(kind, Some("CMD" | "CMD-SHELL"))
}
