//! Tests pulls from a fake registry into a real image store.

use std::assert_matches;
use std::fs;
use std::io::Write;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use fake::{FakeRegistry, RegistryFault};
use serde_json::json;
use skep_image_reference::ImageReference;
use skep_wire::registry::Credentials;
use tempfile::TempDir;

use super::{PullRequest, PulledImage, Registries};
use crate::oci::Platform;
use crate::registry::error::{RegistryError, SearchError};
use crate::registry::progress::LayerState;
use crate::registry::settings::RegistrySettings;
use crate::{Digest, ImageError, ImageStore};

mod describing;
mod fake;
mod logins;
pub(super) mod openssl;
mod pushing;
mod quota;
mod real;
mod slow;

/// A node with an image store and the [`Registries`] that are tested.
struct Node {
    directory: TempDir,
    registries: Registries,
}

impl Node {
    fn new() -> Self {
        Self::with(RegistrySettings::default())
    }

    fn with(settings: RegistrySettings) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let images = ImageStore::open(directory.path(), directory.path()).unwrap();
        Self { registries: Registries::new(images, settings), directory }
    }

    async fn pull(&self, name: &str) -> Result<PulledImage, RegistryError> {
        self.registries.pull(request(name)).finish().await
    }

    async fn pull_with(&self, name: &str, credentials: Credentials) -> Result<PulledImage, RegistryError> {
        self.registries.pull(PullRequest { credentials: Some(credentials), ..request(name) }).finish().await
    }

    /// Returns the number of entries in a directory of the store.
    fn count(&self, folder: &str) -> usize {
        fs::read_dir(self.directory.path().join("images").join(folder)).unwrap().count()
    }

    /// Waits until the store has no content at all. This can take a moment, because the thread that
    /// unpacks a layer does not notice a cancelled download immediately.
    async fn wait_until_empty(&self) {
        let start = Instant::now();
        while ["tmp", "blobs", "layers", "configs"].iter().any(|folder| self.count(folder) > 0) {
            assert!(start.elapsed() < Duration::from_secs(30), "files of a failed pull are left");
            tokio::task::yield_now().await;
        }
    }
}

fn request(name: &str) -> PullRequest {
    PullRequest { name: ImageReference::parse(name).unwrap(), platform: None, credentials: None }
}

fn password() -> Credentials {
    Credentials::Password { username: "me".to_owned(), password: "secret".to_owned() }
}

