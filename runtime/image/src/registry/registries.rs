//! The public calls for registries. Callers that want the same image at the same time share one
//! pull.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, OnceLock};

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared, WeakShared};
use parking_lot::Mutex;
use skep_image_reference::ImageReference;
use skep_wire::registry::{CredentialStore, Credentials};
use tokio::sync::{Semaphore, watch};

use super::node_login::pull_with_logins;
use super::pull::pull;
use crate::oci::Platform;
use crate::registry::client::{RegistrySession, SharedTokens};
use crate::registry::credentials;
use crate::registry::error::RegistryError;
use crate::registry::progress::PullProgress;
use crate::registry::settings::{RegistrySettings, registry_endpoint};
use crate::{Digest, Image, ImageStore};

/// Maximum number of layers that are downloaded and unpacked in parallel, across all pulls. A
/// single layer uses only one CPU, and rarely saturates the network. With more than four, the
/// layers would only compete for the disk.
const LAYERS_MAX: usize = 4;

/// Pulls images from registries. All clones share the running pulls, the tokens and the limits.
#[derive(Clone, Debug)]
pub struct Registries {
    pub(super) images: ImageStore,
    pub(super) settings: Arc<RegistrySettings>,
    pub(super) tokens: SharedTokens,
    /// Limits how many layers are downloaded at the same time.
    pub(super) layers: Arc<Semaphore>,
    running: Arc<Mutex<BTreeMap<PullKey, WeakPull>>>,
    listener: Arc<OnceLock<Box<dyn PullListener>>>,
}

/// Receives a call after each successful pull.
pub trait PullListener: fmt::Debug + Send + Sync {
    /// Reports a pull. `name` has the tag or the digest, and `repository` has neither.
    fn pulled(&self, name: &str, repository: &str, image: &Image);
}

/// A request to pull an image.
#[derive(Clone, Debug)]
pub struct PullRequest {
    /// Name of the image. If it has a digest, the tag is ignored.
    pub name: ImageReference,
    /// The requested platform. `None` means the platform of this machine.
    pub platform: Option<Platform>,
    /// Credentials for the registry in `name`.
    pub credentials: Option<Credentials>,
}

/// A pulled image.
#[derive(Clone, Debug)]
pub struct PulledImage {
    /// The image in the store.
    pub image: Image,
    /// Digest of the document that the name refers to in the registry.
    pub digest: Digest,
    /// Whether the pull created the local image name, or moved the name to another image.
    pub is_new: bool,
}

/// Identifies a pull by the image name, the platform, a fingerprint of the credentials, and
/// whether it may use the node's login. Requests with the same key share one pull.
type PullKey = (String, Platform, Option<Digest>, bool);
type PullResult = Result<PulledImage, Arc<RegistryError>>;
type PullWork = BoxFuture<'static, PullResult>;

/// A weak reference to a running pull. The pull is cancelled when the last [`RunningPull`] that
/// shares it is dropped.
#[derive(Debug)]
struct WeakPull {
    work: WeakShared<PullWork>,
    progress: watch::Receiver<PullProgress>,
}

/// A handle to a running pull. Several callers can share one pull. The pull makes progress only
/// while at least one caller waits in [`Self::finish`]. If all handles are dropped, the pull is
/// cancelled and leaves no files.
#[derive(Debug)]
pub struct RunningPull {
    image: String,
    work: Shared<PullWork>,
    progress: watch::Receiver<PullProgress>,
}

impl RunningPull {
    /// Returns a receiver for progress updates. It can still be read after the pull has ended.
    #[must_use]
    pub fn progress(&self) -> watch::Receiver<PullProgress> {
        self.progress.clone()
    }

    /// Waits for the image.
    ///
    /// # Errors
    /// If the registry has no such image for the platform, denies access, cannot be reached or
    /// sends wrong content, or if the disk is full.
    pub async fn finish(self) -> Result<PulledImage, RegistryError> {
        let Self { image, work, .. } = self;
        work.await.map_err(|source| RegistryError::Pull { image, source })
    }
}

/// Returns the name of an image for an event: with the digest, or with the tag if there is no
/// digest.
fn short_name(name: &ImageReference) -> String {
    name.digest().map_or_else(|| name.familiar(), |digest| format!("{}@{digest}", name.repository()))
}

impl Registries {
    /// Creates the shared state of all pulls. Pulled images are stored in `images`.
    #[must_use]
    pub fn new(images: ImageStore, settings: RegistrySettings) -> Self {
        Self {
            images,
            settings: Arc::new(settings),
            tokens: SharedTokens::default(),
            layers: Arc::new(Semaphore::new(LAYERS_MAX)),
            running: Arc::default(),
            listener: Arc::default(),
        }
    }

    /// Reports each later pull to `listener`. This applies to all clones. Only the first call has
    /// an effect.
    pub fn report_pulls(&self, listener: impl PullListener + 'static) {
        let _ = self.listener.set(Box::new(listener));
    }

