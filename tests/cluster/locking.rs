//! Tests autolock. With autolock, a manager is locked after a restart, until the user enters the
//! unlock key.

use std::fs;
use std::path::{Path, PathBuf};

use crate::support::swarm::join_as_manager;
use crate::support::{CommandResult, Machine, SOON, TestNetwork, can_run, wait_for};

/// First bytes of an unencrypted private key in PEM format.
const CLEAR: &[u8] = b"-----BEGIN PRIVATE KEY-----";

fn files(dir: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(dir) else { return Vec::new() };
    let entries = entries.flatten().map(|entry| entry.path());
    entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

/// Returns the machine's files that contain one of these secrets. Skips images and containers: one
/// image contains the `skep` binary, which would match the PEM header [`CLEAR`].
fn files_with(machine: &Machine, secrets: &[&[u8]]) -> Vec<PathBuf> {
    let all = ["agent", "certificates", "manager"].iter().flat_map(|dir| files(&machine.data_dir().join(dir)));
    let own =
        fs::read_dir(machine.data_dir()).unwrap().flatten().map(|entry| entry.path()).filter(|path| path.is_file());
    let holds = |path: &PathBuf| {
        let bytes = fs::read(path).unwrap_or_default();
        secrets.iter().any(|secret| bytes.windows(secret.len()).any(|part| part == *secret))
    };
    all.chain(own).filter(holds).collect()
}

fn state(machine: &Machine) -> String {
    machine.skep(&["info", "--format", "{{.Swarm.LocalNodeState}}"]).ok().trim().to_owned()
}

/// Returns the id of the unlock key that encrypts the machine's keys.
fn unlock_key_id(machine: &Machine) -> String {
    machine.skep(&["info", "--format", "{{.Swarm.UnlockKeyID}}"]).ok().trim().to_owned()
}

fn key(machine: &Machine) -> String {
    machine.skep(&["swarm", "unlock-key", "-q"]).ok().trim().to_owned()
}

pub(crate) fn unlock(machine: &Machine, key: &str) -> CommandResult {
    machine.skep_with(&["swarm", "unlock"], key.as_bytes())
}

fn wait_until_sealed(machine: &Machine, secrets: &[&[u8]]) {
    wait_for("all keys to be encrypted", SOON, || files_with(machine, secrets).is_empty().then_some(()));
}

fn wait_until_clear(machine: &Machine) {
    wait_for("the keys to be decrypted", SOON, || {
        let is_clear = machine.data_dir().join("manager/key").metadata().is_ok_and(|meta| meta.len() == 32);
        (is_clear && !files_with(machine, &[CLEAR]).is_empty() && unlock_key_id(machine).is_empty()).then_some(())
    });
}

fn wait_for_node(machine: &Machine, wanted: &str) {
    wait_for(wanted, SOON, || {
        let result = machine.skep(&["node", "ls", "--format", "{{.Hostname}} {{.Status}} {{.ManagerStatus}}"]);
        result.out.lines().any(|line| line.trim() == wanted).then_some(())
    });
}

fn restart(machine: &mut Machine) {
    machine.kill();
    machine.start();
}

#[test]
fn locked_manager_refuses_commands() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let (first, second, mut third) = (network.machine(), network.machine(), network.machine());
    first.init();
    join_as_manager(&second, &first).ok();
    join_as_manager(&third, &first).ok();
    wait_for_node(&first, "m3 Ready Reachable");
    first.skep(&["service", "create", "--name", "web", "--replicas", "3", "skep/hello"]).ok();
    let all = [&first, &second, &third];
    let data_keys = all.map(|machine| fs::read(machine.data_dir().join("manager/key")).unwrap());
    let pair = |machine: &Machine| fs::read_to_string(machine.data_dir().join("certificates/node.pem")).unwrap();
    let tls_key = pair(&third).lines().nth(1).unwrap().to_owned();
    let result = first.skep(&["swarm", "update", "--autolock"]).ok();
    let key = key(&second);
    assert!(result.contains(&key) && key.starts_with("SWMKEY-1-"), "{result}");
    for (machine, data_key) in all.iter().zip(&data_keys) {
        assert_eq!(data_key.len(), 32);
        let secrets: [&[u8]; 4] = [CLEAR, data_key, tls_key.as_bytes(), key.as_bytes()];
        assert_eq!(
            files_with(machine, &secrets),
            Vec::<PathBuf>::new(),
            "the command must wait until all managers have encrypted their keys"
        );
    }
    let before = third.container_pids();
    restart(&mut third);
    assert_eq!(state(&third), "locked");
    let id = unlock_key_id(&third);
    let commands: [&[&str]; 9] = [
        &["node", "ls"],
        &["service", "ls"],
        &["service", "create", "skep/hello"],
        &["swarm", "ca"],
        &["swarm", "unlock-key"],
        &["swarm", "update", "--autolock=false"],
        &["swarm", "leave"],
        &["swarm", "init"],
        &["swarm", "join", "--token", "SWMTKN-1-x", "10.99.0.11:2377"],
    ];
    for command in commands {
        let sentence = third.skep(command).refused(1);
        assert!(sentence.contains("this manager is locked") && sentence.contains(&id), "{command:?}: {sentence}");
    }
    assert!(third.skep(&["info"]).ok().contains(" Swarm: locked\n"));
    let listening = third.run(&["ss", "-ltn"]).stdout;
    assert!(!String::from_utf8_lossy(&listening).contains(":2377"), "no process may listen on the port");
    assert_eq!(third.container_pids(), before);
    let stored_keys = |machine: &Machine| (pair(machine), fs::read(machine.data_dir().join("lock.json")).unwrap());
    let before_unlock = stored_keys(&third);
    let wrong = unlock(&third, "SWMKEY-1-AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA").refused(1);
    assert!(wrong.contains(&id) && wrong.contains("the given key is"), "{wrong}");
    let cut = unlock(&third, &key[..key.len() - 1]).refused(1);
    assert!(cut.contains("was it cut?") && !cut.contains(&key[9..20]), "{cut}");
    unlock(&third, "\n").refused(2);
    assert_eq!((state(&third), stored_keys(&third)), ("locked".to_owned(), before_unlock));
    unlock(&third, &format!("{key}\n")).ok();
    wait_for_node(&third, "m3 Ready Reachable");
    assert!(unlock(&third, &key).refused(1).contains("not locked"));
    first.skep(&["service", "scale", "web=4"]).ok();
    assert!(
        all_logs(&[&first, &second, &third]).iter().all(|log| !log.contains(&key[9..]) && !log.contains("PRIVATE"))
    );
}