/// Returns a tar archive with one file. The file content is incompressible, so the compressed layer
/// stays large and is sent in many frames.
fn tar(seed: u8, length: usize) -> Vec<u8> {
    let mut state = u32::from(seed) + 1;
    let content = std::iter::repeat_with(|| {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        state.to_be_bytes()[0]
    });
    let content: Vec<u8> = content.take(length).collect();
    let mut header = tar::Header::new_gnu();
    header.set_size(content.len() as u64);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    let mut tar = tar::Builder::new(Vec::new());
    tar.append_data(&mut header, format!("file{seed}"), &content[..]).unwrap();
    tar.into_inner().unwrap()
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

/// Returns the cause of a failed pull.
fn cause(error: &RegistryError) -> &RegistryError {
    match error {
        RegistryError::Pull { source, .. } => source,
        other => other,
    }
}

#[tokio::test]
async fn second_pull_of_an_image_does_not_download_layers() {
    let (registry, node) = (FakeRegistry::start().await, Node::new());
    let layers = registry.add_image("team/web", "1", &[tar(1, 100_000), tar(2, 10)]);
    let name = format!("{}/team/web:1", registry.address);
    let pull = node.registries.pull(request(&name));
    let progress = pull.progress();
    let pulled = pull.finish().await.unwrap();
    assert!(pulled.is_new);
    assert_eq!(pulled.image.references, [name.as_str()]);
    assert_eq!(pulled.image.repo_digests, [format!("{}/team/web@{}", registry.address, pulled.digest)]);
    assert_eq!(fs::metadata(pulled.image.layers[0].join("file1")).unwrap().len(), 100_000);
    let states: Vec<_> = progress.borrow().layers.iter().map(|layer| (layer.digest.clone(), layer.state)).collect();
    assert_eq!(states, layers.iter().map(|layer| (layer.clone(), LayerState::Done)).collect::<Vec<_>>());
    let again = node.pull(&name).await.unwrap();
    assert!(!again.is_new && again.image == pulled.image);
    assert_eq!(registry.seen(&layers[0].to_string()).len(), 1, "the layer was downloaded once");
}

#[tokio::test]
async fn pull_picks_the_requested_platform_from_an_index() {
    let (registry, node) = (FakeRegistry::start().await, Node::new());
    let entry = |seed: u8, platform: Platform| {
        let manifest = registry.add_manifest("web", &[tar(seed, 10)]).to_string();
        json!({"digest": Digest::of(manifest.as_bytes()), "size": manifest.len(), "platform": platform})
    };
    let other = Platform { architecture: "s390x".to_owned(), ..Platform::of_this_machine() };
    let index = json!({"manifests": [entry(1, other.clone()), entry(2, Platform::of_this_machine())]});
    registry.add("web/manifests/latest", index.to_string().into_bytes());
    let name = format!("{}/web", registry.address);
    let pulled = node.pull(&name).await.unwrap();
    assert!(pulled.image.layers[0].join("file2").exists());
    assert_eq!(pulled.digest, Digest::of(index.to_string().as_bytes()), "the digest of the index");
    let asked = PullRequest { platform: Some(other), ..request(&name) };
    assert!(node.registries.pull(asked).finish().await.unwrap().image.layers[0].join("file1").exists());
    let asked = PullRequest { platform: Some(Platform::parse("linux/mips").unwrap()), ..request(&name) };
    let error = node.registries.pull(asked).finish().await.unwrap_err();
    assert!(matches!(cause(&error), RegistryError::Search(SearchError::NoPlatform { .. })), "{error}");
}

#[tokio::test]
async fn pulled_manifest_must_match_the_digest_in_the_image_name() {
    let (registry, node) = (FakeRegistry::start().await, Node::new());
    registry.state.lock().lacks_head = true;
    let manifest = registry.add_manifest("web", &[tar(1, 10)]).to_string();
    let digest = Digest::of(manifest.as_bytes());
    let name = format!("{}/web@{digest}", registry.address);
    assert_eq!(node.pull(&name).await.unwrap().digest, digest);
    registry.fail(&digest, RegistryFault::Replace(manifest.replace("sha256:", "sha256: ").into_bytes()));
    let error = node.pull(&name).await.unwrap_err();
    assert!(matches!(cause(&error), RegistryError::Image(ImageError::WrongDigest { .. })), "{error}");
}

/// The password is sent to the token service. The registry receives only the token.
#[tokio::test]
async fn pull_uses_the_same_token_for_all_layers() {
    let (registry, node) = (FakeRegistry::start().await, Node::new());
    registry.add_image("team/web", "latest", &[tar(1, 10), tar(2, 10)]);
    let realm = format!("http://{}/token", registry.address);
    let challenge = format!(r#"Bearer realm="{realm}",service="fake""#);
    registry.state.lock().guard = Some(("Bearer ticket".to_owned(), challenge));
    registry.state.lock().content.insert("/token".to_owned(), br#"{"token":"ticket","expires_in":300}"#.to_vec());
    node.pull_with(&format!("{}/team/web", registry.address), password()).await.unwrap();
    let asked = registry.seen("/token");
    let basic = format!("Basic {}", STANDARD.encode("me:secret"));
    assert_eq!(asked.len(), 1);
    assert_eq!(asked[0].authorization.as_deref(), Some(basic.as_str()));
    assert!(asked[0].path.ends_with("/token?service=fake&scope=repository%3Ateam%2Fweb%3Apull&account=me"));
    let to_registry = registry.seen("/v2/");
    assert!(
        to_registry.iter().all(|request| request.authorization.as_ref().is_none_or(|value| value == "Bearer ticket"))
    );
}

#[tokio::test]
async fn login_fails_if_the_registry_refuses_the_password() {
    let (registry, node) = (FakeRegistry::start().await, Node::new());
    registry.add_image("web", "latest", &[tar(1, 10)]);
    let basic = format!("Basic {}", STANDARD.encode("me:secret"));
    registry.state.lock().guard = Some((basic, "Basic realm=x".to_owned()));
    let (server, name) = (registry.address.to_string(), format!("{}/web", registry.address));
    let wrong = Credentials::Password { username: "me".to_owned(), password: "wrong".to_owned() };
    node.registries.log_in(&server, &password()).await.unwrap();
    let refused = node.registries.log_in(&server, &wrong).await;
    assert_matches!(refused, Err(RegistryError::BadCredentials { .. }));
    let error = node.pull(&name).await.unwrap_err();
    assert!(error.is_not_found() && error.to_string() == format!("pull {name}:latest"), "{error}");
    node.pull_with(&name, password()).await.unwrap();
}

#[tokio::test]
async fn credentials_are_not_sent_to_another_server_after_a_redirect() {
    let (registry, storage, node) = (FakeRegistry::start().await, FakeRegistry::start().await, Node::new());
    let layers = registry.add_image("web", "latest", &[tar(1, 10)]);
    let basic = format!("Basic {}", STANDARD.encode("me:secret"));
    registry.state.lock().guard = Some((basic, "Basic realm=x".to_owned()));
    let path = format!("/v2/web/blobs/{}", layers[0]);
    let content = registry.state.lock().content.remove(&path).unwrap();
    storage.state.lock().content.insert("/signed".to_owned(), content);
    registry.state.lock().content.insert(path, Vec::new());
    let location = format!("http://{}/signed?key=1", storage.address);
    registry.fail(&layers[0], RegistryFault::Status(307, vec![("location", location)]));
    node.pull_with(&format!("{}/web", registry.address), password()).await.unwrap();
    assert_eq!(storage.seen("/signed?key=1").len(), 1);
    assert_eq!(storage.seen("/signed")[0].authorization, None);
}

#[tokio::test]
async fn pull_fails_after_too_many_redirects() {
    let (registry, node) = (FakeRegistry::start().await, Node::new());
    for _ in 0..40 {
        let location = "/v2/web/manifests/latest".to_owned();
        registry.fail("latest", RegistryFault::Status(302, vec![("location", location)]));
    }
    let error = node.pull(&format!("{}/web", registry.address)).await.unwrap_err();
    assert!(matches!(cause(&error), RegistryError::Malformed { .. }), "{error}");
    assert_eq!(registry.downloads("latest"), 12, "the first request and eleven redirects");
}

#[tokio::test]
async fn interrupted_download_is_resumed() {
    let node = Node::with(RegistrySettings::default().with_read_timeout(Duration::from_secs(10)));
    let registry = FakeRegistry::start().await;
    let layers = registry.add_image("web", "latest", &[tar(1, 300_000)]);
    registry.fail(&layers[0], RegistryFault::Break(50_000));
    registry.fail(&layers[0], RegistryFault::Stall(100_000));
    registry.fail(&layers[0], RegistryFault::IgnoreRange);
    node.pull(&format!("{}/web", registry.address)).await.unwrap();
    let ranges: Vec<_> = registry.seen(&layers[0].to_string()).into_iter().map(|request| request.range).collect();
    assert_eq!(ranges, [None, Some("bytes=50000-".to_owned()), Some("bytes=150000-".to_owned())]);
}

#[tokio::test]
async fn request_is_retried_after_a_temporary_failure() {
    let (registry, node) = (FakeRegistry::start().await, Node::new());
    registry.add_image("web", "latest", &[tar(1, 10)]);
    registry.state.lock().lacks_head = true;
    registry.fail("latest", RegistryFault::Status(503, Vec::new()));
    registry.fail("latest", RegistryFault::Status(429, vec![("retry-after", "1".to_owned())]));
    node.pull(&format!("{}/web", registry.address)).await.unwrap();
    registry.fail("latest", RegistryFault::Status(429, vec![("retry-after", "3600".to_owned())]));
    let error = node.pull(&format!("{}/web", registry.address)).await.unwrap_err();
    let expected = "accepts no more requests for 3600 seconds; log in for a higher limit, or use a mirror";
    assert!(cause(&error).to_string().ends_with(expected), "{error}");
    registry.fail("latest", RegistryFault::Status(418, Vec::new()));
    let error = node.pull(&format!("{}/web", registry.address)).await.unwrap_err();
    assert!(cause(&error).to_string().ends_with("it answered with status 418 (as ordered)"), "{error}");
}

#[tokio::test]
async fn pull_of_a_corrupt_layer_leaves_no_files() {
    let (registry, node) = (FakeRegistry::start().await, Node::new());
    let layers = registry.add_image("web", "latest", &[tar(1, 10), tar(2, 50_000)]);
    let name = format!("{}/web", registry.address);
    let content = registry.state.lock().content[&format!("/v2/web/blobs/{}", layers[1])].clone();
    let mut changed = content.clone();
    *changed.last_mut().unwrap() ^= 1;
    registry.fail(&layers[1], RegistryFault::Replace(changed));
    let error = node.pull(&name).await.unwrap_err();
    assert!(matches!(cause(&error), RegistryError::Image(_)), "{error:?}");
    node.wait_until_empty().await;
    for other in [&content[..content.len() - 1], &[&content[..], b"more"].concat()] {
        registry.fail(&layers[1], RegistryFault::Replace(other.to_vec()));
        let error = node.pull(&name).await.unwrap_err();
        assert!(cause(&error).to_string().ends_with("another size than its manifest says"), "{error:?}");
        node.wait_until_empty().await;
    }
    node.pull(&name).await.unwrap();
}

#[tokio::test]
async fn download_fails_after_five_attempts_without_progress() {
    let (registry, node) = (FakeRegistry::start().await, Node::new());
    let layers = registry.add_image("web", "latest", &[tar(1, 50_000)]);
    for _ in 0..10 {
        registry.fail(&layers[0], RegistryFault::Break(10));
    }
    let error = node.pull(&format!("{}/web", registry.address)).await.unwrap_err();
    assert!(matches!(cause(&error), RegistryError::Interrupted { .. }), "{error:?}");
    assert_eq!(registry.seen(&layers[0].to_string()).len(), 5);
    node.wait_until_empty().await;
}

#[tokio::test]
async fn simultaneous_pulls_of_the_same_image_share_one_download() {
    let (registry, node) = (FakeRegistry::start().await, Node::new());
    let layers = registry.add_image("web", "latest", &[tar(1, 50_000)]);
    let name = format!("{}/web", registry.address);
    let pulls = (0..10).map(|_| node.pull(&name));
    let pulled = futures_util::future::join_all(pulls).await;
    assert!(pulled.iter().all(|pulled| pulled.as_ref().unwrap().is_new));
    assert_eq!(registry.seen(&layers[0].to_string()).len(), 1);
    assert_eq!(registry.downloads("latest"), 1);
}

#[tokio::test]
async fn cancelled_pull_removes_its_files() {
    let (registry, node) = (FakeRegistry::start().await, Node::new());
    let layers = registry.add_image("web", "latest", &[tar(1, 10), tar(2, 50_000)]);
    registry.fail(&layers[1], RegistryFault::Stall(20_000));
    let pull = node.registries.pull(request(&format!("{}/web", registry.address)));
    let mut progress = pull.progress();
    let half = progress.wait_for(|progress| {
        progress.layers.get(1).is_some_and(|layer| layer.state == LayerState::Downloading(20_000))
    });
    tokio::select! {
        pulled = pull.finish() => panic!("the layer is not complete: {pulled:?}"),
        half = half => drop(half.unwrap()),
    }
    node.wait_until_empty().await;
}

#[tokio::test]
async fn image_is_pulled_from_a_mirror_without_credentials() {
    let (broken, mirror) = (FakeRegistry::start().await, FakeRegistry::start().await);
    mirror.add_image("library/web", "latest", &[tar(1, 10)]);
    let mirrors = [&broken, &mirror].map(|registry| format!("http://{}", registry.address));
    let node = Node::with(RegistrySettings::new(&mirrors, &[]).unwrap());
    let pulled = node.pull_with("web", password()).await.unwrap();
    assert_eq!(pulled.image.references, ["web:latest"]);
    assert_eq!(broken.downloads("/v2/"), 1, "a mirror without the image is not asked for layers");
    assert!(
        [broken, mirror].iter().all(|server| server.seen("").iter().all(|request| request.authorization.is_none()))
    );
}

#[tokio::test]
async fn connection_error_contains_the_registry_address() {
    let node = Node::new();
    let error = node.pull("localhost:1/web").await.unwrap_err();
    let text = cause(&error).to_string();
    assert!(text.starts_with("reach localhost:1: no connection is possible: "), "{text}");
}
