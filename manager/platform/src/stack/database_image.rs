//! Keeps the image of a known database while its name stays. A newer server may convert the files, and no rollback
//! undoes that.

use skep_image_reference::ImageReference;
use skep_proto::model::image::digest_in;
use skep_proto::model::settings::KEPT_IMAGE_LABEL;
use skep_proto::model::{ContainerSpec, ServiceSpec};
use skep_proto::pb::ImageOrigin;

use crate::images::{owners, records};
use skep_manager_state::store::State;
use skep_manager_swarm::data::DataView;

/// The owners of the common images of databases. `library` has the official ones.
const PUBLISHERS: &str = "library bitnami bitnamilegacy linuxserver pgvector postgis timescale supabase immich-app \
    tensorchord paradedb valkey redis dragonflydb eqalpha percona mysql mongodb mssql clickhouse cockroachdb elasticsearch \
    opensearchproject getmeili typesense apache confluentinc minio rustfs chrislusf dxflrs qdrant semitechnologies \
    milvusdb chromadb manticoresearch";

/// The image that a database has not taken.
#[derive(Debug)]
pub struct SkippedImage {
    service: String,
    name: String,
    digest: String,
}

impl SkippedImage {
    /// Returns the notice of a deploy.
    pub fn newer(&self) -> String {
        let Self { service, name, digest } = self;
        format!(
            "service {service} is a database, and keeps its image; {name} has a newer one ({digest:.19}), which \
             `skep service update --image {name} {service}` takes"
        )
    }

    /// Returns the notice of a rollback.
    pub(super) fn earlier(&self) -> String {
        let Self { service, name, digest } = self;
        format!(
            "service {service} is a database, and keeps its image; if the earlier one can read its files, \
             `skep service update --image {name}@{digest} {service}` returns to it"
        )
    }
}

fn digest(container: &ContainerSpec) -> Option<&str> {
    digest_in(&container.image_digest).or(digest_in(&container.image))
}

/// Returns the name of an image without the digest that a client has added.
fn written_name(spec: &ServiceSpec) -> &str {
    let image = &spec.task.container.image;
    let familiar = |name: &str| ImageReference::parse(name).map(|it| it.familiar()).ok();
    spec.settings().written_image().filter(|label| familiar(label) == familiar(image)).unwrap_or(image)
}

fn is_published(image: &str) -> bool {
    let Ok(reference) = ImageReference::parse(image) else { return false };
    let owner = reference.path().rsplit('/').nth(1).unwrap_or_default();
    PUBLISHERS.split(' ').any(|known| known == owner)
}

/// Like [`keep`], for a deploy. The label makes a problem of an image that a team may have pushed itself, and expects to
/// run. A published image changes without its users.
pub fn keep_in_deploy(state: &State, spec: &mut ServiceSpec) -> Option<SkippedImage> {
    let skipped = keep(state, spec)?;
    if !is_published(&skipped.name) {
        spec.labels.insert(KEPT_IMAGE_LABEL.to_owned(), digest(&spec.task.container)?.to_owned());
    }
    Some(skipped)
}

/// Gives a spec the image with which its database runs, if only the meaning of the tag has changed.
pub fn keep(state: &State, spec: &mut ServiceSpec) -> Option<SkippedImage> {
    let live = state.service_by_name(spec.name.as_str())?;
    let (running, name) = (&live.spec.task.container, written_name(spec));
    let (old, new) = (digest(running)?, digest(&spec.task.container)?);
    let is_built = |digest: &str| {
        let images = records::all(state).map(|(_, image)| image).filter(|it| it.pins().any(|pin| pin == digest));
        images.flat_map(|it| owners::names(state, it)).any(|it| owners::origin(&it) == ImageOrigin::Build)
    };
    let is_moved_tag = old != new && !name.contains('@') && name == written_name(&live.spec);
    let follows_tag = spec.settings().always_pulls();
    if !is_moved_tag || follows_tag || !DataView::of_spec(state, live.id, spec).runs_database() || is_built(new) {
        return None;
    }
    let skipped = SkippedImage { service: spec.name.to_string(), name: name.to_owned(), digest: new.to_owned() };
    spec.task.container.image.clone_from(&running.image);
    spec.task.container.image_digest.clone_from(&running.image_digest);
    Some(skipped)
}
