use proptest::prelude::*;
use skep_runtime::{ContainerId, ContainerSpec};

use super::*;

const SECOND_NS: u64 = 1_000_000_000;

fn running() -> Lifecycle {
    let mut lifecycle = Lifecycle::default();
    lifecycle.started(SECOND_NS, true);
    lifecycle
}

fn exit(code: i32) -> ContainerExit {
    ContainerExit { code, oom_killed: false, at_ms: 2000, error: None }
}

fn run(status: ContainerStatus, paused: bool) -> ContainerInfo {
    ContainerInfo {
        id: ContainerId::new("a").unwrap(),
        spec: ContainerSpec::default().into(),
        image_id: String::new(),
        command: Vec::new(),
        status,
        paused,
        pid: None,
        address: None,
        endpoints: Vec::new(),
        created_ms: 0,
        started_ms: None,
        ports: Vec::new(),
        exit: None,
    }
}

/// `docker compose` reads the state of a container when the event `die` arrives. So the state at
/// this time must be the same as in Docker.
#[test]
fn container_state_depends_on_why_the_program_exited() {
    use ContainerState::{Exited, Restarting, Running};
    let on_failure = RestartPolicy::OnFailure { tries: 1 };
    let table = [
        (None, RestartPolicy::No, Exited),
        (None, RestartPolicy::Always, Restarting),
        (None, on_failure, Restarting),
        (Some(EndReason::Restart), RestartPolicy::No, Running),
        (Some(EndReason::Stop), RestartPolicy::Always, Exited),
        (Some(EndReason::Kill), RestartPolicy::Always, Exited),
    ];
    for (reason, policy, expected) in table {
        let mut lifecycle = running();
        if let Some(reason) = reason {
            assert_eq!(lifecycle.request_end(reason), RunAtStop::Running);
        }
        lifecycle.exited(&exit(3), policy);
        assert_eq!((lifecycle.shown_state(), lifecycle.exit_code), (expected, 3), "{reason:?} {policy:?}");
        assert_eq!(lifecycle.is_restarting_by_user(), reason == Some(EndReason::Restart));
        assert_eq!(lifecycle.restarts, u32::from(expected == Restarting), "the restart is already counted");
    }
    let mut lifecycle = running();
    lifecycle.exited(&exit(3), on_failure);
    lifecycle.started(SECOND_NS, false);
    assert_eq!(lifecycle.exited(&exit(3), on_failure), NextStep::Rest, "the last try is over");
    assert_eq!((lifecycle.state, lifecycle.restarts), (Exited, 1));
}

#[test]
fn latest_stop_or_restart_request_takes_effect() {
    use EndReason::{Kill, Restart, Stop};
    let table = [
        ([Stop, Restart], NextStep::StartByCall),
        ([Restart, Stop], NextStep::Rest),
        ([Restart, Kill], NextStep::StartByCall),
        ([Stop, Kill], NextStep::Rest),
    ];
    for (reasons, expected) in table {
        let mut lifecycle = running();
        for reason in reasons {
            lifecycle.request_end(reason);
        }
        assert_eq!(lifecycle.exited(&exit(0), RestartPolicy::Always), expected, "{reasons:?}");
        assert_eq!(lifecycle.was_stopped, expected == NextStep::Rest);
    }
}

#[test]
fn stopping_a_container_cancels_its_pending_restart() {
    let mut lifecycle = running();
    lifecycle.exited(&exit(1), RestartPolicy::Always);
    assert_eq!(lifecycle.request_end(EndReason::Stop), RunAtStop::BetweenRuns);
    assert_eq!((lifecycle.state, lifecycle.was_stopped), (ContainerState::Exited, true));
    assert_eq!(lifecycle.request_end(EndReason::Stop), RunAtStop::None);
}

#[test]
fn container_keeps_its_state_if_it_fails_to_start() {
    let mut lifecycle = Lifecycle::default();
    lifecycle.start_failed(127, "not found".to_owned());
    assert_eq!((lifecycle.state, lifecycle.exit_code), (ContainerState::Created, 127));
    let mut lifecycle = running();
    lifecycle.exited(&exit(0), RestartPolicy::No);
    lifecycle.start_failed(127, "not found".to_owned());
    assert_eq!((lifecycle.state, lifecycle.exit_code), (ContainerState::Exited, 127));
}

#[test]
fn container_killed_by_a_reboot_has_exit_code_255() {
    for (policy, was_stopped, expected) in [
        (RestartPolicy::No, false, NextStep::Rest),
        (RestartPolicy::UnlessStopped, false, NextStep::StartAfter(Duration::ZERO)),
        (RestartPolicy::UnlessStopped, true, NextStep::Rest),
        (RestartPolicy::OnFailure { tries: 1 }, false, NextStep::StartAfter(Duration::ZERO)),
    ] {
        let mut lifecycle = Lifecycle { was_stopped, ..running() };
        assert_eq!(lifecycle.recover(None, true, policy, 9), expected, "{policy:?} {was_stopped}");
        assert_eq!((lifecycle.exit_code, lifecycle.finished_ns), (255, 9));
        assert_eq!(lifecycle.error, REBOOT);
    }
}

