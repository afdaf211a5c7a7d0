//! Tests daemon restarts and reboots.

use std::time::Duration;

use super::*;
use crate::container::WaitCondition;

#[tokio::test(start_paused = true)]
async fn daemon_continues_to_monitor_containers_after_it_is_restarted() {
    let bed = TestBed::new(1);
    let containers = bed.open().await;
    run(&containers, "x1", config("exit 5 1000")).await;
    run(&containers, "x2", removed_at_end("exit 0 1000")).await;
    containers.close().await;
    let containers = bed.open().await;
    let details = containers.get("x1").unwrap();
    assert_eq!((details.state, details.pid), (ContainerState::Running, 7));
    assert_eq!(containers.wait("x1", WaitCondition::NotRunning).unwrap().await.code, 5);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(containers.get("x2").is_err(), "it is removed at its end");
}

#[tokio::test(start_paused = true)]
async fn restarted_daemon_notices_that_a_container_has_exited() {
    let bed = TestBed::new(1);
    let containers = bed.open().await;
    run(&containers, "x1", config("exit 5 1000")).await;
    run(&containers, "x2", removed_at_end("exit 0 1000")).await;
    run(&containers, "x3", with_policy("exit 0 1000", RestartPolicy::Always)).await;
    run(&containers, "x4", with_policy("ignore", RestartPolicy::Always)).await;
    drop(tokio::time::timeout(Duration::from_millis(500), containers.stop("x4", stop_after(1000))).await);
    bed.world.crash_daemon();
    tokio::time::sleep(Duration::from_secs(2)).await;
    bed.world.end(&skep_runtime::ContainerId::new(containers.get("x4").unwrap().id).unwrap(), 9);
    let mut events = bed.events.subscribe(None);
    let containers = bed.open().await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    let details = containers.get("x1").unwrap();
    assert_eq!((details.state, details.exit_code), (ContainerState::Exited, 5));
    assert!(containers.get("x2").is_err());
    assert_eq!(containers.get("x3").unwrap().state, ContainerState::Running);
    assert_eq!(containers.get("x4").unwrap().state, ContainerState::Exited, "a user wanted to stop it");
    assert_eq!(seen(&mut events).iter().filter(|event| event.starts_with("die")).count(), 4);
}

#[tokio::test(start_paused = true)]
async fn restart_policies_apply_after_a_reboot() {
    let bed = TestBed::new(1);
    let containers = bed.open().await;
    bed.world.state.lock().image.volumes = vec!["/data".into()];
    run(&containers, "no", config("sleep")).await;
    for (name, policy) in [("always", RestartPolicy::Always), ("unless", RestartPolicy::UnlessStopped)] {
        run(&containers, name, with_policy("sleep", policy)).await;
        let stopped = format!("{name}-stopped");
        run(&containers, &stopped, with_policy("sleep", policy)).await;
        containers.stop(&stopped, StopRequest::default()).await.unwrap();
    }
    run(&containers, "removed", removed_at_end("sleep")).await;
    create(&containers, "created", with_policy("sleep", RestartPolicy::Always)).await;
    assert_eq!(bed.world.state.lock().volumes.len(), 7);
    let containers = bed.reboot().await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let state = |name: &str| containers.get(name).map(|details| (details.state, details.exit_code)).ok();
    assert_eq!(state("no"), Some((ContainerState::Exited, 255)));
    for (name, expected) in [("always", true), ("always-stopped", true), ("unless", true), ("unless-stopped", false)] {
        assert_eq!(state(name).unwrap().0 == ContainerState::Running, expected, "{name}");
    }
    assert_eq!((state("created").unwrap().0, state("removed")), (ContainerState::Created, None));
    assert_eq!(bed.world.state.lock().volumes.len(), 6, "volumes of the lost container are removed");
    containers.stop("always", StopRequest::default()).await.unwrap();
    containers.close().await;
    let containers = bed.open().await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(containers.get("always").unwrap().state, ContainerState::Exited, "only a reboot starts it again");
}

#[tokio::test(start_paused = true)]
async fn engine_manages_containers_from_an_older_daemon() {
    let bed = TestBed::new(1);
    let id = skep_runtime::ContainerId::new("task-of-an-old-daemon").unwrap();
    let old = bed.world.machine();
    let spec = ContainerSpec { name: "web.1".into(), ..config("sleep").spec };
    super::super::machine::MachineAccess::create(&*old, &id, spec).await.unwrap();
    super::super::machine::MachineAccess::start(&*old, &id).await.unwrap();
    let containers = bed.open().await;
    assert_eq!(containers.get("web.1").unwrap().state, ContainerState::Running);
    assert!(containers.stop("web.1", StopRequest::default()).await.unwrap());
    let exited = containers.get("web.1").unwrap();
    assert_eq!((exited.state, exited.exit_code), (ContainerState::Exited, 0));
    let containers = bed.open().await;
    containers.remove("web.1", FORCE).await.unwrap();
    assert!(bed.world.state.lock().runs.is_empty());
}

