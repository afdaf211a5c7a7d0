//! Tests the cgroup limits and device rules.

use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use skep_runtime::cgroup::{self, DeviceProgram, Version};
use skep_runtime::container::{BlockLimit, BlockLimitKind};
use skep_runtime::{Resources, Runtime};

use crate::Test;
use crate::support::{BUSYBOX, TestEnv, cgroup_v2, id, run, shell, skip, spec, with_env};

pub(crate) const TESTS: &[Test] = &[
    ("program_is_killed_if_it_exceeds_the_memory_limit", program_is_killed_if_it_exceeds_the_memory_limit),
    ("program_cannot_fork_if_the_process_limit_is_reached", program_cannot_fork_if_the_process_limit_is_reached),
    ("cpu_limit_is_written_to_the_cgroup", cpu_limit_is_written_to_the_cgroup),
    ("limits_are_written_to_the_cgroups", limits_are_written_to_the_cgroups),
    ("updated_limits_replace_the_old_limits", updated_limits_replace_the_old_limits),
    ("limits_stay_unchanged_if_an_update_is_refused", limits_stay_unchanged_if_an_update_is_refused),
    ("invalid_limits_are_rejected_with_a_reason", invalid_limits_are_rejected_with_a_reason),
    ("program_runs_in_the_cgroups_of_its_container", program_runs_in_the_cgroups_of_its_container),
    ("purge_removes_a_nested_cgroup_parent", purge_removes_a_nested_cgroup_parent),
    ("deleted_cgroup_parent_is_created_again", deleted_cgroup_parent_is_created_again),
    ("container_cannot_open_devices_of_the_machine", container_cannot_open_devices_of_the_machine),
    ("ebpf_program_denies_access_to_devices", ebpf_program_denies_access_to_devices),
    ("device_rules_are_written_to_an_existing_cgroup", device_rules_are_written_to_an_existing_cgroup),
];

fn program_is_killed_if_it_exceeds_the_memory_limit() {
    with_env(async |env| {
        let runtime = env.open().await;
        let mut spec = shell("exec dd if=/dev/zero of=/dev/null bs=200M count=1");
        spec.resources = Resources { memory_bytes: 20 << 20, ..Resources::default() };
        let (exit, output) = run(&runtime, "a", spec).await;
        assert_eq!((exit.code, exit.oom_killed), (137, true), "{output}");
    });
}

fn program_cannot_fork_if_the_process_limit_is_reached() {
    with_env(async |env| {
        let runtime = env.open().await;
        let mut spec = shell("for i in 1 2 3 4 5 6 7 8; do sleep 1000 & done; echo all");
        spec.resources = Resources { pids: 4, ..Resources::default() };
        let (exit, output) = run(&runtime, "a", spec).await;
        assert!(exit.code != 0 && output.contains("can't fork"), "{exit:?} {output}");
    });
}

fn cpu_limit_is_written_to_the_cgroup() {
    with_env(async |env| {
        let runtime = env.open().await;
        let mut spec = shell("cat /sys/fs/cgroup/cpu.max /sys/fs/cgroup/cpu/cpu.cfs_quota_us 2>/dev/null; true");
        spec.resources = Resources { nano_cpus: 250_000_000, ..Resources::default() };
        let (_, output) = run(&runtime, "a", spec).await;
        assert!(output.starts_with("25000"), "{output}");
    });
}

/// Reads a cgroup file of the container named "a". `files` contains the file's name in cgroup v1
/// and its name in cgroup v2. Returns `None` if this machine has neither file.
fn setting(env: &TestEnv, files: [&str; 2]) -> Option<String> {
    let trees = cgroup::mounted().unwrap();
    let texts = trees.iter().filter_map(|tree| {
        let file = if tree.version == Version::V1 { files[0] } else { files[1] };
        std::fs::read_to_string(tree.mount.join(&env.config.cgroup_parent).join("a").join(file)).ok()
    });
    texts.map(|text| text.trim().to_owned()).next()
}

