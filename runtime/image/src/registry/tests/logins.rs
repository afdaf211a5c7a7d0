//! Tests tokens, logins after redirects, and the logins of the node.

use std::process::Command;

use super::*;
use crate::registry::CredentialStore;

/// Starts a registry with the image `web`. It demands the token `ticket`, and gives it to everybody.
async fn token_registry() -> FakeRegistry {
    let registry = FakeRegistry::start().await;
    registry.add_image("web", "latest", &[tar(1, 10)]);
    let challenge = r#"Bearer realm="/token",service="fake",scope="repository:web:pull""#.to_owned();
    registry.state.lock().guard = Some(("Bearer ticket".to_owned(), challenge));
    for path in ["/token", "/new-token"] {
        let reply = json!({"token": "ticket", "access_token": null, "refresh_token": "lasting"});
        registry.state.lock().content.insert(path.to_owned(), reply.to_string().into_bytes());
    }
    registry
}

fn basic(login: &str) -> String {
    format!("Basic {}", STANDARD.encode(login))
}

fn authorizations(server: &FakeRegistry, part: &str) -> Vec<String> {
    let mut found: Vec<String> = server.seen(part).into_iter().filter_map(|seen| seen.authorization).collect();
    found.dedup();
    found
}

#[tokio::test]
async fn challenge_after_a_redirect_is_answered_without_credentials() {
    for credentials in [password(), Credentials::IdentityToken("x".into()), Credentials::registry_token("x".into())] {
        let (old, new) = (FakeRegistry::start().await, token_registry().await);
        old.state.lock().moved = Some(("/v2/old/", format!("http://{}/v2/web/", new.address)));
        Node::new().pull_with(&format!("{}/old", old.address), credentials).await.unwrap();
        let asked: Vec<_> = new.seen("/token").into_iter().map(|seen| seen.path).collect();
        assert_eq!(asked, ["/token?service=fake&scope=repository%3Aweb%3Apull"]);
        assert_eq!(authorizations(&new, ""), ["Bearer ticket"]);
        assert!(authorizations(&old, "").is_empty(), "the token belongs to the new server");
    }
}

#[tokio::test]
async fn another_server_cannot_ask_for_the_password() {
    let (old, new) = (FakeRegistry::start().await, FakeRegistry::start().await);
    old.state.lock().moved = Some(("/", format!("http://{}/", new.address)));
    new.state.lock().guard = Some((basic("me:secret"), "Basic realm=x".to_owned()));
    assert!(Node::new().pull_with(&format!("{}/web", old.address), password()).await.unwrap_err().needs_login());
    assert!(authorizations(&new, "").is_empty());
}

#[tokio::test]
async fn password_follows_a_redirect_of_the_token_service_on_the_same_server() {
    let registry = token_registry().await;
    registry.state.lock().moved = Some(("/token", "/new-token".to_owned()));
    Node::new().pull_with(&format!("{}/web", registry.address), password()).await.unwrap();
    assert_eq!(authorizations(&registry, "/new-token"), [basic("me:secret")]);
}

#[tokio::test]
async fn credentials_do_not_follow_a_redirect_of_the_token_service_to_another_server() {
    for credentials in [password(), Credentials::IdentityToken("hidden".into())] {
        let (registry, other) = (token_registry().await, token_registry().await);
        registry.state.lock().moved = Some(("/token", format!("http://{}/token", other.address)));
        Node::new().pull_with(&format!("{}/web", registry.address), credentials).await.unwrap();
        assert_eq!((other.seen("").len(), other.downloads("scope=repository%3Aweb%3Apull")), (1, 1));
        assert!(authorizations(&other, "").is_empty() && other.seen("hidden").is_empty());
    }
}

#[tokio::test]
async fn registry_token_is_sent_to_the_registry_itself() {
    let (registry, token) = (token_registry().await, Credentials::registry_token("ticket".to_owned()));
    Node::new().pull_with(&format!("{}/web", registry.address), token).await.unwrap();
    assert!(registry.seen("/token").is_empty());
}

#[tokio::test]
async fn each_login_returns_the_identity_token() {
    let (registry, node) = (token_registry().await, Node::new());
    for _ in 0..2 {
        let token = node.registries.log_in_for_token(&registry.address.to_string(), &password()).await.unwrap();
        assert_eq!(token.as_deref(), Some("lasting"));
    }
    assert_eq!(registry.downloads("offline_token=true"), 2);
}

/// Pulls `web` as a task does, on a node with this `config.json` and a helper named `test`.
async fn pull_for_task(
    registry: &FakeRegistry,
    credentials: Option<Credentials>,
    config: &serde_json::Value,
) -> Result<PulledImage, RegistryError> {
    let (node, home) = (Node::new(), tempfile::tempdir().unwrap());
    fs::write(home.path().join("config.json"), config.to_string()).unwrap();
    // Another process writes the program, so that no child of this one inherits the open file.
    fs::write(home.path().join("script"), "#!/bin/sh\necho '{\"Username\":\"me\",\"Secret\":\"new\"}'\n").unwrap();
    let mut install = Command::new("install");
    assert!(install.args(["script", "docker-credential-test"]).current_dir(home.path()).status().unwrap().success());
    let request = PullRequest { credentials, ..request(&format!("{}/web", registry.address)) };
    node.registries.pull_with_node_login(request, CredentialStore::in_directory(home.path())).finish().await
}

#[tokio::test]
async fn task_uses_the_login_of_the_node_if_its_own_is_missing_or_refused() {
    let registry = FakeRegistry::start().await;
    registry.add_image("web", "latest", &[tar(1, 10)]);
    let server = registry.address.to_string();
    let stored = json!({"auths": {&server: {"auth": STANDARD.encode("me:new")}}});
    registry.state.lock().guard = Some((basic("me:secret"), "Basic realm=x".to_owned()));
    pull_for_task(&registry, Some(password()), &stored).await.unwrap();
    assert_eq!(authorizations(&registry, ""), [basic("me:secret")], "the login of the service comes first");

    registry.state.lock().guard = Some((basic("me:new"), "Basic realm=x".to_owned()));
    for credentials in [None, Some(password())] {
        for config in [&stored, &json!({"credHelpers": {&server: "test"}})] {
            pull_for_task(&registry, credentials.clone(), config).await.unwrap();
        }
        let elsewhere = json!({"auths": {"other.io": {"auth": STANDARD.encode("me:new")}}});
        assert!(pull_for_task(&registry, credentials, &elsewhere).await.unwrap_err().needs_login());
    }
    let error = pull_for_task(&registry, None, &json!({"credsStore": "gone"})).await.unwrap_err();
    assert!(error.needs_login() && cause(&error).to_string().contains("docker-credential-gone"), "{error:?}");
}

#[tokio::test]
async fn bad_login_of_the_node_does_not_hide_a_public_image() {
    let registry = token_registry().await;
    pull_for_task(&registry, None, &json!({"credsStore": "gone"})).await.unwrap();
    registry.fail("/token", RegistryFault::Status(401, Vec::new()));
    pull_for_task(&registry, None, &json!({"credsStore": "test"})).await.unwrap();
    assert_eq!(authorizations(&registry, "/token"), [basic("me:new")]);
}
