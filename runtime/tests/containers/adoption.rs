//! Tests that containers continue to run without their daemon, and that the next daemon adopts
//! these containers.

use std::os::unix::process::CommandExt;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_runtime::ContainerStatus;
use skep_runtime::logs::LogQuery;

use crate::Test;
use crate::support::{id, lines, output, printed, shell, shims, spec, wait_for, with_env};

pub(crate) const TESTS: &[Test] = &[
    ("restarted_daemon_adopts_running_containers", restarted_daemon_adopts_running_containers),
    (
        "restarted_daemon_reads_the_exit_code_of_an_ended_container",
        restarted_daemon_reads_the_exit_code_of_an_ended_container,
    ),
    ("restarted_daemon_can_start_a_created_container", restarted_daemon_can_start_a_created_container),
    ("container_ends_when_its_shim_is_killed", container_ends_when_its_shim_is_killed),
    ("restarted_daemon_reports_that_the_shim_was_killed", restarted_daemon_reports_that_the_shim_was_killed),
    ("daemons_with_the_same_cgroup_parent_do_not_interfere", daemons_with_the_same_cgroup_parent_do_not_interfere),
    ("daemon_with_another_cgroup_parent_adopts_containers", daemon_with_another_cgroup_parent_adopts_containers),
    ("halt_stops_containers_without_a_daemon", halt_stops_containers_without_a_daemon),
    ("container_with_a_suspended_shim_can_be_removed", container_with_a_suspended_shim_can_be_removed),
    ("restarted_daemon_kills_a_shim_without_a_state_file", restarted_daemon_kills_a_shim_without_a_state_file),
    ("restarted_daemon_removes_incomplete_containers", restarted_daemon_removes_incomplete_containers),
];

fn restarted_daemon_adopts_running_containers() {
    with_env(async |env| {
        let first = env.open().await;
        first.create(id("a"), shell("trap 'exit 5' TERM; echo ready; while true; do sleep 0.05; done")).await.unwrap();
        let before = first.start(&id("a")).await.unwrap();
        printed(&first, "a", "ready").await;
        drop(first);
        let second = env.open().await;
        assert_eq!(second.inspect(&id("a")).unwrap(), before);
        let waiting = {
            let second = second.clone();
            tokio::spawn(async move { second.wait(&id("a")).await })
        };
        second.signal(&id("a"), 15).await.unwrap();
        assert_eq!(waiting.await.unwrap().unwrap().code, 5);
    });
}

fn restarted_daemon_reads_the_exit_code_of_an_ended_container() {
    with_env(async |env| {
        let first = env.open().await;
        let script = "trap 'seq 1 20000; exit 9' USR1; echo ready; while true; do sleep 0.05; done";
        first.create(id("a"), shell(script)).await.unwrap();
        let init = first.start(&id("a")).await.unwrap().pid.unwrap();
        printed(&first, "a", "ready").await;
        drop(first);
        kill(Pid::from_raw(i32::try_from(init).unwrap()), Signal::SIGUSR1).unwrap();
        wait_for("the end", || env.config.run_dir.join("containers/a/exit").exists());
        let second = env.open().await;
        assert_eq!(second.wait(&id("a")).await.unwrap().code, 9);
        assert_eq!(lines(&second, "a", LogQuery::default()).await.len(), 20_001);
    });
}

fn restarted_daemon_can_start_a_created_container() {
    with_env(async |env| {
        let first = env.open().await;
        first.create(id("a"), shell("echo late")).await.unwrap();
        drop(first);
        let second = env.open().await;
        assert_eq!(second.inspect(&id("a")).unwrap().status, ContainerStatus::Created);
        second.start(&id("a")).await.unwrap();
        second.wait(&id("a")).await.unwrap();
        assert_eq!(output(&second, "a").await, "late\n");
    });
}

fn kill_shim(env: &crate::support::TestEnv) {
    signal_shim(env, Signal::SIGKILL);
}

fn signal_shim(env: &crate::support::TestEnv, signal: Signal) {
    let [shim] = shims(env.path())[..] else { panic!("one shim runs") };
    kill(Pid::from_raw(i32::try_from(shim).unwrap()), signal).unwrap();
}

/// In this test, the shim is suspended, so it does not reply to requests. It also accepts no
/// connections, and its queue of waiting connections is full.
fn container_with_a_suspended_shim_can_be_removed() {
    with_env(async |env| {
        let first = env.open().await;
        let init = first.create(id("a"), spec(&["sleep", "1000"])).await.unwrap().pid.unwrap();
        first.start(&id("a")).await.unwrap();
        drop(first);
        signal_shim(&env, Signal::SIGSTOP);
        let socket = env.config.run_dir.join("containers/a/shim.sock");
        let waiting: Vec<_> = std::iter::from_fn(|| connect(&socket)).collect();
        let second = env.open().await;
        assert_eq!(second.inspect(&id("a")).unwrap().status, ContainerStatus::Running);
        second.remove(&id("a")).await.unwrap();
        wait_for("the end of the program", || is_gone(init));
        assert!(!waiting.is_empty());
    });
}

/// Simulates a daemon that is killed just after it has started a shim, before the shim's state file
/// exists. The test uses `sleep` as a fake shim, and gives it the process name of a real shim.
fn restarted_daemon_kills_a_shim_without_a_state_file() {
    with_env(async |env| {
        drop(env.open().await);
        let (dir, program) = (env.config.run_dir.join("containers/a"), env.path().join("skep:shim"));
        std::fs::create_dir(&dir).unwrap();
        std::os::unix::fs::symlink("/bin/sleep", &program).unwrap();
        let mut shim =
            std::process::Command::new(&program).arg0("sleep").arg("1000").current_dir(&dir).spawn().unwrap();
        wait_for("the shim", || shims(&dir) == [shim.id()]);
        drop(env.open().await);
        assert!(!dir.exists());
        assert_eq!(std::os::unix::process::ExitStatusExt::signal(&shim.wait().unwrap()), Some(9));
    });
}

