//! Tests pushes to a fake registry.

use http::Method;
use tokio::sync::watch;

use super::*;
use crate::ImageConfig;
use crate::registry::PushedImage;
use crate::registry::progress::PullProgress;

impl Node {
    fn import(&self, name: &str, tar: &[u8]) {
        self.registries.images.import(&mut &tar[..], name, ImageConfig::default()).unwrap();
    }

    /// Pushes an image. Returns the result and the last progress.
    async fn push(&self, name: &str) -> (Result<PushedImage, RegistryError>, PullProgress) {
        self.push_with(name, None).await
    }

    async fn push_with(
        &self,
        name: &str,
        credentials: Option<Credentials>,
    ) -> (Result<PushedImage, RegistryError>, PullProgress) {
        let progress = watch::Sender::new(PullProgress::default());
        let name = ImageReference::parse(name).unwrap();
        let pushed = self.registries.push(&name, credentials.as_ref(), &progress).await;
        (pushed, progress.borrow().clone())
    }
}

fn states(progress: &PullProgress) -> Vec<LayerState> {
    progress.layers.iter().map(|layer| layer.state).collect()
}

/// Returns the cause of a failed push.
fn push_cause(result: Result<PushedImage, RegistryError>) -> RegistryError {
    match result.unwrap_err() {
        RegistryError::Push { source, .. } => *source,
        other => other,
    }
}

#[tokio::test]
async fn pushed_image_can_be_pulled_on_another_node() {
    let (registry, node, other) = (FakeRegistry::start().await, Node::new(), Node::new());
    let name = format!("{}/team/web:1", registry.address);
    node.import(&name, &tar(1, 10_000));
    let (pushed, progress) = node.push(&name).await;
    let pushed = pushed.unwrap();
    assert_eq!((states(&progress), &pushed.index), (vec![LayerState::Pushed], &None));
    let pulled = other.pull(&name).await.unwrap();
    assert_eq!((&pulled.digest, &pulled.image.id), (&pushed.digest, &node.registries.images.get(&name).unwrap().id));
    assert!(pulled.image.layers[0].join("file1").exists());
    let (again, progress) = node.push(&name).await;
    assert_eq!((again.unwrap(), states(&progress)), (pushed, vec![LayerState::Exists]));
}

#[tokio::test]
async fn pulled_image_is_pushed_with_the_same_digest() {
    let (registry, node) = (FakeRegistry::start().await, Node::new());
    let manifest = registry.add_manifest("a/web", &[tar(1, 10), tar(2, 10)]).to_string();
    let entry = json!({"digest": Digest::of(manifest.as_bytes()), "size": manifest.len(), "platform": Platform::of_this_machine()});
    let index = json!({"manifests": [entry]}).to_string().into_bytes();
    let index_digest = Digest::of(&index);
    registry.add("a/web/manifests/latest", index);
    let [source, target] = ["a/web", "b/web:2"].map(|name| format!("{}/{name}", registry.address));
    node.pull(&source).await.unwrap();
    node.registries.images.tag(&source, &target).unwrap();
    let (pushed, progress) = node.push(&target).await;
    let pushed = pushed.unwrap();
    assert_eq!(pushed.digest, Digest::of(manifest.as_bytes()));
    assert_eq!((pushed.index, pushed.size_bytes), (Some(index_digest), manifest.len() as u64));
    assert_eq!(states(&progress), [LayerState::Mounted; 2]);
    assert_eq!(progress.layers[0].mounted_from.as_deref(), Some("a/web"));
    assert!(registry.state.lock().content["/v2/b/web/manifests/2"] == manifest.as_bytes());
}

#[tokio::test]
async fn interrupted_upload_is_resumed() {
    let (registry, node) = (FakeRegistry::start().await, Node::new());
    let name = format!("{}/web", registry.address);
    node.import(&name, &tar(1, 2_500_000));
    // The upload id is 2, because the fake registry uses the number of earlier requests as the id.
    registry.fail("/uploads/2", RegistryFault::Break(1_200_000));
    let outgoing = node.registries.images.send(&ImageReference::parse(&name).unwrap()).unwrap();
    let size = outgoing.pack(&outgoing.layers()[0]).unwrap().size_bytes;
    drop(outgoing);
    node.push(&name).await.0.unwrap();
    let parts = registry.seen("/uploads/").into_iter().filter(|request| request.method == Method::PATCH);
    let ranges: Vec<_> = parts.map(|request| request.range).collect();
    assert_eq!(ranges, [None, Some(format!("1200000-{}", size - 1))]);
    Node::new().pull(&name).await.unwrap();
}

