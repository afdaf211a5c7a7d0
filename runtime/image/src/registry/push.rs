//! The steps of a push: compress and upload the missing layers, and then store the manifest.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::try_join_all;
use skep_image_reference::ImageReference;
use skep_wire::registry::Credentials;
use tokio::sync::watch;

use super::pull::blocking;
use super::registries::Registries;
use crate::registry::client::{RegistrySession, UploadContent, UploadOutcome, UploadSource};
use crate::registry::error::RegistryError;
use crate::registry::progress::{LayerProgress, LayerState, PullProgress};
use crate::registry::settings::registry_endpoint;
use crate::store::GrowingFile;
use crate::{Digest, ImageError, OutgoingImage, OutgoingLayer, PackedLayer, parse_reference};

/// A push can ask the registry to copy layers from other repositories. This is the maximum number
/// of such repositories. The limit is needed because the access token needs one scope for each
/// repository, and some token services limit the number of scopes.
const SOURCES_MAX: usize = 4;

/// A layer of this size is uploaded during its compression. A smaller one is compressed first, because
/// its digest may show that the registry already has it.
const EARLY_UPLOAD_BYTES_MIN: u64 = 8 << 20;

/// A pushed image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PushedImage {
    /// Digest of the manifest.
    pub digest: Digest,
    /// Size of the manifest in bytes.
    pub size_bytes: u64,
    /// The digest of the multi-platform index from which the image was pulled, if any. Only one
    /// platform of that index is pushed, because this machine does not have the others.
    pub index: Option<Digest>,
}

impl Registries {
    /// Pushes the local image `name` to a registry. The address of the registry is part of `name`.
    /// `progress` gets the state of the layers. Dropping the returned future cancels the push.
    ///
    /// # Errors
    /// If the image does not exist, if the name has a digest, or if the registry refuses the image
    /// or cannot be reached.
    pub async fn push(
        &self,
        name: &ImageReference,
        credentials: Option<&Credentials>,
        progress: &watch::Sender<PullProgress>,
    ) -> Result<PushedImage, RegistryError> {
        let pushed = push(self, name, credentials, progress).await;
        pushed.map_err(|source| RegistryError::Push { image: name.to_string(), source: Box::new(source) })
    }
}

async fn push(
    registries: &Registries,
    name: &ImageReference,
    credentials: Option<&Credentials>,
    progress: &watch::Sender<PullProgress>,
) -> Result<PushedImage, RegistryError> {
    if name.digest().is_some() {
        let why = "a name with a digest cannot be pushed; use a tag";
        return Err(ImageError::BadReference { reference: name.to_string(), why }.into());
    }
    let (images, source) = (registries.images.clone(), name.clone());
    let outgoing = Arc::new(blocking(move || images.send(&source)).await?);
    let sources = sources(name, outgoing.layers());
    let has_sources = !sources.is_empty();
    match send(registries, (name, credentials), Arc::clone(&outgoing), sources, progress).await {
        // A token service can refuse the whole token because of one repository that the user may not read.
        Err(error) if has_sources && !error.is_unavailable() && !error.is_local() => {
            send(registries, (name, credentials), outgoing, BTreeSet::new(), progress).await
        }
        pushed => pushed,
    }
}

/// Uploads an image. The registry may copy layers from the repositories in `sources`.
async fn send(
    registries: &Registries,
    (name, credentials): (&ImageReference, Option<&Credentials>),
    outgoing: Arc<OutgoingImage>,
    sources: BTreeSet<String>,
    progress: &watch::Sender<PullProgress>,
) -> Result<PushedImage, RegistryError> {
    progress.send_replace(initial_progress(&outgoing));
    let endpoint = registry_endpoint(name.registry());
    let session = RegistrySession::new(&registries.settings, &registries.tokens, endpoint, name.path(), credentials);
    let session = session.for_push(sources.iter().cloned());
    let indexes = 0..outgoing.layers().len();
    let send = |index| {
        LayerPush { registries, name, session: &session, outgoing: &outgoing, sources: &sources, index, progress }.run()
    };
    let layers = try_join_all(indexes.map(send)).await.map_err(denied)?;
    let manifest = outgoing.manifest(&layers);
    let config = outgoing.config();
    let content = UploadContent::Memory(Bytes::copy_from_slice(config.bytes()));
    let source =
        UploadSource { digest: config.digest(), size_bytes: config.bytes().len() as u64, content, report: &|_| () };
    session.upload(&source, None).await.map_err(denied)?;
    session.put_manifest(name.tag(), &manifest).await.map_err(denied)?;
    let pushed = PushedImage {
        digest: manifest.digest().clone(),
        size_bytes: manifest.bytes().len() as u64,
        index: outgoing.index().cloned(),
    };
    let name = name.clone();
    blocking(move || outgoing.finish(&name, &manifest, &layers)).await?;
    Ok(pushed)
}

