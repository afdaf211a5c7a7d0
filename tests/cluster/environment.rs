//! Tests daemons in unusual environments: without cgroups, with inherited file descriptors, or
//! without a name server.

use std::path::Path;

use crate::support::{Machine, SKEP, SOON, TestNetwork, can_run, wait_for, write_script};

/// Starts a machine whose daemon has its own mount namespace. The commands in `prepare` run in this
/// namespace before the daemon starts.
fn machine_after(network: &TestNetwork, prepare: &str) -> Machine {
    let machine = network.machine_with(|machine| {
        let script = machine.scratch("start");
        let inner = format!("{prepare}; exec {SKEP} \"$@\"");
        write_script(&script, &format!("#!/bin/sh\nexec unshare --mount sh -c '{inner}' sh \"$@\"\n"));
        machine.binary = script;
    });
    machine.init();
    machine.import_busybox("busybox");
    machine
}

/// Runs a shell script as a service and returns what it printed.
fn printed(machine: &Machine, script: &str) -> String {
    let create = ["service", "create", "-d", "--restart-condition", "none", "--name", "t", "busybox", "sh", "-c"];
    machine.skep(&[&create[..], &[&format!("{script}; echo end")]].concat()).ok();
    let text = wait_for("the program to end", SOON, || {
        let result = machine.skep(&["service", "logs", "--raw", "t"]);
        result.out.contains("end\n").then_some(result.out)
    });
    machine.skep(&["service", "rm", "t"]).ok();
    text
}

/// Creates a service that cannot start, and returns the error message.
fn refusal(machine: &Machine, flags: &[&str]) -> String {
    let create = ["service", "create", "-d", "--restart-condition", "none", "--name", "t"];
    machine.skep(&[&create[..], flags, &["busybox", "true"]].concat()).ok();
    let ps = ["service", "ps", "--no-trunc", "--format", "{{.Error}}", "t"];
    let reason = wait_for("a reason", SOON, || Some(machine.skep(&ps).out).filter(|text| !text.trim().is_empty()));
    machine.skep(&["service", "rm", "t"]).ok();
    reason
}

#[test]
fn daemon_mounts_missing_cgroup_filesystems() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = machine_after(&network, "umount -R -l /sys/fs/cgroup");
    let printed = printed(&machine, "busybox mknod /disk b 7 0 && head -c 1 /disk 2>&1; head -c 1 /dev/null");
    assert!(printed.contains("Operation not permitted"), "{printed}");
    let info = machine.skep(&["info"]);
    assert!(!info.out.contains("Cgroup Version: none") && !info.err.contains("WARNING"), "{info:?}");
    let log = machine.log();
    assert!(log.contains("the daemon mounted its own") && !log.contains("cannot be protected"), "{log}");
}

#[test]
fn containers_are_refused_if_device_access_cannot_be_restricted() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = machine_after(&network, "umount -R -l /sys");
    let (reason, info) = (refusal(&machine, &[]), machine.skep(&["info"]));
    for text in [&reason, &info.err] {
        assert!(
            text.contains("restrict the access of containers to devices: no cgroup hierarchy for this is mounted"),
            "{text}"
        );
    }
    assert!(info.out.contains("Cgroup Version: none"), "{info:?}");
}

#[test]
fn inherited_file_descriptors_are_closed() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = machine_after(&network, "exec 9</");
    assert!(!Path::new(&format!("/proc/{}/fd/9/etc", machine.pid())).exists());
    let target = machine.scratch("new");
    let workdir = format!("/proc/self/fd/9{}", target.display());
    let reason = refusal(&machine, &["--user", "1234", "--workdir", &workdir]);
    assert!(reason.contains("enter the working directory"), "{reason}");
    assert!(!target.exists());
}

#[test]
fn containers_use_upstream_name_servers_instead_of_the_local_stub() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let stub = "mount -t tmpfs tmpfs /mnt; \
                echo nameserver 127.0.0.53 > /mnt/stub; mount --bind /mnt/stub /etc/resolv.conf; mount -t tmpfs tmpfs /run";
    let upstream = "mkdir -p /run/systemd/resolve; echo nameserver 10.9.9.9 > /run/systemd/resolve/resolv.conf";
    let machine = machine_after(&network, &format!("{stub}; {upstream}"));
    assert_eq!(printed(&machine, "cat /etc/resolv.conf"), "nameserver 127.0.0.11\nnameserver 10.9.9.9\nend\n");
    assert!(!machine.skep(&["info"]).err.contains("cannot resolve names"));
    let machine = machine_after(&network, stub);
    assert_eq!(printed(&machine, "cat /etc/resolv.conf"), "nameserver 127.0.0.11\nend\n");
    let answer = printed(&machine, "busybox nslookup -type=a outside.example 2>&1");
    assert!(answer.contains("SERVFAIL"), "the daemon answers on the default network: {answer}");
    assert!(machine.skep(&["info"]).err.contains("containers on this node cannot resolve names"));
    assert!(machine.log().contains("containers on this node cannot resolve names"), "{}", machine.log());
}
