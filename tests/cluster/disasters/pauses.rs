//! Tests that the pause for a snapshot ends without the daemon.

use std::time::{Duration, Instant};
use std::{fs, thread};

use nix::sys::signal::Signal;
use skep_runtime::cgroup::{self, ControlGroup};

use super::{file, single, skep};
use crate::support::{Machine, SOON, TestNetwork, can_run, wait_for};

/// Keeps changing a large file, so that each pause must read it.
const WRITER: &str = "yes | head -c 20000000 >/d/rows; while :; do echo >>/d/rows; sleep 0.2; done";

/// Starts a writer, and stops the daemon while that is paused. Returns the cgroups of the writer.
fn stop_daemon_in_pause(machine: &Machine, max_pause: &str) -> Vec<ControlGroup> {
    machine.import_busybox("tools");
    let line = format!(
        "service create --name db --mount source=data,target=/d --label skep.backup=max_pause={max_pause} \
         --health-cmd true --health-interval 1s tools sh -c"
    );
    machine.skep(&line.split(' ').chain([WRITER]).collect::<Vec<_>>()).ok();
    let id = skep(machine, "ps -q --no-trunc").ok();
    let groups = cgroup::groups(&cgroup::mounted().unwrap(), &machine.name, id.trim());
    wait_for("a pause", 2 * SOON, || {
        skep(machine, "volume snapshot create -d data");
        let begun = Instant::now();
        while begun.elapsed() < Duration::from_secs(5) {
            if cgroup::is_freeze_requested(&groups) {
                machine.signal(Signal::SIGSTOP);
                // The daemon may have ended the pause just before the signal.
                thread::sleep(Duration::from_millis(200));
                if cgroup::is_freeze_requested(&groups) {
                    return Some(());
                }
                machine.signal(Signal::SIGCONT);
            }
            thread::sleep(Duration::from_millis(1));
        }
        None
    });
    groups
}

fn wait_for_writes(machine: &Machine) {
    let size = || fs::metadata(file(machine, "data", "rows")).unwrap().len();
    let before = size();
    wait_for("a write", SOON, || (size() > before).then_some(()));
}

/// Checks that the same container still runs, and gets snapshots again.
fn assert_unharmed(machine: &Machine, groups: &[ControlGroup]) {
    wait_for("a snapshot", SOON, || (skep(machine, "volume snapshot create data").code == 0).then_some(()));
    let id = groups[0].dir.file_name().unwrap().display();
    assert_eq!(machine.column(&["ps", "--no-trunc"], "{{.ID}} {{.State}}"), [format!("{id} running")]);
}

#[test]
fn pause_ends_at_its_limit_if_the_daemon_hangs() {
    if can_run() {
        let network = TestNetwork::new();
        let dir = tempfile::tempdir().unwrap();
        let (machine, _) = single(&network, dir.path());
        let groups = stop_daemon_in_pause(&machine, "3s");
        wait_for_writes(&machine);
        machine.signal(Signal::SIGCONT);
        assert_unharmed(&machine, &groups);
    }
}

#[test]
fn pause_ends_at_once_if_the_daemon_is_killed() {
    if can_run() {
        let network = TestNetwork::new();
        let dir = tempfile::tempdir().unwrap();
        let (mut machine, _) = single(&network, dir.path());
        let groups = stop_daemon_in_pause(&machine, "5m");
        machine.kill_daemon();
        wait_for_writes(&machine);
        machine.start();
        assert_unharmed(&machine, &groups);
    }
}
