//! Tests the secrets, mounts, hooks and health checks of tasks. Also tests `exec` and `logs` from
//! another machine.

use std::fs;

use crate::support::swarm::Swarm;
use crate::support::{Machine, SOON, TestNetwork, can_run, wait_for};

/// Runs `skep`. The arguments are the space-separated words in `line`, followed by the elements of
/// the slice `rest`.
fn run(machine: &Machine, line: &str, rest: &[&str]) -> String {
    machine.skep(&[&line.split_whitespace().collect::<Vec<_>>(), rest].concat()).ok()
}

fn states(machine: &Machine, service: &str) -> Vec<String> {
    machine.column(&["service", "ps", "--no-trunc", service], "{{.CurrentState}} {{.Error}}")
}

fn wait_for_state(machine: &Machine, service: &str, state: &str) -> String {
    wait_for(state, SOON, || states(machine, service).into_iter().find(|line| line.starts_with(state)))
}

#[test]
fn containers_may_use_huge_pages() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = &network.machine();
    machine.import_busybox("box");
    let kernel_has_them = fs::exists("/sys/kernel/mm/transparent_hugepage").unwrap();
    for flags in ["", "--init"] {
        let status = run(machine, &format!("run --rm {flags} box cat /proc/self/status"), &[]);
        assert_eq!(status.contains("THP_enabled:\t1"), kernel_has_them, "{flags}: {status}");
    }
}

#[test]
fn secrets_are_readable_in_a_task_on_another_node() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(1, 1);
    let [manager, worker] = &mut swarm.machines[..] else { unreachable!() };
    worker.import_busybox("box");
    manager.skep_with(&["secret", "create", "key", "-"], b"first-hunter2").ok();
    let template = b"{{.Service.Name}}.{{.Task.Slot}} has {{secret \"key\"}}";
    manager.skep_with(&["config", "create", "--template-driver", "golang", "site", "-"], template).ok();
    let create = "service create --name web --no-resolve-image --constraint node.role==worker --stop-grace-period 0s \
        --secret src=key,uid=7,gid=8,mode=0440,on-change=signal --config src=site,target=/etc/site box sh -c";
    run(manager, create, &["trap 'cat /run/secrets/key; echo' HUP; echo ready; while :; do sleep 1 & wait; done"]);
    let shown = run(manager, "exec web.1 sh -c", &["busybox stat -c '%u %g %a' /run/secrets/key; cat /etc/site"]);
    assert_eq!(shown, "7 8 440\nweb.1 has first-hunter2");
    let piped = manager.skep_with(&["exec", "-i", "web.1", "sh", "-c", "cat; exit 3"], b"input");
    assert_eq!((piped.code, piped.out.as_str()), (3, "input"), "{piped:?}");
    run(manager, "exec --privileged web.1 true", &[]);
    run(manager, "swarm update --deny-option capabilities", &[]);
    assert!(manager.skep(&["exec", "--privileged", "web.1", "true"]).refused(1).contains("denies privileged"));
    run(manager, "exec web.1 true", &[]);
    assert!(manager.log().contains("a user connects to a task") && worker.log().contains("@m1"));
    assert!(manager.skep(&["secret", "rm", "key"]).refused(1).contains("web"));
    let searched = worker.run(&["grep", "-rls", "hunter2", &worker.data_dir().display().to_string()]);
    assert_eq!(String::from_utf8_lossy(&searched.stdout), "", "no file on the worker's disk contains the secret");
    wait_for("the program to handle signals", SOON, || run(manager, "logs web.1", &[]).contains("ready").then_some(()));
    assert_eq!(manager.skep_with(&["secret", "update", "key", "-"], b"second").ok(), "key@2\n");
    wait_for("the new version", SOON, || run(manager, "logs web.1", &[]).contains("second\n").then_some(()));
    manager.skep_with(&["secret", "update", "key", "-"], b"third-hunter3").ok();
    wait_for("the hidden version", SOON, || {
        run(manager, "logs web.1", &[]).contains("second\n<hidden>\n").then_some(())
    });
    run(manager, "service rm web", &[]);
    let tasks = worker.run_dir().join("tasks");
    wait_for("the files to be removed", SOON, || (fs::read_dir(&tasks).unwrap().count() == 0).then_some(()));
    run(manager, "secret rm key", &[]);
}

#[test]
fn waiting_task_starts_with_the_newest_secret_and_cannot_be_restarted_by_hand() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.init();
    machine.import_busybox("box");
    machine.skep_with(&["secret", "create", "key", "-"], b"first").ok();
    // The old task ignores the stop signal, so the new task waits until the test kills the old one.
    run(&machine, "service create --name web --secret key --stop-grace-period 1h box sleep 1000", &[]);
    let old = run(&machine, "ps -q", &[]).trim().to_owned();
    assert!(machine.skep(&["restart", &old]).refused(1).contains("belongs to a task"));
    run(&machine, "service update -d --force --stop-signal KILL web", &[]);
    wait_for_state(&machine, "web", "Ready");
    machine.skep_with(&["secret", "update", "key", "-"], b"second").ok();
    run(&machine, "kill", &[&old]);
    wait_for("the new task", SOON, || {
        (machine.skep(&["exec", "web.1", "cat", "/run/secrets/key"]).out == "second").then_some(())
    });
    assert!(machine.skep(&["start", &old]).refused(1).contains("belongs to a task"));
    run(&machine, "service rm web", &[]);
}

