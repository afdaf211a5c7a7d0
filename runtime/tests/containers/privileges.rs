//! Tests the options that give a container more or fewer privileges.

use std::assert_matches;

use nix::sys::resource::{RLIM_INFINITY, Resource, getrlimit, setrlimit};
use skep_runtime::cgroup::device_access::{all_rules, parse_rule};
use skep_runtime::cgroup::{self, DeviceProgram};
use skep_runtime::container::{Device, SeccompProfile, Ulimit};
use skep_runtime::{ContainerSpec, RuntimeError};

use crate::Test;
use crate::support::{BUSYBOX, TIMEOUT, cgroup_v2, id, printed, run, shell, skip, spec, wait_for, with_env};

pub(crate) const TESTS: &[Test] = &[
    ("privileged_container_has_all_privileges", privileged_container_has_all_privileges),
    ("container_can_use_requested_devices", container_can_use_requested_devices),
    ("ebpf_program_allows_access_to_requested_devices", ebpf_program_allows_access_to_requested_devices),
    ("programs_can_be_prevented_from_gaining_privileges", programs_can_be_prevented_from_gaining_privileges),
    ("container_can_have_its_own_system_call_filter", container_can_have_its_own_system_call_filter),
    ("protection_of_system_paths_can_be_switched_off", protection_of_system_paths_can_be_switched_off),
    ("container_gets_default_or_requested_ulimits", container_gets_default_or_requested_ulimits),
    ("container_can_have_its_own_kernel_parameters", container_can_have_its_own_kernel_parameters),
    ("user_of_a_container_gets_the_requested_groups", user_of_a_container_gets_the_requested_groups),
    ("init_process_reaps_orphaned_processes", init_process_reaps_orphaned_processes),
    ("init_process_returns_the_result_of_the_program", init_process_returns_the_result_of_the_program),
    ("invalid_options_are_refused", invalid_options_are_refused),
];

fn device(host: &str, path: &str, access: &str) -> Device {
    Device { host_path: host.into(), path: path.to_owned(), access: access.to_owned() }
}

fn privileged_container_has_all_privileges() {
    with_env(async |env| {
        let runtime = env.open().await;
        let script = "grep -E 'CapEff|Seccomp:' /proc/self/status; head -c 1 /dev/kmsg > /dev/null && echo kmsg; \
                      (: >> /proc/sys/kernel/core_pattern) && echo proc; busybox mount -t tmpfs x /tmp && echo mount; \
                      d=/sys/fs/cgroup/memory; test -d $d || d=/sys/fs/cgroup; mkdir $d/inner && echo group; \
                      test -c /dev/full && test -L /dev/ptmx && test ! -e /dev/console && ls /dev/pts";
        let (_, output) = run(&runtime, "a", ContainerSpec { privileged: true, ..shell(script) }).await;
        // Use the capabilities of the test process as the expected value, because this process may
        // lack some capabilities.
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let all = status.lines().find_map(|line| line.strip_prefix("CapEff:")).unwrap();
        assert_eq!(output, format!("CapEff:{all}\nSeccomp:\t0\nkmsg\nproc\nmount\ngroup\nptmx\n"));
        // The default device rules still apply to an unprivileged container.
        let (_, output) = run(&runtime, "b", shell("mknod /kmsg c 1 11 && head -c 1 /kmsg")).await;
        assert!(output.contains("peration not permitted"), "{output}");
    });
}

