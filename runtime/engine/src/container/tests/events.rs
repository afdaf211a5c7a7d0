//! Tests the order of the events. *Source:* recorded from dockerd 28.5.

use std::time::Duration;

use super::*;
use crate::container::{HealthCheck, HealthTest, UpdateRequest, VolumeMount, WaitCondition};
use crate::event::Event;

/// Starts a container. Returns a subscription to its later events.
async fn begin(command: &str) -> (TestBed, Containers, EventSubscription) {
    let bed = TestBed::new(1);
    let containers = bed.open().await;
    run(&containers, "x1", config(command)).await;
    let events = bed.events.subscribe(None);
    (bed, containers, events)
}

const END: [&str; 2] = ["network disconnect", "die (exit 0)"];
const START: [&str; 2] = ["network connect", "start"];

#[tokio::test(start_paused = true)]
async fn container_publishes_all_lifecycle_events() {
    let bed = TestBed::new(1);
    let mut events = bed.events.subscribe(None);
    let containers = bed.open().await;
    run(&containers, "x1", config("exit 0")).await;
    until(&containers, "x1", ContainerState::Exited).await;
    assert_eq!(seen(&mut events), [&["create"], &START[..], &END].concat());
    containers.remove("x1", RemoveRequest::default()).await.unwrap();
    assert_eq!(seen(&mut events), ["destroy"]);
    create(&containers, "x2", removed_at_end("exit 0")).await;
    let removed = containers.wait("x2", WaitCondition::Removed).unwrap();
    containers.start("x2").await.unwrap();
    assert_eq!(removed.await.error, "");
    assert_eq!(seen(&mut events), [&["create"], &START[..], &END, &["destroy"]].concat());
}

#[tokio::test(start_paused = true)]
async fn stop_event_comes_before_the_die_event() {
    let (_bed, containers, mut events) = begin("sleep").await;
    assert!(containers.stop("x1", StopRequest::default()).await.unwrap());
    assert_eq!(seen(&mut events), ["kill (15)", "network disconnect", "stop", "die (exit 0)"]);
    assert!(!containers.stop("x1", StopRequest::default()).await.unwrap());
    assert!(containers.kill("x1", "").await.is_err());
    assert_eq!(seen(&mut events), [""; 0]);
    let (_bed, containers, mut events) = begin("ignore").await;
    containers.stop("x1", stop_after(1)).await.unwrap();
    assert_eq!(seen(&mut events), ["kill (15)", "kill (9)", "network disconnect", "stop", "die (exit 137)"]);
}

#[tokio::test(start_paused = true)]
async fn manual_restart_publishes_the_restart_event_last() {
    let (_bed, containers, mut events) = begin("sleep").await;
    containers.restart("x1", StopRequest::default()).await.unwrap();
    let stop = ["kill (15)", "network disconnect", "stop", "die (exit 0)"];
    assert_eq!(seen(&mut events), [&stop[..], &START, &["restart"]].concat());
    containers.stop("x1", StopRequest::default()).await.unwrap();
    seen(&mut events);
    containers.restart("x1", StopRequest::default()).await.unwrap();
    assert_eq!(seen(&mut events), [&START[..], &["restart"]].concat());
}

#[tokio::test(start_paused = true)]
async fn kill_event_contains_the_signal_number() {
    let (_bed, containers, mut events) = begin("sleep").await;
    containers.kill("x1", "WINCH").await.unwrap();
    assert_eq!(seen(&mut events), ["kill (28)"]);
    containers.kill("x1", "").await.unwrap();
    assert_eq!(seen(&mut events), ["kill (9)", "network disconnect", "die (exit 137)"]);
    containers.start("x1").await.unwrap();
    seen(&mut events);
    containers.kill("x1", "SIGTERM").await.unwrap();
    until(&containers, "x1", ContainerState::Exited).await;
    assert_eq!(seen(&mut events), ["kill (15)", "network disconnect", "die (exit 0)"]);
}

#[tokio::test(start_paused = true)]
async fn forced_removal_publishes_a_kill_event() {
    let (_bed, containers, mut events) = begin("sleep").await;
    containers.remove("x1", FORCE).await.unwrap();
    assert_eq!(seen(&mut events), ["kill (9)", "network disconnect", "die (exit 137)", "destroy"]);
}