fn all_logs(machines: &[&Machine]) -> Vec<String> {
    machines.iter().map(|machine| machine.log()).collect()
}

#[test]
fn manager_that_missed_a_key_rotation_accepts_the_old_unlock_key() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let (first, mut second, mut third) = (network.machine(), network.machine(), network.machine());
    let result = first.skep(&["swarm", "init", "--autolock", "--advertise-addr", &first.address]).ok();
    let old = key(&first);
    assert!(result.contains(&old), "{result}");
    assert_eq!(files_with(&first, &[CLEAR]), Vec::<PathBuf>::new(), "the key must never be on disk without encryption");
    join_as_manager(&second, &first).ok();
    join_as_manager(&third, &first).ok();
    wait_for_node(&first, "m3 Ready Reachable");
    let old_id = unlock_key_id(&third);
    third.kill();
    wait_for_node(&first, "m3 Down Unreachable");
    let result = second.skep(&["swarm", "unlock-key", "--rotate"]);
    let new = key(&first);
    assert!(result.err.contains("no answer from m3"), "{result:?}");
    assert!(result.out.contains(&new) && new != old, "{result:?}");
    assert_ne!(unlock_key_id(&second), old_id, "each manager that answers must use the new key");
    third.start();
    let told = unlock(&third, &new).refused(1);
    assert!(
        told.contains(&old_id) && told.contains("unlock-key --id"),
        "the error must contain the id of the key: {told}"
    );
    let found = first.skep(&["swarm", "unlock-key", "-q", "--id", &old_id]).ok();
    assert_eq!(found.trim(), old);
    unlock(&third, &found).ok();
    wait_for("the third manager to follow", SOON, || (unlock_key_id(&third) == unlock_key_id(&first)).then_some(()));
    restart(&mut third);
    assert!(unlock(&third, &old).refused(1).contains(&old_id), "the old key must be invalid");
    unlock(&third, &new).ok();
    // After a restart of all managers, there is no leader until two of three are unlocked.
    let mut first = first;
    for machine in [&mut first, &mut second, &mut third] {
        restart(machine);
    }
    unlock(&first, &new).ok();
    unlock(&second, &new).ok();
    second.skep_during_election(&["node", "ls"]).ok();
    second.skep(&["swarm", "update", "--autolock=false"]).ok();
    wait_until_clear(&first);
    wait_until_clear(&second);
    assert_eq!(state(&third), "locked", "a manager that was off must stay locked");
    unlock(&third, &new).ok();
    wait_until_clear(&third);
    restart(&mut third);
    assert_eq!(state(&third), "active");
    assert!(first.skep(&["swarm", "unlock-key"]).refused(1).contains("autolock is off"));
}

