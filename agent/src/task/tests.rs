use std::time::Duration;

use proptest::prelude::*;
use skep_proto::model::{DesiredState, Moment, TaskState, TaskStatus};

use super::*;
use crate::order::{Exited, Fault, FaultKind, Recovered, Started};

const NOW: Moment = Moment(1_000);

fn fault(kind: FaultKind) -> Fault {
    Fault { kind, reason: "no such image".into() }
}

fn started() -> Started {
    Started { pid: 42, container_id: "c".into(), ports: Vec::new() }
}

fn exit(code: i32) -> Exited {
    Exited { code, ..Exited::default() }
}

/// Returns a task in `state` whose desired state is RUNNING. Uses the shortest sequence of inputs
/// to reach `state`.
fn at(state: TaskState) -> TaskMachine {
    let desired = if state == TaskState::Ready { DesiredState::Ready } else { DesiredState::Running };
    let mut task = TaskMachine::new(desired, 5, NOW);
    let script = match state {
        TaskState::Accepted => 0,
        TaskState::Preparing => 1,
        TaskState::Ready | TaskState::Starting => 2,
        _ => 3,
    };
    let way = [TaskInput::Tick, TaskInput::Prepared(Ok(())), TaskInput::Started(Ok(started()))];
    for input in way.into_iter().take(script) {
        task.step(NOW, input);
    }
    match state {
        TaskState::Complete => task.step(NOW, TaskInput::Exited(exit(0))),
        TaskState::Failed => task.step(NOW, TaskInput::Exited(exit(3))),
        TaskState::Shutdown => {
            task.step(NOW, TaskInput::Desired(DesiredState::Shutdown, 6));
            task.step(NOW, TaskInput::Stopped(Ok(Some(exit(143)))))
        }
        _ => Vec::new(),
    };
    assert_eq!(task.state(), state);
    task
}

const STATES: [TaskState; 8] = [
    TaskState::Accepted,
    TaskState::Preparing,
    TaskState::Ready,
    TaskState::Starting,
    TaskState::Running,
    TaskState::Complete,
    TaskState::Failed,
    TaskState::Shutdown,
];

fn inputs() -> Vec<TaskInput> {
    use TaskInput::*;
    vec![
        Desired(DesiredState::Ready, 7),
        Desired(DesiredState::Running, 7),
        Desired(DesiredState::Shutdown, 7),
        Desired(DesiredState::Remove, 7),
        Desired(DesiredState::Shutdown, 1),
        Forget(false),
        Forget(true),
        Refused("no".into()),
        Prepared(Ok(())),
        Prepared(Err(fault(FaultKind::Task))),
        Prepared(Err(fault(FaultKind::Node))),
        Prepared(Err(fault(FaultKind::Temporary))),
        Started(Ok(started())),
        Started(Err(fault(FaultKind::Task))),
        Started(Err(fault(FaultKind::Temporary))),
        Exited(exit(0)),
        Exited(exit(1)),
        Stopped(Ok(None)),
        Stopped(Ok(Some(exit(137)))),
        Stopped(Err(fault(FaultKind::Temporary))),
        Removed(Ok(())),
        Removed(Err(fault(FaultKind::Temporary))),
        Tick,
    ]
}

/// Returns the expected state after an input. A combination that is not listed does not change the
/// state.
fn expected(state: TaskState, input: &TaskInput) -> TaskState {
    use TaskState::*;
    match (state, input) {
        (Accepted, TaskInput::Desired(d, 7)) if d.is_live() => Preparing,
        (Accepted, TaskInput::Desired(DesiredState::Shutdown | DesiredState::Remove, 7) | TaskInput::Forget(_)) => {
            Shutdown
        }
        (Accepted, TaskInput::Refused(_)) => Rejected,
        (Accepted, _) => Preparing,
        (Preparing, TaskInput::Prepared(Ok(()))) => Starting,
        (Preparing, TaskInput::Prepared(Err(Fault { kind: FaultKind::Task | FaultKind::Node, .. }))) => Rejected,
        (Ready, TaskInput::Desired(DesiredState::Running, 7)) => Starting,
        (Ready, TaskInput::Refused(_)) => Rejected,
        (Starting, TaskInput::Started(Ok(_))) => Running,
        (Starting, TaskInput::Started(Err(Fault { kind: FaultKind::Task, .. }))) => Failed,
        (Running, TaskInput::Exited(Exited { code: 0, .. })) => Complete,
        (Running, TaskInput::Exited(_)) => Failed,
        _ => state,
    }
}