#[test]
fn program_that_ends_during_its_post_start_hook_keeps_its_exit_code() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.init();
    machine.import_busybox("box");
    let (hook, program) = ("sh -c 'echo >/began; sleep 1000'", "until [ -e /began ]; do sleep 0.01; done");
    run(
        &machine,
        "service create -d --name once --restart-condition none --post-start",
        &[hook, "box", "sh", "-c", program],
    );
    wait_for_state(&machine, "once", "Complete");
    run(&machine, "service rm once", &[]);
}

#[test]
fn only_a_privileged_container_can_write_to_sys() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.import_busybox("box");
    let plain = run(&machine, "run --rm box sh -c", &["cat /proc/mounts; busybox stat -c '%N %A' /dev/null"]);
    assert!(plain.contains("/dev/null crw-rw-rw-") && plain.contains("sysfs /sys sysfs ro,"), "{plain}");
    let privileged = run(&machine, "run --rm --privileged box cat /proc/mounts", &[]);
    assert!(privileged.contains("sysfs /sys sysfs rw,"), "{privileged}");
}

/// The daemon creates `eth0`, and writes 0 to `accept_redirects`.
#[test]
fn sysctls_of_a_container_are_written_after_its_network_is_attached() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.import_busybox("box");
    let options = "--sysctl net.ipv4.conf.eth0.arp_ignore=2 --sysctl net.ipv4.conf.all.accept_redirects=1";
    let script = "cd /proc/sys/net/ipv4/conf; cat eth0/arp_ignore all/accept_redirects";
    for _ in 0..20 {
        assert_eq!(run(&machine, &format!("run --rm {options} box sh -c"), &[script]), "2\n1\n");
    }
}

#[test]
fn task_can_share_the_namespaces_of_another_container() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.init();
    machine.import_busybox("box");
    let create = |name: &str, flags: &str| {
        let line = format!("service create -d --name {name} --restart-condition none --stop-grace-period 0s {flags}");
        run(&machine, &line, &["box", "sleep", "1000"]);
    };
    run(&machine, "run -d --name vpn box sleep 1000", &[]);
    create("side", "--pid container:vpn --ipc container:vpn --network container:vpn");
    create("lost", "--pid container:other");
    create("alone", "--network none");
    wait_for_state(&machine, "side", "Running");
    let script = ["sh", "-c", "for kind in pid ipc net; do busybox readlink /proc/self/ns/$kind; done"];
    assert_eq!(run(&machine, "exec side.1", &script), run(&machine, "exec vpn", &script));
    wait_for("the reason", SOON, || {
        states(&machine, "lost").into_iter().find(|line| line.contains("no container with this name"))
    });
    wait_for_state(&machine, "alone", "Running");
    assert!(!run(&machine, "exec alone.1 cat /proc/net/dev", &[]).contains("eth0"));
    run(&machine, "service rm side lost alone", &[]);
    run(&machine, "rm -f vpn", &[]);
}

/// A task is RUNNING only after a successful health check, and fails if it becomes unhealthy.
#[test]
fn health_check_keeps_working_after_a_daemon_restart() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut machine = network.machine();
    machine.init();
    machine.import_busybox("box");
    let shared = machine.scratch("shared");
    let read = |name: &str| fs::read_to_string(shared.join(name)).unwrap_or_default();
    // The start period is long, so failed checks do not count until one check has succeeded. After
    // that, one failed check makes the container unhealthy.
    let create = format!(
        "service create -d --name db --restart-condition none --init --stop-grace-period 1m --health-interval 100ms \
         --health-retries 1 --health-start-period 1h --health-start-interval 100ms --mount dst=/scratch \
         --mount src=data-{{{{.Task.Slot}}}},dst=/data --mount type=bind,src={},dst=/shared,bind-create-src",
        shared.display()
    );
    let (started, stopping) = ("sh -c 'echo started >> /shared/hooks'", "sh -c 'echo stopping >> /shared/hooks'");
    let check = "echo >> /shared/checks; cat /shared/healthy";
    run(
        &machine,
        &create,
        &["--post-start", started, "--pre-stop", stopping, "--health-cmd", check, "box", "sleep", "1000"],
    );
    wait_for("failed checks", SOON, || (read("checks").len() > 2 && read("hooks") == "started\n").then_some(()));
    wait_for_state(&machine, "db", "Starting");
    assert_eq!(machine.column(&["volume", "ls"], "{{.Name}}").len(), 2);
    fs::write(shared.join("healthy"), "").unwrap();
    wait_for_state(&machine, "db", "Running");
    machine.kill();
    fs::remove_file(shared.join("healthy")).unwrap();
    machine.start();
    // `service ls` fails until the restarted manager is the leader again.
    machine.skep_during_election(&["service", "ls"]).ok();
    let failed = wait_for_state(&machine, "db", "Failed");
    assert!(failed.contains("unhealthy container") && failed.contains("/shared/healthy"), "{failed}");
    assert_eq!((machine.container_pids(), read("hooks").as_str()), (Vec::new(), "started\nstopping\n"));
    run(&machine, "service rm db", &[]);
    let volumes = || machine.column(&["volume", "ls"], "{{.Name}}");
    wait_for("the anonymous volume to be removed", SOON, || (volumes() == ["data-1"]).then_some(()));
}
