//! Tests that a mount that hangs, or a client that stalls, harms only its own container.

use std::fs;
use std::io::{Read, Write};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::support::{Machine, SOON, TestNetwork, can_run, wait_for};

/// A FUSE filesystem whose server can be frozen.
struct FileServer {
    process: Child,
    mount: PathBuf,
}

impl FileServer {
    fn new(machine: &Machine) -> Self {
        let (files, mount) = (machine.scratch("files"), machine.scratch("mount"));
        fs::create_dir_all(files.join("dir")).and_then(|()| fs::create_dir(&mount)).unwrap();
        let process = Command::new("bindfs").arg("-f").args([&files, &mount]).spawn().expect("run bindfs");
        wait_for("the mount", SOON, || mount.join("dir").exists().then_some(()));
        Self { process, mount }
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.process.id().cast_signed()), signal).unwrap();
    }
}

impl Drop for FileServer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        let _ = Command::new("umount").arg("-l").arg(&self.mount).status();
    }
}

/// Runs a command that must end, and returns its exit code.
fn finish(machine: &Machine, arguments: &[&str]) -> Option<i32> {
    let mut child = machine.skep_command(arguments).stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap();
    wait_for(&format!("the end of {arguments:?}"), SOON, || child.try_wait().unwrap()).code()
}

#[test]
fn hung_mount_harms_only_its_own_containers() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut machine = network.machine();
    let server = FileServer::new(&machine);
    machine.init();
    machine.import_busybox("box");
    let source = server.mount.join("dir").display().to_string();
    machine
        .skep(&["volume", "create", "-o", "type=none", "-o", "o=bind", "-o", &format!("device={source}"), "vol"])
        .ok();
    machine.skep(&["run", "-d", "--name", "user", "-v", "vol:/v", "box", "sleep", "999"]).ok();
    machine.stop();
    server.signal(Signal::SIGSTOP);
    machine.start();
    wait_for("the cause in the log", SOON, || machine.log().contains("vol/_data does not respond").then_some(()));

    let bind = format!("type=bind,src={source},dst=/v");
    let hung =
        ["service", "create", "-d", "--name", "hung", "--replicas", "9", "--mount", &bind, "box", "sleep", "999"];
    machine.skep_during_election(&hung).ok();
    for command in ["ps", "volume ls", "system df", "run --rm box true", "service create --name web skep/hello"] {
        assert_eq!(finish(&machine, &command.split(' ').collect::<Vec<_>>()), Some(0), "{command}");
    }
    wait_for("the cause in the task", SOON, || {
        let errors = machine.column(&["service", "ps", "--no-trunc", "hung"], "{{.Error}}");
        errors.iter().any(|error| error.contains(&format!("{source} does not respond"))).then_some(())
    });
    assert!(machine.skep(&["run", "--rm", "-v", "vol:/v", "box", "true"]).refused(125).contains("does not respond"));
    assert_eq!(finish(&machine, &["run", "--rm", "-v", &format!("{source}:/v"), "box", "true"]), Some(125));
    assert_eq!(machine.column(&["ps", "-a", "--filter", "status=created"], "{{.Names}}"), Vec::<String>::new());
    assert_eq!(finish(&machine, &["rm", "-f", "user"]), Some(0));
    machine.signal(Signal::SIGTERM);
    wait_for("the end of the daemon", SOON, || (!machine.run_dir().join("skep.sock").exists()).then_some(()));
    machine.stop();
    machine.start();

    server.signal(Signal::SIGCONT);
    machine.skep(&["run", "--rm", "-v", "vol:/v", "box", "true"]).ok();
}

#[test]
fn stalled_client_does_not_lock_its_container() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.import_busybox("box");
    let script = "[ -e /large ] || head -c 20000000 /dev/zero >/large";
    machine.skep(&["run", "--name", "own", "box", "sh", "-c", script]).ok();
    let stalled_export = || {
        let mut client = machine.skep_command(&["export", "own"]).stdout(Stdio::piped()).spawn().unwrap();
        client.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        client
    };
    let first = stalled_export();
    for command in [&["stop", "own"][..], &["export", "own"], &["start", "-a", "own"]] {
        assert_eq!(finish(&machine, command), Some(0), "{command:?}");
    }
    assert!(!first.wait_with_output().unwrap().status.success(), "the client knows that its archive is incomplete");

    // The write ends only after the daemon has begun to read, because no buffer is so large.
    let archive = machine.skep_command(&["cp", "own:/large", "-"]).output().unwrap().stdout;
    let mut upload = machine.skep_command(&["cp", "-", "own:/tmp"]).stdin(Stdio::piped()).spawn().unwrap();
    upload.stdin.as_mut().unwrap().write_all(&archive[..10_000_000]).unwrap();
    assert_eq!(finish(&machine, &["start", "-a", "own"]), Some(0));
    assert!(!upload.wait().unwrap().success());

    // A stalled reader and a stalled writer both give way to other clients.
    let reader = stalled_export();
    let mut upload = machine.skep_command(&["cp", "-", "own:/tmp"]).stdin(Stdio::piped()).spawn().unwrap();
    upload.stdin.as_mut().unwrap().write_all(&archive[..10_000_000]).unwrap();
    assert_eq!(finish(&machine, &["diff", "own"]), Some(0));
    assert!(!upload.wait().unwrap().success() && !reader.wait_with_output().unwrap().status.success());

    let second = stalled_export();
    assert_eq!(finish(&machine, &["rm", "-f", "own"]), Some(0));
    assert!(!second.wait_with_output().unwrap().status.success());
}