#[tokio::test]
async fn large_layer_is_uploaded_during_its_compression_despite_faults() {
    let layer = tar(1, 9 << 20);
    let no_length = RegistryFault::Status(411, Vec::new());
    for (fault, starts) in
        [(None, &[""][..]), (Some(RegistryFault::Break(1_200_000)), &["", "1200000"]), (Some(no_length), &["", ""])]
    {
        let (registry, node, twin) = (FakeRegistry::start().await, Node::new(), Node::new());
        let name = format!("{}/web", registry.address);
        node.import(&name, &layer);
        registry.state.lock().expects_stream = !matches!(fault, Some(RegistryFault::Status(..)));
        fault.into_iter().for_each(|fault| registry.fail("/uploads/1", fault));
        node.push(&name).await.0.unwrap();
        assert_eq!(registry.seen("/blobs/")[0].method, Method::POST, "the digest is still unknown");
        let parts = registry.seen("/uploads/").into_iter().filter(|request| request.method == Method::PATCH);
        let ranges: Vec<_> = parts.map(|request| request.range.unwrap_or_default()).collect();
        assert_eq!(ranges.iter().filter_map(|range| range.split('-').next()).collect::<Vec<_>>(), starts);
        Node::new().pull(&name).await.unwrap();

        twin.import(&name, &layer);
        registry.state.lock().expects_stream = true;
        assert_eq!(states(&twin.push(&name).await.1), [LayerState::Exists]);
    }
}

#[tokio::test]
async fn large_upload_is_split_if_the_registry_requires_chunks() {
    let registry = FakeRegistry::start().await;
    let node = Node::with(RegistrySettings::default().with_part_bytes(1_000_000));
    let name = format!("{}/web", registry.address);
    node.import(&name, &tar(1, 2_500_000));
    registry.fail("/uploads/2", RegistryFault::Status(413, Vec::new()));
    node.push(&name).await.0.unwrap();
    let parts = registry.seen("/uploads/").into_iter().filter(|request| request.method == Method::PATCH);
    let ranges: Vec<_> = parts.map(|request| request.range.unwrap_or_default()).collect();
    assert_eq!((ranges.len(), &ranges[..3]), (4, &["", "0-999999", "1000000-1999999"].map(str::to_owned)[..]));
    Node::new().pull(&name).await.unwrap();
}

#[tokio::test]
async fn large_upload_is_retried_in_chunks_after_an_early_disconnect() {
    let registry = FakeRegistry::start().await;
    let node = Node::with(RegistrySettings::default().with_part_bytes(1_000_000));
    let name = format!("{}/web", registry.address);
    node.import(&name, &tar(1, 2_500_000));
    registry.fail("/uploads/2", RegistryFault::Break(0));
    node.push(&name).await.0.unwrap();
    let parts = registry.seen("/uploads/").into_iter().filter(|request| request.method == Method::PATCH);
    let ranges: Vec<_> = parts.map(|request| request.range.unwrap_or_default()).collect();
    assert_eq!((ranges.len(), &ranges[..3]), (4, &["", "0-999999", "1000000-1999999"].map(str::to_owned)[..]));
}

#[tokio::test]
async fn bytes_that_are_sent_again_do_not_count_as_upload_progress() {
    let registry = FakeRegistry::start().await;
    let node = Node::with(RegistrySettings::default().with_part_bytes(1_000_000));
    let name = format!("{}/web", registry.address);
    node.import(&name, &tar(1, 2_500_000));
    // Simulate a registry that reports 1,200,000 stored bytes, but then refuses the rest.
    for fault in [RegistryFault::Break(1_200_000), RegistryFault::IgnoreRange, RegistryFault::Status(416, Vec::new())] {
        registry.fail("/uploads/2", fault);
    }
    registry.fail("/uploads/7", RegistryFault::Break(1_200_000));
    node.push(&name).await.0.unwrap();
    let parts = registry.seen("/uploads/7").into_iter().filter(|request| request.method == Method::PATCH);
    let ranges: Vec<_> = parts.map(|request| request.range.unwrap_or_default()).collect();
    assert_eq!(ranges[..2], ["", "1200000-2199999"]);
}

#[tokio::test]
async fn small_uploads_are_retried_after_a_failure() {
    let (registry, node) = (FakeRegistry::start().await, Node::new());
    let name = format!("{}/web", registry.address);
    node.import(&name, &tar(1, 10_000));
    registry.fail("/uploads/2", RegistryFault::Break(500));
    registry.fail("/manifests/latest", RegistryFault::Status(503, Vec::new()));
    node.push(&name).await.0.unwrap();
    Node::new().pull(&name).await.unwrap();
}

#[tokio::test]
async fn push_continues_after_a_refused_connection() {
    let (registry, node) = (FakeRegistry::start().await, Node::new());
    let name = format!("{}/web", registry.address);
    node.import(&name, &tar(1, 10_000));
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let location = format!("http://{}/v2/web/blobs/uploads/7", closed.local_addr().unwrap());
    registry.fail("/uploads/", RegistryFault::Status(202, vec![("location", location)]));
    node.push(&name).await.0.unwrap();
    Node::new().pull(&name).await.unwrap();
}

#[tokio::test]
async fn refused_push_does_not_change_the_tag() {
    let (registry, node) = (FakeRegistry::start().await, Node::new());
    let name = format!("{}/web", registry.address);
    node.import(&name, &tar(1, 10_000));
    registry.fail("/uploads/", RegistryFault::Status(403, Vec::new()));
    let error = push_cause(node.push(&name).await.0);
    assert!(error.to_string().contains("log in as a user who may push there (skep login) (as ordered)"), "{error}");
    assert!(registry.seen("/manifests/").is_empty());
    let missing = push_cause(node.push(&format!("{}/none", registry.address)).await.0);
    assert!(matches!(missing, RegistryError::Image(ImageError::NotFound { .. })), "{missing}");
    let digest = push_cause(node.push(&format!("{name}@{}", Digest::of(b""))).await.0);
    assert!(matches!(digest, RegistryError::Image(ImageError::BadReference { .. })), "{digest}");
}

