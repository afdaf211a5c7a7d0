//! Tests the watchdog, which stops a container when the daemon no longer refreshes the watchdog.

use std::time::Duration;

use skep_runtime::watchdog::refresh_file::uptime;
use skep_runtime::{ContainerSpec, ContainerStatus, Watchdog};

use crate::Test;
use crate::support::{id, printed, shell, wait_for, with_env};

pub(crate) const TESTS: &[Test] = &[
    ("container_with_expired_watchdog_is_not_started", container_with_expired_watchdog_is_not_started),
    ("expired_watchdog_sends_the_stop_signal", expired_watchdog_sends_the_stop_signal),
    ("expired_watchdog_kills_program_after_grace_period", expired_watchdog_kills_program_after_grace_period),
    ("watchdog_stops_the_container_if_the_daemon_has_ended", watchdog_stops_the_container_if_the_daemon_has_ended),
    ("refreshed_watchdog_does_not_stop_the_container", refreshed_watchdog_does_not_stop_the_container),
    (
        "restarted_daemon_reads_the_time_of_the_last_watchdog_refresh",
        restarted_daemon_reads_the_time_of_the_last_watchdog_refresh,
    ),
];

/// Interval at which a healthy daemon refreshes the watchdog in these tests.
const REFRESH_INTERVAL: Duration = Duration::from_millis(50);

/// Timeout of the watchdog. A program must be able to start within this time on a busy machine.
const SHORT: Duration = Duration::from_secs(10);

fn with_watchdog(script: &str, after: Duration, grace: Duration) -> ContainerSpec {
    ContainerSpec { watchdog: Some(Watchdog { after, grace }), ..shell(script) }
}

fn container_with_expired_watchdog_is_not_started() {
    with_env(async |env| {
        let runtime = env.open().await;
        // Use a short timeout, because the test subtracts it from the uptime, which is low in a
        // freshly booted virtual machine.
        let after = Duration::from_secs(1);
        runtime.create(id("a"), with_watchdog("true", after, SHORT)).await.unwrap();
        let refused = runtime.start(&id("a")).await.unwrap_err().to_string();
        assert!(refused.contains("watchdog"), "{refused}");
        assert_eq!(runtime.inspect(&id("a")).unwrap().status, ContainerStatus::Created);
        runtime.refresh_watchdog(uptime().saturating_sub(after)).unwrap();
        assert!(runtime.start(&id("a")).await.is_err(), "the last refresh is too old");
        runtime.refresh_watchdog(uptime() + Duration::from_secs(60)).unwrap();
        runtime.start(&id("a")).await.unwrap();
        assert_eq!(runtime.wait(&id("a")).await.unwrap().code, 0);
    });
}

fn expired_watchdog_sends_the_stop_signal() {
    with_env(async |env| {
        let runtime = env.open().await;
        let script = "trap 'exit 5' TERM; echo ready; while true; do sleep 0.05; done";
        runtime.create(id("a"), with_watchdog(script, SHORT, Duration::from_secs(60))).await.unwrap();
        let refreshed = uptime();
        runtime.refresh_watchdog(refreshed).unwrap();
        runtime.start(&id("a")).await.unwrap();
        printed(&runtime, "a", "ready").await;
        let exit = runtime.wait(&id("a")).await.unwrap();
        assert!(uptime() >= refreshed + SHORT, "the watchdog must not stop it earlier");
        assert_eq!(exit.code, 5);
        assert_eq!(exit.error.as_deref(), Some("the daemon did not refresh the container's watchdog for 10 s"));
    });
}

fn expired_watchdog_kills_program_after_grace_period() {
    with_env(async |env| {
        let runtime = env.open().await;
        let script = "trap '' TERM; echo ready; while true; do sleep 0.05; done";
        runtime.create(id("a"), with_watchdog(script, SHORT, Duration::from_millis(200))).await.unwrap();
        runtime.refresh_watchdog(uptime()).unwrap();
        runtime.start(&id("a")).await.unwrap();
        assert_eq!(runtime.wait(&id("a")).await.unwrap().code, 137);
    });
}

fn watchdog_stops_the_container_if_the_daemon_has_ended() {
    with_env(async |env| {
        let runtime = env.open().await;
        runtime.create(id("a"), with_watchdog("echo ready; sleep 1000", SHORT, Duration::ZERO)).await.unwrap();
        runtime.refresh_watchdog(uptime()).unwrap();
        runtime.start(&id("a")).await.unwrap();
        drop(runtime);
        wait_for("the shim to stop the container", || env.config.run_dir.join("containers/a/exit").exists());
        let next = env.open().await;
        let exit = next.wait(&id("a")).await.unwrap();
        assert!(exit.error.is_some_and(|error| error.contains("watchdog")));
    });
}

fn refreshed_watchdog_does_not_stop_the_container() {
    with_env(async |env| {
        let runtime = env.open().await;
        runtime.create(id("a"), with_watchdog("sleep 1000", SHORT, Duration::ZERO)).await.unwrap();
        runtime.refresh_watchdog(uptime()).unwrap();
        runtime.start(&id("a")).await.unwrap();
        let started_at = uptime();
        while uptime() < started_at + SHORT + Duration::from_secs(1) {
            runtime.refresh_watchdog(uptime()).unwrap();
            tokio::time::sleep(REFRESH_INTERVAL).await;
        }
        assert_eq!(runtime.inspect(&id("a")).unwrap().status, ContainerStatus::Running);
    });
}

fn restarted_daemon_reads_the_time_of_the_last_watchdog_refresh() {
    with_env(async |env| {
        let first = env.open().await;
        assert_eq!(first.watchdog_refreshed_at(), None);
        first.refresh_watchdog(Duration::from_millis(1_234)).unwrap();
        drop(first);
        assert_eq!(env.open().await.watchdog_refreshed_at(), Some(Duration::from_millis(1_234)));
    });
}