/// Asserts that a cgroup file of container `a` has the expected content. `files` and `values` each
/// have one entry for cgroup v1 and one for v2. Does nothing if neither file exists.
fn assert_setting(env: &TestEnv, files: [&str; 2], values: [&str; 2]) {
    if let Some(value) = setting(env, files) {
        assert!(values.contains(&value.as_str()), "{files:?} is {value:?} and not {values:?}");
    }
}

const MEMORY: [&str; 2] = ["memory.limit_in_bytes", "memory.max"];
const SWAP: [&str; 2] = ["memory.memsw.limit_in_bytes", "memory.swap.max"];
const PIDS: [&str; 2] = ["pids.max"; 2];
const UNLIMITED: [&str; 2] = ["9223372036854771712", "max"];

fn limits_are_written_to_the_cgroups() {
    with_env(async |env| {
        let runtime = env.open().await;
        let mut spec = spec(&["sleep", "1000"]);
        spec.resources = Resources {
            cpu_quota_us: 30_000,
            cpu_period_us: 50_000,
            cpu_shares: 512,
            cpuset_cpus: "0".to_owned(),
            cpuset_mems: "0".to_owned(),
            memory_bytes: 64 << 20,
            memory_reservation_bytes: 32 << 20,
            memory_swap_bytes: 96 << 20,
            memory_swappiness: Some(10),
            oom_kill_disable: true,
            pids: 50,
            block_weight: 300,
            ..Resources::default()
        };
        // The kernel must store the reservation, unless the runtime reports the reservation as
        // unsupported.
        let unsupported = runtime.unsupported_limits(spec.resources.clone()).await.unwrap();
        let reservation = if unsupported.contains(&"memory reservation") { UNLIMITED } else { ["33554432"; 2] };
        runtime.create(id("a"), spec).await.unwrap();
        for (files, values) in [
            (["cpu.cfs_quota_us", "cpu.max"], ["30000", "30000 50000"]),
            (["cpu.cfs_period_us", "cpu.max"], ["50000", "30000 50000"]),
            (["cpu.shares", "cpu.weight"], ["512", "59"]),
            (["cpuset.cpus"; 2], ["0"; 2]),
            (["cpuset.mems"; 2], ["0"; 2]),
            (MEMORY, ["67108864"; 2]),
            (["memory.soft_limit_in_bytes", "memory.low"], reservation),
            (SWAP, ["100663296", "33554432"]),
            (PIDS, ["50"; 2]),
        ] {
            assert_setting(&env, files, values);
        }
        assert_setting(&env, ["memory.swappiness", "-"], ["10"; 2]);
        let oom_control = setting(&env, ["memory.oom_control", "-"]);
        assert!(oom_control.is_none_or(|text| text.starts_with("oom_kill_disable 1")));
        assert!(setting(&env, MEMORY).is_some() && setting(&env, PIDS).is_some());
    });
}

fn updated_limits_replace_the_old_limits() {
    with_env(async |env| {
        let runtime = env.open().await;
        let mut spec = spec(&["sleep", "1000"]);
        let memory = |mib: u64| Resources { memory_bytes: mib << 20, ..Resources::default() };
        spec.resources = Resources { cpuset_cpus: "0".to_owned(), pids: 50, nano_cpus: 1_000_000_000, ..memory(64) };
        runtime.create(id("a"), spec).await.unwrap();
        runtime.start(&id("a")).await.unwrap();
        let all_cpus = setting(&env, ["../cpuset.cpus", "cpuset.cpus"]).unwrap_or_default();
        for (mib, memory_text, swap_texts) in [
            (256, ["268435456"; 2], ["536870912", "268435456"]),
            (32, ["33554432"; 2], ["67108864", "33554432"]),
            (0, UNLIMITED, UNLIMITED),
            (48, ["50331648"; 2], ["100663296", "50331648"]),
        ] {
            runtime.update(&id("a"), memory(mib)).await.unwrap();
            assert_setting(&env, MEMORY, memory_text);
            assert_setting(&env, SWAP, swap_texts);
        }
        assert_setting(&env, PIDS, ["max"; 2]);
        assert_setting(&env, ["cpu.cfs_quota_us", "cpu.max"], ["-1", "max 100000"]);
        assert_setting(&env, ["cpuset.cpus"; 2], [&all_cpus, ""]);
        assert_eq!(runtime.inspect(&id("a")).unwrap().spec.resources, memory(48));
        drop(runtime);
        assert_eq!(env.open().await.inspect(&id("a")).unwrap().spec.resources, memory(48));
    });
}

