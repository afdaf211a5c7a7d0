//! Tests expired certificates and the replacement of the root certificate.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};

use crate::locking::{kill_during_autolock, unlock, wait_for_new_tls_key};
use crate::managers::{managers, wait_for_status};
use crate::support::swarm::join_as_manager;
use crate::support::{Machine, SOON, TestNetwork, can_run, wait_for};

fn root(machine: &Machine) -> String {
    machine.skep(&["swarm", "ca"]).ok()
}

fn wait_until_ready(manager: &Machine, count: usize) {
    wait_for("the nodes to be ready", SOON, || {
        let states = manager.skep(&["node", "ls", "--format", "{{.Status}}"]);
        (states.code == 0 && states.out.lines().filter(|state| *state == "Ready").count() == count).then_some(())
    });
}

/// Returns the parameters and the key of a new root certificate.
fn own_root() -> (CertificateParams, KeyPair) {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, "our own root");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    (params, KeyPair::generate().unwrap())
}

/// Replaces the machine's certificate with an expired certificate for the same key.
fn expire_certificate(machine: &Machine, ou: &str, issuer: &Issuer<'_, KeyPair>, (node, cluster): (&str, &str)) {
    let key = clear_key(machine);
    fs::write(key_pair_file(machine), format!("{key}{}", expired_certificate(&key, ou, issuer, (node, cluster))))
        .unwrap();
}

fn key_pair_file(machine: &Machine) -> PathBuf {
    machine.data_dir().join("certificates/node.pem")
}

/// Returns the machine's private key, which must not be encrypted.
fn clear_key(machine: &Machine) -> String {
    let key_pair_file = fs::read_to_string(key_pair_file(machine)).unwrap();
    let end = "-----END PRIVATE KEY-----\n";
    key_pair_file[..key_pair_file.find(end).unwrap() + end.len()].to_owned()
}

/// Returns an expired certificate for this key.
fn expired_certificate(key: &str, ou: &str, issuer: &Issuer<'_, KeyPair>, (node, cluster): (&str, &str)) -> String {
    let mut params = CertificateParams::new(vec![node.to_owned(), ou.to_owned()]).unwrap();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, cluster);
    params.distinguished_name.push(DnType::OrganizationalUnitName, ou);
    params.distinguished_name.push(DnType::CommonName, node);
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    (params.not_before, params.not_after) = (rcgen::date_time_ymd(2020, 1, 1), rcgen::date_time_ymd(2020, 4, 1));
    params.signed_by(&KeyPair::from_pem(key).unwrap(), issuer).unwrap().pem()
}

/// Replaces the swarm's root certificate with a certificate that the test has created. So the test
/// has the root key and can sign certificates.
fn with_own_root(manager: &Machine) -> Issuer<'static, KeyPair> {
    let (params, key) = own_root();
    let certificate = params.self_signed(&key).unwrap().pem();
    let (cert_file, key_file) = (manager.scratch("ca.pem"), manager.scratch("ca.key"));
    fs::write(&cert_file, &certificate).unwrap();
    fs::write(&key_file, key.serialize_pem()).unwrap();
    let (cert_file, key_file) = (cert_file.display().to_string(), key_file.display().to_string());
    let shown = manager.skep(&["swarm", "ca", "--rotate", "--ca-cert", &cert_file, "--ca-key", &key_file]).ok();
    assert_eq!((&shown, &root(manager)), (&certificate, &certificate));
    Issuer::new(params, key)
}

/// Returns the ids of the machine's node and of its cluster.
fn ids(machine: &Machine) -> (String, String) {
    let ids = machine.skep(&["info", "--format", "{{.Swarm.NodeID}} {{.Swarm.Cluster.ID}}"]).ok();
    let (node, cluster) = ids.trim().split_once(' ').unwrap();
    (node.to_owned(), cluster.to_owned())
}

