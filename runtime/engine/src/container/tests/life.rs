//! Tests what users see of a container, from its creation to its removal.

use std::assert_matches;
use std::io::Read;
use std::time::Duration;

use skep_image::ImageConfig;
use skep_runtime::container::{ExecSpec, ProgramStreams, StreamSelection};

use super::*;
use crate::container::access::FilesAccess;
use crate::container::{
    ContainerError, HealthCheck, HealthStatus, HealthTest, UpdateRequest, VolumeMount, WaitCondition,
};

const OUTPUT: StreamSelection = StreamSelection { stdin: false, stdout: true, stderr: false };

fn text(streams: ProgramStreams) -> String {
    let mut text = String::new();
    std::fs::File::from(streams.stdout.unwrap()).read_to_string(&mut text).unwrap();
    text
}

fn volume(name: &str, driver: &str) -> VolumeMount {
    VolumeMount {
        name: name.into(),
        target: format!("/{name}{driver}"),
        driver: driver.into(),
        ..VolumeMount::default()
    }
}

#[tokio::test(start_paused = true)]
async fn failed_container_creation_leaves_nothing_behind() {
    let bed = TestBed::new(1);
    let mut events = bed.events.subscribe(None);
    let containers = bed.open().await;
    let no_image = |mut config: ContainerConfig| {
        config.spec.image = "none".to_owned();
        config
    };
    let with_volumes = |volumes| ContainerConfig { volumes, ..config("sleep") };
    for (name, config) in [
        ("x", config("sleep")),
        ("x1", no_image(config("sleep"))),
        ("x1", ContainerConfig { restart: RestartPolicy::Always, ..removed_at_end("sleep") }),
        ("x1", with_volumes(vec![volume("", "x"), volume("", "none")])),
        ("x1", ContainerConfig { volumes_from: vec!["x9".into()], ..config("sleep") }),
    ] {
        let request = NewContainer { name: name.into(), config, ..NewContainer::default() };
        assert!(containers.create(request).await.is_err(), "{name}");
    }
    assert!(containers.list().is_empty() && seen(&mut events).is_empty());
    assert!(bed.files().is_empty() && bed.world.state.lock().volumes.is_empty(), "{:?}", bed.files());
    let first = create(&containers, "x1", config("sleep")).await;
    assert_eq!((first.id.len(), first.state), (64, ContainerState::Created));
    let request = NewContainer { name: "/x1".into(), config: config("sleep"), ..NewContainer::default() };
    let error = containers.create(request).await.unwrap_err();
    assert_matches!(error, ContainerError::NameInUse { id, .. } if id == first.id);
    let same_id = NewContainer { id: Some(first.id), config: config("sleep"), ..NewContainer::default() };
    assert!(containers.create(same_id).await.is_err());
    assert_eq!(containers.list().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn container_with_a_missing_program_does_not_start() {
    let bed = TestBed::new(1);
    let containers = bed.open().await;
    create(&containers, "x1", config("missing")).await;
    let error = containers.start("x1").await.unwrap_err();
    assert_matches!(error, ContainerError::Runtime(skep_runtime::RuntimeError::Execute { code: 127, .. }));
    let details = containers.get("x1").unwrap();
    assert_eq!((details.state, details.exit_code, details.error.as_str()), (ContainerState::Created, 127, "not found"));
    assert!(bed.world.state.lock().runs.is_empty());
    assert!(containers.start("x1").await.is_err(), "the start can be repeated");
    create(&containers, "x2", removed_at_end("missing")).await;
    let removed = containers.wait("x2", WaitCondition::Removed).unwrap();
    assert!(containers.start("x2").await.is_err());
    assert_eq!((removed.await.code, containers.get("x2").is_err()), (127, true));
}

#[tokio::test(start_paused = true)]
async fn waiting_for_a_container_returns_its_exit_code() {
    let bed = TestBed::new(1);
    let containers = bed.open().await;
    create(&containers, "x1", config("exit 3 100")).await;
    let wait = |condition| containers.wait("x1", condition).unwrap();
    assert_eq!(wait(WaitCondition::NotRunning).await.code, 0, "a created container does not run");
    let (exit, removal) = (wait(WaitCondition::NextExit), wait(WaitCondition::Removed));
    containers.start("x1").await.unwrap();
    let not_running = wait(WaitCondition::NotRunning);
    assert_eq!((exit.await.code, not_running.await.code), (3, 3));
    assert_eq!(wait(WaitCondition::NotRunning).await.code, 3);
    let next = wait(WaitCondition::NextExit);
    containers.start("x1").await.unwrap();
    assert_eq!(next.await.code, 3);
    containers.remove("x1", RemoveRequest::default()).await.unwrap();
    assert_eq!(removal.await.code, 3);
    assert!(containers.wait("x1", WaitCondition::Removed).is_err());
}

#[tokio::test(start_paused = true)]
async fn waiting_client_is_notified_of_every_exit() {
    let bed = TestBed::new(1);
    let containers = bed.open().await;
    create(&containers, "x1", with_policy("exit 3", RestartPolicy::Always)).await;
    for number in 0..4 {
        let exit = containers.wait("x1", WaitCondition::NextExit).unwrap();
        if number == 0 {
            containers.start("x1").await.unwrap();
        }
        assert_eq!(exit.await.code, 3);
        assert_eq!(containers.get("x1").unwrap().restarts, number + 1);
    }
}

#[tokio::test(start_paused = true)]
async fn client_can_attach_before_the_container_starts() {
    let bed = TestBed::new(1);
    let containers = bed.open().await;
    create(&containers, "x1", config("exit 0 100")).await;
    let early = containers.attach("x1", OUTPUT).unwrap();
    drop(containers.attach("x1", OUTPUT).unwrap());
    containers.start("x1").await.unwrap();
    assert_eq!(text(early.await.unwrap()), "attached");
    assert_eq!(text(containers.attach("x1", OUTPUT).unwrap().await.unwrap()), "attached");
    until(&containers, "x1", ContainerState::Exited).await;
    let next = containers.attach("x1", OUTPUT).unwrap();
    containers.start("x1").await.unwrap();
    assert_eq!(text(next.await.unwrap()), "attached", "the client waits for the next start");
    until(&containers, "x1", ContainerState::Exited).await;
    let refused = containers.attach("x1", OUTPUT).unwrap();
    containers.remove("x1", RemoveRequest::default()).await.unwrap();
    assert!(refused.await.is_err());
}

#[tokio::test(start_paused = true)]
async fn restart_delay_grows_after_each_exit() {
    let bed = TestBed::new(1);
    let containers = bed.open().await;
    let begin = tokio::time::Instant::now();
    run(&containers, "x1", with_policy("exit 1", RestartPolicy::OnFailure { tries: 5 })).await;
    until(&containers, "x1", ContainerState::Exited).await;
    let elapsed = begin.elapsed();
    let delays = Duration::from_millis(100 + 200 + 400 + 800 + 1600);
    assert!((delays..delays * 2).contains(&elapsed), "{elapsed:?}");
    assert_eq!(containers.get("x1").unwrap().restarts, 5);
}

#[tokio::test(start_paused = true)]
async fn failed_restart_is_tried_again() {
    let bed = TestBed::new(1);
    let containers = bed.open().await;
    run(&containers, "x1", with_policy("exit 1 1000", RestartPolicy::Always)).await;
    bed.world.state.lock().failures.insert("create", 3);
    until(&containers, "x1", ContainerState::Restarting).await;
    until(&containers, "x1", ContainerState::Running).await;
    assert_eq!(containers.get("x1").unwrap().restarts, 4);
}

#[tokio::test(start_paused = true)]
async fn container_is_shown_as_running_during_a_manual_restart() {
    let bed = TestBed::new(1);
    let containers = bed.open().await;
    run(&containers, "x1", removed_at_end("sleep")).await;
    let restart = containers.restart("x1", StopRequest::default());
    tokio::pin!(restart);
    let mut was_marked = false;
    while futures_util::poll!(&mut restart).is_pending() {
        let details = containers.get("x1").unwrap();
        assert_eq!(details.state, ContainerState::Running);
        was_marked |= details.is_restarting_by_user;
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert!(was_marked && !containers.get("x1").unwrap().is_restarting_by_user);
}

#[tokio::test(start_paused = true)]
async fn paused_container_can_be_stopped() {
    let bed = TestBed::new(1);
    let containers = bed.open().await;
    run(&containers, "x1", config("sleep")).await;
    containers.pause("x1").await.unwrap();
    assert_matches!(containers.pause("x1").await, Err(ContainerError::Paused { .. }));
    assert_matches!(containers.start("x1").await, Err(ContainerError::Paused { .. }));
    assert_matches!(containers.attach("x1", OUTPUT).map(drop), Err(ContainerError::Paused { .. }));
    assert!(containers.stop("x1", StopRequest::default()).await.unwrap());
    assert_matches!(containers.unpause("x1").await, Err(ContainerError::NotPaused { .. }));
    containers.start("x1").await.unwrap();
    containers.pause("x1").await.unwrap();
    let error = containers.remove("x1", RemoveRequest::default()).await.unwrap_err();
    assert_matches!(error, ContainerError::MustStop { state: "paused", .. });
    containers.remove("x1", FORCE).await.unwrap();
    assert!(bed.world.state.lock().runs.is_empty() && bed.files().is_empty());
}

#[tokio::test(start_paused = true)]
async fn anonymous_volumes_are_removed_with_their_container() {
    let bed = TestBed::new(1);
    bed.world.state.lock().image = ImageConfig { volumes: vec!["/data".into()], ..ImageConfig::default() };
    let containers = bed.open().await;
    let names = |bed: &TestBed| bed.world.state.lock().volumes.keys().cloned().collect::<Vec<_>>();
    let named = ContainerConfig { volumes: vec![volume("logs", "")], ..config("exit 0") };
    run(&containers, "x1", named.clone()).await;
    let details = containers.get("x1").unwrap();
    assert_eq!((details.mounts.len(), details.mounts[0].source.as_path()), (2, "/volumes/logs".as_ref()));
    assert_eq!(names(&bed).len(), 2);
    assert_eq!(bed.world.state.lock().copied, ["/logs", "/data"]);
    until(&containers, "x1", ContainerState::Exited).await;
    containers.remove("x1", RemoveRequest { force: false, volumes: true }).await.unwrap();
    assert_eq!(names(&bed), ["logs"]);
    run(&containers, "x2", ContainerConfig { auto_remove: true, ..named.clone() }).await;
    while containers.get("x2").is_ok() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(names(&bed), ["logs"]);
    create(&containers, "x3", named).await;
    bed.world.state.lock().copied.clear();
    create(&containers, "x4", ContainerConfig { volumes_from: vec!["x3:ro".into()], ..config("sleep") }).await;
    assert!(bed.world.state.lock().copied.is_empty(), "the first container has already filled the volumes");
    containers.remove("x3", RemoveRequest::default()).await.unwrap();
    assert_eq!(names(&bed).len(), 2, "without the option, the volume stays");
    assert!(containers.get("x4").unwrap().mounts.iter().all(|mount| !mount.is_writable));
    containers.remove("x4", FORCE).await.unwrap();
    assert_eq!(names(&bed), ["logs"]);
}

#[tokio::test(start_paused = true)]
async fn task_container_is_created_in_the_runtime_before_it_starts() {
    let bed = TestBed::new(1);
    let containers = bed.open().await;
    let id = "task-0123456789".to_owned();
    let task =
        NewContainer { name: "web.1".into(), id: Some(id.clone()), config: config("exit 4 100"), is_transient: true };
    containers.create(task).await.unwrap();
    assert_eq!(bed.world.state.lock().runs.len(), 1);
    let attached = containers.attach(&id, OUTPUT).unwrap();
    containers.start(&id).await.unwrap();
    assert_eq!(text(attached.await.unwrap()), "attached");
    let exit = containers.wait(&id, WaitCondition::NotRunning).unwrap();
    assert_eq!(exit.await.code, 4);
    assert_eq!(bed.files(), [format!("{id}.json"), id.clone()]);
    containers.remove(&id, FORCE).await.unwrap();
    assert!(bed.files().is_empty() && bed.world.state.lock().runs.is_empty());
}

#[tokio::test(start_paused = true)]
async fn anonymous_volume_is_removed_with_its_swarm_task() {
    let bed = TestBed::new(1);
    bed.world.state.lock().image = ImageConfig { volumes: vec!["/data".into()], ..ImageConfig::default() };
    let containers = bed.open().await;
    for id in ["task-1", "task-2"] {
        let task = NewContainer { name: id.into(), id: Some(id.into()), config: config("sleep"), is_transient: true };
        let mounts = containers.create(task).await.unwrap().mounts;
        assert_eq!(mounts.iter().map(|mount| mount.target.as_str()).collect::<Vec<_>>(), ["/data"]);
        containers.start(id).await.unwrap();
    }
    assert_eq!(bed.world.state.lock().volumes.len(), 2);
    containers.remove("task-1", FORCE).await.unwrap();
    assert_eq!(bed.world.state.lock().volumes.len(), 1);
    bed.reboot().await;
    assert!(bed.world.state.lock().volumes.is_empty());
}

#[tokio::test(start_paused = true)]
async fn renamed_container_keeps_its_new_name_after_a_reboot() {
    let bed = TestBed::new(1);
    let containers = bed.open().await;
    create(&containers, "x1", config("sleep")).await;
    create(&containers, "x2", config("sleep")).await;
    assert_matches!(containers.rename("x1", "x2").await, Err(ContainerError::NameInUse { .. }));
    containers.rename("x1", "/x3").await.unwrap();
    let update = UpdateRequest { restart: Some(RestartPolicy::Always), ..UpdateRequest::default() };
    containers.update("x3", update).await.unwrap();
    create(&containers, "x1", config("sleep")).await;
    let containers = bed.reboot().await;
    assert_eq!(containers.get("x3").unwrap().config.restart, RestartPolicy::Always);
    assert_eq!(containers.list().len(), 3);
}

#[tokio::test(start_paused = true)]
async fn exit_code_is_available_after_an_exec_finishes() {
    let bed = TestBed::new(1);
    let containers = bed.open().await;
    create(&containers, "x1", config("sleep")).await;
    let spec = ExecSpec { command: vec!["id".into()], ..ExecSpec::default() };
    let error = containers.create_exec("x1", spec.clone(), OUTPUT).unwrap_err();
    assert_matches!(error, ContainerError::NotRunning { .. });
    containers.start("x1").await.unwrap();
    assert!(containers.create_exec("x1", ExecSpec::default(), OUTPUT).is_err(), "there is no command");
    let id = containers.create_exec("x1", spec.clone(), OUTPUT).unwrap();
    bed.world.state.lock().exec_codes = vec![5];
    assert_eq!(containers.startable_exec(&id).unwrap().id, id);
    assert_eq!(text(containers.start_exec(&id, false, None).await.unwrap()), "checked");
    assert_matches!(containers.start_exec(&id, false, None).await, Err(ContainerError::ExecStarted { .. }));
    assert_matches!(containers.startable_exec(&id), Err(ContainerError::ExecStarted { .. }));
    tokio::time::sleep(Duration::from_secs(1)).await;
    let exec = containers.exec(&id).unwrap();
    assert_eq!((exec.is_running, exec.exit_code, exec.attached), (false, Some(5), [false, true, false]));
    let endless = containers.create_exec("x1", spec, OUTPUT).unwrap();
    containers.start_exec(&endless, true, None).await.unwrap();
    assert_eq!(containers.get("x1").unwrap().execs, [endless]);
    containers.remove("x1", FORCE).await.unwrap();
    assert_matches!(containers.exec(&id), Err(ContainerError::NoExec { .. }));
}

#[tokio::test(start_paused = true)]
async fn container_becomes_unhealthy_if_its_health_checks_time_out() {
    let bed = TestBed::new(1);
    let containers = bed.open().await;
    let test = HealthTest::Command(vec!["check".into()]);
    let (interval, timeout) = (Duration::from_secs(10), Duration::from_secs(5));
    let check = HealthCheck { test, interval, timeout, ..HealthCheck::default() };
    run(&containers, "x1", ContainerConfig { health: Some(check), ..config("sleep") }).await;
    let health = || containers.get("x1").unwrap().health.unwrap();
    assert_eq!(health().status, HealthStatus::Starting);
    tokio::time::sleep(Duration::from_secs(40)).await;
    assert_eq!((health().status, health().failing_streak), (HealthStatus::Starting, 2));
    tokio::time::sleep(Duration::from_secs(8)).await;
    assert_eq!((health().status, health().log[0].exit_code), (HealthStatus::Unhealthy, -1));
    assert!(health().log[0].output.contains("exceeded timeout"));
    bed.world.state.lock().exec_codes = vec![0];
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(health().status, HealthStatus::Healthy);
    bed.world.crash_daemon();
    let containers = bed.open().await;
    assert_eq!(containers.get("x1").unwrap().health.unwrap().status, HealthStatus::Healthy);
    containers.stop("x1", StopRequest::default()).await.unwrap();
    assert_eq!(containers.get("x1").unwrap().health.unwrap().status, HealthStatus::Unhealthy);
}

#[tokio::test(start_paused = true)]
async fn health_check_that_fails_during_a_hold_does_not_count() {
    let bed = TestBed::new(1);
    let containers = bed.open().await;
    let check = HealthCheck { test: HealthTest::Command(vec!["check".into()]), ..HealthCheck::default() };
    run(&containers, "x1", ContainerConfig { health: Some(check), ..config("sleep") }).await;
    for (is_held, expected) in [(true, HealthStatus::Starting), (false, HealthStatus::Unhealthy)] {
        bed.world.state.lock().is_held = is_held;
        tokio::time::sleep(Duration::from_secs(600)).await;
        assert_eq!(containers.get("x1").unwrap().health.unwrap().status, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn daemon_restart_does_not_restore_an_old_health_status() {
    let bed = TestBed::new(1);
    let containers = bed.open().await;
    let check = HealthCheck { test: HealthTest::Shell("true".to_owned()), ..HealthCheck::default() };
    bed.world.state.lock().exec_codes = vec![0];
    run(&containers, "x1", ContainerConfig { health: Some(check), ..config("sleep") }).await;
    let healthy = containers.wait_for_health("x1", &[HealthStatus::Healthy]);
    tokio::time::timeout(Duration::from_secs(3600), healthy).await.unwrap().unwrap();
    containers.stop("x1", StopRequest::default()).await.unwrap();
    containers.start("x1").await.unwrap();
    bed.world.crash_daemon();
    let containers = bed.open().await;
    let health = containers.get("x1").unwrap().health.unwrap();
    assert_eq!((health.status, health.log.len()), (HealthStatus::Starting, 1));
}

#[tokio::test(start_paused = true)]
async fn container_waits_to_start_while_its_files_are_in_use() {
    let bed = TestBed::new(1);
    let containers = bed.open().await;
    create(&containers, "x1", config("sleep")).await;
    let found = containers.find_files("x1", FilesAccess::Own).await.unwrap();
    assert_eq!((found.files.pid, found.files.layers.len()), (None, 1));
    assert!(found.files.home.ends_with(containers.get("x1").unwrap().id));
    let start = containers.start("x1");
    tokio::pin!(start);
    assert!(tokio::time::timeout(Duration::from_secs(9), &mut start).await.is_err());
    drop(found);
    assert!(start.await.unwrap());
    assert_eq!(containers.find_files("x1", FilesAccess::Own).await.unwrap().files.pid, Some(7));
    create(&containers, "x2", removed_at_end("sleep")).await;
    assert_eq!(
        containers.find_files("x2", FilesAccess::Own).await.unwrap().files.pid,
        Some(7),
        "the files exist with the first run"
    );
}

#[tokio::test(start_paused = true)]
async fn newest_container_is_listed_first() {
    let bed = TestBed::new(1);
    let containers = bed.open().await;
    for _ in 0..100 {
        create(&containers, "", config("sleep")).await;
    }
    let list = containers.list();
    assert!(list.is_sorted_by(|a, b| a.created_ns >= b.created_ns));
    let names: std::collections::BTreeSet<&str> = list.iter().map(|details| details.name.as_str()).collect();
    assert_eq!(names.len(), 100, "generated names differ");
}

#[tokio::test(start_paused = true)]
async fn network_can_be_removed_after_its_container_has_stopped() {
    use crate::network::{NetworkRequest, NewNetwork};
    let bed = TestBed::new(0);
    let containers = bed.open().await;
    let create = |containers: &Containers| {
        containers.networks().create(NewNetwork { name: "back".into(), ..NewNetwork::default() }).unwrap()
    };
    let request = NewContainer { name: "web".into(), config: config("sleep"), ..NewContainer::default() };
    containers.create(request).await.unwrap();
    containers.connect("web", NetworkRequest::named(&create(&containers).spec.id)).await.unwrap();
    containers.disconnect("web", "bridge").await.unwrap();
    containers.start("web").await.unwrap();
    assert!(containers.networks().remove("back").is_err());
    containers.stop("web", StopRequest::default()).await.unwrap();
    containers.networks().remove("back").unwrap();
    containers.close().await;
    let containers = bed.reboot().await;
    assert!(containers.start("web").await.unwrap_err().to_string().starts_with("find network back"));
    create(&containers);
    containers.start("web").await.unwrap();
    assert_eq!(containers.get("web").unwrap().config.network_requests().len(), 1);
}
