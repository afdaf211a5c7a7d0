//! Tests of cluster recovery. In some tests, one of three managers creates a new cluster from its
//! own state, and the other two then reconnect. Other tests restore a backup.

use std::assert_matches;
use std::time::Duration;

use skep_proto::model::{Availability, ClusterEpoch, NodeDescription};

use super::group::{TestHost, add_label, free_address, has_label, join_host, leader, shut_down, three_hosts, wait_for};
use crate::run::RestoreConfig;
use crate::{Manager, ManagerConfig};
use skep_manager_state::feature::NEWEST;
use skep_manager_state::store::{ProposeError, RetiredReason, StateBuilder};
use skep_manager_state::sys;

/// Returns the parts of the state that must stay unchanged: the root key, the join tokens and the
/// cluster id.
fn unchanged_state(host: &TestHost) -> (String, String, String, u128) {
    let state = host.manager().store().read();
    let cluster = state.cluster().unwrap();
    let (worker, manager) = (cluster.worker_token.clone(), cluster.manager_token.clone());
    (cluster.root_key.clone(), worker, manager, u128::from_be_bytes(cluster.id.to_bytes().try_into().unwrap()))
}

/// Stops all managers, and starts one of them as the only manager of a new cluster.
async fn force_new_cluster(hosts: &mut [TestHost], survivor: usize) {
    for lost in (0..3).filter(|&host| host != survivor) {
        hosts[lost].stop().await;
    }
    hosts[survivor].stop().await;
    Manager::force_new_cluster(&hosts[survivor].config).await.unwrap();
    hosts[survivor].start().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovered_cluster_keeps_the_state_of_the_old_cluster() {
    let mut hosts = three_hosts().await;
    let leading = leader(&hosts).await;
    add_label(&hosts[leading], "before").await.unwrap();
    let survivor = (leading + 1) % 3;
    wait_for("the survivor to have the write", || has_label(&hosts[survivor], "before")).await;
    let before = unchanged_state(&hosts[survivor]);
    let started_at = sys::now();
    force_new_cluster(&mut hosts, survivor).await;
    assert!(hosts[survivor].manager().leads());
    assert!(has_label(&hosts[survivor], "before"));
    assert_eq!(unchanged_state(&hosts[survivor]), before);
    assert_eq!(hosts[survivor].manager().summary().unwrap().managers, 1);
    assert!(hosts[survivor].manager().store().epoch().unwrap().0 >= started_at.0);
    add_label(&hosts[survivor], "after").await.unwrap();
    let new_host = join_host(&hosts[survivor]).await;
    wait_for("the new manager to have the write", || has_label(&new_host, "after")).await;
    wait_for("two voters", || hosts[survivor].manager().group().voters().count() == 2).await;
    hosts.push(new_host);
    shut_down(hosts).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn former_managers_stop_after_a_cluster_recovery() {
    let mut hosts = three_hosts().await;
    let survivor = (leader(&hosts).await + 1) % 3;
    force_new_cluster(&mut hosts, survivor).await;
    let former_hosts: Vec<usize> = (0..3).filter(|&host| host != survivor).collect();
    for &former in &former_hosts {
        hosts[former].start().await;
    }
    wait_for("both former managers to learn of the new cluster", || {
        former_hosts.iter().all(|&former| hosts[former].manager().store().watch_retired().borrow().is_some())
    })
    .await;
    for &former in &former_hosts {
        let error = add_label(&hosts[former], "former").await;
        assert_matches!(error, Err(ProposeError::NotLeader | ProposeError::ReadOnly(_)));
        wait_for("the former manager to lose leadership", || !hosts[former].manager().leads()).await;
    }
    add_label(&hosts[survivor], "alive").await.unwrap();
    assert!(!has_label(&hosts[survivor], "former"));
    let returning = former_hosts[0];
    hosts[returning].stop().await;
    Manager::archive_state(&hosts[returning].config).await.unwrap();
    hosts[returning].config.managers = vec![hosts[survivor].config.advertise.clone()];
    hosts[returning].manager = Some(Manager::join(hosts[returning].config.clone(), &Default::default()).await.unwrap());
    wait_for("the returning manager to have the write", || has_label(&hosts[returning], "alive")).await;
    wait_for("two voters", || hosts[survivor].manager().group().voters().count() == 2).await;
    shut_down(hosts).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovered_cluster_tells_former_managers_its_new_address() {
    let mut hosts = three_hosts().await;
    let survivor = (leader(&hosts).await + 1) % 3;
    let former_hosts: Vec<usize> = (0..3).filter(|&host| host != survivor).collect();
    for host in &mut hosts {
        host.stop().await;
    }
    let new_address = free_address();
    (hosts[survivor].config.listen, hosts[survivor].config.advertise) = (new_address, new_address.to_string());
    Manager::force_new_cluster(&hosts[survivor].config).await.unwrap();
    for &former in &former_hosts {
        hosts[former].start().await;
    }
    let leading = leader(&hosts).await;
    add_label(&hosts[leading], "former").await.unwrap();
    hosts[survivor].start().await;
    let managers = vec![new_address.to_string()];
    for &former in &former_hosts {
        let retired = hosts[former].manager().store().watch_retired();
        wait_for(
            "the former managers to learn the new address",
            || matches!(&*retired.borrow(), Some(RetiredReason::NewerEpoch { managers: reported, .. }) if *reported == managers),
        )
        .await;
        wait_for("the former manager to lose leadership", || !hosts[former].manager().leads()).await;
    }
    assert!(add_label(&hosts[leading], "later").await.is_err());
    let former_count =
        |hosts: &[TestHost]| hosts[survivor].manager().store().read().cluster().unwrap().former_managers.len();
    assert_eq!(former_count(&hosts), 2, "the new cluster contacts them until they have joined it");
    let returning = former_hosts[0];
    hosts[returning].stop().await;
    Manager::archive_state(&hosts[returning].config).await.unwrap();
    hosts[returning].config.managers = managers;
    hosts[returning].manager = Some(Manager::join(hosts[returning].config.clone(), &Default::default()).await.unwrap());
    wait_for("the new cluster to forget the returned manager", || former_count(&hosts) == 1).await;
    assert!(!has_label(&hosts[survivor], "former"));
    shut_down(hosts).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn newer_epoch_is_ignored_until_confirmed_by_a_manager() {
    let mut hosts = three_hosts().await;
    let survivor = (leader(&hosts).await + 1) % 3;
    let former_hosts: Vec<usize> = (0..3).filter(|&host| host != survivor).collect();
    hosts[survivor].stop().await;
    let leading = leader(&hosts[..]).await;
    let store = hosts[leading].manager().store().clone();
    let (unused_address, false_epoch) = (free_address().to_string(), ClusterEpoch(u64::MAX));
    let others: Vec<String> = former_hosts.iter().map(|&host| hosts[host].config.advertise.clone()).collect();
    assert!(
        store.set_unproven_epoch(false_epoch, [vec![unused_address], others].concat()),
        "a later epoch is worth a check"
    );
    add_label(&hosts[leading], "still").await.unwrap();
    let new_address = free_address();
    (hosts[survivor].config.listen, hosts[survivor].config.advertise) = (new_address, new_address.to_string());
    Manager::force_new_cluster(&hosts[survivor].config).await.unwrap();
    // The old leader must still be active, because it has no signed proof of a later epoch. The
    // claim above had no proof, and the new cluster has not started yet.
    assert_eq!(*store.watch_retired().borrow(), None);
    hosts[survivor].start().await;
    let epoch = hosts[survivor].manager().store().epoch().unwrap();
    store.set_unproven_epoch(epoch, vec![new_address.to_string()]);
    let retired = store.watch_retired();
    wait_for(
        "the manager to learn of the new epoch",
        || matches!(&*retired.borrow(), Some(RetiredReason::NewerEpoch { epoch: reported, .. }) if *reported == epoch),
    )
    .await;
    assert!(!store.set_unproven_epoch(ClusterEpoch(0), Vec::new()));
    shut_down(hosts).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manager_does_not_join_a_cluster_with_an_older_epoch() {
    let hosts = three_hosts().await;
    let leading = leader(&hosts).await;
    let config = hosts[(leading + 1) % 3].config.clone();
    let dir = tempfile::tempdir().unwrap();
    let (new_address, state_dir) = (free_address(), dir.path().join("raft"));
    let epoch = ClusterEpoch(sys::now().0 + 1_000_000);
    let managers = vec![hosts[leading].config.advertise.clone()];
    let config =
        ManagerConfig { state_dir, listen: new_address, advertise: new_address.to_string(), managers, epoch, ..config };
    let store = hosts[leading].manager().store();
    let mut claim = store.watch_unproven_epoch();
    tokio::select! {
        joined = async { Manager::join(config, &Default::default()).await } => panic!("{joined:?}"),
        received = claim.wait_for(|received| received.as_ref().is_some_and(|(reported, _)| *reported == epoch)) => drop(received.unwrap()),
    }
    // The joining manager reports a later epoch, but has no signed proof of it. So the leader does
    // not step down, and only asks other managers for a proof.
    assert_eq!(*store.watch_retired().borrow(), None);
    add_label(&hosts[leading], "still").await.unwrap();
    shut_down(hosts).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovered_cluster_can_use_a_new_address() {
    let mut hosts = three_hosts().await;
    for host in &mut hosts {
        host.stop().await;
    }
    let new_address = free_address();
    (hosts[2].config.listen, hosts[2].config.advertise) = (new_address, new_address.to_string());
    Manager::force_new_cluster(&hosts[2].config).await.unwrap();
    hosts[2].start().await;
    let node = hosts[2].config.identity.node;
    let address = hosts[2].manager().store().read().node(node).unwrap().manager.clone().unwrap().address;
    assert_eq!(address, new_address.to_string());
    let second_attempt =
        tokio::time::timeout(Duration::from_secs(20), Manager::force_new_cluster(&hosts[2].config)).await.unwrap();
    assert!(second_attempt.is_err(), "a state directory in use cannot be changed");
    shut_down(hosts).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_machine_can_restore_a_cluster_from_a_backup() {
    let mut hosts = three_hosts().await;
    let leading = leader(&hosts).await;
    add_label(&hosts[leading], "before").await.unwrap();
    let before = unchanged_state(&hosts[leading]);
    let mut builder = StateBuilder::default();
    let snapshot = hosts[leading].manager().store().snapshot();
    let index = snapshot.index();
    snapshot.for_each(|chunk| builder.add(chunk.unwrap()).unwrap());
    for host in &mut hosts {
        host.stop().await;
    }
    let (dir, listen) = (tempfile::tempdir().unwrap(), free_address());
    let restore = RestoreConfig {
        state_dir: dir.path().join("raft"),
        listen,
        advertise: listen.to_string(),
        availability: Availability::Active,
        description: NodeDescription::default(),
        node_key: None,
        newest_level: NEWEST,
    };
    let (manager, identity) = Manager::restore(restore, builder.finish(index)).await.unwrap();
    assert!(manager.leads());
    let state_dir = dir.path().join("raft");
    let (advertise, managers) = (listen.to_string(), Vec::new());
    let config = ManagerConfig {
        state_dir,
        identity,
        listen,
        advertise,
        managers,
        node_key: None,
        newest_level: NEWEST,
        epoch: ClusterEpoch::default(),
    };
    let host = TestHost::new(manager, config, dir);
    let after = unchanged_state(&host);
    assert_eq!((&after.0, after.3), (&before.0, before.3));
    assert!(after.1 != before.1 && after.2 != before.2, "a backup may hold tokens that were rotated since");
    assert_eq!(host.manager().store().read().nodes().count(), 4);
    add_label(&host, "after").await.unwrap();
    let new_host = join_host(&host).await;
    wait_for("the new manager to have both writes", || has_label(&new_host, "before") && has_label(&new_host, "after"))
        .await;
    shut_down(vec![host, new_host]).await;
}

#[tokio::test]
async fn backup_without_cluster_data_is_rejected() {
    let (dir, listen) = (tempfile::tempdir().unwrap(), free_address());
    let restore = RestoreConfig {
        state_dir: dir.path().join("raft"),
        listen,
        advertise: listen.to_string(),
        availability: Availability::Active,
        description: NodeDescription::default(),
        node_key: None,
        newest_level: NEWEST,
    };
    let error = Manager::restore(restore, StateBuilder::default().finish(9)).await.unwrap_err();
    assert!(error.to_string().contains("contains no cluster"), "{error}");
    assert!(!dir.path().join("raft").exists());
}
