//! Tests of root certificate rotation. They check which messages agents get and in which order, and
//! which certificates from the old root remain valid.

use std::time::Duration;

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use skep_proto::model::{NodeState, RootDigest};
use skep_proto::pb;
use skep_proto::pb::agent_message::Message as FromAgent;
use skep_proto::pb::authority_client::AuthorityClient;
use skep_proto::pb::ca_client::CaClient;
use skep_proto::pb::manager_message::Message as FromManager;
use tonic::Code;
use tonic::transport::Channel;

use super::client::{Agent, NodeCredentials, TIME_LIMIT, World, hello, signing_request};
use skep_manager_swarm::ca::run::generate_root;
use skep_manager_swarm::ca::token::{digest, trust_digest};

const LONG_HEARTBEAT: Duration = Duration::from_secs(60);

/// A simulated agent that renews its credentials when the manager tells it to.
struct TestAgent {
    node: NodeCredentials,
    trust: String,
    agent: Agent,
}

impl TestAgent {
    async fn new(world: &World, node: NodeCredentials) -> Self {
        let agent = world.open_stream(&node).await;
        let test_agent = Self { node, trust: world.first_manager.root.clone(), agent };
        let credentials = Some(test_agent.credentials());
        test_agent.agent.send(FromAgent::Hello(Box::new(pb::Hello { credentials, ..hello("n") }))).await;
        test_agent
    }

    /// Computes the digests of the certificates in the same way as a real agent.
    fn credentials(&self) -> pb::Credentials {
        let mut roots = self.trust.split_inclusive("-----END CERTIFICATE-----\n");
        let signer = roots.find(|root| is_signed_by(&self.node.certificate, root));
        let root = signer.and_then(digest).map(RootDigest::to_bytes).unwrap_or_default();
        pb::Credentials { root, trust: trust_digest(&self.trust).to_bytes(), lock: 0 }
    }

    /// Waits for new root certificates, and trusts them.
    async fn accept_new_roots(&mut self) {
        loop {
            match self.agent.receive().await.expect("the session is open") {
                FromManager::CertificatePolicy(pb::CertificatePolicy { trust, .. }) if !trust.is_empty() => {
                    self.trust = trust;
                    return self.agent.send(FromAgent::Credentials(self.credentials())).await;
                }
                FromManager::CertificatePolicy(policy) => {
                    assert!(
                        !policy.renew || self.trust.matches("BEGIN").count() > 1,
                        "an agent must trust the new root before it renews"
                    )
                }
                _ => {}
            }
        }
    }

    /// Waits for the request to renew the certificate, and renews it.
    async fn renew_certificate(&mut self, world: &World) {
        while !matches!(
            self.agent.receive().await,
            Some(FromManager::CertificatePolicy(pb::CertificatePolicy { renew: true, .. }))
        ) {}
        self.node = world.renew(&self.node).await.unwrap();
        self.agent.send(FromAgent::Credentials(self.credentials())).await;
    }
}

/// Returns whether this root signed the certificate directly.
fn is_signed_by(leaf: &str, root: &str) -> bool {
    let read = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(read(root)).unwrap();
    let provider = skep_common::tls::provider();
    let verifier = rustls::server::WebPkiClientVerifier::builder_with_provider(roots.into(), provider).build().unwrap();
    verifier.verify_client_cert(&read(leaf), &[], rustls_pki_types::UnixTime::now()).is_ok()
}

/// Lets a node join and leave. Leaving marks the node as down immediately, with no wait for a
/// heartbeat timeout.
async fn down_node(world: &World) -> NodeCredentials {
    let node = world.join().await;
    let agent = world.open_session(&node).await;
    agent.send(FromAgent::Goodbye(pb::Goodbye { leaving: true })).await;
    world.wait_for_node(node.id, NodeState::Down).await;
    node
}

async fn authority(world: &World) -> AuthorityClient<Channel> {
    AuthorityClient::new(world.connect(Some(&world.first_manager())).await)
}

async fn follow(world: &World, until: impl Fn(&pb::RotationProgress) -> bool) -> pb::RotationProgress {
    let mut watch = authority(world).await.watch_rotation(pb::WatchRotationRequest {}).await.unwrap().into_inner();
    let wait = async {
        loop {
            let progress = watch.message().await.unwrap().expect("the stream stays open during the rotation");
            if until(&progress) {
                return progress;
            }
        }
    };
    tokio::time::timeout(TIME_LIMIT, wait).await.expect("the rotation makes progress in time")
}

#[tokio::test]
async fn nodes_trust_the_new_root_ca_before_they_renew_their_certificates() {
    let world = World::new(LONG_HEARTBEAT).await;
    let worker = world.join().await;
    let mut first_manager = TestAgent::new(&world, world.first_manager()).await;
    let mut other = TestAgent::new(&world, worker).await;
    let (old_token, old_root) = (world.worker_token(), world.first_manager.root.clone());
    authority(&world).await.rotate_root(pb::RotateRootRequest::default()).await.unwrap();
    first_manager.accept_new_roots().await;
    let new_node = world.join().await;
    assert!(
        new_node.certificate.matches("BEGIN").count() == 2,
        "the chain must contain the new root's certificate signed by the old root"
    );
    first_manager.renew_certificate(&world).await;
    let waiting = follow(&world, |progress| progress.certified >= 1).await;
    assert!(waiting.running && waiting.nodes == 3, "{waiting:?}");
    other.accept_new_roots().await;
    other.renew_certificate(&world).await;
    let mut third = TestAgent::new(&world, new_node).await;
    third.accept_new_roots().await;
    let done = follow(&world, |progress| !progress.running).await;
    let cluster = world.store.read().cluster().cloned().unwrap();
    assert_eq!((&done.certificate, &cluster.rotation), (&cluster.root_certificate, &None));
    assert_ne!(cluster.root_certificate, old_root);
    assert!(skep_proto::proof::verify_chain(
        skep_manager_state::caller::MANAGER_OU,
        &first_manager.node.certificate,
        &cluster.root_certificate,
        skep_manager_state::sys::now()
    ));
    assert!(!skep_proto::proof::verify_chain(
        skep_manager_state::caller::MANAGER_OU,
        &world.first_manager.certificate,
        &cluster.root_certificate,
        skep_manager_state::sys::now()
    ));
    assert_ne!(cluster.worker_token, old_token);
    let join = pb::JoinRequest { token: old_token, csr: signing_request().0, ..Default::default() };
    let refused = CaClient::new(world.connect(None).await).join(join).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
}

