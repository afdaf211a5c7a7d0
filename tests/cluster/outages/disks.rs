//! Tests disks that are full, hang, or lose acknowledged data.

use std::fs;

use crate::support::disk::Disk;
use crate::support::swarm::{Swarm, join_as_manager, statuses, voters};
use crate::support::{ELECTION, Machine, SOON, TestNetwork, can_run, repeat_until, wait_for};

/// Text in the error of a command that has failed because the disk of the leader is full.
const DISK_FULL: &[&str] = &["No space left"];

/// Creates a swarm of three managers. The first manager is the leader, and keeps its data on the
/// file system that the callback creates. Returns `None` if the callback returns `None`.
fn with_disk(make: impl FnOnce(&Machine) -> Option<Disk>) -> Option<Swarm> {
    let network = TestNetwork::new();
    let first = network.machine_with(|machine| machine.disk = make(machine));
    first.disk.as_ref()?;
    first.init();
    let mut machines = vec![first];
    for _ in 0..2 {
        let next = network.machine();
        join_as_manager(&next, &machines[0]).ok();
        machines.push(next);
    }
    let swarm = Swarm { machines, network, hanging: None };
    swarm.wait_until("three managers", |lines| voters(lines) == 3 && lines.contains(&"m1 Ready Leader".to_owned()));
    Some(swarm)
}

/// Waits until the first manager is a voter again. It may also have become the leader again.
fn wait_until_first_votes(swarm: &Swarm) {
    swarm.wait_until("m1 to vote", |lines| voters(lines) == 3 && lines.iter().any(|line| line.starts_with("m1 Ready")));
}

fn first_disk(swarm: &Swarm) -> &Disk {
    swarm.machines[0].disk.as_ref().expect("it has one")
}

/// The leader's disk becomes full during a write. In other orchestrators, this damages the Raft log
/// and stops the manager or the whole cluster. In Skep, another manager must become the leader
/// immediately, and all containers must keep running. The old leader rejoins when its disk has
/// space again.
#[test]
fn leader_with_a_full_disk_is_replaced() {
    if !can_run() {
        return;
    }
    let mut swarm = with_disk(|machine| Some(Disk::small(&machine.data_dir(), 24))).expect("memory can be mounted");
    swarm.machines[0].skep(&["service", "create", "--name", "web", "--replicas", "3", "skep/hello"]).ok();
    let before: Vec<_> = swarm.machines.iter().map(Machine::container_pids).collect();
    first_disk(&swarm).fill();
    // The Raft log has reserved some space on the disk. Small writes succeed until this space is
    // also used up.
    let mut number = 0;
    repeat_until("another leader", SOON, || {
        number += 1;
        let label = format!("{}={}", number, "x".repeat(64 << 10));
        let result = swarm.machines[1].skep(&["service", "update", "-d", "--label-add", &label, "web"]);
        let lines = statuses(&swarm.machines[1]);
        let leads = lines.iter().any(|line| line.ends_with(" Leader") && !line.starts_with("m1 "));
        result.ok_unless(&[ELECTION, DISK_FULL].concat()).filter(|_| leads)
    });
    swarm.change(1, "while-full");
    let after: Vec<_> = swarm.machines.iter().map(Machine::container_pids).collect();
    assert_eq!(before, after, "no container may be restarted");
    wait_for("the old leader to show its problem", SOON, || {
        let warnings = swarm.machines[0].skep(&["info"]).err;
        (warnings.contains("this manager is read-only") && warnings.contains("No space left")).then_some(())
    });
    first_disk(&swarm).empty();
    wait_until_first_votes(&swarm);
    // The Raft log must still be readable at the next start.
    swarm.machines[0].kill();
    swarm.machines[0].start();
    wait_until_first_votes(&swarm);
    swarm.machines[1].kill();
    let names = swarm.machines[0].column(&["service", "ls"], "{{.Name}}");
    assert_eq!(names, ["web", "while-full"]);
}

