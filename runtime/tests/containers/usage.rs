//! Tests the resource usage of a container and the list of its processes.

use std::fs::File;
use std::net::UdpSocket;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nix::sched::{CloneFlags, setns};
use nix::sys::stat::{Mode, SFlag, major, minor, mknod};
use skep_runtime::container::{BlockLimit, BlockLimitKind};
use skep_runtime::{Resources, Runtime};

use crate::Test;
use crate::support::{BUSYBOX, TIMEOUT, id, output, printed, scaled, shell, spec, with_env};

pub(crate) const TESTS: &[Test] = &[
    ("usage_of_a_container_is_measured", usage_of_a_container_is_measured),
    ("processes_of_a_container_are_listed", processes_of_a_container_are_listed),
    ("only_a_running_container_reports_resource_usage", only_a_running_container_reports_resource_usage),
];

/// Waits until the shell has started `sleep`, and both processes sleep.
async fn wait_for_sleep(runtime: &Arc<Runtime>) {
    let wait = async {
        loop {
            let processes = runtime.processes(&id("a")).await.unwrap();
            let has_started = processes.iter().any(|process| process.command == "sleep 1000");
            if has_started && processes.iter().all(|process| process.state == "S") {
                return;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, wait).await.unwrap();
}

fn usage_of_a_container_is_measured() {
    with_env(async |env| {
        let runtime = env.open().await;
        let script = "dd if=/dev/zero of=/data bs=4k count=25 oflag=direct 2>/dev/null || echo no disk; \
                      for i in $(seq $rounds); do :; done; echo ready; sleep 1000; true";
        let mut spec = shell(&format!("rounds={}; {script}", scaled(20_000)));
        // With cgroup v1, the kernel counts block I/O only if there is a limit.
        let block_limits: Vec<BlockLimit> = disk_limit(env.path()).into_iter().collect();
        let has_disk = !block_limits.is_empty();
        let nano_cpus = 1_000_000_000;
        spec.resources =
            Resources { pids: 50, memory_bytes: 64 << 20, nano_cpus, block_limits, ..Resources::default() };
        runtime.create(id("a"), spec).await.unwrap();
        let pid = runtime.start(&id("a")).await.unwrap().pid.unwrap();
        printed(&runtime, "a", "ready").await;
        let has_interface = std::thread::spawn(move || use_interface(pid)).join().unwrap();
        wait_for_sleep(&runtime).await;
        let usage = runtime.usage(&id("a")).await.unwrap();
        assert!(usage.cpu_ns > 0 && usage.cpu_ns >= usage.cpu_ns_each.iter().sum());
        assert!(usage.memory_bytes > 0 && usage.memory_bytes_max >= usage.memory_bytes, "{usage:?}");
        assert_eq!((usage.memory_limit_bytes, usage.pids_limit, usage.pids), (64 << 20, 50, 2));
        assert!(usage.memory_stats.iter().any(|(name, _)| name == "inactive_file"), "{:?}", usage.memory_stats);
        let interface = |name: &str| usage.interfaces.iter().find(|interface| interface.name == name);
        if has_interface {
            let [bytes, packets, ..] = interface("web0").unwrap().sent;
            assert!(bytes >= 5 && packets >= 1, "{:?}", usage.interfaces);
        }
        assert!(interface("lo").is_none(), "{:?}", usage.interfaces);
        if has_disk && !output(&runtime, "a").await.contains("no disk") {
            assert!(usage.blocks.iter().any(|b| b.written_bytes >= 102_400 && b.writes > 0), "{:?}", usage.blocks);
        }
    });
}

/// Returns a very high write rate limit for the disk that contains `dir`. Returns `None` if `dir`
/// is on a partition or not on a block device, because the kernel can limit only whole disks.
fn disk_limit(dir: &Path) -> Option<BlockLimit> {
    let number = dir.metadata().unwrap().dev();
    let about = format!("/sys/dev/block/{}:{}", major(number), minor(number));
    if !Path::new(&about).exists() || Path::new(&about).join("partition").exists() {
        return None;
    }
    let device = dir.join("disk");
    mknod(&device, SFlag::S_IFBLK, Mode::S_IRUSR, number).unwrap();
    Some(BlockLimit { device, kind: BlockLimitKind::WriteBytes, value: 1 << 40 })
}

/// Creates an interface in the network namespace of a process and sends a packet through it.
/// Returns false if the kernel has no veth interfaces.
fn use_interface(pid: u32) -> bool {
    setns(File::open(format!("/proc/{pid}/ns/net")).unwrap(), CloneFlags::CLONE_NEWNET).unwrap();
    let ip = |arguments: &str| {
        let status = std::process::Command::new(BUSYBOX).arg("ip").args(arguments.split(' ')).status();
        status.unwrap().success()
    };
    if !ip("link add web0 type veth") {
        println!("usage_of_a_container_is_measured: this kernel has no veth interfaces");
        return false;
    }
    // The kernel has given the name `veth0` to the other end of the veth pair.
    assert!(ip("link set veth0 up") && ip("link set web0 up"));
    assert!(ip("addr add 10.99.1.1/24 broadcast 10.99.1.255 dev web0"));
    let socket = UdpSocket::bind("10.99.1.1:0").unwrap();
    socket.set_broadcast(true).unwrap();
    socket.send_to(b"hello", "10.99.1.255:9").unwrap();
    true
}

fn processes_of_a_container_are_listed() {
    with_env(async |env| {
        let runtime = env.open().await;
        let mut spec = shell("sleep 1000 & echo ready; wait");
        spec.user = Some("app".to_owned());
        runtime.create(id("a"), spec).await.unwrap();
        let info = runtime.start(&id("a")).await.unwrap();
        printed(&runtime, "a", "ready").await;
        wait_for_sleep(&runtime).await;
        let processes = runtime.processes(&id("a")).await.unwrap();
        let commands: Vec<&str> = processes.iter().map(|process| process.command.as_str()).collect();
        assert_eq!(commands, ["sh -c sleep 1000 & echo ready; wait", "sleep 1000"]);
        assert_eq!((Some(processes[0].pid), processes[1].parent), (info.pid, processes[0].pid));
        let started_ms = info.started_ms.unwrap();
        for process in &processes {
            assert_eq!((process.uid, process.terminal.as_str(), process.state.as_str()), (1000, "?", "S"));
            assert!(process.resident_bytes > 0 && process.virtual_bytes >= process.resident_bytes);
            assert!(process.started_ms.abs_diff(started_ms) < 60_000, "{} and {started_ms}", process.started_ms);
        }
    });
}

fn only_a_running_container_reports_resource_usage() {
    with_env(async |env| {
        let runtime = env.open().await;
        runtime.create(id("a"), spec(&["true"])).await.unwrap();
        assert!(runtime.usage(&id("a")).await.is_err() && runtime.processes(&id("a")).await.is_err());
        runtime.start(&id("a")).await.unwrap();
        runtime.wait(&id("a")).await.unwrap();
        let error = runtime.usage(&id("a")).await.unwrap_err();
        assert_eq!(error.to_string(), "read the usage of container a: it is Exited");
        assert!(runtime.processes(&id("a")).await.is_err());
    });
}
