//! Tests the calls that describe images and repositories without a pull.

use serde_json::json;
use skep_image_reference::ImageReference;

use super::fake::{FakeRegistry, RegistryFault};
use super::{Node, tar};
use crate::Digest;
use crate::oci::Platform;
use crate::registry::RemoteImage;

#[tokio::test]
async fn image_platforms_can_be_read_without_a_pull() {
    let (registry, node) = (FakeRegistry::start().await, Node::new());
    registry.add_image("web", "latest", &[tar(1, 10)]);
    let describe = async |name: &str| {
        let name = ImageReference::parse(&format!("{}/{name}", registry.address)).unwrap();
        node.registries.describe(&name, None).await
    };
    let web = describe("web").await.unwrap();
    assert_eq!(web.platforms.len(), 1);
    assert_eq!(web.platforms[0].os, "linux");
    let manifest = "application/vnd.oci.image.manifest.v1+json";
    assert!(web.media_type == manifest && web.size_bytes > 0, "{web:?}");

    let platforms = ["linux/amd64", "linux/arm/v7", "unknown/unknown"].map(|text| Platform::parse(text).unwrap());
    let entries = platforms.each_ref().map(|platform| json!({"digest": web.digest, "size": 1, "platform": platform}));
    let index = json!({"mediaType": "application/x-index", "manifests": entries}).to_string().into_bytes();
    registry.add("many/manifests/1", index.clone());
    let expected = RemoteImage {
        digest: Digest::of(&index),
        media_type: "application/x-index".to_owned(),
        size_bytes: index.len(),
        platforms: platforms[..2].to_vec(),
    };
    assert_eq!(describe("many:1").await.unwrap(), expected);
    assert!(describe("none").await.unwrap_err().is_not_found());
    assert_eq!(node.count("blobs"), 0, "nothing was stored");
}

#[tokio::test]
async fn pulled_image_is_not_treated_as_a_local_only_image() {
    let (registry, node) = (FakeRegistry::start().await, Node::new());
    registry.add_image("web", "latest", &[tar(1, 10)]);
    let name = ImageReference::parse(&format!("{}/web", registry.address)).unwrap();
    assert_eq!(node.registries.loaded_id(&name).await, None);
    node.pull(&name.to_string()).await.unwrap();
    assert_eq!(node.registries.loaded_id(&name).await, None);
}

#[tokio::test]
async fn client_reads_all_pages_of_tags_and_skips_invalid_tags() {
    let (registry, node) = (FakeRegistry::start().await, Node::new());
    registry.add("web/page2", json!({"tags": ["1", "5000/other", "", "2"]}).to_string().into_bytes());
    registry
        .fail("web/tags/list", RegistryFault::Status(200, vec![("link", "</v2/web/page2>; rel=\"next\"".to_owned())]));
    let name = ImageReference::parse(&format!("{}/web", registry.address)).unwrap();
    let names = node.registries.tags(&name, None).await.unwrap();
    assert_eq!(names.iter().map(ImageReference::tag).collect::<Vec<_>>(), ["1", "2"]);
}