fn container_can_use_requested_devices() {
    with_env(async |env| {
        let runtime = env.open().await;
        let dir = env.path().join("devices");
        std::fs::create_dir(&dir).unwrap();
        let mode = nix::sys::stat::Mode::from_bits_truncate(0o640);
        for (name, minor) in [("kmsg", 11), ("mem", 1)] {
            nix::sys::stat::mknod(&dir.join(name), nix::sys::stat::SFlag::S_IFCHR, mode, libc::makedev(1, minor))
                .unwrap();
        }
        std::os::unix::fs::symlink("kmsg", dir.join("link")).unwrap();
        let link = dir.join("link");
        let spec = ContainerSpec {
            devices: vec![device(link.to_str().unwrap(), "/dev/own/log", "r"), device("/dev/null", "/dev/null", "")],
            device_rules: vec!["c 7:0 r".to_owned()],
            cap_add: vec!["SYSLOG".to_owned()],
            ..shell(
                "head -c 1 /dev/own/log > /dev/null && echo read; (: >> /dev/own/log) 2>/dev/null && echo write; \
                 stat -c '%a %t:%T' /dev/own/log; mknod /mem c 1 1; head -c 1 /mem; head -c 1 /dev/zero > /dev/null && echo zero",
            )
        };
        let (_, output) = run(&runtime, "a", spec).await;
        let lines: Vec<&str> = output.lines().filter(|line| !line.contains("not permitted")).collect();
        assert_eq!(lines, ["read", "640 1:b", "zero"], "{output}");
        let all = ContainerSpec {
            devices: vec![device(dir.to_str().unwrap(), "/srv/dev", "rwm")],
            cap_add: vec!["SYSLOG".to_owned()],
            ..shell("ls /srv/dev; head -c 1 /srv/dev/kmsg > /dev/null")
        };
        let (exit, output) = run(&runtime, "b", all).await;
        assert_eq!((exit.code, output.as_str()), (0, "kmsg\nmem\n"));
        for (device, reason) in [
            (device("/no/device", "/dev/x", "r"), "No such file"),
            (device(BUSYBOX, "/dev/x", "r"), "neither a device nor a directory"),
            (device("/dev/null", "/dev/x", "rx"), "letters r, w and m"),
            (device("/dev/null", "x", "r"), "must be absolute"),
            (device("/dev/null", "/etc/passwd", "r"), "already another file"),
        ] {
            let error = runtime
                .create(id("c"), ContainerSpec { devices: vec![device], ..shell("true") })
                .await
                .unwrap_err()
                .to_string();
            assert!(error.contains(reason), "{error}");
        }
    });
}

/// The test loads the eBPF program into its own v2 cgroup. So it also works on machines where the
/// runtime uses cgroup v1 for device rules.
fn ebpf_program_allows_access_to_requested_devices() {
    let Some(tree) = &cgroup_v2() else { return skip("no cgroup2 mount") };
    let groups = cgroup::groups(std::slice::from_ref(tree), &format!("skep-devices-{}", std::process::id()), "");
    let rules: Vec<_> = ["c 1:11 r", "a 7:* w"].iter().flat_map(|rule| parse_rule(rule).unwrap()).collect();
    DeviceProgram::load_rules(&all_rules(&rules)).unwrap().attach(&groups[0]).unwrap();
    let script = "echo 0 > $1/cgroup.procs; cd $2; mknod log c 1 11; mknod mem c 1 1; \
                  head -c 1 log > /dev/null && echo read; (: >> log) || echo refused; (: < mem) || echo refused";
    let dir = tempfile::tempdir().unwrap();
    let mut command = std::process::Command::new(BUSYBOX);
    let output = command.args(["sh", "-c", script, "sh"]).arg(&groups[0].dir).arg(dir.path()).output().unwrap();
    cgroup::remove(&groups).unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "read\nrefused\nrefused\n");
}

fn programs_can_be_prevented_from_gaining_privileges() {
    with_env(async |env| {
        let runtime = env.open().await;
        for (name, no_new_privileges) in [("a", false), ("b", true)] {
            let user = Some("app".to_owned());
            let spec = ContainerSpec { user, no_new_privileges, ..shell("grep NoNewPrivs /proc/self/status") };
            let expected = format!("NoNewPrivs:\t{}\n", u8::from(no_new_privileges));
            assert_eq!(run(&runtime, name, spec).await.1, expected);
        }
    });
}

fn container_can_have_its_own_system_call_filter() {
    with_env(async |env| {
        let runtime = env.open().await;
        // This filter forbids the system calls that the runtime needs to change the user.
        let profile = r#"{"defaultAction": "SCMP_ACT_ALLOW", "architectures": ["SCMP_ARCH_X86_64"], "syscalls": [
            {"names": ["setresuid", "setresgid", "setgroups", "prctl", "mkdir", "mkdirat", "seccomp"], "action": "SCMP_ACT_ERRNO"},
            {"names": ["kill"], "action": "SCMP_ACT_ERRNO", "errnoRet": 17, "args": [{"index": 1, "value": 10, "op": "SCMP_CMP_EQ"}]}]}"#;
        let script = "exec 2>&1; mkdir /tmp/x; kill -USR1 $$; kill -0 $$ && echo fine; grep -E 'CapEff|Uid|Seccomp:' /proc/self/status";
        let cases = [
            ("root", None, false, "Uid:\t0\t0\t0\t0\nCapEff:\t00000000a80425fb\nSeccomp:\t2\n"),
            ("user", Some("app"), false, "Uid:\t1000\t1000\t1000\t1000\nCapEff:\t0000000000000000\nSeccomp:\t2\n"),
            ("strict", Some("app"), true, "Uid:\t1000\t1000\t1000\t1000\nCapEff:\t0000000000000000\nSeccomp:\t2\n"),
        ];
        for (name, user, no_new_privileges, expected) in cases {
            let spec = ContainerSpec {
                seccomp: SeccompProfile::Custom(profile.to_owned()),
                user: user.map(str::to_owned),
                no_new_privileges,
                init: true,
                ..shell(script)
            };
            let (_, output) = run(&runtime, name, spec).await;
            assert!(output.contains("Operation not permitted") && output.contains("File exists"), "{output}");
            assert!(output.ends_with(&format!("fine\n{expected}")), "{output}");
        }
        let spec = ContainerSpec { seccomp: SeccompProfile::Unconfined, ..shell("grep Seccomp: /proc/self/status") };
        assert_eq!(run(&runtime, "none", spec).await.1, "Seccomp:\t0\n");
        let wrong = ContainerSpec { seccomp: SeccompProfile::Custom("{}".to_owned()), ..shell("true") };
        let error = runtime.create(id("wrong"), wrong).await.unwrap_err().to_string();
        assert_eq!(error, "use the seccomp profile: it has no defaultAction");
    });
}

