//! Tests that paused containers do not run, and can be resumed, stopped and removed.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use skep_runtime::cgroup::{self};
use skep_runtime::lifecycle::{Hold, HoldError};
use skep_runtime::{ContainerSpec, ContainerStatus, Runtime, RuntimeError};

use crate::Test;
use crate::support::{BUSYBOX, TIMEOUT, cgroup_v2, id, printed, shell, skip, spec, wait_for, with_env};

pub(crate) const TESTS: &[Test] = &[
    ("paused_container_does_not_run", paused_container_does_not_run),
    ("paused_container_can_be_stopped", paused_container_can_be_stopped),
    ("paused_container_can_be_killed_and_removed", paused_container_can_be_killed_and_removed),
    ("restarted_daemon_knows_that_a_container_is_paused", restarted_daemon_knows_that_a_container_is_paused),
    ("only_a_running_container_can_be_paused", only_a_running_container_can_be_paused),
    ("cgroup_v2_can_suspend_its_processes", cgroup_v2_can_suspend_its_processes),
    ("held_container_runs_again_after_the_release", held_container_runs_again_after_the_release),
    ("hold_ends_at_its_limit", hold_ends_at_its_limit),
    ("stop_ends_a_hold", stop_ends_a_hold),
    ("pause_of_a_user_outlasts_a_hold", pause_of_a_user_outlasts_a_hold),
    ("restarted_daemon_takes_no_hold_for_a_pause", restarted_daemon_takes_no_hold_for_a_pause),
];

async fn start_paused(runtime: &Arc<Runtime>, spec: ContainerSpec) {
    runtime.create(id("a"), spec).await.unwrap();
    runtime.start(&id("a")).await.unwrap();
    printed(runtime, "a", "ready").await;
    runtime.pause(&id("a")).await.unwrap();
    assert!(runtime.inspect(&id("a")).unwrap().paused);
}

async fn cpu_ns(runtime: &Arc<Runtime>) -> u64 {
    runtime.usage(&id("a")).await.unwrap().cpu_ns
}

