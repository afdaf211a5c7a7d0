//! Tests the rise of the feature level in a running swarm. `SKEP_TEST_OLD_BINARY` is the path of
//! the last release. Without it, the current binary stands for that release. `--feature-level-max` keeps
//! either one below the newest level, so the level also rises if no later one has been added yet.
//!
//! The test does not check how long writes stall, because that depends on the machine's load. Two
//! other checks show that the swarm keeps its quorum. First, writes succeed while each manager is
//! down. Second, an election happens only when the leader is stopped.

use std::path::PathBuf;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use skep_manager::feature::NEWEST;

use crate::support::swarm::{Swarm, voters};
use crate::support::{ELECTION, Machine, SKEP, SOON, can_run, wait_for, wait_for_value};
use crate::upgrade::last_release;

/// The version before the upgrade.
struct OldVersion {
    binary: PathBuf,
    level: u32,
}

/// Number of extra elections that the test tolerates, because a busy machine can cause some. The
/// limit is lower than the number of manager restarts. So the test still fails if every restart
/// causes an extra election.
const EXTRA_ELECTIONS_MAX: u64 = 3;

/// Pause between two writes. It leaves processor time for the daemons.
const WRITE_PAUSE: Duration = Duration::from_millis(20);

/// Selects the new or the old version for the next start of the daemon.
fn install(machine: &mut Machine, old: Option<&OldVersion>) {
    machine.options = old.map(|old| format!("--feature-level-max={}", old.level)).into_iter().collect();
    machine.binary = old.map_or(SKEP.into(), |old| old.binary.clone());
    machine.serve_metrics();
}

/// Restarts the daemon as the new or the old version.
fn replace(machine: &mut Machine, old: Option<&OldVersion>) {
    machine.stop();
    install(machine, old);
    machine.start();
}

/// Returns the feature level of the swarm as this manager knows it, or 0 if it knows none.
pub(crate) fn feature_level(manager: &Machine) -> u32 {
    let info = manager.skep(&["info"]).ok();
    let level = info.split_once("Feature Level: ").and_then(|(_, rest)| rest.split_whitespace().next());
    level.map_or(0, |level| level.parse().unwrap())
}

/// Returns the highest Raft term of the managers.
fn term(swarm: &Swarm) -> u64 {
    swarm.machines[..3].iter().map(|manager| manager.metric("skep_raft_term")).max().unwrap()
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
    /// Counts the beginning and the end of each restart of a manager, so it is odd during a restart.
    restart_steps: AtomicU64,
    done: AtomicBool,
}