fn protection_of_system_paths_can_be_switched_off() {
    with_env(async |env| {
        let script = "(: >> /proc/sys/kernel/core_pattern) && echo open; grep -c ' /proc/' /proc/mounts; touch /sys/x 2>/dev/null || echo sealed";
        let spec = ContainerSpec { show_system_paths: true, ..shell(script) };
        assert_eq!(run(&env.open().await, "a", spec).await.1, "open\n0\nsealed\n");
    });
}

/// Returns the resource limit that a container actually gets. This is normally `default`. The limit
/// can be lower if the runtime lacks `CAP_SYS_RESOURCE`, because the runtime then cannot exceed its
/// own hard limit.
fn highest(resource: Resource, default: u64) -> String {
    let (soft, hard) = getrlimit(resource).unwrap();
    let limit = if setrlimit(resource, soft, default.max(hard)).is_ok() { default } else { hard };
    let _ = setrlimit(resource, soft, hard);
    if limit == RLIM_INFINITY { "unlimited".to_owned() } else { limit.to_string() }
}

fn container_gets_default_or_requested_ulimits() {
    with_env(async |env| {
        let runtime = env.open().await;
        let script = "ulimit -n; ulimit -Hn; ulimit -c; ulimit -Hs; ulimit -u; cat /proc/self/oom_score_adj";
        let files = highest(Resource::RLIMIT_NOFILE, 1 << 20);
        let expected =
            format!("{files}\n{files}\nunlimited\nunlimited\n{}\n0\n", highest(Resource::RLIMIT_NPROC, RLIM_INFINITY));
        assert_eq!(run(&runtime, "a", shell(script)).await.1, expected);
        let limit = |name: &str, soft, hard| Ulimit { name: name.to_owned(), soft, hard };
        let ulimits =
            vec![limit("nofile", 64, 128), limit("core", 0, 0), limit("stack", -1, -1), limit("nproc", 99, 1_000)];
        let user = Some("app".to_owned());
        let spec = ContainerSpec { ulimits, oom_score_adj: 500, user, ..shell(script) };
        assert_eq!(run(&runtime, "b", spec).await.1, "64\n128\n0\nunlimited\n99\n500\n");
    });
}

fn container_can_have_its_own_kernel_parameters() {
    with_env(async |env| {
        let runtime = env.open().await;
        let sysctl = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        let spec = ContainerSpec {
            sysctls: [
                sysctl("net.core.somaxconn", "99"),
                sysctl("kernel.msgmax", "4096"),
                sysctl("net.ipv4.ip_unprivileged_port_start", "500"),
            ]
            .into(),
            domainname: "lan.example".to_owned(),
            hostname: Some("web".to_owned()),
            shm_bytes: 3 << 20,
            ..shell(
                "cd /proc/sys; cat net/core/somaxconn kernel/msgmax net/ipv4/ip_unprivileged_port_start kernel/domainname; \
                 busybox tail -n 1 /etc/hosts; busybox df -k /dev/shm | busybox awk 'END {print $2}'",
            )
        };
        let (_, output) = run(&runtime, "a", spec).await;
        assert_eq!(output, "99\n4096\n500\nlan.example\n127.0.0.1\tweb.lan.example web\n3072\n");
        let before = std::fs::read_to_string("/proc/sys/kernel/panic").unwrap();
        for name in ["kernel.panic", "net.//.kernel.panic", "net.ipv4.no_such_parameter"] {
            let spec = ContainerSpec { sysctls: [sysctl(name, "77")].into(), ..shell("true") };
            let error = runtime.create(id("b"), spec).await.unwrap_err().to_string();
            assert!(error.contains("kernel.panic") || error.contains("no_such_parameter"), "{error}");
        }
        assert_eq!(std::fs::read_to_string("/proc/sys/kernel/panic").unwrap(), before);
    });
}