#[test]
fn manager_renews_an_expired_certificate_after_unlocking() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let (mut manager, worker) = (network.machine(), network.machine());
    manager.init();
    worker.join(&manager);
    wait_until_ready(&manager, 2);
    let issuer = with_own_root(&manager);
    let ((node, cluster), key) = (ids(&manager), clear_key(&manager));
    // Kill the daemon after it has encrypted its TLS key, but before it has switched to a new TLS
    // key. The test knows only the old key, and needs it to create an expired certificate.
    let obstacle = manager.data_dir().join("manager/key.tmp");
    let unlock_key = kill_during_autolock(&mut manager, &obstacle);
    let sealed = fs::read_to_string(key_pair_file(&manager)).unwrap();
    let (sealed, _) = sealed.split_once("-----BEGIN CERTIFICATE-----").unwrap();
    let old = expired_certificate(&key, "swarm-manager", &issuer, (&node, &cluster));
    fs::write(key_pair_file(&manager), format!("{sealed}{old}")).unwrap();
    manager.start();
    assert!(manager.skep(&["node", "ls"]).refused(1).contains("this manager is locked"));
    unlock(&manager, &unlock_key).ok();
    wait_until_ready(&manager, 2);
    assert!(manager.log().contains("this manager renewed its certificate by itself"), "{}", manager.log());
    wait_for_new_tls_key(&manager);
    assert!(!fs::read_to_string(key_pair_file(&manager)).unwrap().contains("BEGIN PRIVATE KEY"));
    manager.skep(&["service", "create", "-d", "--replicas", "0", "--name", "there", "skep/hello"]).ok();
}

#[test]
fn swarm_with_expired_certificates_recovers_by_itself() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let (mut manager, mut worker) = (network.machine(), network.machine());
    manager.init();
    worker.join(&manager);
    wait_until_ready(&manager, 2);
    manager.skep(&["service", "create", "--name", "web", "--replicas", "4", "skep/hello"]).ok();
    let issuer = with_own_root(&manager);
    let ((first, cluster), (second, _)) = (ids(&manager), ids(&worker));
    // With a long heartbeat period, the worker is not reported as lost while it renews its
    // certificate.
    manager.skep(&["swarm", "update", "--dispatcher-heartbeat", "20s"]).ok();
    let before = (manager.container_pids(), worker.container_pids());
    manager.stop();
    worker.stop();
    expire_certificate(&manager, "swarm-manager", &issuer, (&first, &cluster));
    expire_certificate(&worker, "swarm-worker", &issuer, (&second, &cluster));
    worker.start();
    manager.start();
    wait_until_ready(&manager, 2);
    assert!(manager.log().contains("this manager renewed its certificate by itself"), "{}", manager.log());
    // The worker's stored state `Ready` may be stale. So check the worker's log to verify that it
    // has reconnected.
    wait_for("the worker to renew its certificate and open a session", SOON, || {
        let log = worker.log();
        log.split_once("requesting a new one from the managers")?.1.contains("session opened").then_some(())
    });
    assert_eq!((manager.container_pids(), worker.container_pids()), before, "no task may be restarted");
    manager.skep(&["service", "scale", "web=6"]).ok();
}

fn wait_for_warning(machine: &Machine, words: &str) {
    wait_for(words, SOON, || machine.skep(&["info"]).err.contains(words).then_some(()));
}

#[test]
fn manager_with_an_old_root_certificate_cannot_force_a_new_cluster() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut all = managers(&network, 3);
    wait_for_status(&all[0], "m3 Ready Reachable");
    all[2].kill();
    wait_for_status(&all[0], "m3 Down Unreachable");
    all[0].skep(&["swarm", "ca", "--rotate", "-d"]).ok();
    wait_for("the next command to run", SOON, || {
        let shown = all[1].skep(&["swarm", "ca"]).err;
        shown.contains("skep node demote m3 && skep swarm ca --abandon m3").then_some(())
    });
    all[0].skep(&["node", "demote", "m3"]).ok();
    all[0].skep(&["swarm", "ca", "--abandon", "m3"]).ok();
    let assert_left_behind = |machine: &Machine| {
        wait_for_warning(machine, "it was left behind when the swarm's root certificate was replaced");
        for command in [&["node", "ls"][..], &["swarm", "init", "--force-new-cluster"]] {
            let refused = machine.skep(command).refused(1);
            assert!(refused.contains("left behind") && refused.contains("`skep swarm leave --force`"), "{refused}");
        }
    };
    all[2].start();
    assert_left_behind(&all[2]);
    // The root certificate is replaced twice while the third manager is down. After that, this
    // manager cannot verify the current root with its old root.
    all[2].kill();
    all[0].skep(&["swarm", "ca", "--rotate"]).ok();
    all[2].start();
    assert_left_behind(&all[2]);
    all[2].skep(&["swarm", "leave", "--force"]).ok();
    all[0].skep(&["node", "rm", "--force", "m3"]).ok();
    join_as_manager(&all[2], &all[0]).ok();
    wait_for_status(&all[0], "m3 Ready Reachable");
}

