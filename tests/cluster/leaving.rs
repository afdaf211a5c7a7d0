//! Tests commands that remove a swarm, a node or a daemon. They must not remove anything else.

use std::fs;
use std::time::{Duration, Instant};

use crate::managers::{managers, wait_for_status};
use crate::support::swarm::{change, statuses};
use crate::support::{Machine, SKEP, SOON, TestNetwork, can_run, wait_for};

/// Runs `up` or `down` on the machine's own directories. Returns the exit code and the whole
/// output.
fn on_own_dirs(machine: &Machine, words: &[&str]) -> (i32, String) {
    let (data, run) = (machine.data_dir().display().to_string(), machine.run_dir().display().to_string());
    let dirs = ["--data-dir", &data, "--run-dir", &run, "--cgroup-parent", &machine.name];
    let output = machine.run(&[&[SKEP], words, &dirs].concat());
    let result = [output.stdout, output.stderr].concat();
    (output.status.code().unwrap_or(-1), String::from_utf8_lossy(&result).into_owned())
}

#[test]
fn down_command_refuses_to_remove_a_manually_created_swarm() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.init();
    machine.skep(&["service", "create", "--name", "web", "skep/hello"]).ok();
    let before = machine.container_pids();
    let (code, result) = on_own_dirs(&machine, &["down"]);
    assert!(
        code == 1 && result.contains("`skep up` did not create") && result.contains("a manager of a swarm"),
        "{result}"
    );
    let (code, result) = on_own_dirs(&machine, &["up", "-d"]);
    assert!(code == 1 && result.contains("a manager of one already"), "{result}");
    assert_eq!(machine.container_pids(), before);
    let (code, result) = on_own_dirs(&machine, &["down", "--force"]);
    assert!(code == 0 && result.contains("nothing of skep is left"), "{result}");
    assert!(!machine.data_dir().exists());
}

#[test]
fn down_command_keeps_a_manually_started_daemon() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.import_busybox("box");
    let (code, result) = on_own_dirs(&machine, &["up"]);
    assert_eq!(code, 0, "{result}");
    assert_eq!(machine.container_pids().len(), 3);
    let (data, run) = (machine.data_dir(), machine.run_dir());
    for hint in [
        format!(" -H unix://{}/skep.sock dashboard\n", run.display()),
        format!(" down --data-dir {} --run-dir {} --cgroup-parent ", data.display(), run.display()),
    ] {
        assert!(result.contains(&hint), "{result}");
    }
    let (code, result) = on_own_dirs(&machine, &["down"]);
    assert!(
        code == 0 && result.contains("kept, because") && result.contains("the daemon, which continues to run"),
        "{result}"
    );
    assert_eq!(machine.skep(&["info", "--format", "{{.Swarm.LocalNodeState}}"]).ok().trim(), "inactive");
    assert!(machine.skep(&["image", "ls"]).ok().contains("box"), "its images are the user's");
    assert!(machine.container_pids().is_empty() && !machine.data_dir().join("up.json").exists());
}

#[test]
fn restore_is_refused_while_the_old_managers_are_running() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let all = managers(&network, 2);
    let (file, key) = (all[0].scratch("backup").display().to_string(), all[0].scratch("key"));
    fs::write(&key, all[0].skep(&["backup", "-q", &file]).ok()).unwrap();
    change(&all[0], "newer").ok();
    let (spare, key) = (network.machine(), key.display().to_string());
    let refused = spare.skep(&["restore", "--key-file", &key, &file]).refused(1);
    for words in ["2 of the 2 managers", "m1 at ", "follow this one within", "add --force"] {
        assert!(refused.contains(words), "{refused}");
    }
    assert_eq!(spare.skep(&["info", "--format", "{{.Swarm.LocalNodeState}}"]).ok().trim(), "inactive");
    // Replace the root certificate, so that the old managers and the spare machine reject each
    // other's certificates. `restore` must still notice that the old managers are running.
    all[0].skep(&["swarm", "ca", "--rotate"]).ok();
    assert!(spare.skep(&["restore", "--key-file", &key, &file]).refused(1).contains("2 of the 2 managers"));
    assert_eq!(all[0].column(&["service", "ls"], "{{.Name}}"), ["newer"]);
    spare.skep(&["restore", "--force", "--key-file", &key, &file]).ok();
}

#[test]
fn dead_manager_can_be_removed_without_being_demoted_first() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut all = managers(&network, 3);
    wait_for_status(&all[0], "m3 Ready Reachable");
    let refused = all[0].skep(&["node", "rm", "--force", "m3"]).refused(1);
    assert!(refused.contains("demote it first"), "{refused}");
    all[2].kill();
    wait_for_status(&all[0], "m3 Down Unreachable");
    let refused = all[0].skep(&["node", "rm", "m3"]).refused(1);
    assert!(refused.contains("use --force"), "{refused}");
    let result = all[0].skep(&["node", "rm", "--force", "m3"]);
    assert!(result.code == 0 && result.err.contains("WARNING"), "two managers are left: {result:?}");
    assert_eq!(statuses(&all[0]).len(), 2);
    change(&all[1], "after").ok();
    all[2].start();
    wait_for("the removed manager to leave", SOON, || {
        let state = all[2].skep(&["info", "--format", "{{.Swarm.LocalNodeState}}"]);
        (state.out.trim() == "inactive").then_some(())
    });
}

#[test]
fn leave_command_warns_if_the_swarm_loses_its_quorum() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut all = managers(&network, 3);
    wait_for_status(&all[0], "m3 Ready Reachable");
    all[2].kill();
    wait_for_status(&all[0], "m3 Down Unreachable");
    let begun = Instant::now();
    let result = all[1].skep(&["swarm", "leave", "--force"]);
    let took = begun.elapsed();
    eprintln!("the forced leave took {took:?}");
    // A failed request to the managers is retried for 20 seconds. The command must not wait for
    // these retries.
    assert!(took < Duration::from_secs(20), "the command took {took:?}: {}", all[1].log());
    assert!(result.code == 0 && result.err.contains("WARNING: the remaining managers have no quorum"), "{result:?}");
    wait_for("the last manager to show the remedy", SOON, || {
        all[0].skep(&["info"]).err.contains("init --force-new-cluster").then_some(())
    });
    all[0].skep(&["swarm", "init", "--force-new-cluster"]).ok();
    change(&all[0], "alone").ok();
}
