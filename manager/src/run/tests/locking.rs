//! Tests of the unlock key: how the key changes, and which nodes get it.

use std::time::Duration;

use skep_proto::model::{NodeRole, UnlockKey};
use skep_proto::pb;
use skep_proto::pb::ca_client::CaClient;
use skep_proto::pb::control_client::ControlClient;
use tonic::Code;
use tonic::transport::Channel;

use super::client::{World, signing_request};

const LONG_HEARTBEAT: Duration = Duration::from_secs(60);

async fn set_autolock(control: &mut ControlClient<Channel>, autolock: bool) {
    let cluster = control.get_cluster(pb::Empty {}).await.unwrap().into_inner().cluster.unwrap();
    let spec = Some(pb::ClusterSpec { autolock, ..cluster.spec.unwrap() });
    let version = cluster.meta.unwrap().version;
    let after = control.update_cluster(pb::UpdateClusterRequest { version, spec }).await.unwrap().into_inner();
    let after = after.cluster.unwrap();
    assert_eq!((after.spec.unwrap().autolock, after.lock), (autolock, None), "the reply must not contain the key");
}

async fn unlock_key(control: &mut ControlClient<Channel>, id: &str) -> Result<UnlockKey, tonic::Status> {
    let reply = control.get_unlock_key(pb::UnlockKeyRequest { id: id.to_owned() }).await?.into_inner();
    Ok(reply.key.parse().unwrap())
}

#[tokio::test]
async fn unlock_key_can_be_managed_through_the_api() {
    let world = World::new(LONG_HEARTBEAT).await;
    let mut control = ControlClient::new(world.connect(Some(&world.first_manager())).await);
    for refused in [
        unlock_key(&mut control, "").await.unwrap_err(),
        control.rotate_unlock_key(pb::Empty {}).await.map(drop).unwrap_err(),
    ] {
        assert_eq!(refused.code(), Code::FailedPrecondition);
        assert!(refused.message().contains("autolock is off"), "{refused}");
    }
    set_autolock(&mut control, true).await;
    let first = unlock_key(&mut control, "").await.unwrap();
    set_autolock(&mut control, true).await;
    assert_eq!(unlock_key(&mut control, "").await.unwrap(), first, "autolock is already on, so the key stays");
    let second = control.rotate_unlock_key(pb::Empty {}).await.unwrap().into_inner().key;
    assert_eq!(unlock_key(&mut control, "").await.unwrap().to_string(), second);
    assert_ne!(first.to_string(), second);
    assert_eq!(
        unlock_key(&mut control, &first.id().to_string()).await.unwrap(),
        first,
        "a manager that was down needs the previous key"
    );
    assert_eq!(unlock_key(&mut control, "00000000").await.unwrap_err().code(), Code::NotFound);
    assert_eq!(unlock_key(&mut control, "x").await.unwrap_err().code(), Code::InvalidArgument);
    set_autolock(&mut control, false).await;
    assert_eq!(unlock_key(&mut control, "").await.unwrap_err().code(), Code::FailedPrecondition);
    assert_eq!(unlock_key(&mut control, &first.id().to_string()).await.unwrap(), first);
    let state = world.store.read();
    assert_eq!(state.cluster().unwrap().lock.version, 3);
}

#[tokio::test]
async fn managers_get_the_unlock_key_but_workers_do_not() {
    let world = World::new(LONG_HEARTBEAT).await;
    let mut control = ControlClient::new(world.connect(Some(&world.first_manager())).await);
    set_autolock(&mut control, true).await;
    control.rotate_unlock_key(pb::Empty {}).await.unwrap();
    let current = unlock_key(&mut control, "").await.unwrap();
    let mut ca = CaClient::new(world.connect(None).await);
    let join = |token| pb::JoinRequest { token, csr: signing_request().0, ..Default::default() };
    assert_eq!(ca.join(join(world.worker_token())).await.unwrap().into_inner().lock, None);
    let lock = ca.join(join(world.manager_token())).await.unwrap().into_inner().lock.unwrap();
    assert_eq!((lock.version, lock.key, lock.previous_keys.len()), (2, current.as_bytes().to_vec(), 0));
    let worker = world.join().await;
    let mut ca = CaClient::new(world.connect(Some(&worker)).await);
    assert_eq!(ca.renew(pb::RenewRequest { csr: signing_request().0 }).await.unwrap().into_inner().lock, None);
    let mut control = ControlClient::new(world.connect(Some(&worker)).await);
    assert_eq!(unlock_key(&mut control, "").await.unwrap_err().code(), Code::PermissionDenied);
    let promoted = world.join_with(world.worker_token()).await;
    world.set_role(promoted.id, NodeRole::Manager).await;
    let mut ca = CaClient::new(world.connect(Some(&promoted)).await);
    let lock = ca.renew(pb::RenewRequest { csr: signing_request().0 }).await.unwrap().into_inner().lock.unwrap();
    assert_eq!(lock.key, current.as_bytes().to_vec());
}