/// In this test, the kernel first accepts some limits, and then refuses a limit for a disk that
/// does not exist.
fn limits_stay_unchanged_if_an_update_is_refused() {
    with_env(async |env| {
        let runtime = env.open().await;
        let mut spec = spec(&["sleep", "1000"]);
        spec.resources = Resources { pids: 50, memory_bytes: 64 << 20, ..Resources::default() };
        let before = spec.resources.clone();
        runtime.create(id("a"), spec).await.unwrap();
        if setting(&env, ["blkio.throttle.read_bps_device", "io.max"]).is_none() {
            return skip("this kernel cannot limit disks");
        }
        let device = env.path().join("disk");
        mknod(&device, SFlag::S_IFBLK, Mode::S_IRUSR, makedev(4000, 99)).unwrap();
        let limit = BlockLimit { device: device.clone(), kind: BlockLimitKind::ReadBytes, value: 1 << 20 };
        let resources =
            Resources { pids: 20, memory_bytes: 32 << 20, block_limits: vec![limit], ..Resources::default() };
        let error = runtime.update(&id("a"), resources).await.unwrap_err();
        let cause = std::error::Error::source(&error).unwrap().to_string();
        assert!(error.to_string() == "limit container a" && cause.contains("4000:99"), "{error}: {cause}");
        assert_setting(&env, PIDS, ["50"; 2]);
        assert_setting(&env, MEMORY, ["67108864"; 2]);
        assert_eq!(runtime.inspect(&id("a")).unwrap().spec.resources, before);
        std::fs::remove_file(device).unwrap();
    });
}

fn invalid_limits_are_rejected_with_a_reason() {
    with_env(async |env| {
        let runtime = env.open().await;
        let null = BlockLimit { device: "/dev/null".into(), kind: BlockLimitKind::ReadBytes, value: 1 };
        for (resources, reason) in [
            (Resources { cpu_period_us: 5, ..Resources::default() }, "set the CPU period to 5 µs"),
            (
                Resources { cpuset_cpus: "4000".to_owned(), ..Resources::default() },
                "use the CPUs 4000: this machine has 0",
            ),
            (Resources { block_limits: vec![null], ..Resources::default() }, "limit the disk /dev/null"),
        ] {
            let mut spec = spec(&["true"]);
            spec.resources = resources;
            let error = runtime.create(id("a"), spec).await.unwrap_err();
            let cause = std::error::Error::source(&error).map(ToString::to_string).unwrap_or_default();
            assert!(cause.starts_with(reason), "{error}: {cause}");
        }
        assert!(runtime.list().is_empty());
        let swappiness = Resources { memory_swappiness: Some(1), pids: 5, ..Resources::default() };
        let unsupported = runtime.unsupported_limits(swappiness).await.unwrap();
        let is_old = std::path::Path::new("/sys/fs/cgroup/memory/memory.swappiness").exists();
        assert_eq!(unsupported.is_empty(), is_old, "{unsupported:?}");
    });
}

fn program_runs_in_the_cgroups_of_its_container() {
    with_env(async |env| {
        let runtime = env.open().await;
        let info = runtime.create(id("a"), shell("sleep 1000")).await.unwrap();
        let text = std::fs::read_to_string(format!("/proc/{}/cgroup", info.pid.unwrap())).unwrap();
        let own = format!("/{}/a", env.config.cgroup_parent);
        let outside: Vec<&str> = text.lines().filter(|l| !l.ends_with(&own)).collect();
        assert!(outside.is_empty(), "{outside:?}");
    });
}

