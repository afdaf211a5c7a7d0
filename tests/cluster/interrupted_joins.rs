//! Tests joins that are interrupted at any step, by a killed daemon or a loss of power. After the
//! next start, the daemon must finish or undo the join. No orphaned node may remain in the node
//! list.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::support::swarm::statuses;
use crate::support::{Machine, SOON, TestNetwork, can_run, wait_for};

/// Time at which a join is interrupted.
#[derive(Clone, Copy, Debug)]
enum KillTime {
    /// The daemon is killed as soon as this file exists.
    FileExists(&'static str),
    /// The daemon is killed this long after it has created `join.json`. At that time, the managers
    /// are handling the join request.
    After(Duration),
}

/// Adds a machine with its files on the real disk. With in-memory files, the join would be too fast
/// to kill the daemon between two steps.
fn new_joiner(network: &TestNetwork) -> Machine {
    network.machine_with(Machine::use_real_disk)
}

/// Waits until it is time to kill the daemon. Busy-waits, because each join step takes only
/// milliseconds. A file can exist so briefly that this thread misses it, so the wait also stops
/// when the join ends.
fn wait_for_kill_time(time: KillTime, data_dir: &Path, has_ended: impl Fn() -> bool) {
    let there = |file: &str| {
        let deadline = Instant::now() + SOON;
        while !data_dir.join(file).exists() && !has_ended() {
            assert!(Instant::now() < deadline, "waited too long for {file}");
            std::hint::spin_loop();
        }
    };
    match time {
        KillTime::FileExists(file) => there(file),
        KillTime::After(time) => {
            there("join.json");
            let until = Instant::now() + time;
            while Instant::now() < until {
                std::hint::spin_loop();
            }
        }
    }
}

/// Starts a join and kills the daemon at the given time.
fn kill_during_join(joiner: &mut Machine, at: &Machine, token: &str, time: KillTime) {
    let remote = format!("{}:2377", at.address);
    std::thread::scope(|scope| {
        let (data_dir, pid) = (joiner.data_dir(), joiner.pid());
        let joining = scope.spawn(|| joiner.skep(&["swarm", "join", "--token", token, &remote]));
        wait_for_kill_time(time, &data_dir, || joining.is_finished());
        kill(Pid::from_raw(pid), Signal::SIGKILL).unwrap();
        joining.join().unwrap();
    });
    joiner.kill();
}

/// Kills both machines during a join. The manager is suspended first, so the join cannot finish.
fn kill_both_during_join(joiner: &mut Machine, manager: &mut Machine, token: &str) {
    manager.signal(Signal::SIGSTOP);
    kill_during_join(joiner, manager, token, KillTime::FileExists("join.json"));
    manager.kill();
}

fn state(machine: &Machine) -> String {
    machine.skep(&["info", "--format", "{{.Swarm.LocalNodeState}}"]).ok().trim().to_owned()
}

fn assert_no_join_files(machine: &Machine) {
    for file in [machine.data_dir().join("join.json"), machine.run_dir().join("join-token")] {
        assert!(!file.exists(), "{}", file.display());
    }
}

const STEPS: [KillTime; 6] = [
    KillTime::FileExists("join.json"),
    KillTime::After(Duration::from_millis(4)),
    KillTime::After(Duration::from_millis(12)),
    KillTime::FileExists("certificates/root.pem"),
    KillTime::FileExists("certificates/node.pem"),
    KillTime::FileExists("swarm.json"),
];

#[test]
fn worker_finishes_an_interrupted_join_after_a_restart() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let manager = network.machine();
    manager.init();
    for (number, time) in STEPS.into_iter().enumerate() {
        // Each token is valid for one join. So this checks that the retry after the crash does not
        // use the token a second time.
        let token = manager.skep(&["swarm", "join-token", "-q", "--uses", "1", "worker"]).ok();
        let mut joiner = new_joiner(&network);
        kill_during_join(&mut joiner, &manager, token.trim(), time);
        joiner.start();
        let line = format!("{} Ready", joiner.hostname);
        wait_for(&format!("{line} after {time:?}"), SOON, || statuses(&manager).contains(&line).then_some(()));
        assert_eq!(statuses(&manager).len(), number + 2, "{time:?}: {:?}", statuses(&manager));
        assert_no_join_files(&joiner);
        joiner.skep(&["swarm", "leave"]).ok();
    }
}