#[tokio::test(start_paused = true)]
async fn automatic_restart_publishes_no_restart_event() {
    let bed = TestBed::new(1);
    let mut events = bed.events.subscribe(None);
    let containers = bed.open().await;
    run(&containers, "x1", with_policy("exit 3", RestartPolicy::OnFailure { tries: 2 })).await;
    until(&containers, "x1", ContainerState::Exited).await;
    let once = [&START[..], &["network disconnect", "die (exit 3)"]].concat();
    assert_eq!(seen(&mut events), [&["create"], &once[..], &once, &once].concat());
    assert_eq!(containers.get("x1").unwrap().restarts, 2);

    run(&containers, "x2", with_policy("exit 3", RestartPolicy::Always)).await;
    until(&containers, "x2", ContainerState::Restarting).await;
    seen(&mut events);
    assert!(containers.stop("x2", StopRequest::default()).await.unwrap());
    assert_eq!(seen(&mut events), ["stop"]);
    containers.start("x2").await.unwrap();
    until(&containers, "x2", ContainerState::Restarting).await;
    seen(&mut events);
    containers.remove("x2", FORCE).await.unwrap();
    tokio::time::sleep(Duration::from_secs(100)).await;
    assert_eq!(seen(&mut events), ["destroy"]);
}

#[tokio::test(start_paused = true)]
async fn each_change_to_a_running_container_publishes_one_event() {
    let (bed, containers, mut events) = begin("sleep").await;
    containers.pause("x1").await.unwrap();
    containers.unpause("x1").await.unwrap();
    containers.rename("x1", "x2").await.unwrap();
    containers.update("x2", UpdateRequest::default()).await.unwrap();
    assert_eq!(seen(&mut events), ["pause", "unpause", "rename", "update"]);
    let mut rename = last_event(&bed, "rename");
    assert_eq!(rename.attributes.remove("oldName").as_deref(), Some("/x1"));
    assert_eq!(rename.attributes["name"], "x2");
}

/// Returns the last event with this action.
fn last_event(bed: &TestBed, action: &str) -> Event {
    let mut subscription = bed.events.subscribe(Some(0));
    let kept = std::iter::from_fn(|| subscription.next_kept());
    Event::clone(&kept.filter(|event| event.action == action).last().unwrap())
}

#[tokio::test(start_paused = true)]
async fn container_failures_cause_the_same_events_as_in_docker() {
    let bed = TestBed::new(1);
    let mut events = bed.events.subscribe(None);
    let containers = bed.open().await;
    create(&containers, "x1", config("missing")).await;
    assert!(containers.start("x1").await.is_err());
    assert_eq!(seen(&mut events), ["create", "network disconnect"]);
    run(&containers, "x2", config("eat")).await;
    until(&containers, "x2", ContainerState::Exited).await;
    assert_eq!(
        seen(&mut events),
        ["create", "network connect", "start", "oom", "network disconnect", "die (exit 137)"]
    );
    assert!(containers.get("x2").unwrap().oom_killed);
}

#[tokio::test(start_paused = true)]
async fn volume_mount_event_comes_before_the_network_connect_event() {
    let bed = TestBed::new(1);
    let mut events = bed.events.subscribe(None);
    let containers = bed.open().await;
    let volume = VolumeMount { name: "data".into(), target: "/data".into(), ..VolumeMount::default() };
    run(&containers, "x1", ContainerConfig { volumes: vec![volume], ..config("exit 0") }).await;
    until(&containers, "x1", ContainerState::Exited).await;
    let expected = [&["create", "volume mount"], &START[..], &["network disconnect", "volume unmount", "die (exit 0)"]];
    assert_eq!(seen(&mut events), expected.concat());
}

#[tokio::test(start_paused = true)]
async fn health_check_publishes_exec_events() {
    let bed = TestBed::new(1);
    let mut events = bed.events.subscribe(None);
    let containers = bed.open().await;
    let check = HealthCheck { test: HealthTest::Shell("true".to_owned()), ..HealthCheck::default() };
    bed.world.state.lock().exec_codes = vec![0, 0];
    run(&containers, "x1", ContainerConfig { health: Some(check), ..config("sleep") }).await;
    tokio::time::sleep(Duration::from_secs(65)).await;
    let program = ["exec_create: /bin/sh -c true", "exec_start: /bin/sh -c true", "exec_die (exit 0)"];
    let expected = [&["create"], &START[..], &program, &["health_status: healthy"], &program].concat();
    assert_eq!(seen(&mut events), expected);
    let health = containers.get("x1").unwrap().health.unwrap();
    assert_eq!((health.log.len(), health.log[0].output.as_str()), (2, "checked"));
    assert!(health.log[0].end_ns >= health.log[0].start_ns);
}