/// Connects to the socket, or returns `None` if its queue is full.
fn connect(socket: &std::path::Path) -> Option<std::os::fd::OwnedFd> {
    use nix::sys::socket::{AddressFamily, SockFlag, SockType, UnixAddr, connect, socket as new};
    let fd = new(AddressFamily::Unix, SockType::SeqPacket, SockFlag::SOCK_NONBLOCK, None).unwrap();
    connect(std::os::fd::AsRawFd::as_raw_fd(&fd), &UnixAddr::new(socket).unwrap()).ok().map(|()| fd)
}

fn is_gone(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.is_empty() || stat.contains(") Z ")
}

fn container_ends_when_its_shim_is_killed() {
    with_env(async |env| {
        let runtime = env.open().await;
        runtime.create(id("a"), spec(&["sleep", "1000"])).await.unwrap();
        let init = runtime.start(&id("a")).await.unwrap().pid.unwrap();
        kill_shim(&env);
        let exit = runtime.wait(&id("a")).await.unwrap();
        assert_eq!(exit.code, 137);
        assert!(exit.error.is_some_and(|error| error.starts_with("killed from outside")));
        wait_for("the end of the program", || is_gone(init));
    });
}

fn restarted_daemon_reports_that_the_shim_was_killed() {
    with_env(async |env| {
        let first = env.open().await;
        first.create(id("a"), spec(&["sleep", "1000"])).await.unwrap();
        let init = first.start(&id("a")).await.unwrap().pid.unwrap();
        drop(first);
        kill_shim(&env);
        wait_for("the end of the program", || is_gone(init));
        let second = env.open().await;
        let exit = second.wait(&id("a")).await.unwrap();
        assert_eq!(exit.code, 137);
        assert!(exit.error.is_some_and(|error| error.starts_with("killed from outside")));
    });
}

fn restarted_daemon_removes_incomplete_containers() {
    with_env(async |env| {
        let containers = [env.config.run_dir.join("containers/half"), env.config.data_dir.join("containers/old/upper")];
        containers.iter().for_each(|dir| std::fs::create_dir_all(dir).unwrap());
        let group = std::path::Path::new("/sys/fs/cgroup/memory").join(&env.config.cgroup_parent).join("lost");
        if group.parent().and_then(std::path::Path::parent).is_some_and(std::path::Path::exists) {
            std::fs::create_dir_all(&group).unwrap();
        }
        let runtime = env.open().await;
        assert!(runtime.list().is_empty());
        assert!(containers.iter().all(|dir| !dir.exists()) && !group.exists());
    });
}

fn daemon_with_another_cgroup_parent_adopts_containers() {
    with_env(async |env| {
        let first = env.open().await;
        first.create(id("a"), spec(&["sleep", "1000"])).await.unwrap();
        first.start(&id("a")).await.unwrap();
        first.pause(&id("a")).await.unwrap();
        drop(first);
        let mut config = env.config.clone();
        config.cgroup_parent.push_str("-other");
        let second = skep_runtime::Runtime::open_bare(config, env.image.clone()).await.unwrap();
        assert!(second.inspect(&id("a")).unwrap().paused);
        second.unpause(&id("a")).await.unwrap();
    });
}

fn halt_stops_containers_without_a_daemon() {
    with_env(async |env| {
        let first = env.open().await;
        let scripts = [("polite", "trap 'exit 0' USR1"), ("paused", "trap 'exit 4' USR1"), ("deaf", "trap '' USR1")];
        for (name, trap) in scripts {
            let mut spec = shell(&format!("{trap}; echo ready; while true; do sleep 0.05; done"));
            spec.stop_signal = Some("SIGUSR1".to_owned());
            first.create(id(name), spec).await.unwrap();
            first.start(&id(name)).await.unwrap();
            printed(&first, name, "ready").await;
        }
        first.pause(&id("paused")).await.unwrap();
        drop(first);
        // Only the programs that handle their signal get the longer time.
        let grace =
            |_: &str| skep_runtime::lifecycle::HaltTimes { grace: Duration::ZERO, longest: Duration::from_secs(60) };
        assert_eq!(skep_runtime::lifecycle::halt(&env.config.run_dir, grace).unwrap(), 3);
        let second = env.open().await;
        for (name, code) in [("polite", 0), ("paused", 4), ("deaf", 137)] {
            let exit = second.wait(&id(name)).await.unwrap();
            assert_eq!((exit.code, exit.error.as_deref()), (code, Some(skep_runtime::lifecycle::HALTED)), "{name}");
        }
    });
}

fn daemons_with_the_same_cgroup_parent_do_not_interfere() {
    with_env(async |env| {
        let first = env.open().await;
        first.create(id("a"), spec(&["sleep", "1000"])).await.unwrap();
        let before = first.start(&id("a")).await.unwrap();
        let mut config = env.config.clone();
        (config.data_dir, config.run_dir) = (env.path().join("data2"), env.path().join("run2"));
        let second = skep_runtime::Runtime::open_bare(config, env.image.clone()).await.unwrap();
        second.create(id("b"), spec(&["sleep", "1000"])).await.unwrap();
        second.purge().await.unwrap();
        assert_eq!(first.inspect(&id("a")).unwrap(), before);
        assert!(!is_gone(before.pid.unwrap()));
    });
}