#[test]
fn task_has_the_expected_state_after_every_input() {
    for state in STATES {
        for input in inputs() {
            let mut task = at(state);
            task.step(NOW, input.clone());
            assert_eq!(task.state(), expected(state, &input), "{state:?} {input:?}");
        }
    }
}

#[test]
fn new_task_is_prepared_before_it_is_started() {
    let mut task = TaskMachine::new(DesiredState::Running, 1, NOW);
    assert_eq!(task.step(NOW, TaskInput::Desired(DesiredState::Running, 1)), [TaskEffect::Prepare, TaskEffect::Report]);
    assert_eq!(task.step(NOW, TaskInput::Prepared(Ok(()))), [TaskEffect::Start, TaskEffect::Report]);
    let effects = task.step(NOW, TaskInput::Started(Ok(started())));
    assert_eq!(effects, [TaskEffect::Wait, TaskEffect::Persist(false), TaskEffect::Report]);
    assert_eq!(task.status().pid, 42);
    let effects = task.step(NOW, TaskInput::Exited(exit(0)));
    assert_eq!(effects, [TaskEffect::Persist(true), TaskEffect::Report]);
    assert_eq!((task.status().exit_code, &*task.status().error), (Some(0), ""));
}

/// The desired state READY means "prepare, but do not start".
#[test]
fn ready_task_waits_until_its_desired_state_is_running() {
    let mut task = TaskMachine::new(DesiredState::Ready, 1, NOW);
    task.step(NOW, TaskInput::Tick);
    assert_eq!(task.step(NOW, TaskInput::Prepared(Ok(()))), [TaskEffect::Report]);
    assert_eq!(task.state(), TaskState::Ready);
    let effects = task.step(NOW, TaskInput::Desired(DesiredState::Running, 2));
    assert_eq!(effects, [TaskEffect::Start, TaskEffect::Report]);
}

#[test]
fn task_can_be_stopped_in_every_non_final_state() {
    for state in STATES.into_iter().filter(|s| !s.is_terminal()) {
        let mut task = at(state);
        let mut effects = task.step(NOW, TaskInput::Desired(DesiredState::Shutdown, 6));
        effects.extend(match state {
            TaskState::Preparing => task.step(NOW, TaskInput::Prepared(Ok(()))),
            TaskState::Starting => task.step(NOW, TaskInput::Started(Ok(started()))),
            _ => Vec::new(),
        });
        let stops = effects.contains(&TaskEffect::Stop(false));
        assert_eq!(stops, state != TaskState::Accepted, "{state:?}");
        task.step(NOW, TaskInput::Stopped(Ok(None)));
        assert_eq!(task.state(), TaskState::Shutdown, "{state:?}");
    }
}

#[test]
fn stopping_a_task_cancels_its_preparation() {
    for input in [TaskInput::Desired(DesiredState::Shutdown, 6), TaskInput::Forget(false)] {
        let mut task = at(TaskState::Preparing);
        assert_eq!(task.step(NOW, input.clone()).first(), Some(&TaskEffect::CancelStep), "{input:?}");
        assert!(!task.step(NOW, TaskInput::Forget(true)).contains(&TaskEffect::CancelStep), "only once");
        let effects = task.step(NOW, TaskInput::Prepared(Err(fault(FaultKind::Temporary))));
        assert!(matches!(effects[..], [TaskEffect::Stop(_)]), "{effects:?}");
    }
}

#[test]
fn task_can_be_stopped_before_its_first_health_check() {
    let mut task = at(TaskState::Starting);
    assert_eq!(task.step(NOW, TaskInput::Desired(DesiredState::Shutdown, 6)).first(), Some(&TaskEffect::CancelStep));
    assert_eq!(task.step(NOW, TaskInput::Started(Err(fault(FaultKind::Temporary)))), [TaskEffect::Stop(false)]);
}

#[test]
fn task_that_exits_while_starting_is_not_reported_as_running() {
    let unhealthy = Exited { error: Some("unhealthy container".into()), ..exit(0) };
    for (exit, state) in [(exit(0), TaskState::Complete), (unhealthy, TaskState::Failed)] {
        let mut task = at(TaskState::Starting);
        assert_eq!(task.step(NOW, TaskInput::EndedAtStart(exit)), [TaskEffect::Persist(true), TaskEffect::Report]);
        assert_eq!(task.state(), state);
    }
}