fn user_of_a_container_gets_the_requested_groups() {
    with_env(async |env| {
        let runtime = env.open().await;
        let groups = |groups: &[&str]| ContainerSpec {
            groups: groups.iter().map(|g| (*g).to_owned()).collect(),
            user: Some("app:users".to_owned()),
            ..spec(&["grep", "Groups", "/proc/self/status"])
        };
        assert_eq!(run(&runtime, "a", groups(&["audio", "4711"])).await.1.trim(), "Groups:\t29 100 4711");
        let error = runtime.create(id("b"), groups(&["ghosts"])).await.unwrap_err().to_string();
        assert!(error.contains("unable to find group ghosts"), "{error}");
    });
}

fn init_process_reaps_orphaned_processes() {
    with_env(async |env| {
        let runtime = env.open().await;
        // An ended process stays in `/proc` until the init process has reaped it.
        let script = "trap 'exit 9' USR2; test $$ != 1 || exit; orphan=$(sleep 0.1 >/dev/null & echo $!); \
                      while test -e /proc/$orphan; do sleep 0.05; done; \
                      grep -c '^State:.Z' /proc/[0-9]*/status | grep -v ':0$'; echo ready; while true; do sleep 0.05; done";
        for (name, user) in [("a", None), ("b", Some("app".to_owned()))] {
            let spec = ContainerSpec { init: true, user, stop_signal: Some("USR2".to_owned()), ..shell(script) };
            runtime.create(id(name), spec).await.unwrap();
            let pid = runtime.start(&id(name)).await.unwrap().pid.unwrap();
            printed(&runtime, name, "ready").await;
            assert_eq!(crate::support::output(&runtime, name).await, "ready\n", "no ended process is left");
            let descriptors = || std::fs::read_dir(format!("/proc/{pid}/fd")).unwrap().count();
            wait_for("the init process to close its descriptors", || descriptors() == 3);
            assert_eq!(runtime.stop(&id(name), TIMEOUT).await.unwrap().code, 9);
        }
        // Cron jobs write to the streams of the first process, and read its variables.
        let script = "echo ok >/proc/1/fd/1; busybox tr '\\0' '\\n' </proc/1/environ | grep ^COLOR; \
                      busybox chmod u+x /proc/1/exe 2>&1 | grep -o Read-only";
        for (name, user) in [("c", None), ("d", Some("app".to_owned()))] {
            let spec = ContainerSpec { init: true, user, env: vec!["COLOR=red".to_owned()], ..shell(script) };
            assert_eq!(run(&runtime, name, spec).await.1, "ok\nCOLOR=red\nRead-only\n");
        }
    });
}

fn init_process_returns_the_result_of_the_program() {
    with_env(async |env| {
        let runtime = env.open().await;
        let init = |spec| ContainerSpec { init: true, ..spec };
        assert_eq!(run(&runtime, "code", init(shell("exit 42"))).await.0.code, 42);
        assert_eq!(run(&runtime, "signal", init(shell("kill -TERM $$; sleep 9"))).await.0.code, 143);
        runtime.create(id("missing"), init(spec(&["nope"]))).await.unwrap();
        let Err(RuntimeError::Execute { code, reason, .. }) = runtime.start(&id("missing")).await else {
            panic!("it started")
        };
        assert_eq!((code, reason.as_str()), (127, "exec: \"nope\": executable file not found in $PATH"));
        assert_eq!(runtime.wait(&id("missing")).await.unwrap().code, 127);
    });
}

fn invalid_options_are_refused() {
    with_env(async |env| {
        let runtime = env.open().await;
        let plain = || spec(&["true"]);
        let limit = Ulimit { name: "nofile".to_owned(), soft: 2, hard: 1 };
        let cases = [
            ContainerSpec { oom_score_adj: 1001, ..plain() },
            ContainerSpec { ulimits: vec![limit], ..plain() },
            ContainerSpec { device_rules: vec!["c 1:3".to_owned()], ..plain() },
            ContainerSpec { home: Some("relative".into()), ..plain() },
            ContainerSpec { home: Some(env.config.data_dir.join("containers/x")), ..plain() },
        ];
        for spec in cases {
            let error = runtime.create(id("a"), spec).await.unwrap_err();
            assert!(matches!(error, RuntimeError::Option(_)), "{error}");
        }
        let removed = ContainerSpec { entrypoint: vec![String::new()], args: Vec::new(), ..plain() };
        assert_matches!(runtime.create(id("a"), removed).await, Err(RuntimeError::NoCommand { .. }));
        runtime.create(id("a"), plain()).await.unwrap();
    });
}
