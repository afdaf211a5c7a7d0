//! Tests the upgrade of a running swarm to a version with a newer feature level. A daemon with
//! `--feature-level-max 1` behaves like the older version.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use crate::support::swarm::{Swarm, change};
use crate::support::{Machine, SOON, can_run, wait_for, wait_for_value};

const OLD_VERSION: [&str; 2] = ["--feature-level-max", "1"];

/// Restarts the daemon as the new or the old version.
fn replace(machine: &mut Machine, is_old: bool) {
    machine.stop();
    machine.options = if is_old { OLD_VERSION.map(str::to_owned).to_vec() } else { Vec::new() };
    machine.start();
}

fn create_config(machine: &Machine, name: &str) -> crate::support::CommandResult {
    machine.skep_with(&["config", "create", name, "-"], b"content")
}

/// Stops the writes at the end of the test, even if the test has failed.
struct StopLoad<'a>(&'a AtomicBool);

impl Drop for StopLoad<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Creates services without a pause until `done` is set. Returns the names of all acknowledged
/// services.
fn write_until(machine: &Machine, prefix: &str, done: &AtomicBool) -> Vec<String> {
    let mut written = Vec::new();
    for number in 0.. {
        if done.load(Ordering::Relaxed) {
            break;
        }
        let name = format!("{prefix}{number}");
        if change(machine, &name).code == 0 {
            written.push(name);
        }
    }
    written
}

/// Replaces the daemon of one manager. Checks that the swarm accepts a change while this daemon is
/// down, which proves that the quorum holds. Then waits until the manager votes again.
fn replace_manager(swarm: &mut Swarm, index: usize, is_old: bool, step: &str) {
    swarm.machines[index].stop();
    let other = (index + 1) % 3;
    swarm.change(other, &format!("without-{}-{step}", swarm.machines[index].hostname));
    let machine = &mut swarm.machines[index];
    machine.options = if is_old { OLD_VERSION.map(str::to_owned).to_vec() } else { Vec::new() };
    machine.start();
    swarm.wait_until("all managers to vote", |lines| crate::support::swarm::voters(lines) == 3);
}

#[test]
fn acknowledged_changes_survive_a_rolling_upgrade() {
    if !can_run() {
        return;
    }
    let old = |machine: &mut Machine| machine.options = OLD_VERSION.map(str::to_owned).to_vec();
    let mut swarm = Swarm::with(3, 2, old);
    // A stopped node counts as down after three seconds. So leave no room for its tasks elsewhere.
    let full = ["--replicas", "5", "--replicas-max-per-node", "1", "skep/hello"];
    swarm.machines[0].skep(&[&["service", "create", "--name", "web"], &full[..]].concat()).ok();
    let containers = |swarm: &Swarm| swarm.machines.iter().map(Machine::container_pids).collect::<Vec<_>>();
    let before = containers(&swarm);
    assert_eq!(before.iter().map(Vec::len).sum::<usize>(), 5);

    let refused = create_config(&swarm.machines[0], "early").refused(1);
    assert!(refused.contains("feature level 1") && refused.contains("on all managers"), "{refused}");

    // Upgrade two managers, and then downgrade one of them.
    replace_manager(&mut swarm, 0, false, "up");
    replace_manager(&mut swarm, 1, false, "up");
    create_config(&swarm.machines[0], "early").refused(1);
    replace_manager(&mut swarm, 1, true, "back");

    // Upgrade the other machines while a client creates services. The client uses the first
    // manager, which is already upgraded, so no restart interrupts it.
    let written = Mutex::new(Vec::new());
    let done = AtomicBool::new(false);
    let (writer, managers) = (swarm.machines.remove(0), &mut swarm.machines);
    thread::scope(|scope| {
        scope.spawn(|| {
            let names = write_until(&writer, "load", &done);
            written.lock().unwrap().extend(names);
        });
        let stop = StopLoad(&done);
        for manager in &mut managers[..2] {
            replace(manager, false);
            wait_for("the manager to answer", SOON, || (manager.skep(&["node", "ls"]).code == 0).then_some(()));
        }
        wait_for("the new feature level", SOON, || {
            let result = create_config(&managers[0], "late");
            (result.code == 0 || result.err.contains("is taken")).then_some(())
        });
        drop(stop);
    });
    swarm.machines.insert(0, writer);
    for worker in &mut swarm.machines[3..] {
        replace(worker, false);
    }
    swarm.wait_until("all nodes to be ready", |lines| lines.iter().filter(|line| line.contains(" Ready")).count() == 5);

    let written = written.into_inner().unwrap();
    assert!(!written.is_empty());
    let services = swarm.machines[1].column(&["service", "ls"], "{{.Name}}");
    let lost: Vec<_> = written.iter().filter(|name| !services.contains(name)).collect();
    assert!(lost.is_empty(), "acknowledged writes are gone: {lost:?}");
    wait_for_value("the containers without a restart", before, || containers(&swarm));

    // A manager with the old version can no longer be a member. Its error message must say why.
    replace(&mut swarm.machines[2], true);
    let reason = swarm.machines[2].skep(&["node", "ls"]).refused(1);
    assert!(reason.contains("feature level 3") && reason.contains("install the newer version"), "{reason}");
    replace(&mut swarm.machines[2], false);
    swarm.wait_until("all managers to vote", |lines| crate::support::swarm::voters(lines) == 3);
}
