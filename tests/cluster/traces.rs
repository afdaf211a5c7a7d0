//! Tests that no process, mount, cgroup, network device, firewall rule or file remains after a
//! swarm or service is removed.

use std::fs;
use std::path::Path;

use crate::support::{Machine, SOON, TestNetwork, can_run, wait_for, wait_for_value};

/// Returns all mounts, cgroups, network devices, firewall rules and processes of the test machine,
/// except its daemon.
fn traces(machine: &Machine) -> Vec<String> {
    let mut found = Vec::new();
    let run_dir = machine.run_dir().display().to_string();
    let data_dir = machine.data_dir().display().to_string();
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
    found.extend(mounts.lines().filter(|line| line.contains(&run_dir) || line.contains(&data_dir)).map(str::to_owned));
    for hierarchy in fs::read_dir("/sys/fs/cgroup").unwrap() {
        let group = hierarchy.unwrap().path().join(&machine.name);
        found.extend(group.exists().then(|| group.display().to_string()));
    }
    let links = machine.run(&["ip", "-o", "link"]);
    let links = String::from_utf8_lossy(&links.stdout).into_owned();
    found.extend(links.lines().filter(|line| !line.contains(" lo:") && !line.contains(" eth0@")).map(str::to_owned));
    let rules = machine.run(&["nft", "list", "ruleset"]);
    found.extend(String::from_utf8_lossy(&rules.stdout).lines().map(str::to_owned));
    let daemon = machine.pid().to_string();
    found.extend(files(Path::new("/proc")).into_iter().filter(|process| belongs_to(process, &run_dir, &daemon)));
    found
}

/// Returns whether a process uses `run_dir` in its arguments or as its working directory. `process`
/// is the path `/proc/PID`. Returns false for the daemon itself.
fn belongs_to(process: &str, run_dir: &str, daemon: &str) -> bool {
    let arguments = fs::read(format!("{process}/cmdline")).unwrap_or_default();
    let workdir = fs::read_link(format!("{process}/cwd")).unwrap_or_default();
    let named = String::from_utf8_lossy(&arguments).contains(run_dir) || workdir.starts_with(run_dir);
    named && !process.ends_with(&format!("/{daemon}"))
}

fn files(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).map(|dir| dir.flatten().map(|entry| entry.path()).collect::<Vec<_>>());
    entries.unwrap_or_default().iter().map(|path| path.display().to_string()).collect()
}

#[test]
fn leave_command_cleans_up_the_machine() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    assert_eq!(traces(&machine), Vec::<String>::new(), "the machine begins clean");
    machine.init();
    machine
        .skep(&["service", "create", "--replicas", "5", "-p", "8080:80", "--limit-memory", "64m", "skep/hello"])
        .ok();
    assert!(!traces(&machine).is_empty());
    machine.skep(&["swarm", "leave"]).refused(1);
    machine.skep(&["swarm", "leave", "--force"]).ok();
    // A shim reports the end of its container a moment before its own process ends.
    wait_for_value("the traces", Vec::<String>::new(), || traces(&machine));
    assert_eq!(files(&machine.data_dir().join("containers")), Vec::<String>::new());
    machine.init();
    machine.skep(&["service", "create", "skep/hello"]).ok();
}

#[test]
fn no_files_remain_after_a_service_is_removed() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.init();
    for _ in 0..5 {
        machine.skep(&["service", "create", "--name", "web", "--replicas", "4", "-p", "8080:80", "skep/hello"]).ok();
        machine.skep(&["service", "rm", "web"]).ok();
    }
    // The command returns when the tasks have ended. After that, the nodes still have to remove
    // files and mounts of the containers.
    let left = |dir: &str| files(&machine.data_dir().join(dir)).is_empty().then_some(());
    wait_for("no container's directory to be left", SOON, || left("containers"));
    let mounts = || fs::read_to_string("/proc/self/mountinfo").unwrap();
    let none = || (!mounts().contains(&machine.run_dir().display().to_string())).then_some(());
    wait_for("no mount to be left", SOON, none);
}