    /// Begins to pull an image, or joins a running pull of the same image.
    #[must_use]
    pub fn pull(&self, request: PullRequest) -> RunningPull {
        self.begin_pull(request, None)
    }

    /// Like [`Self::pull`], but uses the login in `logins` if the request has no credentials, or if
    /// the registry refuses them.
    #[must_use]
    pub fn pull_with_node_login(&self, request: PullRequest, logins: CredentialStore) -> RunningPull {
        self.begin_pull(request, Some(logins))
    }

    fn begin_pull(&self, request: PullRequest, logins: Option<CredentialStore>) -> RunningPull {
        let platform = request.platform.clone().unwrap_or_else(Platform::of_this_processor);
        let fingerprint = request.credentials.as_ref().map(credentials::fingerprint);
        let image = request.name.to_string();
        let key = (image.clone(), platform.clone(), fingerprint, logins.is_some());
        let mut running = self.running.lock();
        let joined = running.get(&key).and_then(|pull| Some((pull.work.upgrade()?, pull.progress.clone())));
        // Do not join a finished pull, because the tag may refer to another image now.
        let (work, progress) = joined.filter(|(work, _)| work.peek().is_none()).unwrap_or_else(|| {
            let (sender, progress) = watch::channel(PullProgress::default());
            let registries = self.clone();
            let work = async move {
                let attempt = |credentials| {
                    pull(&registries, PullRequest { credentials, ..request.clone() }, platform.clone(), &sender)
                };
                let pulled = match &logins {
                    Some(logins) => pull_with_logins(&request, logins, attempt).await,
                    None => attempt(request.credentials.clone()).await,
                };
                let pulled = pulled.map_err(Arc::new)?;
                if let Some(listener) = registries.listener.get() {
                    listener.pulled(&short_name(&request.name), &request.name.repository(), &pulled.image);
                }
                Ok(pulled)
            };
            (work.boxed().shared(), progress)
        });
        running.retain(|_, pull| pull.work.upgrade().is_some());
        if let Some(weak) = work.downgrade() {
            running.insert(key, WeakPull { work: weak, progress: progress.clone() });
        }
        RunningPull { image, work, progress }
    }

    /// Returns the digest of the document that an image name currently refers to in its registry.
    ///
    /// # Errors
    /// If the registry has no such image, denies access or cannot be reached.
    pub async fn resolve(
        &self,
        name: &ImageReference,
        credentials: Option<&Credentials>,
    ) -> Result<Digest, RegistryError> {
        let digest = Digest::of_reference(name);
        let resolve = |session: RegistrySession| {
            let digest = digest.as_ref();
            async move {
                match session.manifest_digest(name.tag(), digest).await? {
                    Some(digest) => Ok(digest),
                    None => Ok(session.manifest(name.tag(), digest).await?.digest().clone()),
                }
            }
        };
        self.ask_mirrors_first(name, credentials, resolve).await
    }

    /// Returns the answer of the first mirror that has one, or else that of the registry.
    pub(super) async fn ask_mirrors_first<T, F: Future<Output = Result<T, RegistryError>>>(
        &self,
        name: &ImageReference,
        credentials: Option<&Credentials>,
        ask: impl Fn(RegistrySession) -> F,
    ) -> Result<T, RegistryError> {
        let mut mirrors = self.sessions(name, credentials);
        let registry = mirrors.pop().expect("the registry itself comes last");
        for mirror in mirrors {
            if let Ok(answer) = ask(mirror).await {
                return Ok(answer);
            }
        }
        ask(registry).await
    }

    /// Returns a session for each server that may have the image. The registry itself comes last.
    pub(super) fn sessions(&self, name: &ImageReference, credentials: Option<&Credentials>) -> Vec<RegistrySession> {
        let endpoints = self.settings.endpoints(name.registry()).into_iter();
        endpoints
            .map(|endpoint| RegistrySession::new(&self.settings, &self.tokens, endpoint, name.path(), credentials))
            .collect()
    }

    /// Checks credentials with their registry.
    ///
    /// # Errors
    /// If the registry refuses the credentials or cannot be reached.
    pub async fn log_in(&self, registry: &str, credentials: &Credentials) -> Result<(), RegistryError> {
        self.log_in_for_token(registry, credentials).await.map(drop)
    }

    /// Like [`Self::log_in`], but returns the identity token that the user can store in place of
    /// the password. Most registries offer none.
    ///
    /// # Errors
    /// If the registry refuses the credentials or cannot be reached.
    pub async fn log_in_for_token(
        &self,
        registry: &str,
        credentials: &Credentials,
    ) -> Result<Option<String>, RegistryError> {
        // With a cached token, the token service would not be asked.
        let tokens = SharedTokens::default();
        RegistrySession::new(&self.settings, &tokens, registry_endpoint(registry), "", Some(credentials)).log_in().await
    }
}
