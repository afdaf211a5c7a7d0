//! Tests what the daemon needs of its machine, and its configuration file.

use std::process::Output;

use nix::libc;
use skep_runtime::security::seccomp::FilterInstruction;
use skep_runtime::security::sys::load_filter;

use crate::support::{CommandResult, SKEP, TestNetwork, can_run, wait_for_value};

/// Runs a command to which the kernel seems to lack one system call.
fn without_call(network: &TestNetwork, call: libc::c_long, command: &[&str]) -> Output {
    let step = |code, jump_false, operand| FilterInstruction { code, jump_true: 0, jump_false, operand };
    let (load, if_equal, finish) = (0x20, 0x15, 0x06);
    let filter = [
        step(load, 0, 0),
        step(if_equal, 1, call.try_into().unwrap()),
        step(finish, 0, libc::SECCOMP_RET_ERRNO | libc::ENOSYS.cast_unsigned()),
        step(finish, 0, libc::SECCOMP_RET_ALLOW),
    ];
    // A filter belongs to one thread and to the processes that it starts.
    let filtered = || load_filter(&filter).map(|()| network.run(command)).unwrap();
    std::thread::scope(|scope| scope.spawn(filtered).join().unwrap())
}

#[test]
fn daemon_refuses_a_kernel_that_lacks_a_system_call() {
    if !can_run() {
        return;
    }
    let (network, files) = (TestNetwork::new(), tempfile::tempdir().unwrap());
    let dir = files.path().join("node").display().to_string();
    let daemon = ["timeout", "60", SKEP, "daemon", "--data-dir", &dir, "--run-dir", &dir];
    let output = without_call(&network, libc::SYS_mount_setattr, &daemon);
    assert!(String::from_utf8_lossy(&output.stderr).contains("the system calls mount_setattr; use"), "{output:?}");
    assert_eq!((output.status.code(), files.path().read_dir().unwrap().count()), (Some(1), 0));

    let check = [SKEP, "system", "check", "--config", "/dev/null", "-f", "{{.Check}} {{.Status}} {{.Problem}}"];
    let output = without_call(&network, libc::SYS_openat2, &check);
    let is_named = |line: &str| line.starts_with("kernel error") && line.contains("openat2");
    assert!(String::from_utf8_lossy(&output.stdout).lines().any(is_named), "{output:?}");
    assert_eq!(output.status.code(), Some(1));
}

#[test]
fn daemon_reads_its_file_and_ignores_the_version_of_the_kernel() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut machine = network.machine();
    machine.stop();
    let (file, data, run) = (machine.scratch("daemon.yaml"), machine.data_dir(), machine.run_dir());
    let text =
        format!("data-dir: {}\nrun-dir: {}\nhostname: file\nlabel: {{zone: a}}\n", data.display(), run.display());
    std::fs::write(&file, text).unwrap();
    // With this option, the kernel reports its version as 2.6 to the program.
    let old = ["timeout", "120", "setarch", std::env::consts::ARCH, "--uname-2.6", SKEP];
    let flags =
        ["daemon", "--config", file.to_str().unwrap(), "--hostname", "flag", "--cgroup-parent", "skep-test-file"];
    let mut daemon = network.command(&[&old[..], &flags].concat()).spawn().unwrap();
    let info = || machine.skep(&["info", "-f", "{{.Name}} {{.Labels}} {{.KernelVersion}}"]).out;
    wait_for_value("the daemon", true, || info().starts_with("flag [zone=a] 2.6."));
    let pid = nix::unistd::Pid::from_raw(daemon.id().cast_signed());
    nix::sys::signal::kill(pid, nix::sys::signal::SIGTERM).unwrap();
    daemon.wait().unwrap();
}

#[test]
fn check_names_the_problems_of_the_machine() {
    if !can_run() {
        return;
    }
    let (network, files) = (TestNetwork::new(), tempfile::tempdir().unwrap());
    let file = files.path().join("daemon.yaml");
    let check = |text: &str| {
        std::fs::write(&file, text).unwrap();
        let format = "{{.Check}} {{.Status}} {{.Problem}}";
        let output = network.run(&[SKEP, "system", "check", "--config", file.to_str().unwrap(), "-f", format]);
        (output.status.code(), String::from_utf8(output.stdout).unwrap())
    };
    let (code, lines) = check("data-dir: /dev/shm/no/such/directory");
    assert!(lines.contains("data directory warning /dev/shm/no/such/directory is in memory"), "{lines}");
    assert!(code == Some(0) && lines.contains("configuration ok") && !lines.contains(" error "), "{lines}");
    let (code, lines) = check("hostname: a\nmtus: 1400");
    assert!(code == Some(1) && lines.contains("daemon.yaml, line 2: the key \"mtus\" is unknown"), "{lines}");
}

#[test]
fn check_starts_a_container_and_leaves_nothing_behind() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let check = [SKEP, "system", "check", "--config", "/dev/null", "-f", "{{.Check}} {{.Status}} {{.Problem}}"];
    // The check names its cgroup after its process.
    let script = "echo $(stat -Lc %i /proc/self/ns/pid)-$$; exec \"$@\"";
    let output = network.run(&[&["sh", "-c", script, "-"], &check[..]].concat());
    let said = CommandResult::of(output).ok();
    assert!(said.contains("container ok"), "{said}");
    let name = format!("skep-check-{}", said.lines().next().unwrap());
    let root = std::path::Path::new("/sys/fs/cgroup");
    let mut trees = root.read_dir().unwrap().map(|tree| tree.unwrap().path()).chain([root.to_owned()]);
    assert_eq!(trees.find(|tree| tree.join(&name).exists()), None);

    for (call, sentence) in [
        (libc::SYS_pivot_root, "container error failed to start a test container"),
        (libc::SYS_kill, "container error failed to send a signal"),
    ] {
        let output = without_call(&network, call, &check);
        assert!(String::from_utf8_lossy(&output.stdout).contains(sentence), "{output:?}");
        assert_eq!(output.status.code(), Some(1));
    }
}