/// A container fills the disk of the only node. Services can still be scaled down and removed,
/// which frees the disk space.
#[test]
fn service_can_be_removed_after_it_has_filled_the_disk() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine_with(|machine| machine.disk = Some(Disk::small(&machine.data_dir(), 96)));
    machine.init();
    machine.import_busybox("busybox:latest");
    let create = |name: &str, script: &str| {
        let command = ["busybox:latest", "busybox", "sh", "-c", script];
        machine
            .skep(&[&["service", "create", "-d", "--stop-grace-period", "1s", "--name", name][..], &command].concat())
    };
    let nowhere = ["--replicas", "3", "--constraint", "node.hostname==nowhere"];
    machine.skep(&[&["service", "create", "-d", "--name", "spare"][..], &nowhere, &["skep/hello"]].concat()).ok();
    create("hog", "busybox cat /dev/zero >/fill; while :; do busybox sleep 0.2; done").ok();
    // The Raft log has reserved some space on the disk. Small writes succeed until this space is
    // also used up.
    let mut number = 0;
    let refused = repeat_until("the disk to be full", SOON * 3, || {
        number += 1;
        let label = format!("pad={number}{}", "x".repeat(14 << 10));
        let result = machine.skep(&["service", "update", "-d", "--label-add", &label, "hog"]);
        let is_full = result.code != 0 || machine.skep(&["info"]).err.contains("no new services");
        is_full.then(|| create("more", "true"))
    });
    assert!(refused.err.contains("No space left"), "{refused:?}");
    wait_for("a service to be scaled down", SOON, || {
        machine.skep(&["service", "scale", "-d", "spare=2"]).ok_unless(DISK_FULL)
    });
    for command in [&["scale", "-d", "spare=3"][..], &["update", "-d", "--label-add", "a=b", "spare"]] {
        let refused = machine.skep(&[&["service"], command].concat()).refused(1);
        assert!(refused.contains("No space left"), "{refused}");
    }
    wait_for("the service to be removed", SOON, || machine.skep(&["service", "rm", "hog"]).ok_unless(DISK_FULL));
    wait_for("room for new services", SOON, || create("after", "true").ok_unless(DISK_FULL));
}

/// A program fills the disk and crashes. The space must become free without any command, and the
/// log of the task must stay.
#[test]
fn node_with_a_full_disk_deletes_the_files_of_a_crashed_task() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine_with(|machine| machine.disk = Some(Disk::small(&machine.data_dir(), 96)));
    machine.init();
    machine.import_busybox("busybox:latest");
    let script = "echo last words; until [ -e /go ]; do busybox sleep 0.1; done; busybox cat /dev/zero >/fill";
    let create = ["service", "create", "-d", "--restart-condition", "none", "--name", "hog"];
    machine.skep(&[&create[..], &["busybox:latest", "busybox", "sh", "-c", script]].concat()).ok();
    let has_log = || machine.skep(&["service", "logs", "--raw", "hog"]).out.contains("last words").then_some(());
    wait_for("the program to write its log", SOON, has_log);
    let free_blocks = || nix::sys::statvfs::statvfs(&machine.data_dir()).unwrap().blocks_available();
    let before = free_blocks();
    let pid = wait_for("the container to be listed", SOON, || machine.container_pids().pop()).1;
    let root = format!("/proc/{pid}/root");
    fs::write(format!("{root}/go"), "").unwrap();
    // The program ends only when the disk is full.
    wait_for("the program to crash", SOON * 3, || fs::metadata(&root).is_err().then_some(()));
    wait_for("the space to be free again", SOON, || (free_blocks() > before / 4 * 3).then_some(()));
    wait_for("the log of the crashed task", SOON, has_log);
}

/// A worker's disk becomes full. In other orchestrators, the worker still gets tasks, and none of
/// them can start. Here, the worker must get no more tasks, and tasks that cannot start must move
/// to another node. Running tasks continue. The worker gets tasks again when its disk has space.
#[test]
fn worker_with_a_full_disk_gets_no_tasks() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let manager = network.machine();
    manager.init();
    // The disk must have space for the image, which is the binary itself.
    let full = network.machine_with(|machine| machine.disk = Some(Disk::small(&machine.data_dir(), 300)));
    let other = network.machine();
    [&full, &other].iter().for_each(|worker| worker.join(&manager));
    let create = |name: &str, more: &[&str]| {
        let shape = ["service", "create", "--name", name, "--constraint", "node.role==worker"];
        manager.skep(&[&shape[..], more, &["skep/hello"]].concat())
    };
    create("web", &["--replicas", "4"]).ok();
    let before = full.container_pids();
    assert_eq!(before.len(), 2);
    full.disk.iter().for_each(Disk::fill);
    create("late", &["-d", "--replicas", "4", "--stop-grace-period", "1s"]).ok();
    wait_for("the node's problem to be shown", SOON, || {
        let result = manager.skep(&["node", "inspect", "m2", "--format", "{{.Status.Message}}"]);
        result.out.contains("No space left").then_some(())
    });
    create("next", &["--replicas", "4"]).ok();
    let names = |machine: &Machine, of: &str| {
        let of = format!("/{of}.");
        machine.container_pids().iter().filter(|(name, _)| name.starts_with(&of)).count()
    };
    assert_eq!((names(&full, "next"), names(&other, "next")), (0, 4));
    wait_for("the tasks that could not start to run on another node", SOON * 2, || {
        (names(&other, "late") == 4).then_some(())
    });
    assert!(before.iter().all(|container| full.container_pids().contains(container)), "running tasks must continue");
    full.disk.iter().for_each(Disk::empty);
    wait_for("the worker to accept tasks again", SOON, || {
        manager.skep(&["service", "update", "--force", "next"]).ok();
        (names(&full, "next") > 0).then_some(())
    });
}