#[tokio::test]
async fn root_ca_rotation_waits_until_a_down_node_is_abandoned() {
    let world = World::new(LONG_HEARTBEAT).await;
    let absent = down_node(&world).await;
    let mut first_manager = TestAgent::new(&world, world.first_manager()).await;
    let abandon_absent = pb::AbandonRequest { nodes: vec![absent.id.to_bytes()] };
    let refused = authority(&world).await.abandon(abandon_absent.clone()).await.unwrap_err();
    assert!(refused.message().contains("is not being replaced"), "{refused}");
    authority(&world).await.rotate_root(pb::RotateRootRequest::default()).await.unwrap();
    first_manager.accept_new_roots().await;
    first_manager.renew_certificate(&world).await;
    let is_waiting = |progress: &pb::RotationProgress| progress.certified == 1;
    let waiting = follow(&world, is_waiting).await;
    let named: Vec<_> = waiting.waiting.iter().map(|wait| (wait.node.clone(), wait.down)).collect();
    assert_eq!((waiting.running, named), (true, vec![(absent.id.to_bytes(), true)]));
    let abandon_running = pb::AbandonRequest { nodes: vec![world.first_manager.node.to_bytes()] };
    let refused = authority(&world).await.abandon(abandon_running).await.unwrap_err();
    assert!(refused.message().contains("it answers"), "{refused}");
    authority(&world).await.abandon(abandon_absent).await.unwrap();
    follow(&world, |progress| !progress.running).await;
    let node = world.store.read().node(absent.id).cloned().unwrap();
    assert!(node.status.message.contains("left behind"), "{:?}", node.status);
    first_manager.accept_new_roots().await;
    authority(&world).await.rotate_root(pb::RotateRootRequest::default()).await.unwrap();
    first_manager.accept_new_roots().await;
    first_manager.renew_certificate(&world).await;
    let done = follow(&world, |progress| !progress.running).await;
    assert_ne!(done.certificate, waiting.certificate, "the second rotation must not wait for the abandoned node");
}

#[tokio::test]
async fn second_root_rotation_replaces_the_first_rotation() {
    let world = World::new(LONG_HEARTBEAT).await;
    let mut first_manager = TestAgent::new(&world, world.first_manager()).await;
    authority(&world).await.rotate_root(pb::RotateRootRequest::default()).await.unwrap();
    first_manager.accept_new_roots().await;
    let renewed = world.renew(&first_manager.node).await.unwrap();
    let (certificate, key) = generate_root().unwrap();
    let own_root = pb::RotateRootRequest { certificate: certificate.clone(), key, certificate_life_ms: 7_200_000 };
    authority(&world).await.rotate_root(own_root).await.unwrap();
    first_manager.node = renewed;
    first_manager.accept_new_roots().await;
    first_manager.renew_certificate(&world).await;
    let done = follow(&world, |progress| !progress.running).await;
    assert_eq!(done.certificate, certificate);
    assert_eq!(world.store.read().cluster().unwrap().spec.certificate_life, Duration::from_secs(7_200));
}

#[tokio::test]
async fn invalid_root_certificate_is_rejected() {
    let world = World::new(LONG_HEARTBEAT).await;
    let (certificate, key) = generate_root().unwrap();
    let ours = world.store.read().cluster().cloned().unwrap();
    let request = |certificate: &str, key: &str| pb::RotateRootRequest {
        certificate: certificate.to_owned(),
        key: key.to_owned(),
        ..Default::default()
    };
    let cases = [
        (request(&certificate, ""), "both or neither"),
        (request("text", &key), "one certificate"),
        (request(&certificate, "text"), "PKCS 8"),
        (request(&certificate, &generate_root().unwrap().1), "does not belong to the certificate"),
        (request(&ours.root_certificate, &ours.root_key), "the same key as the current root"),
        (pb::RotateRootRequest { certificate_life_ms: 1, ..Default::default() }, "life of certificates"),
    ];
    for (request, words) in cases {
        let refused = authority(&world).await.rotate_root(request).await.unwrap_err();
        assert!(refused.code() == Code::InvalidArgument && refused.message().contains(words), "{refused}");
    }
    assert_eq!(world.store.read().cluster().unwrap().rotation, None);
}

#[tokio::test]
async fn abandoned_nodes_stay_abandoned_in_the_next_root_rotation() {
    let world = World::new(LONG_HEARTBEAT).await;
    let absent = down_node(&world).await;
    let mut authority = authority(&world).await;
    authority.rotate_root(pb::RotateRootRequest::default()).await.unwrap();
    authority.abandon(pb::AbandonRequest { nodes: vec![absent.id.to_bytes()] }).await.unwrap();
    let begun = authority.rotate_root(pb::RotateRootRequest::default()).await.unwrap().into_inner();
    assert_eq!((begun.running, begun.abandoned), (true, 1));
}