/// Replaces an "access denied" error with one that tells the user how to get push access.
fn denied(error: RegistryError) -> RegistryError {
    match error {
        RegistryError::Denied { server, repository, detail } => {
            RegistryError::PushDenied { server, repository, detail }
        }
        other => other,
    }
}

fn initial_progress(outgoing: &OutgoingImage) -> PullProgress {
    let layers = outgoing.layers().iter().map(|layer| LayerProgress {
        digest: layer.diff_id.clone(),
        size_bytes: layer.size_bytes,
        state: LayerState::Preparing,
        mounted_from: None,
    });
    PullProgress { layers: layers.collect() }
}

/// Returns the paths of other repositories that already have some of the layers. Only repositories
/// in the same registry count.
fn sources(name: &ImageReference, layers: &[OutgoingLayer]) -> BTreeSet<String> {
    layers.iter().filter_map(|layer| source(name, layer)).take(SOURCES_MAX).collect()
}

/// Returns the path of another repository that already has the layer. Only repositories in the same
/// registry count.
fn source(name: &ImageReference, layer: &OutgoingLayer) -> Option<String> {
    let others = layer.repositories.iter().filter_map(|text| parse_reference(text).ok());
    let mut others = others.filter(|other| other.registry() == name.registry() && other.path() != name.path());
    others.next().map(|other| other.path().to_owned())
}

/// Everything that is needed to push one layer.
struct LayerPush<'a> {
    registries: &'a Registries,
    name: &'a ImageReference,
    session: &'a RegistrySession,
    outgoing: &'a Arc<OutgoingImage>,
    sources: &'a BTreeSet<String>,
    index: usize,
    progress: &'a watch::Sender<PullProgress>,
}

impl LayerPush<'_> {
    async fn run(self) -> Result<PackedLayer, RegistryError> {
        if self.registries.layers.available_permits() == 0 {
            self.set_state(LayerState::Waiting);
        }
        let _permit = self.registries.layers.acquire().await.expect("the semaphore is never closed");
        self.set_state(LayerState::Preparing);
        let layer = self.outgoing.layers()[self.index].clone();
        // Copy the layer only from a repository in `sources`, because the access token covers no
        // others.
        let other = source(self.name, &layer).filter(|other| self.sources.contains(other));
        let outgoing = Arc::clone(self.outgoing);
        let is_early = !layer.is_packed() && layer.size_bytes >= EARLY_UPLOAD_BYTES_MIN;
        let (written, file) = watch::channel(GrowingFile::default());
        let packing = async {
            let packed = blocking(move || outgoing.pack_visibly(&layer, written)).await?;
            self.progress.send_modify(|progress| progress.layers[self.index].size_bytes = packed.size_bytes);
            Ok(packed)
        };
        let report = |sent| self.set_state(LayerState::Pushing(sent));
        let (packed, outcome) = if is_early {
            self.session.upload_early(packing, file, &report).await?
        } else {
            let packed = packing.await?;
            let content = UploadContent::File(packed.path.clone());
            let source =
                UploadSource { digest: &packed.digest, size_bytes: packed.size_bytes, content, report: &report };
            let outcome = self.session.upload(&source, other.as_deref()).await?;
            (packed, outcome)
        };
        match outcome {
            UploadOutcome::Existed => self.set_state(LayerState::Exists),
            UploadOutcome::Sent => self.set_state(LayerState::Pushed),
            UploadOutcome::Mounted => self.progress.send_modify(|progress| {
                let layer = &mut progress.layers[self.index];
                (layer.state, layer.mounted_from) = (LayerState::Mounted, other);
            }),
        }
        Ok(packed)
    }

    fn set_state(&self, state: LayerState) {
        self.progress.send_modify(|progress| progress.layers[self.index].state = state);
    }
}