/// The leader's disk does not answer. In other orchestrators, every change waits for this disk.
/// Here, another manager must become the leader.
#[test]
fn leader_with_an_unresponsive_disk_is_replaced() {
    if !can_run() {
        return;
    }
    let Some(mut swarm) = with_disk(|machine| Disk::freezable(&machine.data_dir(), 64)) else {
        assert!(std::env::var_os("SKEP_REQUIRE_ALL").is_none(), "a disk that hangs needs a loop device");
        eprintln!("SKIP: there are no loop devices");
        return;
    };
    first_disk(&swarm).freeze();
    swarm.hanging = Some(0);
    swarm.change(1, "while-it-hangs");
    assert_ne!(swarm.leader(), 0);
    first_disk(&swarm).thaw();
    swarm.hanging = None;
    wait_until_first_votes(&swarm);
    wait_for("the old leader to get the missing changes", SOON, || {
        let result = swarm.machines[0].skep(&["service", "ls", "--format", "{{.Name}}"]);
        (result.out.trim() == "while-it-hangs").then_some(())
    });
}

/// A manager starts with an old copy of its Raft log. The copy lacks entries that the manager had
/// acknowledged. In other orchestrators, the manager crashes at each start. In Skep, the leader
/// must send the missing entries.
#[test]
fn manager_with_a_stale_raft_log_catches_up() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::with(3, 0, Machine::serve_metrics);
    let leader = swarm.leader();
    let (victim, third) = ((leader + 1) % 3, (leader + 2) % 3);
    swarm.machines[victim].stop();
    let state = swarm.machines[victim].data_dir().join("manager");
    let copy = swarm.machines[victim].scratch("copy");
    copy_directory(&state, &copy);
    swarm.machines[victim].start();
    swarm.machines[victim].wait_until_ready(&swarm.machines[leader]);
    for number in 0..20 {
        swarm.change(leader, &format!("s{number}"));
    }
    let index = swarm.machines[leader].applied_index();
    wait_for("all managers to have all entries", SOON, || {
        swarm.machines.iter().all(|machine| machine.applied_index() >= index).then_some(())
    });

    // The third manager continues to run, so the leader keeps its quorum.
    swarm.machines[victim].kill();
    fs::remove_dir_all(&state).unwrap();
    copy_directory(&copy, &state);
    swarm.machines[victim].start();
    // The victim is the manager with the old log. It can recover in two ways, and the test accepts
    // both. If it first receives a heartbeat from the old leader, it logs that it has lost entries.
    // If it first receives a new entry, it catches up without logging the loss.
    wait_for("the victim to detect the loss, or a new entry", SOON, || {
        let has_detected = swarm.machines[victim].log().contains("lost acknowledged log entries");
        (has_detected || swarm.machines[leader].applied_index() > index).then_some(())
    });

    // Without the third manager, a write succeeds only if the victim has the whole log.
    swarm.machines[third].kill();
    swarm.change(leader, "last");
    // Only the victim and the leader have the last write. So after the leader dies, the victim must
    // win the election. It then answers from its own state.
    swarm.machines[leader].kill();
    swarm.machines[third].start();
    let names = swarm.machines[victim].column(&["service", "ls"], "{{.Name}}");
    assert_eq!(names.len(), 21, "{names:?}");
    assert!(!swarm.machines[victim].log().contains("panicked"), "{}", swarm.machines[victim].log());
}

fn copy_directory(from: &std::path::Path, to: &std::path::Path) {
    let copied = std::process::Command::new("cp").arg("-a").arg(from).arg(to).status().unwrap();
    assert!(copied.success());
}