#[test]
fn exit_after_a_stop_request_is_not_a_failure() {
    let mut task = at(TaskState::Running);
    task.step(NOW, TaskInput::Desired(DesiredState::Shutdown, 6));
    task.step(NOW, TaskInput::Exited(exit(137)));
    assert_eq!((task.state(), task.status().exit_code), (TaskState::Shutdown, Some(137)));
    assert_eq!(&*task.status().error, "");
}

#[test]
fn desired_task_state_never_moves_backwards() {
    let mut task = at(TaskState::Running);
    task.step(NOW, TaskInput::Desired(DesiredState::Shutdown, 4));
    assert_eq!((task.desired(), task.generation()), (DesiredState::Running, 5));
    task.step(NOW, TaskInput::Desired(DesiredState::Shutdown, 8));
    task.step(NOW, TaskInput::Desired(DesiredState::Running, 9));
    assert_eq!((task.desired(), task.generation()), (DesiredState::Shutdown, 9));
}

#[test]
fn task_is_stopped_before_its_container_is_removed() {
    let mut task = at(TaskState::Running);
    assert_eq!(task.step(NOW, TaskInput::Forget(false)), [TaskEffect::Stop(false)]);
    let effects = task.step(NOW, TaskInput::Stopped(Ok(Some(exit(143)))));
    assert_eq!(effects, [TaskEffect::Remove, TaskEffect::Persist(true)]);
    assert_eq!(task.step(NOW, TaskInput::Removed(Ok(()))), [TaskEffect::Forgotten]);
    assert_eq!(task.step(NOW, TaskInput::Tick), []);
}

#[test]
fn container_is_kept_after_the_task_has_ended() {
    let mut task = at(TaskState::Failed);
    assert_eq!(task.step(NOW, TaskInput::Desired(DesiredState::Shutdown, 6)), [TaskEffect::Persist(false)]);
    assert_eq!(task.step(NOW, TaskInput::Forget(false)), [TaskEffect::Remove]);
}

#[test]
fn forced_removal_kills_a_stopping_task() {
    let mut task = at(TaskState::Running);
    task.step(NOW, TaskInput::Desired(DesiredState::Shutdown, 6));
    assert_eq!(task.step(NOW, TaskInput::Forget(true)), [TaskEffect::Stop(true)]);
    assert_eq!(task.step(NOW, TaskInput::Forget(true)), []);
    task.step(NOW, TaskInput::Stopped(Ok(None)));
    assert_eq!(task.step(NOW, TaskInput::Stopped(Ok(None))), [], "the result of the second stop is ignored");
}

#[test]
fn retries_after_temporary_failures_are_limited() {
    let mut task = at(TaskState::Preparing);
    let mut now = NOW;
    for _ in 0..TRIES_MAX {
        let effects = task.step(now, TaskInput::Prepared(Err(fault(FaultKind::Temporary))));
        assert_eq!(effects, [TaskEffect::WakeAt(now + RETRY_DELAY)]);
        assert_eq!(task.step(now, TaskInput::Tick), [], "too early");
        now = now + RETRY_DELAY;
        assert_eq!(task.step(now, TaskInput::Tick), [TaskEffect::Prepare]);
    }
    task.step(now, TaskInput::Prepared(Err(fault(FaultKind::Temporary))));
    assert_eq!((task.state(), &*task.status().error), (TaskState::Rejected, "no such image"));
}

#[test]
fn stopping_a_task_cancels_a_pending_retry() {
    let mut task = at(TaskState::Preparing);
    task.step(NOW, TaskInput::Prepared(Err(fault(FaultKind::Temporary))));
    assert_eq!(task.step(NOW, TaskInput::Desired(DesiredState::Remove, 6))[0], TaskEffect::Stop(false));
}

#[test]
fn agent_retries_a_failed_stop_with_backoff() {
    let mut task = at(TaskState::Running);
    task.step(NOW, TaskInput::Desired(DesiredState::Shutdown, 6));
    let (mut now, mut delays) = (NOW, Vec::new());
    for _ in 0..12 {
        let effects = task.step(now, TaskInput::Stopped(Err(fault(FaultKind::Node))));
        let [TaskEffect::WakeAt(at)] = effects[..] else { panic!("{effects:?}") };
        delays.push(at.since(now).as_secs());
        now = at;
        assert_eq!(task.step(now, TaskInput::Tick), [TaskEffect::Stop(false)]);
    }
    assert_eq!(delays, [1, 2, 4, 8, 16, 32, 60, 60, 60, 60, 60, 60]);
    assert_eq!(task.state(), TaskState::Running);
}