/// Returns the files with the machine's keys, in the order in which they are encrypted.
fn key_files(machine: &Machine) -> [PathBuf; 3] {
    ["lock.json", "certificates/node.pem", "manager/key"].map(|name| machine.data_dir().join(name))
}

/// Enables autolock, and kills the daemon before all key files are encrypted. Returns the unlock
/// key. To block the encryption, creates a directory at `obstacle`, a path where the daemon must
/// write a file.
pub(crate) fn kill_during_autolock(machine: &mut Machine, obstacle: &Path) -> String {
    fs::create_dir(obstacle).unwrap();
    let key = std::thread::scope(|scope| {
        let switching = scope.spawn(|| machine.skep(&["swarm", "update", "--autolock"]));
        wait_for("the change to reach the obstacle", SOON, || {
            let tries = machine.log().matches("could not be changed to the swarm's autolock setting").count();
            (tries > 0 && !unlock_key_id(machine).is_empty()).then_some(())
        });
        let key = key(machine);
        machine.signal(nix::sys::signal::Signal::SIGKILL);
        switching.join().unwrap();
        key
    });
    machine.kill();
    fs::remove_dir(obstacle).unwrap();
    key
}

/// Waits until the machine has replaced its TLS key. The daemon replaces the key because it was
/// stored unencrypted.
pub(crate) fn wait_for_new_tls_key(machine: &Machine) {
    let pair = machine.data_dir().join("certificates/node.pem");
    wait_for("another TLS key", SOON, || (!fs::read_to_string(&pair).unwrap().contains("Lay-In-Clear")).then_some(()));
}

