//! Tests how containers start, stop and end, also when the daemon restarts.

use std::path::Path;
use std::sync::Arc;

use skep_engine::container::{
    ContainerConfig, ContainerState, NewContainer, RemoveRequest, RestartPolicy, StopRequest, WaitCondition,
};

use crate::Test;
use crate::support::{Daemon, run, shell, until, wait_for, with_env};

pub(crate) const TESTS: &[Test] = &[
    ("container_can_be_started_stopped_and_removed", container_can_be_started_stopped_and_removed),
    ("missing_program_gives_exit_code_127", missing_program_gives_exit_code_127),
    ("restart_policy_restarts_a_failed_program", restart_policy_restarts_a_failed_program),
    ("restarted_daemon_adopts_all_containers", restarted_daemon_adopts_all_containers),
];

const FORCE: RemoveRequest = RemoveRequest { force: true, volumes: true };

fn container_can_be_started_stopped_and_removed() {
    with_env(async |env| {
        let Daemon { containers, .. } = env.open().await;
        run(&containers, "c1", shell("trap 'exit 3' TERM; : > /ready; while true; do sleep 0.05; done")).await;
        let details = containers.get("c1").unwrap();
        assert!(details.pid > 0 && details.address.is_some() && details.started_ns >= details.created_ns / 1000 * 1000);
        assert!(containers.remove("c1", RemoveRequest::default()).await.is_err());
        wait_for("the handler for SIGTERM", async || containers.stat_path("c1", "/ready").await.is_ok()).await;
        assert!(containers.stop("c1", StopRequest::default()).await.unwrap());
        let details = containers.get("c1").unwrap();
        assert_eq!((details.state, details.exit_code, details.pid), (ContainerState::Exited, 3, 0));
        containers.remove("c1", RemoveRequest::default()).await.unwrap();
        assert!(containers.list().is_empty());
        run(&containers, "c2", ContainerConfig { auto_remove: true, ..shell("exit 0") }).await;
        until(&containers, "c2", None).await;
        containers.close().await;
    });
}

fn missing_program_gives_exit_code_127() {
    with_env(async |env| {
        let Daemon { containers, .. } = env.open().await;
        let mut config = shell("");
        config.spec.args = vec!["nope".to_owned()];
        let request = NewContainer { name: "c1".into(), config, ..NewContainer::default() };
        containers.create(request).await.unwrap();
        let error = containers.start("c1").await.unwrap_err().to_string();
        assert_eq!(error, "exec: \"nope\": executable file not found in $PATH");
        let details = containers.get("c1").unwrap();
        assert_eq!((details.state, details.exit_code), (ContainerState::Created, 127));
        containers.remove("c1", RemoveRequest::default()).await.unwrap();
        containers.close().await;
    });
}

fn restart_policy_restarts_a_failed_program() {
    with_env(async |env| {
        let Daemon { containers, .. } = env.open().await;
        let restart = RestartPolicy::OnFailure { tries: 2 };
        run(&containers, "c1", ContainerConfig { restart, ..shell("exit 4") }).await;
        until(&containers, "c1", Some(ContainerState::Exited)).await;
        let details = containers.get("c1").unwrap();
        assert_eq!((details.exit_code, details.restarts), (4, 2));
        containers.remove("c1", RemoveRequest::default()).await.unwrap();
        containers.close().await;
    });
}

fn restarted_daemon_adopts_all_containers() {
    with_env(async |env| {
        let Daemon { containers, runtime } = env.open().await;
        run(&containers, "runs", shell("exec sleep 1000")).await;
        let waits = || shell("until test -e /go; do sleep 0.05; done; exit 5");
        run(&containers, "ends", waits()).await;
        run(&containers, "removed", ContainerConfig { auto_remove: true, ..waits() }).await;
        let task = NewContainer {
            name: "task".into(),
            id: Some("task-0123456789".into()),
            config: shell("exit 0"),
            is_transient: true,
        };
        containers.create(task).await.unwrap();
        let [pid, ends, removed] = ["runs", "ends", "removed"].map(|name| containers.get(name).unwrap().pid);
        containers.close().await;
        drop(containers);
        assert_eq!(Arc::strong_count(&runtime), 1, "the previous daemon has ended completely");
        drop(runtime);
        for pid in [ends, removed] {
            std::fs::write(format!("/proc/{pid}/root/go"), "").unwrap();
        }
        let has_ended = |pid| !Path::new(&format!("/proc/{pid}")).exists();
        wait_for("the end of both programs", async || has_ended(ends) && has_ended(removed)).await;

        let Daemon { containers, .. } = env.open().await;
        assert_eq!(containers.get("runs").unwrap().pid, pid);
        until(&containers, "ends", Some(ContainerState::Exited)).await;
        assert_eq!(containers.get("ends").unwrap().exit_code, 5);
        until(&containers, "removed", None).await;
        let exit = containers.wait("task", WaitCondition::NextExit).unwrap();
        containers.start("task").await.unwrap();
        assert_eq!(exit.await.code, 0);
        for name in ["runs", "ends", "task"] {
            containers.remove(name, FORCE).await.unwrap();
        }
        containers.close().await;
    });
}