#[test]
fn ca_rotation_completes_after_a_dead_node_is_abandoned() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let (manager, worker, mut lost) = (network.machine(), network.machine(), network.machine());
    let late = network.machine();
    manager.init();
    worker.join(&manager);
    lost.join(&manager);
    wait_until_ready(&manager, 3);
    manager
        .skep(&[
            "service",
            "create",
            "--name",
            "web",
            "--replicas",
            "2",
            "--constraint",
            "node.hostname==m2",
            "skep/hello",
        ])
        .ok();
    let (old, before) = (root(&manager), worker.container_pids());
    let token = manager.skep(&["swarm", "join-token", "-q", "worker"]).ok().trim().to_owned();
    lost.kill();
    manager.skep(&["swarm", "ca", "--rotate", "-d"]).ok();
    let refused = manager.skep(&["swarm", "ca", "--abandon", "m2"]).refused(1);
    assert!(refused.contains("it answers"), "{refused}");
    wait_for("the node to be down", SOON, || {
        let states = manager.column(&["node", "ls"], "{{.Hostname}} {{.Status}}");
        states.contains(&"m3 Down".to_owned()).then_some(())
    });
    assert_eq!(root(&manager), old, "the rotation must wait for the node that is down");
    wait_for("the rotation to wait only for this node", SOON, || {
        let shown = manager.skep(&["swarm", "ca"]).err;
        (shown.contains("is being replaced") && shown.contains("waiting for m3 (down)")).then_some(())
    });
    assert!(manager.skep(&["info"]).ok().contains("Root Rotation In Progress: true"));
    let result = manager.skep(&["swarm", "ca", "--abandon", "m3"]);
    assert_eq!(result.code, 0, "{result:?}");
    assert!(result.err.contains("root certificate replaced"), "{result:?}");
    assert_ne!(root(&manager), old);
    assert_eq!(worker.container_pids(), before, "no task may be restarted");
    let remote = format!("{}:2377", manager.address);
    let refused = late.skep(&["swarm", "join", "--token", &token, &remote]).refused(1);
    assert!(refused.contains("root certificate was replaced"), "{refused}");
    late.join(&manager);
    lost.start();
    wait_for_warning(&lost, "it was left behind when the swarm's root certificate was replaced");
    let told = manager.skep(&["node", "inspect", "--format", "{{.Status.Message}}", "m3"]).ok();
    assert!(told.contains("left behind"), "{told}");
    lost.skep(&["swarm", "leave", "--force"]).ok();
    lost.join(&manager);
    wait_until_ready(&manager, 4);
}

#[test]
fn manager_with_the_current_root_certificate_can_force_a_new_cluster() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut all = managers(&network, 3);
    wait_for_status(&all[0], "m3 Ready Reachable");
    all[2].stop();
    let (data, old) = (all[2].data_dir(), all[2].scratch("old"));
    let copy = |from: &Path, to: &Path| {
        let copied = Command::new("cp").arg("-a").arg(from).arg(to).status();
        assert!(copied.unwrap().success());
    };
    copy(&data, &old);
    all[2].start();
    wait_for_status(&all[0], "m3 Ready Reachable");
    all[0].skep(&["swarm", "ca", "--rotate"]).ok();
    all[2].stop();
    fs::remove_dir_all(&data).unwrap();
    copy(&old, &data);
    all[1].kill();
    all[2].start();
    wait_for_warning(&all[0], "know only a root certificate that was replaced (m3 at");
    let told = all[0].skep(&["info"]).err;
    assert!(told.contains("--force-new-cluster") && told.contains("m2 at") && told.contains("cannot help"), "{told}");
    wait_for_warning(&all[2], "it was left behind when the swarm's root certificate was replaced");
    assert!(all[2].skep(&["swarm", "init", "--force-new-cluster"]).refused(1).contains("left behind"));
    all[0].skep(&["swarm", "init", "--force-new-cluster"]).ok();
    all[2].skep(&["swarm", "leave", "--force"]).ok();
    wait_for_status(&all[0], "m3 Down");
    all[0].skep(&["node", "rm", "--force", "m3"]).ok();
    join_as_manager(&all[2], &all[0]).ok();
    wait_for_status(&all[0], "m3 Ready Reachable");
}