#[test]
fn daemon_finishes_enabling_autolock_after_a_crash() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut machine = network.machine();
    machine.init();
    // In the first round, the daemon is killed before it has encrypted a key file. In the second
    // round, it has encrypted the TLS key, but not the key of the Raft log.
    for (round, obstacle) in ["certificates/node.new", "manager/key.tmp"].into_iter().enumerate() {
        let obstacle = machine.data_dir().join(obstacle);
        let clear = key_files(&machine).map(|path| fs::read(path).unwrap_or_default());
        let tls_key = String::from_utf8_lossy(&clear[1]).lines().nth(1).unwrap().to_owned();
        let key = kill_during_autolock(&mut machine, &obstacle);
        let pair = fs::read_to_string(&key_files(&machine)[1]).unwrap();
        assert_eq!((pair.contains("Lay-In-Clear"), pair.contains(&tls_key)), (round == 1, round == 0));
        machine.start();
        if round == 1 {
            assert_eq!(state(&machine), "locked");
            unlock(&machine, &key).ok();
        }
        wait_until_sealed(&machine, &[CLEAR, &clear[2]]);
        wait_for_new_tls_key(&machine);
        wait_for("the log's old key to be removed", SOON, || {
            key_files(&machine)[2].metadata().is_ok_and(|meta| meta.len() == 68).then_some(())
        });
        assert_eq!(state(&machine), "active");
        restart(&mut machine);
        unlock(&machine, &key).ok();
        machine
            .skep(&["service", "create", "-d", "--replicas", "0", "--name", &format!("s{round}"), "skep/hello"])
            .ok();
        machine.skep(&["swarm", "update", "--autolock=false"]).ok();
        wait_until_clear(&machine);
        assert!(fs::read(&key_files(&machine)[2]).unwrap() != clear[2], "the log must have a new key");
    }
}

#[test]
fn daemon_finishes_disabling_autolock_after_a_crash() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut machine = network.machine();
    machine.init();
    let paths = key_files(&machine);
    machine.skep(&["swarm", "update", "--autolock"]).ok();
    wait_until_sealed(&machine, &[CLEAR]);
    wait_for_new_tls_key(&machine);
    let key = key(&machine);
    wait_for("the log's old key to be removed", SOON, || {
        paths[2].metadata().is_ok_and(|meta| meta.len() == 68).then_some(())
    });
    let sealed = paths.clone().map(|path| fs::read(path).ok());
    machine.skep(&["swarm", "update", "--autolock=false"]).ok();
    wait_until_clear(&machine);
    let clear = paths.clone().map(|path| fs::read(path).ok());
    // When autolock is turned off, the files are decrypted in reverse order. Simulate a crash after
    // one decrypted file, and then after two.
    for written in [1, 2] {
        machine.kill();
        for (place, path) in paths.iter().enumerate().rev() {
            let content = if place + written >= paths.len() { &clear[place] } else { &sealed[place] };
            fs::write(path, content.as_ref().unwrap()).unwrap();
        }
        machine.start();
        if written == 1 {
            assert_eq!(state(&machine), "locked");
            unlock(&machine, &key).ok();
        }
        wait_until_clear(&machine);
        restart(&mut machine);
        assert_eq!(state(&machine), "active");
    }
}

#[test]
fn only_managers_encrypt_their_keys() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let (first, mut second) = (network.machine(), network.machine());
    first.skep(&["swarm", "init", "--autolock", "--advertise-addr", &first.address]).ok();
    second.join(&first);
    wait_for_node(&first, "m2 Ready");
    assert!(!files_with(&second, &[CLEAR]).is_empty(), "the keys of a worker are not encrypted");
    first.skep(&["node", "promote", "m2"]).ok();
    wait_for_node(&first, "m2 Ready Reachable");
    wait_until_sealed(&second, &[CLEAR]);
    let key = key(&first);
    restart(&mut second);
    unlock(&second, &key).ok();
    wait_for_node(&first, "m2 Ready Reachable");
    first.skep(&["node", "demote", "m2"]).ok();
    wait_for_node(&first, "m2 Ready");
    wait_for("the lock file to be removed", SOON, || (!second.data_dir().join("lock.json").exists()).then_some(()));
    restart(&mut second);
    assert_eq!(state(&second), "active");
    wait_for_node(&first, "m2 Ready");
    first.skep(&["node", "promote", "m2"]).ok();
    wait_for_node(&first, "m2 Ready Reachable");
    restart(&mut second);
    second.skep(&["swarm", "leave"]).refused(1);
    second.skep(&["swarm", "leave", "--force"]).ok();
    assert_eq!(state(&second), "inactive");
    assert_eq!(files(&second.data_dir().join("certificates")), Vec::<PathBuf>::new());
    assert!(!second.data_dir().join("lock.json").exists() && !second.data_dir().join("manager").exists());
}