fn paused_container_does_not_run() {
    with_env(async |env| {
        let runtime = env.open().await;
        start_paused(&runtime, shell("echo ready; while true; do :; done")).await;
        let read_often = async || {
            for _ in 0..50 {
                cpu_ns(&runtime).await;
            }
            cpu_ns(&runtime).await
        };
        // The kernel may report the processes as suspended a moment before they really stop. So the
        // test ignores the first readings.
        let (before, paused) = (read_often().await, read_often().await);
        assert!(paused - before < 500_000, "the program has run for {} ns", paused - before);
        runtime.unpause(&id("a")).await.unwrap();
        assert!(!runtime.inspect(&id("a")).unwrap().paused);
        let continued = async {
            while cpu_ns(&runtime).await < paused + 1_000_000 {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(TIMEOUT, continued).await.unwrap();
    });
}

fn paused_container_can_be_stopped() {
    with_env(async |env| {
        let runtime = env.open().await;
        start_paused(&runtime, shell("trap 'exit 5' TERM; echo ready; while true; do sleep 0.05; done")).await;
        let exit = runtime.stop(&id("a"), TIMEOUT).await.unwrap();
        assert_eq!(exit.code, 5);
        assert!(!runtime.inspect(&id("a")).unwrap().paused);
    });
}

fn paused_container_can_be_killed_and_removed() {
    with_env(async |env| {
        let runtime = env.open().await;
        start_paused(&runtime, shell("sleep 1000 & echo ready; wait")).await;
        runtime.signal(&id("a"), 9).await.unwrap();
        assert_eq!(runtime.wait(&id("a")).await.unwrap().code, 137);
        runtime.remove(&id("a")).await.unwrap();
        start_paused(&runtime, shell("sleep 1000 & echo ready; wait")).await;
        runtime.remove(&id("a")).await.unwrap();
    });
}

fn restarted_daemon_knows_that_a_container_is_paused() {
    with_env(async |env| {
        let first = env.open().await;
        start_paused(&first, shell("trap 'exit 5' TERM; echo ready; while true; do sleep 0.05; done")).await;
        drop(first);
        let second = env.open().await;
        assert!(second.inspect(&id("a")).unwrap().paused);
        second.signal(&id("a"), 15).await.unwrap();
        assert_eq!(second.inspect(&id("a")).unwrap().status, ContainerStatus::Running);
        second.unpause(&id("a")).await.unwrap();
        assert_eq!(second.wait(&id("a")).await.unwrap().code, 5);
    });
}

fn only_a_running_container_can_be_paused() {
    with_env(async |env| {
        let runtime = env.open().await;
        runtime.create(id("a"), spec(&["sleep", "1000"])).await.unwrap();
        let refused = runtime.pause(&id("a")).await.unwrap_err();
        assert_eq!(refused.to_string(), "pause container a: it is Created");
        runtime.start(&id("a")).await.unwrap();
        assert_matches!(runtime.unpause(&id("a")).await, Err(RuntimeError::NotPaused { .. }));
        runtime.pause(&id("a")).await.unwrap();
        assert_matches!(runtime.pause(&id("a")).await, Err(RuntimeError::Paused { .. }));
    });
}

/// This test also works on machines where the runtime suspends containers with cgroup v1, because a
/// v2 cgroup needs no controller to suspend its processes.
fn cgroup_v2_can_suspend_its_processes() {
    let Some(tree) = &cgroup_v2() else { return skip("no cgroup2 mount") };
    let groups = cgroup::groups(std::slice::from_ref(tree), &format!("skep-freeze-{}", std::process::id()), "");
    cgroup::create(&groups[0]).unwrap();
    let script = "echo 0 > $1/cgroup.procs && exec sleep 1000";
    let mut program =
        std::process::Command::new(BUSYBOX).args(["sh", "-c", script, "sh"]).arg(&groups[0].dir).spawn().unwrap();
    wait_for("the program in its group", || cgroup::processes(&groups) == [program.id()].into());
    cgroup::freeze(&groups).unwrap();
    let events = std::fs::read_to_string(groups[0].dir.join("cgroup.events")).unwrap();
    assert!(cgroup::is_freeze_requested(&groups) && events.contains("frozen 1"), "{events}");
    cgroup::thaw(&groups).unwrap();
    assert!(!cgroup::is_freeze_requested(&groups));
    program.kill().unwrap();
    program.wait().unwrap();
    cgroup::remove(&groups).unwrap();
}

async fn start_held(runtime: &Arc<Runtime>, limit: Duration) -> Hold {
    start_paused(runtime, shell("trap 'exit 5' TERM; echo ready; while true; do :; done")).await;
    runtime.unpause(&id("a")).await.unwrap();
    runtime.hold([id("a")].into(), limit).await.unwrap()
}

/// Returns whether the program uses the processor within `time`.
async fn runs_within(runtime: &Arc<Runtime>, time: Duration) -> bool {
    let before = cpu_ns(runtime).await;
    let runs = async {
        while cpu_ns(runtime).await < before + 20_000_000 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(time, runs).await.is_ok()
}

fn held_container_runs_again_after_the_release() {
    with_env(async |env| {
        let runtime = env.open().await;
        let hold = start_held(&runtime, 10 * TIMEOUT).await;
        assert!(!runs_within(&runtime, Duration::from_millis(300)).await);
        hold.release().unwrap();
        assert!(runs_within(&runtime, TIMEOUT).await);
    });
}

fn hold_ends_at_its_limit() {
    with_env(async |env| {
        let runtime = env.open().await;
        let limit = Duration::from_secs(2);
        let hold = start_held(&runtime, limit).await;
        assert!(runs_within(&runtime, TIMEOUT).await);
        assert_eq!(hold.release(), Err(HoldError::Expired(limit)));
    });
}

fn stop_ends_a_hold() {
    with_env(async |env| {
        let runtime = env.open().await;
        let hold = start_held(&runtime, 10 * TIMEOUT).await;
        assert_eq!(runtime.stop(&id("a"), TIMEOUT).await.unwrap().code, 5);
        assert_eq!(hold.release(), Err(HoldError::Interrupted));
    });
}

fn pause_of_a_user_outlasts_a_hold() {
    with_env(async |env| {
        let runtime = env.open().await;
        let hold = start_held(&runtime, 10 * TIMEOUT).await;
        runtime.pause(&id("a")).await.unwrap();
        assert_eq!(hold.release(), Err(HoldError::Interrupted));
        runtime.hold([id("a")].into(), TIMEOUT).await.unwrap().release().unwrap();
        assert!(!runs_within(&runtime, Duration::from_millis(300)).await);
    });
}

fn restarted_daemon_takes_no_hold_for_a_pause() {
    with_env(async |env| {
        let first = env.open().await;
        let _hold = start_held(&first, 10 * TIMEOUT).await;
        drop(first);
        let second = env.open().await;
        assert!(!second.inspect(&id("a")).unwrap().paused);
        assert!(runs_within(&second, TIMEOUT).await);
    });
}