#[test]
fn failed_task_has_a_readable_error_message() {
    let cases = [
        (exit(3), "task: non-zero exit (3)"),
        (Exited { code: 137, oom: true, error: None }, "task: non-zero exit (137): it used more memory than its limit"),
        (Exited { code: 127, oom: false, error: Some("no such file".into()) }, "no such file"),
    ];
    for (exit, reason) in cases {
        let mut task = at(TaskState::Running);
        task.step(NOW, TaskInput::Exited(exit));
        assert_eq!((task.state(), &*task.status().error), (TaskState::Failed, reason));
    }
}

#[test]
fn container_is_stopped_if_its_start_fails() {
    let mut task = at(TaskState::Starting);
    let effects = task.step(NOW, TaskInput::Started(Err(fault(FaultKind::Task))));
    assert_eq!(effects, [TaskEffect::Stop(true), TaskEffect::Persist(true), TaskEffect::Report]);
    assert_eq!(task.step(NOW, TaskInput::Stopped(Ok(None))), []);
    assert_eq!(task.state(), TaskState::Failed);
}

#[test]
fn task_state_is_restored_from_the_container() {
    use TaskState::*;
    let live = [
        (Accepted, None, Preparing, TaskEffect::Prepare),
        (Ready, None, Preparing, TaskEffect::Prepare),
        (Accepted, Some(Recovered::Created), Starting, TaskEffect::Start),
        (Starting, Some(Recovered::Created), Starting, TaskEffect::Start),
        (Accepted, Some(Recovered::Running(started())), Running, TaskEffect::Wait),
        (Running, Some(Recovered::Running(started())), Running, TaskEffect::Wait),
        (Accepted, Some(Recovered::Starting(started())), Starting, TaskEffect::Start),
        (Running, Some(Recovered::Starting(started())), Running, TaskEffect::Wait),
        (Failed, Some(Recovered::Starting(started())), Failed, TaskEffect::Stop(true)),
        (Shutdown, Some(Recovered::Created), Shutdown, TaskEffect::Stop(true)),
        (Running, Some(Recovered::Exited(exit(0))), Complete, TaskEffect::Report),
        (Running, Some(Recovered::Exited(exit(9))), Failed, TaskEffect::Report),
        (Running, None, Shutdown, TaskEffect::Report),
        (Failed, Some(Recovered::Exited(exit(9))), Failed, TaskEffect::Report),
        (Rejected, None, Rejected, TaskEffect::Report),
        (Shutdown, Some(Recovered::Running(started())), Shutdown, TaskEffect::Stop(true)),
    ];
    for (recorded, found, state, effect) in live {
        let mut task = TaskMachine::restored(DesiredState::Running, 5, &TaskStatus::new(recorded, NOW, ""));
        let effects = task.step(NOW, TaskInput::Recovered(found.clone()));
        assert_eq!(task.state(), state, "{recorded:?} {found:?}");
        assert!(effects.contains(&effect), "{recorded:?} {found:?}: {effects:?}");
    }
}

#[test]
fn agent_resumes_stopping_a_task_after_a_daemon_restart() {
    let status = TaskStatus::new(TaskState::Running, NOW, "");
    let mut task = TaskMachine::restored(DesiredState::Shutdown, 5, &status);
    let effects = task.step(NOW, TaskInput::Recovered(Some(Recovered::Running(started()))));
    assert!(effects.contains(&TaskEffect::Stop(false)), "{effects:?}");
}

proptest! {
    #[test]
    fn task_state_never_moves_backwards(picks in prop::collection::vec(0usize..23, 0..60)) {
        let mut task = TaskMachine::new(DesiredState::Ready, 5, NOW);
        let all = inputs();
        let (mut desired, mut now) = (task.desired(), NOW);
        for pick in picks {
            now = now + Duration::from_secs(1);
            let before = task.state();
            let effects = task.step(now, all[pick].clone());
            let steps = effects.iter().filter(|e| matches!(e, TaskEffect::Prepare | TaskEffect::Start | TaskEffect::Remove)).count();
            prop_assert!(steps <= 1, "{effects:?}");
            prop_assert!(task.state() >= before && task.desired() >= desired);
            desired = task.desired();
        }
    }
}