#[test]
fn autolock_stays_enabled_after_forcing_a_new_cluster() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let (mut first, mut second) = (network.machine(), network.machine());
    first.skep(&["swarm", "init", "--autolock", "--advertise-addr", &first.address]).ok();
    join_as_manager(&second, &first).ok();
    wait_for_node(&first, "m2 Ready Reachable");
    let old = key(&first);
    first.kill();
    restart(&mut second);
    let refused = second.skep(&["swarm", "init", "--force-new-cluster"]).refused(1);
    assert!(refused.contains("this manager is locked"), "{refused}");
    unlock(&second, &old).ok();
    second.skep(&["swarm", "init", "--force-new-cluster"]).ok();
    assert_eq!(files_with(&second, &[CLEAR]), Vec::<PathBuf>::new());
    assert_eq!(key(&second), old);
    second.skep(&["swarm", "unlock-key", "--rotate"]).ok();
    let new = key(&second);
    wait_for("the new unlock key to be applied", SOON, || is_locked_with(&second, &new).then_some(()));
    restart(&mut second);
    unlock(&second, &old).refused(1);
    unlock(&second, &new).ok();
    first.start();
    unlock(&first, &old).ok();
    wait_for_node(&second, "m1 Ready Reachable");
    wait_for("the returned manager to use the new unlock key", SOON, || is_locked_with(&first, &new).then_some(()));
    assert_eq!(files_with(&first, &[CLEAR]), Vec::<PathBuf>::new());
    restart(&mut first);
    unlock(&first, &new).ok();
}

/// Returns whether the machine's keys are encrypted with this unlock key.
fn is_locked_with(machine: &Machine, key: &str) -> bool {
    let id = unlock_key_id(machine);
    machine.skep(&["swarm", "unlock-key", "-q", "--id", &id]).out.trim() == key
}

#[test]
fn restored_swarm_keeps_its_unlock_key() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut first = network.machine();
    first.skep(&["swarm", "init", "--autolock", "--advertise-addr", &first.address]).ok();
    first.skep(&["service", "create", "-d", "--replicas", "0", "--name", "there", "skep/hello"]).ok();
    let (unlock_key, file) = (key(&first), first.scratch("backup").display().to_string());
    let recovery = first.scratch("recovery");
    fs::write(&recovery, first.skep(&["backup", "-q", &file]).ok()).unwrap();
    first.kill();
    let mut fresh = network.machine();
    let result = fresh.skep(&["restore", "--key-file", &recovery.display().to_string(), &file]).ok();
    assert!(!result.contains(&unlock_key[9..]), "{result}");
    assert_eq!(
        files_with(&fresh, &[CLEAR, unlock_key.as_bytes()]),
        Vec::<PathBuf>::new(),
        "the key must never be on disk without encryption"
    );
    restart(&mut fresh);
    assert_eq!(state(&fresh), "locked");
    unlock(&fresh, &unlock_key).ok();
    wait_for_node(&fresh, "m2 Ready Leader");
    assert_eq!(fresh.column(&["service", "ls"], "{{.Name}}"), ["there"]);
    // The old manager learns of the restored swarm only after it is unlocked.
    first.start();
    assert_eq!(state(&first), "locked");
    unlock(&first, &unlock_key).ok();
    wait_for_node(&fresh, "m1 Ready Reachable");
    assert_eq!(files_with(&first, &[CLEAR]), Vec::<PathBuf>::new());
    wait_for("both managers to use the same unlock key", SOON, || {
        (is_locked_with(&first, &unlock_key) && is_locked_with(&fresh, &unlock_key)).then_some(())
    });
}