#[test]
fn restart_policy_can_start_a_stopped_container_after_a_reboot() {
    let mut stopped = running();
    stopped.request_end(EndReason::Stop);
    stopped.exited(&exit(0), RestartPolicy::Always);
    assert_eq!(stopped.clone().recover(None, false, RestartPolicy::Always, 9), NextStep::Rest);
    assert_eq!(stopped.clone().recover(None, true, RestartPolicy::UnlessStopped, 9), NextStep::Rest);
    assert_eq!(stopped.recover(None, true, RestartPolicy::Always, 9), NextStep::StartAfter(Duration::ZERO));
    let never_started = Lifecycle::default().recover(None, true, RestartPolicy::Always, 9);
    assert_eq!(never_started, NextStep::Rest);
}

#[test]
fn containers_keep_running_after_a_daemon_restart() {
    let mut paused = running();
    let step = paused.recover(Some(&run(ContainerStatus::Running, true)), false, RestartPolicy::No, 9);
    assert_eq!((step, paused.state), (NextStep::AwaitExit, ContainerState::Paused));
    let exited = run(ContainerStatus::Exited, false);
    assert_eq!(running().recover(Some(&exited), false, RestartPolicy::No, 9), NextStep::AwaitExit);
    let mut known = running();
    known.exited(&exit(4), RestartPolicy::No);
    assert_eq!(known.recover(Some(&exited), false, RestartPolicy::Always, 9), NextStep::Rest, "it was recorded");
    assert_eq!(known.exit_code, 4);
}

#[test]
fn container_is_kept_if_the_daemon_crashes_while_removing_it() {
    for is_first in [false, true] {
        let mut lifecycle = Lifecycle { state: ContainerState::Removing, ..running() };
        assert_eq!(lifecycle.recover(None, is_first, RestartPolicy::UnlessStopped, 9), NextStep::Rest);
        assert_eq!(lifecycle.state, ContainerState::Exited);
    }
}

#[test]
fn new_daemon_completes_an_interrupted_container_restart() {
    let mut lifecycle = running();
    lifecycle.request_end(EndReason::Restart);
    lifecycle.exited(&exit(0), RestartPolicy::No);
    let text = serde_json::to_string(&lifecycle).unwrap();
    let mut stored: Lifecycle = serde_json::from_str(&text).unwrap();
    assert_eq!(stored.recover(None, false, RestartPolicy::No, 9), NextStep::StartAfter(Duration::ZERO));
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Start,
    FailedStart,
    Exit(i32),
    End(EndReason),
    Reboot,
    NewDaemon,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        Just(Step::Start),
        Just(Step::FailedStart),
        (0..2).prop_map(Step::Exit),
        prop::sample::select(vec![EndReason::Kill, EndReason::Stop, EndReason::Restart]).prop_map(Step::End),
        Just(Step::Reboot),
        Just(Step::NewDaemon),
    ]
}

fn policy() -> impl Strategy<Value = RestartPolicy> {
    let tries = (0u32..3).prop_map(|tries| RestartPolicy::OnFailure { tries });
    prop_oneof![Just(RestartPolicy::No), Just(RestartPolicy::Always), Just(RestartPolicy::UnlessStopped), tries]
}

proptest! {
    /// Applies random operations. After each operation, checks that a stopped container has not
    /// started by itself.
    #[test]
    fn stopped_container_does_not_start_by_itself(policy in policy(), steps in prop::collection::vec(step(), 1..40)) {
        let mut lifecycle = Lifecycle::default();
        for step in steps {
            let is_stopped = lifecycle.was_stopped && lifecycle.state == ContainerState::Exited;
            let next = match step {
                Step::Start | Step::FailedStart if lifecycle.is_running() => continue,
                Step::Start => {
                    let by_user = lifecycle.state != ContainerState::Restarting;
                    lifecycle.started(SECOND_NS, by_user);
                    NextStep::AwaitExit
                }
                Step::FailedStart if lifecycle.state == ContainerState::Restarting => {
                    lifecycle.restart_failed(127, String::new(), policy)
                }
                Step::FailedStart => {
                    lifecycle.start_failed(127, String::new());
                    NextStep::Rest
                }
                Step::Exit(code) if lifecycle.is_running() => lifecycle.exited(&exit(code), policy),
                Step::Exit(_) => continue,
                Step::End(reason) => {
                    let found = lifecycle.request_end(reason);
                    prop_assert_eq!(found == RunAtStop::Running, lifecycle.is_running());
                    continue;
                }
                Step::Reboot => lifecycle.recover(None, true, policy, 9),
                Step::NewDaemon => {
                    lifecycle.end_reason = None;
                    let run = lifecycle.is_running().then(|| run(ContainerStatus::Running, false));
                    lifecycle.recover(run.as_ref(), false, policy, 9)
                }
            };
            let starts = matches!(next, NextStep::StartAfter(_));
            prop_assert_eq!(starts || next == NextStep::StartByCall, lifecycle.state == ContainerState::Restarting);
            prop_assert_eq!(next == NextStep::AwaitExit, lifecycle.is_running());
            let may_start = policy == RestartPolicy::Always && matches!(step, Step::Reboot);
            prop_assert!(!(is_stopped && starts) || may_start, "{step:?} started a stopped container");
        }
    }
}
