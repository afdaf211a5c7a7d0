//! Tests that the client downloads no manifest without need, and prefers mirrors.

use std::assert_matches;

use super::*;

#[tokio::test]
async fn image_that_is_up_to_date_needs_no_download() {
    let (registry, node) = (FakeRegistry::start().await, Node::new());
    let publish = |seed| {
        let manifest = registry.add_manifest("web", &[tar(seed, 10)]).to_string();
        let platform = Platform::of_this_machine();
        let entry = json!({"digest": Digest::of(manifest.as_bytes()), "size": manifest.len(), "platform": platform});
        registry.add("web/manifests/latest", json!({"manifests": [entry]}).to_string().into_bytes());
    };
    publish(1);
    let name = format!("{}/web", registry.address);
    let first = node.pull(&name).await.unwrap();
    assert_eq!((registry.downloads("/manifests/"), registry.downloads("/blobs/")), (2, 2));
    registry.fail("latest", RegistryFault::Status(429, vec![("retry-after", "3600".to_owned())]));
    let again = node.pull(&name).await.unwrap();
    assert_eq!((again.is_new, &again.digest, &again.image), (false, &first.digest, &first.image));
    let described = node.registries.describe(&request(&name).name, None).await.unwrap();
    assert_eq!(described.digest, first.digest);
    assert_eq!((registry.downloads("/manifests/"), registry.downloads("/blobs/")), (2, 2));

    publish(2);
    assert_matches!(cause(&node.pull(&name).await.unwrap_err()), RegistryError::TooManyRequests { .. });
    assert!(node.pull(&name).await.unwrap().image.layers[0].join("file2").exists());
}

#[tokio::test]
async fn stored_image_does_not_replace_a_login() {
    let (registry, node) = (FakeRegistry::start().await, Node::new());
    registry.add_image("web", "latest", &[tar(1, 10)]);
    let digest = node.pull(&format!("{}/web", registry.address)).await.unwrap().digest;
    registry.state.lock().guard = Some(("Basic x".to_owned(), "Basic realm=x".to_owned()));
    assert!(node.pull(&format!("{}/web@{digest}", registry.address)).await.unwrap_err().needs_login());
}

#[tokio::test]
async fn tag_is_pinned_without_a_download_if_the_registry_supports_head() {
    for (lacks_head, downloads) in [(false, 0), (true, 1)] {
        let (registry, node) = (FakeRegistry::start().await, Node::new());
        registry.add_image("web", "latest", &[tar(1, 10)]);
        registry.state.lock().lacks_head = lacks_head;
        let digest = Digest::of(&registry.state.lock().content["/v2/web/manifests/latest"]);
        let name = format!("{}/web", registry.address);
        assert_eq!(node.registries.pin(&name, None, true).await.content, format!("{name}@{digest}"));
        assert_eq!(registry.downloads(""), downloads);
    }
}

#[tokio::test]
async fn tags_come_from_the_first_mirror_that_has_some() {
    let (empty, mirror) = (FakeRegistry::start().await, FakeRegistry::start().await);
    empty.add("library/web/tags/list", json!({"tags": null}).to_string().into_bytes());
    mirror.add("library/web/tags/list", json!({"tags": ["1"]}).to_string().into_bytes());
    let mirrors = [&empty, &mirror].map(|registry| format!("http://{}", registry.address));
    let node = Node::with(RegistrySettings::new(&mirrors, &[]).unwrap());
    assert_eq!(node.registries.tags(&request("web").name, None).await.unwrap(), [request("web:1").name]);
}