/// Creates, starts, restarts, stops and removes a container until the daemon crashes. Returns the
/// number of calls that were completed.
async fn calls_until_crash(containers: &Containers, config: ContainerConfig) -> u32 {
    let request = NewContainer { name: "x1".into(), config, ..NewContainer::default() };
    let mut done = 0;
    let calls = async {
        containers.create(request).await.unwrap();
        done += 1;
        containers.start("x1").await.unwrap();
        done += 1;
        containers.restart("x1", StopRequest::default()).await.unwrap();
        done += 1;
        containers.stop("x1", StopRequest::default()).await.unwrap();
        done += 1;
        let _ = containers.remove("x1", FORCE).await;
        done += 1;
    };
    let _ = tokio::time::timeout(Duration::from_secs(100), calls).await;
    done
}

/// Repeats [`calls_until_crash`], and crashes the daemon one step later each time. After each
/// crash, the container must either work or not exist. If it exists, removing it must leave nothing
/// behind.
async fn crash_at_each_step(config: ContainerConfig, is_reboot: bool) {
    let auto_remove = config.auto_remove;
    for steps in 0.. {
        let bed = TestBed::new(u64::from(steps));
        bed.world.state.lock().image.volumes = vec!["/data".into()];
        let containers = bed.open().await;
        bed.world.state.lock().steps_left = Some(steps);
        let done = calls_until_crash(&containers, config.clone()).await;
        let containers = if is_reboot {
            bed.reboot().await
        } else {
            bed.world.crash_daemon();
            bed.open().await
        };
        tokio::time::sleep(Duration::from_secs(5)).await;
        let state = containers.get("x1").map(|details| details.state).ok();
        let case = format!("crash after {steps} steps and {done} calls: {state:?}");
        assert!(state.is_none() || done < 5, "{case}");
        if !auto_remove {
            assert!(state.is_some() || done == 0 || done >= 4, "{case}");
            assert!(state != Some(ContainerState::Running) || done < 4, "a stopped container runs: {case}");
        }
        if state.is_some() {
            containers.start("x1").await.unwrap_or_else(|error| panic!("{case}: {error}"));
            containers.remove("x1", FORCE).await.unwrap_or_else(|error| panic!("{case}: {error}"));
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        {
            let world = bed.world.state.lock();
            let is_empty = world.runs.is_empty() && world.volumes.is_empty() && world.images.is_empty();
            assert!(is_empty, "{case}: {world:?}");
        }
        assert!(bed.files().is_empty(), "{case}: {:?}", bed.files());
        if done == 5 {
            assert!(steps > 20, "the machine had only {steps} steps");
            return;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn exit_code_survives_a_daemon_crash_at_any_point() {
    for steps in 0..20 {
        let bed = TestBed::new(u64::from(steps));
        let containers = bed.open().await;
        run(&containers, "x1", config("exit 5 100")).await;
        bed.world.state.lock().steps_left = Some(steps);
        tokio::time::sleep(Duration::from_secs(1)).await;
        bed.world.crash_daemon();
        let containers = bed.open().await;
        until(&containers, "x1", ContainerState::Exited).await;
        assert_eq!(containers.get("x1").unwrap().exit_code, 5, "crash after {steps} steps");
    }
}

#[tokio::test(start_paused = true)]
async fn half_removed_container_can_be_removed_after_a_daemon_crash() {
    for steps in 0..30 {
        let bed = TestBed::new(u64::from(steps));
        let containers = bed.open().await;
        run(&containers, "x1", with_policy("sleep", RestartPolicy::Always)).await;
        bed.world.state.lock().steps_left = Some(steps);
        let removed = tokio::time::timeout(Duration::from_secs(1), containers.remove("x1", FORCE)).await.is_ok();
        bed.world.crash_daemon();
        let containers = bed.open().await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(!removed || containers.list().is_empty(), "crash after {steps} steps");
        if !containers.list().is_empty() {
            containers.remove("x1", FORCE).await.unwrap_or_else(|error| panic!("crash after {steps} steps: {error}"));
        }
        assert!(bed.files().is_empty() && bed.world.state.lock().runs.is_empty(), "crash after {steps} steps");
    }
}

#[tokio::test(start_paused = true)]
async fn durable_container_survives_a_daemon_crash_at_any_point() {
    crash_at_each_step(config("sleep"), false).await;
    crash_at_each_step(with_policy("sleep", RestartPolicy::UnlessStopped), false).await;
}

#[tokio::test(start_paused = true)]
async fn durable_container_survives_a_power_failure_at_any_point() {
    crash_at_each_step(with_policy("sleep", RestartPolicy::UnlessStopped), true).await;
}

#[tokio::test(start_paused = true)]
async fn transient_container_leaks_no_files_after_a_daemon_crash() {
    crash_at_each_step(removed_at_end("sleep"), false).await;
    crash_at_each_step(removed_at_end("sleep"), true).await;
}