fn container_cannot_open_devices_of_the_machine() {
    with_env(async |env| {
        let runtime = env.open().await;
        let script = "mknod /memory c 1 1 && mknod /disk b 7 0 && echo made; cat /memory; cat /disk; echo x > /disk; \
                      head -c 1 /dev/zero > /dev/null && head -c 1 /dev/urandom > /dev/null && : < /dev/ptmx && echo fine";
        let (_, output) = run(&runtime, "a", shell(script)).await;
        assert!(output.contains("made") && output.contains("fine"), "{output}");
        assert_eq!(output.matches("peration not permitted").count(), 3, "{output}");
    });
}

/// The test loads the eBPF program into its own v2 cgroup. So it also works on machines where the
/// runtime uses cgroup v1 for device rules.
fn ebpf_program_denies_access_to_devices() {
    let Some(tree) = &cgroup_v2() else { return skip("no cgroup2 mount") };
    let parent = format!("skep-guard-{}", std::process::id());
    let groups = cgroup::groups(std::slice::from_ref(tree), &parent, "");
    DeviceProgram::load().unwrap().attach(&groups[0]).unwrap();
    let script = "echo 0 > $1/cgroup.procs && mknod $2/disk b 7 0 && : < /dev/null && echo fine; : < $2/disk";
    let dir = tempfile::tempdir().unwrap();
    let mut command = std::process::Command::new(BUSYBOX);
    let output = command.args(["sh", "-c", script, "sh"]).arg(&groups[0].dir).arg(dir.path()).output().unwrap();
    cgroup::remove(&groups).unwrap();
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(out == "fine\n" && err.contains("peration not permitted"), "{out} {err}");
}

fn purge_removes_a_nested_cgroup_parent() {
    with_env(async |env| {
        let mut config = env.config.clone();
        config.cgroup_parent.push_str("/inner/most");
        let runtime = Runtime::open_bare(config, env.image.clone()).await.unwrap();
        let mut spec = shell("exit 4");
        spec.resources =
            Resources { pids: 5, memory_bytes: 64 << 20, nano_cpus: 1_000_000_000, ..Resources::default() };
        assert_eq!(run(&runtime, "a", spec).await.0.code, 4);
        runtime.purge().await.unwrap();
        env.assert_clean();
    });
}

/// Tests three cases: the parent cgroup exists, it was deleted, or another program has recreated it
/// without device rules and controllers.
fn deleted_cgroup_parent_is_created_again() {
    with_env(async |env| {
        let runtime = env.open().await;
        let trees = cgroup::mounted().unwrap();
        for is_recreated in [None, Some(false), Some(true)] {
            for tree in trees.iter().filter(|_| is_recreated.is_some()) {
                let parent = tree.mount.join(&env.config.cgroup_parent);
                std::fs::remove_dir(&parent).unwrap();
                if is_recreated == Some(true) {
                    std::fs::create_dir(&parent).unwrap();
                }
            }
            let mut spec = shell("mknod /disk b 7 0 && cat /disk; exit 4");
            spec.resources =
                Resources { pids: 5, memory_bytes: 64 << 20, nano_cpus: 1_000_000_000, ..Resources::default() };
            let (exit, output) = run(&runtime, "a", spec).await;
            assert!(exit.code == 4 && output.contains("peration not permitted"), "{is_recreated:?} {exit:?} {output}");
            runtime.remove(&id("a")).await.unwrap();
        }
    });
}

/// Simulates a daemon that created the parent cgroup, and was killed before writing the device
/// rules.
fn device_rules_are_written_to_an_existing_cgroup() {
    with_env(async |env| {
        let parent = std::path::Path::new("/sys/fs/cgroup/devices").join(&env.config.cgroup_parent);
        if parent.parent().is_some_and(std::path::Path::exists) {
            std::fs::create_dir(&parent).unwrap();
        }
        let runtime = env.open().await;
        let (_, output) = run(&runtime, "a", shell("mknod /disk b 7 0 && cat /disk")).await;
        assert!(output.contains("peration not permitted"), "{output}");
    });
}