impl Load {
    /// Creates services until `done` is set. A write may fail only during the restart of a manager,
    /// or in an election. The client then continues with the next manager.
    fn run(&self, sockets: &[String]) {
        let mut failures = 0;
        for number in 0..u32::MAX {
            if self.done.load(Ordering::Relaxed) {
                break;
            }
            let (name, socket) = (format!("load{number}"), sockets[failures % sockets.len()].as_str());
            let create = ["-H", socket, "service", "create", "-d", "--replicas", "0", "--name", &name, "skep/hello"];
            let steps = self.restart_steps.load(Ordering::SeqCst);
            let output = Command::new(SKEP).args(create).output().unwrap();
            if output.status.success() {
                self.written.lock().unwrap().push((name, Instant::now()));
            } else {
                let met_a_restart = steps % 2 == 1 || steps != self.restart_steps.load(Ordering::SeqCst);
                let error = String::from_utf8_lossy(&output.stderr);
                assert!(met_a_restart || ELECTION.iter().any(|cause| error.contains(cause)), "{output:?}");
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

/// Restarts one manager with the old or the new version, and returns whether it was the leader. To
/// prove that the quorum holds, the function waits for two successful writes: one while the manager
/// is down, and one after the restart.
fn replace_manager(swarm: &mut Swarm, load: &Load, index: usize, old: Option<&OldVersion>) -> bool {
    let was_leader = swarm.leader() == index;
    let machine = &mut swarm.machines[index];
    load.restart_steps.fetch_add(1, Ordering::SeqCst);
    machine.stop();
    load.wait_for_write("a write while a manager is down");
    install(machine, old);
    machine.start();
    machine.skep_during_election(&["node", "ls"]).ok();
    swarm.wait_until("all managers to vote", |lines| voters(lines) == 3);
    load.wait_for_write("a write after the manager has returned");
    load.restart_steps.fetch_add(1, Ordering::SeqCst);
    was_leader
}

/// Upgrades three managers and then two workers. One manager is downgraded in between.
fn upgrade(swarm: &mut Swarm, load: &Load, old: &OldVersion) {
    load.wait_for_write("a write before the upgrade");
    let (first_term, mut stopped_leaders) = (term(swarm), 0);
    for (index, is_old) in [(0, false), (1, false), (1, true), (1, false), (2, false)] {
        assert_eq!(feature_level(&swarm.machines[0]), old.level, "a manager still runs the old version");
        stopped_leaders += u64::from(replace_manager(swarm, load, index, is_old.then_some(old)));
    }
    for index in 3..5 {
        if last_release().is_some() {
            assert_eq!(feature_level(&swarm.machines[0]), old.level, "a worker still runs the old version");
        }
        replace(&mut swarm.machines[index], None);
        load.wait_for_write("a write after a worker has returned");
    }
    wait_for_value("the feature level", NEWEST.0, || feature_level(&swarm.machines[1]));
    swarm.wait_until("all nodes to be ready", |lines| lines.iter().filter(|line| line.contains(" Ready")).count() == 5);
    let elections = term(swarm) - first_term;
    let counts = format!("{stopped_leaders} stops of a leader caused {elections} elections");
    eprintln!("{counts}");
    assert!(elections <= stopped_leaders + EXTRA_ELECTIONS_MAX, "{counts}");
}

#[test]
fn acknowledged_changes_survive_the_rise_of_the_feature_level() {
    if can_run() {
        upgrade_under_load(&OldVersion { binary: last_release().unwrap_or(SKEP.into()), level: NEWEST.0 - 1 });
    }
}

fn upgrade_under_load(old: &OldVersion) {
    let mut swarm = Swarm::with(3, 2, |machine| install(machine, Some(old)));
    // A stopped node counts as down after a few seconds. To keep its tasks from moving, fill every
    // node up to its replica limit.
    let full = ["--replicas", "5", "--replicas-max-per-node", "1", "skep/hello"];
    swarm.machines[0].skep(&[&["service", "create", "--name", "web"], &full[..]].concat()).ok();
    let containers = |swarm: &Swarm| swarm.machines.iter().map(Machine::container_pids).collect::<Vec<_>>();
    let before = containers(&swarm);
    assert_eq!(before.iter().map(Vec::len).sum::<usize>(), 5);

    swarm.machines[0].skep_with(&["config", "create", "old", "-"], b"content").ok();

    let socket = |manager: &Machine| format!("unix://{}", manager.run_dir().join("skep.sock").display());
    let sockets: Vec<String> = swarm.machines[..3].iter().map(socket).collect();
    let load = Load::default();
    thread::scope(|scope| {
        scope.spawn(|| load.run(&sockets));
        let _stop = StopLoad(&load.done);
        upgrade(&mut swarm, &load, old);
    });

    // Print the longest pause between writes, but do not check it. It depends on the load of the
    // machine.
    let written = load.written.into_inner().unwrap();
    let gap = written.windows(2).map(|pair| pair[1].1.duration_since(pair[0].1)).max().unwrap();
    eprintln!("{} writes were acknowledged; the longest gap between two of them was {gap:?}", written.len());
    let services = swarm.machines[1].column(&["service", "ls"], "{{.Name}}");
    let lost: Vec<_> = written.iter().map(|(name, _)| name).filter(|name| !services.contains(name)).collect();
    assert!(lost.is_empty(), "acknowledged writes are gone: {lost:?}");
    assert_eq!(swarm.machines[1].column(&["config", "ls"], "{{.Name}}"), ["old"]);
    wait_for_value("the containers without a restart", before, || containers(&swarm));

    // A manager with the old version can no longer be a member. Its error message must say why.
    replace(&mut swarm.machines[2], Some(old));
    let reason = swarm.machines[2].skep(&["node", "ls"]).refused(1);
    let level = format!("feature level {NEWEST}");
    assert!(reason.contains(&level) && reason.contains("install the newer version"), "{reason}");
    replace(&mut swarm.machines[2], None);
    swarm.wait_until("all managers to vote", |lines| voters(lines) == 3);
}
