//! Tests concurrent calls from several clients on the same container.

use std::assert_matches;
use std::time::Duration;

use tokio::task::JoinSet;

use super::*;
use crate::container::ContainerError;

#[tokio::test(start_paused = true)]
async fn container_can_be_killed_during_a_slow_stop() {
    let bed = TestBed::new(1);
    let containers = bed.open().await;
    run(&containers, "x1", config("ignore")).await;
    let begin = tokio::time::Instant::now();
    let (stopped, ()) = tokio::join!(containers.stop("x1", stop_after(1000)), async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        containers.kill("x1", "").await.unwrap();
    });
    assert!(stopped.unwrap() && begin.elapsed() < Duration::from_secs(2));
}

#[tokio::test(start_paused = true)]
async fn container_is_stopped_even_if_the_client_disconnects() {
    let bed = TestBed::new(1);
    let containers = bed.open().await;
    run(&containers, "x1", config("ignore")).await;
    let stop = tokio::time::timeout(Duration::from_secs(1), containers.stop("x1", stop_after(5))).await;
    assert!(stop.is_err());
    until(&containers, "x1", ContainerState::Exited).await;
    assert_eq!(containers.get("x1").unwrap().exit_code, 137);
}

#[tokio::test(start_paused = true)]
async fn container_runs_after_two_simultaneous_restarts() {
    let bed = TestBed::new(1);
    let containers = bed.open().await;
    run(&containers, "x1", config("sleep")).await;
    let (first, second) = tokio::join!(
        containers.restart("x1", StopRequest::default()),
        containers.restart("x1", StopRequest::default())
    );
    assert!(first.is_ok() && second.is_ok());
    assert_eq!(containers.get("x1").unwrap().state, ContainerState::Running);
}

#[tokio::test(start_paused = true)]
async fn engine_shutdown_interrupts_a_slow_container_stop() {
    let bed = TestBed::new(1);
    let containers = bed.open().await;
    run(&containers, "x1", config("ignore")).await;
    let (stopped, ()) = tokio::join!(containers.stop("x1", stop_after(1000)), async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        containers.close().await;
    });
    assert_matches!(stopped, Err(ContainerError::Interrupted { .. }));
    assert!(bed.world.is_running(&containers.get("x1").unwrap().id));
}

/// Three clients make random calls. Afterwards, the engine's state, the machine's state and the
/// published events must agree.
#[test]
fn engine_state_stays_consistent_after_random_calls() {
    for seed in 0..300 {
        let tokio = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        tokio.block_on(random_calls(seed));
    }
}

async fn random_calls(seed: u64) {
    let bed = TestBed::new(seed);
    let mut events = bed.events.subscribe(None);
    let containers = bed.open().await;
    let command = match seed % 4 {
        0 => "sleep",
        1 => "ignore",
        2 => "exit 1 20",
        _ => "exit 0 1",
    };
    let policy = if seed % 8 < 4 { RestartPolicy::No } else { RestartPolicy::Always };
    let id = create(&containers, "x1", with_policy(command, policy)).await.id;
    let mut clients = JoinSet::new();
    for client in 0..3 {
        let containers = containers.clone();
        clients.spawn(async move {
            let mut random = seed * 3 + client;
            for _ in 0..6 {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                let _ = match random >> 61 {
                    0..=2 => containers.start("x1").await.map(drop),
                    3 => containers.stop("x1", stop_after(1)).await.map(drop),
                    4 => containers.restart("x1", stop_after(1)).await,
                    5 => containers.kill("x1", "").await,
                    6 => containers.pause("x1").await,
                    _ => containers.unpause("x1").await,
                };
                tokio::time::sleep(Duration::from_millis(random >> 40 & 15)).await;
            }
        });
    }
    clients.join_all().await;
    // The program may have just started or exited, and the engine notices this with a short delay.
    let is_running = || matches!(containers.get("x1").unwrap().state, ContainerState::Running | ContainerState::Paused);
    let limit = tokio::time::Instant::now() + Duration::from_secs(1);
    while bed.world.is_running(&id) != is_running() {
        assert!(tokio::time::Instant::now() < limit, "seed {seed}: {:?}", containers.get("x1").unwrap());
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let runs = is_running();
    assert!(!containers.get("x1").unwrap().is_restarting_by_user, "seed {seed}");
    let mut has_started = false;
    for event in seen(&mut events) {
        match event.as_str() {
            "start" => assert!(!std::mem::replace(&mut has_started, true), "seed {seed}: two starts"),
            event if event.starts_with("die") => {
                assert!(std::mem::take(&mut has_started), "seed {seed}: an exit without a start");
            }
            "pause" | "unpause" => assert!(has_started, "seed {seed}: {event} without a run"),
            _ => {}
        }
    }
    assert_eq!(has_started, runs, "seed {seed}: the events do not tell the state");
    containers.remove("x1", FORCE).await.unwrap();
    assert!(bed.world.state.lock().runs.is_empty() && bed.files().is_empty(), "seed {seed}");
}

#[tokio::test(start_paused = true)]
async fn container_can_be_force_removed_while_it_is_starting() {
    for seed in 0..100 {
        let bed = TestBed::new(seed);
        let containers = bed.open().await;
        let request = |config| NewContainer { name: "x1".into(), config, ..NewContainer::default() };
        containers.create(request(with_policy("exit 1 3", RestartPolicy::Always))).await.unwrap();
        let (started, removed, restarted) = tokio::join!(
            containers.start("x1"),
            async {
                tokio::time::sleep(Duration::from_millis(seed % 20)).await;
                containers.remove("x1", FORCE).await
            },
            containers.restart("x1", StopRequest::default()),
        );
        removed.unwrap();
        drop((started, restarted));
        tokio::time::sleep(Duration::from_secs(100)).await;
        assert!(containers.list().is_empty(), "seed {seed}");
        assert!(bed.world.state.lock().runs.is_empty() && bed.files().is_empty(), "seed {seed}");
    }
}
