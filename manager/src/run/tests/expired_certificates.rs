//! Tests of expired certificates. A node can use an expired certificate only for renewal. The
//! renewal requires that the cluster state still contains the certificate's key.

use std::time::Duration;

use skep_proto::pb;
use skep_proto::pb::control_client::ControlClient;
use skep_proto::pb::dispatcher_client::DispatcherClient;
use tonic::Code;

use super::client::World;
use skep_manager_state::caller::key_of;
use skep_manager_state::store::Change;
use skep_manager_swarm::ca::{NodeIdentity, renew_own_certificate};

const LONG_HEARTBEAT: Duration = Duration::from_secs(60);

#[tokio::test]
async fn node_can_connect_after_renewing_an_expired_certificate() {
    let world = World::new(LONG_HEARTBEAT).await;
    let expired = world.with_expired_certificate(&world.join().await);
    let refused = DispatcherClient::new(world.connect(Some(&expired)).await).session(tokio_stream::empty()).await;
    let refused = refused.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied);
    assert!(refused.message().contains("it can only be used to renew the certificate"), "{refused}");
    let renewed = world.renew(&expired).await.unwrap();
    drop(world.open_session(&renewed).await);
}

#[tokio::test]
async fn certificate_renewal_can_be_retried_after_a_lost_response() {
    let world = World::new(LONG_HEARTBEAT).await;
    let member = world.join().await;
    for _ in 0..3 {
        world.renew(&member).await.unwrap();
    }
    let first = world.with_expired_certificate(&member);
    let second = world.renew(&first).await.unwrap();
    let third = world.renew(&world.with_expired_certificate(&second)).await.unwrap();
    let outdated = world.renew(&first).await.unwrap_err();
    assert!(outdated.message().contains("its key is not the one that the swarm has stored"), "{outdated}");
    world.renew(&world.with_expired_certificate(&third)).await.unwrap();
}

#[tokio::test]
async fn expired_certificate_allows_only_a_renewal() {
    let world = World::new(LONG_HEARTBEAT).await;
    let (member, other) = (world.join().await, world.join().await);
    let other_key = super::client::NodeCredentials { id: member.id, ..other.clone() };
    let refused = world.renew(&world.with_expired_certificate(&other_key)).await.unwrap_err();
    assert!(refused.message().contains("its key is not the one"), "{refused}");
    let expired = world.with_expired_certificate(&world.first_manager());
    let refused = ControlClient::new(world.connect(Some(&expired)).await).get_cluster(pb::Empty {}).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
    let gone = world.with_expired_certificate(&other);
    let if_version = world.store.read().node(other.id).unwrap().meta.version;
    world.propose(vec![Change::RemoveNode { node: other.id, if_version }]).await;
    let refused = world.renew(&gone).await.unwrap_err();
    assert!(refused.message().contains("was removed from the swarm"), "{refused}");
}

#[tokio::test]
async fn manager_can_renew_its_own_expired_certificate() {
    let world = World::new(LONG_HEARTBEAT).await;
    let valid = world.first_manager.clone();
    assert!(
        renew_own_certificate(&world.store.read(), &valid).unwrap().is_none(),
        "a valid certificate needs no renewal"
    );
    let expired = NodeIdentity {
        certificate: world.with_expired_certificate(&world.first_manager()).certificate,
        ..valid.clone()
    };
    let renewed = renew_own_certificate(&world.store.read(), &expired).unwrap().unwrap();
    assert_eq!((key_of(&renewed.certificate), &renewed.key), (key_of(&valid.certificate), &valid.key));
    world.server.use_identity(&renewed).unwrap();
    world.join().await;
    let worker = world.join().await;
    let worker =
        NodeIdentity { node: worker.id, certificate: world.with_expired_certificate(&worker).certificate, ..expired };
    assert!(
        renew_own_certificate(&world.store.read(), &worker).unwrap().is_none(),
        "only managers may use the root's key"
    );
}