/// The registry can redirect an upload to another server, which must not receive the password.
#[tokio::test]
async fn credentials_are_not_sent_to_a_separate_upload_server() {
    let (registry, storage, node) = (FakeRegistry::start().await, FakeRegistry::start().await, Node::new());
    let name = format!("{}/team/web", registry.address);
    node.import(&name, &tar(1, 10_000));
    let realm = format!("http://{}/token", registry.address);
    let challenge = format!(r#"Bearer realm="{realm}",service="fake""#);
    registry.state.lock().guard = Some(("Bearer ticket".to_owned(), challenge));
    registry.state.lock().content.insert("/token".to_owned(), br#"{"token":"ticket","expires_in":300}"#.to_vec());
    storage.state.lock().uploads.insert(7, Vec::new());
    let location = format!("http://{}/v2/x/blobs/uploads/7", storage.address);
    registry.fail("/uploads/", RegistryFault::Status(202, vec![("location", location)]));
    node.push_with(&name, Some(password())).await.0.unwrap();
    let stored = storage.seen("/uploads/7");
    assert_eq!((stored.len(), &stored[0].authorization), (1, &None));
    let tokens = registry.seen("/token");
    assert_eq!(tokens.len(), 1);
    assert!(tokens[0].path.contains("scope=repository%3Ateam%2Fweb%3Apull%2Cpush"), "{tokens:?}");
}

#[tokio::test]
async fn layer_is_uploaded_if_its_mount_or_the_token_for_it_is_refused() {
    for refused in [("mount=", 401), ("mount=", 403), ("mount=", 404), ("mount=", 500), ("repository%3Abase", 401)] {
        let registry = FakeRegistry::start().await;
        let node = Node::new();
        registry.add_image("base", "latest", &[tar(1, 10)]);
        let [source, target] = ["base", "team/web"].map(|name| format!("{}/{name}", registry.address));
        node.pull(&source).await.unwrap();
        node.registries.images.tag(&source, &target).unwrap();
        let challenge = format!(r#"Bearer realm="http://{}/token",service="fake""#, registry.address);
        registry.state.lock().guard = Some(("Bearer ticket".to_owned(), challenge));
        registry.state.lock().content.insert("/token".to_owned(), br#"{"token":"ticket"}"#.to_vec());
        registry.state.lock().refused = Some(refused);
        let (pushed, progress) = node.push_with(&target, Some(password())).await;
        assert!(pushed.is_ok() && states(&progress) == [LayerState::Pushed], "{refused:?}: {pushed:?}");
    }
}

#[tokio::test]
async fn broken_upload_is_sent_whole_if_the_registry_refuses_parts() {
    for (status, stored_bytes) in [(416, 0), (405, 0), (404, 0), (405, 1_200_000)] {
        let registry = FakeRegistry::start().await;
        let node = Node::with(RegistrySettings::default().with_part_bytes(1_000_000));
        let name = format!("{}/web", registry.address);
        node.import(&name, &tar(1, 1_500_000));
        registry.fail("/uploads/2", RegistryFault::Break(stored_bytes));
        registry.state.lock().part_status = Some(status);
        let pushed = node.push(&name).await.0;
        assert!(pushed.is_ok(), "{status} after {stored_bytes} bytes: {pushed:?}");
    }
}

#[tokio::test]
async fn new_manifest_names_the_true_compression_of_a_base_layer() {
    let layer = tar(1, 10);
    let zstd = zstd::encode_all(&layer[..], 1).unwrap();
    for (blob, format, ending) in
        [(gzip(&layer), "vnd.docker", ".tar.gzip"), (zstd, "vnd.oci", ".tar+zstd"), (layer.clone(), "vnd.oci", ".tar")]
    {
        let registry = FakeRegistry::start().await;
        let node = Node::new();
        let mut base = registry.add_manifest("web", std::slice::from_ref(&layer));
        base["layers"][0] = json!({"digest": Digest::of(&blob), "size": blob.len()});
        registry.add(&format!("web/blobs/{}", Digest::of(&blob)), blob);
        registry.add("web/manifests/base", base.to_string().into_bytes());
        node.pull(&format!("{}/web:base", registry.address)).await.unwrap();
        let name = format!("{}/web:new", registry.address);
        node.import(&name, &layer);
        node.push(&name).await.0.unwrap();
        let sent: serde_json::Value =
            serde_json::from_slice(&registry.state.lock().content["/v2/web/manifests/new"]).unwrap();
        let types = [&sent, &sent["config"], &sent["layers"][0]].map(|part| part["mediaType"].as_str().unwrap());
        assert!(types.iter().all(|kind| kind.contains(format)) && types[2].ends_with(ending), "{types:?}");
    }
}
