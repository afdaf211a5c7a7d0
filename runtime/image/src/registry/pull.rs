//! The steps of a pull: find the manifest, download and unpack the missing layers, and add the
//! image to the store.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::try_join_all;
use skep_image_reference::ImageReference;
use tokio::sync::{mpsc, watch};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::{StreamReader, SyncIoBridge};

use super::documents::DocumentSource;
use super::registries::{PullRequest, PulledImage, Registries};
use crate::oci::{Document, Platform};
use crate::registry::client::RegistrySession;
use crate::registry::error::RegistryError;
use crate::registry::progress::{LayerProgress, LayerState, PullProgress};
use crate::registry::search::{ManifestSearch, SearchStep};
use crate::{ImageError, IncomingImage};

/// Maximum number of downloaded chunks per layer that are queued for the disk. The download pauses
/// while the queue is full. A chunk has at most 400 KiB, so a layer needs only a few megabytes of
/// memory.
const WAITING_PIECES_MAX: usize = 8;

/// Pulls an image. Tries the mirrors first, and then the registry itself.
pub(super) async fn pull(
    registries: &Registries,
    request: PullRequest,
    platform: Platform,
    progress: &watch::Sender<PullProgress>,
) -> Result<PulledImage, RegistryError> {
    let mut sessions = registries.sessions(&request.name, request.credentials.as_ref());
    let (documents, config) = loop {
        let source = DocumentSource { images: &registries.images, session: &sessions[0] };
        match find(source, &request.name, &platform).await {
            // Remove this mirror from the list, because it cannot provide the image. Later steps
            // then skip it.
            Err(error) if sessions.len() > 1 => log_mirror(&sessions.remove(0), &error),
            other => break other?,
        }
    };
    let digest = documents[0].digest().clone();
    let images = registries.images.clone();
    let incoming = Arc::new(blocking(move || images.receive(documents, config)).await?);
    progress.send_replace(initial_progress(&incoming));
    let missing = (0..incoming.layers().len()).filter(|index| !incoming.layers()[*index].is_stored);
    let fetch = |index| LayerFetch { registries, sessions: &sessions, incoming: &incoming, index, progress }.run();
    try_join_all(missing.map(fetch)).await?;
    let (images, name) = (registries.images.clone(), request.name.clone());
    blocking(move || {
        let text = name.to_string();
        let before = images.get(&text).ok().map(|image| image.id);
        let image = incoming.commit(&name)?;
        Ok(PulledImage { is_new: before.as_ref() != Some(&image.id), image, digest })
    })
    .await
}

fn log_mirror(mirror: &RegistrySession, error: &RegistryError) {
    tracing::info!(mirror = %mirror.endpoint.server, %error, "a registry mirror failed; trying the next server");
}

/// Finds the manifest for the platform and reads the configuration. If the image name refers to an
/// index, the returned list contains both the index and the manifest.
pub(super) async fn find(
    source: DocumentSource<'_>,
    name: &ImageReference,
    platform: &Platform,
) -> Result<(Vec<Document>, Document), RegistryError> {
    let mut search = ManifestSearch::new(platform.clone());
    let first = source.named(name).await?;
    let mut step = search.read(&first)?;
    let mut last = None;
    loop {
        match step {
            SearchStep::Fetch(descriptor) => {
                let document = source.manifest(&descriptor.digest).await?;
                step = search.read(&document)?;
                last = Some(document);
            }
            SearchStep::Found(descriptor) => {
                let config = source.config(&descriptor).await?;
                match config.other_platform(platform)? {
                    None => return Ok(([first].into_iter().chain(last).collect(), config)),
                    Some(other) => step = search.reject(&other)?,
                }
            }
        }
    }
}

fn initial_progress(incoming: &IncomingImage) -> PullProgress {
    let layers = incoming.layers().iter().map(|layer| LayerProgress {
        digest: layer.digest.clone(),
        size_bytes: layer.size_bytes,
        state: if layer.is_stored { LayerState::Exists } else { LayerState::Waiting },
        mounted_from: None,
    });
    PullProgress { layers: layers.collect() }
}

/// Everything that is needed to fetch one layer.
struct LayerFetch<'a> {
    registries: &'a Registries,
    sessions: &'a [RegistrySession],
    incoming: &'a Arc<IncomingImage>,
    index: usize,
    progress: &'a watch::Sender<PullProgress>,
}

impl LayerFetch<'_> {
    async fn run(self) -> Result<(), RegistryError> {
        let _permit = self.registries.layers.acquire().await.expect("the semaphore is never closed");
        let (registry, mirrors) = self.sessions.split_last().expect("the registry itself comes last");
        for mirror in mirrors {
            match self.fetch_from(mirror).await {
                Err(error) if !error.is_local() => log_mirror(mirror, &error),
                other => return other,
            }
        }
        self.fetch_from(registry).await
    }

    /// Downloads the layer. Another thread unpacks the layer during the download.
    async fn fetch_from(&self, session: &RegistrySession) -> Result<(), RegistryError> {
        let layer = self.incoming.layers()[self.index].clone();
        let (pieces, waiting) = mpsc::channel(WAITING_PIECES_MAX);
        let (incoming, written) = (Arc::clone(self.incoming), layer.clone());
        let writer = blocking(move || {
            let content = StreamReader::new(ReceiverStream::new(waiting).map(io::Result::<Bytes>::Ok));
            incoming.write_layer(&written, SyncIoBridge::new(content))
        });
        let download = async {
            let arrived = |count| self.set_state(LayerState::Downloading(count));
            let result = session.download(&layer.digest, layer.size_bytes, &pieces, arrived).await;
            if result.is_ok() {
                self.set_state(LayerState::Unpacking);
            }
            drop(pieces);
            result
        };
        let (downloaded, written) = tokio::join!(download, writer);
        // An interrupted download also makes the write fail. Return the download error first,
        // because it is the root cause.
        downloaded.and(written)?;
        self.set_state(LayerState::Done);
        Ok(())
    }

    fn set_state(&self, state: LayerState) {
        self.progress.send_modify(|progress| progress.layers[self.index].state = state);
    }
}

/// Runs a blocking image store call on the blocking thread pool.
pub(super) async fn blocking<T: Send + 'static>(
    call: impl FnOnce() -> Result<T, ImageError> + Send + 'static,
) -> Result<T, RegistryError> {
    Ok(skep_common::task::blocking(call).await?)
}
