//! Tests pulls through slow caches and through proxies.

use std::sync::Arc;

use hyper_util::client::proxy::matcher::Matcher;

use super::*;

#[tokio::test]
async fn client_waits_for_a_cache_that_must_fetch_the_layer_first() {
    let node = Node::with(RegistrySettings::default().with_read_timeout(Duration::from_secs(2)));
    let registry = FakeRegistry::start().await;
    let layers = registry.add_image("web", "latest", &[tar(1, 10)]);
    registry.fail(&layers[0], RegistryFault::Delay(Duration::from_millis(2_200)));
    node.pull(&format!("{}/web", registry.address)).await.unwrap();
    assert_eq!(registry.downloads(&layers[0].to_string()), 1);
}

/// The fake registry plays the proxy. It refuses CONNECT, and answers other requests itself.
#[tokio::test]
async fn unencrypted_registry_is_reached_through_a_proxy_without_a_tunnel() {
    let proxy = FakeRegistry::start().await;
    proxy.add_image("web", "latest", &[tar(1, 10)]);
    proxy.fail("", RegistryFault::Status(403, Vec::new()));
    let mut settings = RegistrySettings::new(&[], &["reg.test".to_owned()]).unwrap();
    settings.proxies =
        Arc::new(Matcher::builder().all(format!("http://user:word@{}", proxy.address)).build_strict().unwrap());
    Node::with(settings).pull("reg.test/web").await.unwrap();
    assert_eq!(proxy.downloads("http://reg.test/v2/web/"), 3);
    assert!(proxy.seen("").iter().all(|seen| seen.proxy_authorization.as_deref() == Some("Basic dXNlcjp3b3Jk")));
}
