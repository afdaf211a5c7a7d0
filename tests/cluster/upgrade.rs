//! Tests the upgrade of a running swarm to a version with a newer feature level. A daemon with
//! `--feature-level-max 1` behaves like the older version.

use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::support::swarm::{Swarm, voters};
use crate::support::{Machine, SKEP, SOON, can_run, wait_for, wait_for_value};

const OLD_VERSION: [&str; 2] = ["--feature-level-max", "1"];

/// Pause between two writes. It leaves processor time for the daemons.
const WRITE_PAUSE: Duration = Duration::from_millis(20);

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

/// A client that creates services during the whole upgrade.
#[derive(Default)]
struct Load {
    /// The name of each acknowledged service, and the time of the acknowledgment.
    written: Mutex<Vec<(String, Instant)>>,
    done: AtomicBool,
}

impl Load {
    /// Creates services until `done` is set. After a failure, it continues with the next manager.
    fn run(&self, sockets: &[String]) {
        let mut failures = 0;
        for number in 0..u32::MAX {
            if self.done.load(Ordering::Relaxed) {
                break;
            }
            let (name, socket) = (format!("load{number}"), sockets[failures % sockets.len()].as_str());
            let create = ["-H", socket, "service", "create", "-d", "--replicas", "0", "--name", &name, "skep/hello"];
            if Command::new(SKEP).args(create).output().unwrap().status.success() {
                self.written.lock().unwrap().push((name, Instant::now()));
            } else {
                failures += 1;
            }
            thread::sleep(WRITE_PAUSE);
        }
    }

    /// Waits until the swarm acknowledges a new write. The function waits for two writes, because
    /// the first write may have begun before this call.
    #[track_caller]
    fn wait_for_write(&self, what: &str) {
        let count = || self.written.lock().unwrap().len();
        let before = count();
        wait_for(what, SOON, || (count() >= before + 2).then_some(()));
    }
}

/// Restarts one manager with the old or the new version. The swarm must acknowledge a write while
/// the manager is down, which proves that the swarm has a quorum. The swarm must acknowledge
/// another write after the restart.
fn replace_manager(swarm: &mut Swarm, load: &Load, index: usize, is_old: bool) {
    let machine = &mut swarm.machines[index];
    machine.stop();
    load.wait_for_write("a write while a manager is down");
    machine.options = if is_old { OLD_VERSION.map(str::to_owned).to_vec() } else { Vec::new() };
    machine.start();
    wait_for("the manager to answer", SOON, || (machine.skep(&["node", "ls"]).code == 0).then_some(()));
    swarm.wait_until("all managers to vote", |lines| voters(lines) == 3);
    load.wait_for_write("a write after the manager has returned");
}

/// Upgrades three managers and then two workers. One manager is downgraded in between.
fn upgrade(swarm: &mut Swarm, load: &Load) {
    load.wait_for_write("a write before the upgrade");
    replace_manager(swarm, load, 0, false);
    replace_manager(swarm, load, 1, false);
    create_config(&swarm.machines[0], "early").refused(1);
    replace_manager(swarm, load, 1, true);
    replace_manager(swarm, load, 1, false);
    replace_manager(swarm, load, 2, false);
    wait_for("the new feature level", SOON, || {
        let result = create_config(&swarm.machines[1], "late");
        (result.code == 0 || result.err.contains("is taken")).then_some(())
    });
    for worker in &mut swarm.machines[3..] {
        replace(worker, false);
        load.wait_for_write("a write after a worker has returned");
    }
    swarm.wait_until("all nodes to be ready", |lines| lines.iter().filter(|line| line.contains(" Ready")).count() == 5);
}

#[test]
fn acknowledged_changes_survive_a_rolling_upgrade() {
    if !can_run() {
        return;
    }
    let old = |machine: &mut Machine| machine.options = OLD_VERSION.map(str::to_owned).to_vec();
    let mut swarm = Swarm::with(3, 2, old);
    // A stopped node counts as down after a few seconds. Fill all nodes, so that no task can move
    // to another node.
    let full = ["--replicas", "5", "--replicas-max-per-node", "1", "skep/hello"];
    swarm.machines[0].skep(&[&["service", "create", "--name", "web"], &full[..]].concat()).ok();
    let containers = |swarm: &Swarm| swarm.machines.iter().map(Machine::container_pids).collect::<Vec<_>>();
    let before = containers(&swarm);
    assert_eq!(before.iter().map(Vec::len).sum::<usize>(), 5);

    let refused = create_config(&swarm.machines[0], "early").refused(1);
    assert!(refused.contains("feature level 1") && refused.contains("on all managers"), "{refused}");

    let socket = |manager: &Machine| format!("unix://{}", manager.run_dir().join("skep.sock").display());
    let sockets: Vec<String> = swarm.machines[..3].iter().map(socket).collect();
    let load = Load::default();
    thread::scope(|scope| {
        scope.spawn(|| load.run(&sockets));
        let _stop = StopLoad(&load.done);
        upgrade(&mut swarm, &load);
    });

    // Print the longest pause between writes, but do not check it. It depends on the load of the
    // machine.
    let written = load.written.into_inner().unwrap();
    let gap = written.windows(2).map(|pair| pair[1].1.duration_since(pair[0].1)).max().unwrap();
    eprintln!("{} writes were acknowledged; the longest gap between two of them was {gap:?}", written.len());
    let services = swarm.machines[1].column(&["service", "ls"], "{{.Name}}");
    let lost: Vec<_> = written.iter().map(|(name, _)| name).filter(|name| !services.contains(name)).collect();
    assert!(lost.is_empty(), "acknowledged writes are gone: {lost:?}");
    wait_for_value("the containers without a restart", before, || containers(&swarm));

    // A manager with the old version can no longer be a member. Its error message must say why.
    replace(&mut swarm.machines[2], true);
    let reason = swarm.machines[2].skep(&["node", "ls"]).refused(1);
    assert!(reason.contains("feature level 3") && reason.contains("install the newer version"), "{reason}");
    replace(&mut swarm.machines[2], false);
    swarm.wait_until("all managers to vote", |lines| voters(lines) == 3);
}