#[test]
fn manager_finishes_an_interrupted_join_after_a_restart() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let manager = network.machine();
    manager.init();
    let steps =
        STEPS.into_iter().skip(1).chain([KillTime::FileExists("manager/member"), KillTime::FileExists("manager/wal")]);
    for (number, time) in steps.enumerate() {
        let token = manager.skep(&["swarm", "join-token", "-q", "--uses", "1", "manager"]).ok();
        let mut joiner = new_joiner(&network);
        kill_during_join(&mut joiner, &manager, token.trim(), time);
        joiner.start();
        let line = format!("{} Ready Reachable", joiner.hostname);
        wait_for(&format!("{line} after {time:?}"), SOON, || statuses(&manager).contains(&line).then_some(()));
        assert_eq!(statuses(&manager).len(), number + 2, "{time:?}: {:?}", statuses(&manager));
        assert_no_join_files(&joiner);
        manager.skep(&["node", "demote", &joiner.hostname]).ok();
        joiner.skep(&["swarm", "leave"]).ok();
    }
}

#[test]
fn power_failure_never_causes_a_partial_join() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let manager = network.machine();
    manager.init();
    let token = manager.skep(&["swarm", "join-token", "-q", "worker"]).ok();
    let mut expected = 1;
    for time in STEPS {
        let mut joiner = new_joiner(&network);
        kill_during_join(&mut joiner, &manager, token.trim(), time);
        // A loss of power deletes the files in the run directory, so delete the token there.
        fs::remove_file(joiner.run_dir().join("join-token")).ok();
        joiner.start();
        let line = format!("{} Ready", joiner.hostname);
        let is_in = wait_for("the node to know its state", SOON, || match state(&joiner).as_str() {
            "active" => statuses(&manager).contains(&line).then_some(true),
            "inactive" => Some(false),
            _ => None,
        });
        expected += usize::from(is_in);
        assert_eq!(statuses(&manager).len(), expected, "{time:?}: {:?}", statuses(&manager));
        assert_no_join_files(&joiner);
        if is_in {
            joiner.skep(&["swarm", "leave"]).ok();
        } else {
            assert!(!joiner.data_dir().join("certificates").exists());
        }
    }
}

#[test]
fn node_with_an_unfinished_join_can_join_another_swarm() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let (mut manager, other, mut joiner) = (network.machine(), network.machine(), network.machine());
    manager.init();
    other.init();
    let token = |at: &Machine| at.skep(&["swarm", "join-token", "-q", "worker"]).ok().trim().to_owned();
    let (first, second) = (token(&manager), token(&other));
    kill_both_during_join(&mut joiner, &mut manager, &first);
    joiner.start();
    assert_eq!(state(&joiner), "error");
    let info = joiner.skep(&["info"]);
    assert!(format!("{}{}", info.out, info.err).contains("finish the interrupted join"), "{info:?}");
    joiner.skep(&["swarm", "join", "--token", &second, &format!("{}:2377", other.address)]).ok();
    wait_for("the node to be in the other swarm", SOON, || {
        statuses(&other).contains(&format!("{} Ready", joiner.hostname)).then_some(())
    });
    assert_no_join_files(&joiner);
    joiner.skep(&["swarm", "leave"]).ok();
    // Test two more ways to end an unfinished join. First, the node finishes the join when the
    // manager is running again. Second, the user cancels the join.
    manager.start();
    kill_both_during_join(&mut joiner, &mut manager, &first);
    joiner.start();
    assert_eq!(state(&joiner), "error");
    manager.start();
    wait_for("the join to be finished", SOON, || {
        statuses(&manager).contains(&format!("{} Ready", joiner.hostname)).then_some(())
    });
    joiner.skep(&["swarm", "leave"]).ok();
    kill_both_during_join(&mut joiner, &mut manager, &first);
    joiner.start();
    joiner.skep(&["swarm", "leave"]).refused(1);
    joiner.skep(&["swarm", "leave", "--force"]).ok();
    assert_eq!(state(&joiner), "inactive");
    assert_no_join_files(&joiner);
}
