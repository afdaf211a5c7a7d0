use std::assert_matches;

use skep_proto::model::{ContainerSpec, DesiredState, Mount, PortConfig, Protocol, ServiceId, TaskSpec};

use super::*;
use crate::order::{Exited, Started};

const NOW: Moment = Moment(1_000);
const NODE: NodeId = NodeId::new(9);

fn template(version: u64) -> Template {
    let stop_grace = Duration::from_secs(version);
    Template {
        service: ServiceId::new(1),
        spec_version: version,
        service_name: "web".into(),
        service_labels: BTreeMap::new(),
        spec: TaskSpec { container: ContainerSpec { stop_grace, ..ContainerSpec::default() }, ..TaskSpec::default() },
        ports: Vec::new(),
    }
}

fn task(bits: u128, version: u64) -> TaskAssignment {
    TaskAssignment {
        task: TaskId::new(bits),
        template: (ServiceId::new(1), version),
        slot: 1,
        desired: DesiredState::Running,
        generation: 1,
        named_after: None,
    }
}

fn page(version: u64, tasks: &[TaskAssignment], end: bool) -> Assignments {
    let templates = vec![(template(version).key(), Ok(template(version)))];
    Assignments { complete: true, complete_end: end, templates, tasks: tasks.to_vec(), ..Assignments::default() }
}

fn delta(tasks: &[TaskAssignment], removed: &[u128]) -> Assignments {
    Assignments {
        tasks: tasks.to_vec(),
        removed: removed.iter().copied().map(TaskId::new).collect(),
        ..Assignments::default()
    }
}

/// Reports success for every step, until the worker requests no more steps. Returns all effects.
fn settle(worker: &mut Worker, effects: Vec<WorkerEffect>) -> Vec<WorkerEffect> {
    let (mut queue, mut done) = (effects, Vec::new());
    while let Some(effect) = queue.pop() {
        let (id, input) = match &effect {
            WorkerEffect::Prepare(order) => (order.task, TaskInput::Prepared(Ok(()))),
            WorkerEffect::Start(id) => (*id, TaskInput::Started(Ok(Started::default()))),
            WorkerEffect::Stop(id, _) => (*id, TaskInput::Stopped(Ok(None))),
            WorkerEffect::Remove(id) => (*id, TaskInput::Removed(Ok(()))),
            _ => {
                done.push(effect);
                continue;
            }
        };
        done.push(effect);
        queue.extend(worker.step(NOW, id, input));
    }
    done
}

fn running(tasks: &[TaskAssignment]) -> Worker {
    let mut worker = Worker::new(NODE);
    let effects = worker.receive(NOW, page(1, tasks, true));
    settle(&mut worker, effects);
    worker
}

fn state(worker: &Worker, bits: u128) -> Option<TaskState> {
    worker.status(TaskId::new(bits)).map(|s| s.state)
}

/// Returns a complete set with one task, which writes to `source`.
fn on(source: &str, version: u64, bits: u128) -> Assignments {
    let mut body = template(version);
    body.spec.container.mounts = vec![Mount { source: source.into(), target: "/d".into(), ..Mount::default() }];
    Assignments { templates: vec![(body.key(), Ok(body))], ..page(version, &[task(bits, version)], true) }
}

#[test]
fn restarted_daemon_starts_a_second_writer_only_if_the_managers_want_both() {
    let old = TaskId::new(1);
    let new = TaskId::new(2);
    let mut worker = Worker::new(NODE);
    let effects = worker.receive(NOW, on("data", 1, 1));
    settle(&mut worker, effects);
    worker.receive(NOW, on("data", 2, 2));
    for (tasks, are_both_wanted) in [(vec![task(2, 2)], false), (vec![task(1, 1), task(2, 2)], true)] {
        let mut restarted = Worker::new(NODE);
        let found = vec![(old, Recovered::Running(Started::default())), (new, Recovered::Created)];
        let effects = restarted.restore(NOW, worker.list(), found);
        let alone = settle(&mut restarted, effects);
        let connected = restarted.receive(NOW, Assignments { tasks, ..on("data", 2, 2) });
        assert_eq!([alone, connected].map(|it| it.contains(&WorkerEffect::Start(new))), [false, are_both_wanted]);
    }
}

#[test]
fn restarted_daemon_starts_a_task_with_data_only_after_the_managers_have_answered() {
    let id = TaskId::new(1);
    let mut worker = Worker::new(NODE);
    worker.receive(NOW, on("data", 1, 1));
    let mut restarted = Worker::new(NODE);
    let effects = restarted.restore(NOW, worker.list(), vec![(id, Recovered::Created)]);
    let alone = settle(&mut restarted, effects);
    let connected = restarted.receive(NOW, on("data", 1, 1));
    assert_eq!([alone, connected].map(|it| it.contains(&WorkerEffect::Start(id))), [false, true]);
}

#[test]
fn task_starts_after_the_end_of_a_forgotten_task_on_its_volume_or_in_its_slot() {
    let (old, new) = (TaskId::new(1), TaskId::new(2));
    for (source, slot, waits) in [("data", 2, true), ("other", 1, true), ("other", 2, false)] {
        let mut worker = Worker::new(NODE);
        let effects = worker.receive(NOW, on("data", 1, 1));
        settle(&mut worker, effects);
        worker.begin_session();
        worker.receive(NOW, Assignments { tasks: vec![TaskAssignment { slot, ..task(2, 2) }], ..on(source, 2, 2) });
        let inputs = [(new, TaskInput::Prepared(Ok(()))), (old, TaskInput::Stopped(Ok(None)))];
        let starts = inputs.map(|(id, input)| worker.step(NOW, id, input).contains(&WorkerEffect::Start(new)));
        assert_eq!(starts, [!waits, waits], "{source} in slot {slot}");
    }
}

#[test]
fn worker_asks_again_for_a_task_that_was_assigned_during_its_removal() {
    let mut worker = running(&[task(1, 1)]);
    let removal = worker.receive(NOW, delta(&[], &[1]));
    worker.receive(NOW, delta(&[task(1, 1)], &[]));
    assert!(settle(&mut worker, removal).contains(&WorkerEffect::Resync));
}

#[test]
fn ended_task_does_not_run_when_restored_managers_assign_it_again() {
    let mut worker = running(&[task(1, 1)]);
    let mut effects = worker.step(NOW, TaskId::new(1), TaskInput::Exited(Exited::default()));
    worker.begin_session();
    effects.extend(worker.receive(NOW, page(1, &[], true)));
    settle(&mut worker, effects);
    let effects = worker.receive(NOW, delta(&[task(1, 1)], &[]));
    settle(&mut worker, effects);
    assert_eq!(state(&worker, 1), Some(TaskState::Rejected));
}

#[test]
fn new_task_is_written_to_disk_before_it_is_reported() {
    let mut worker = Worker::new(NODE);
    let effects = worker.receive(NOW, page(1, &[task(1, 1)], true));
    assert_eq!(effects[..2], [WorkerEffect::Persist(true), WorkerEffect::Report(TaskId::new(1), true)]);
    assert_matches!(&effects[2], WorkerEffect::Prepare(order) if order.node == NODE && order.template.spec_version == 1);
}

#[test]
fn task_is_stopped_if_the_managers_consider_it_ended() {
    let mut worker = running(&[task(1, 1)]);
    worker.begin_session();
    let set = Assignments { kept: vec![TaskId::new(1)], ..page(1, &[], true) };
    let effects = worker.receive(NOW, set.clone());
    assert!(effects.iter().any(|effect| matches!(effect, WorkerEffect::Stop(..))), "{effects:?}");
    settle(&mut worker, effects);
    assert_eq!(state(&worker, 1), Some(TaskState::Shutdown));
    worker.begin_session();
    assert!(worker.receive(NOW, set).is_empty(), "it has ended");
}

/// An agent stops a task that is no longer in its assignments.
#[test]
fn full_sync_removes_tasks_that_are_no_longer_assigned() {
    let mut worker = running(&[task(1, 1), task(2, 1), task(3, 1)]);
    worker.begin_session();
    let first = worker.receive(NOW, page(1, &[task(1, 1)], false));
    assert_eq!(first, []);
    let last = worker.receive(NOW, page(1, &[task(3, 1)], true));
    assert_eq!(last, [WorkerEffect::Stop(TaskId::new(2), Duration::from_secs(1))]);
    let done = settle(&mut worker, last);
    assert!(
        done.contains(&WorkerEffect::Remove(TaskId::new(2))) && done.contains(&WorkerEffect::Forget(TaskId::new(2)))
    );
    assert_eq!(worker.ids().collect::<Vec<_>>(), [TaskId::new(1), TaskId::new(3)]);
}

#[test]
fn ended_task_is_kept_until_the_managers_delete_it() {
    let mut worker = running(&[task(1, 1), task(2, 1)]);
    worker.step(NOW, TaskId::new(1), TaskInput::Exited(Exited::default()));
    worker.begin_session();
    let set = Assignments { kept: vec![TaskId::new(1)], ..page(1, &[task(2, 1)], true) };
    assert_eq!(worker.receive(NOW, set), []);
    assert_eq!(state(&worker, 1), Some(TaskState::Complete));
}

#[test]
fn interrupted_full_sync_does_not_remove_tasks() {
    let mut worker = running(&[task(1, 1), task(2, 1)]);
    worker.begin_session();
    worker.receive(NOW, page(1, &[task(1, 1)], false));
    worker.begin_session();
    assert_eq!(worker.receive(NOW, page(1, &[task(1, 1), task(2, 1)], true)), []);
}

#[test]
fn incremental_update_removes_only_the_listed_tasks() {
    let mut worker = running(&[task(1, 1), task(2, 1)]);
    let effects = worker.receive(NOW, delta(&[], &[1, 77]));
    settle(&mut worker, effects);
    assert_eq!(worker.ids().collect::<Vec<_>>(), [TaskId::new(2)]);
}

#[test]
fn repeated_full_sync_has_no_effect() {
    let mut worker = running(&[task(1, 1)]);
    worker.begin_session();
    assert_eq!(worker.receive(NOW, page(1, &[task(1, 1)], true)), []);
}

#[test]
fn unused_task_template_is_deleted_when_a_new_session_begins() {
    let mut worker = running(&[task(1, 1)]);
    let effects = worker.receive(NOW, delta(&[], &[1]));
    settle(&mut worker, effects);
    assert!(
        matches!(worker.receive(NOW, delta(&[task(2, 1)], &[]))[2], WorkerEffect::Prepare(_)),
        "the template is sent once per session"
    );
    let effects = worker.receive(NOW, delta(&[], &[2]));
    worker.step(NOW, TaskId::new(2), TaskInput::Prepared(Ok(())));
    settle(&mut worker, effects);
    worker.step(NOW, TaskId::new(2), TaskInput::Stopped(Ok(None)));
    worker.step(NOW, TaskId::new(2), TaskInput::Removed(Ok(())));
    worker.begin_session();
    assert_eq!(worker.receive(NOW, delta(&[task(3, 1)], &[])), [WorkerEffect::Resync]);
}

#[test]
fn number_of_unused_templates_is_limited() {
    let mut worker = running(&[task(1, 1)]);
    for version in 2..1_000 {
        let templates = vec![(template(version).key(), Ok(template(version)))];
        worker.receive(NOW, Assignments { templates, ..Assignments::default() });
    }
    assert_eq!(worker.specs.len(), IDLE_TEMPLATES_MAX + 1);
    assert!(worker.specs.contains_key(&template(999).key()) && worker.specs.contains_key(&template(1).key()));
}

#[test]
fn invalid_template_does_not_affect_tasks_with_other_templates() {
    let mut worker = Worker::new(NODE);
    let mut assignments = page(1, &[task(1, 1), task(2, 2), task(3, 3)], true);
    let error = ConvertError::Missing { message: "task spec", field: "container" };
    assignments.templates.push((template(2).key(), Err(error)));
    let effects = worker.receive(NOW, assignments);
    settle(&mut worker, effects);
    assert_eq!(state(&worker, 1), Some(TaskState::Running));
    assert_eq!(&*worker.status(TaskId::new(2)).unwrap().error, "read task spec: container is missing");
    assert_eq!(state(&worker, 3), Some(TaskState::Rejected), "its template was never sent");
}

#[test]
fn restarted_worker_does_not_start_existing_tasks_again() {
    let list = running(&[task(1, 1), task(2, 1), task(3, 1)]).list();
    let mut worker = Worker::new(NODE);
    let found = vec![
        (TaskId::new(1), Recovered::Running(Started { pid: 7, ..Started::default() })),
        (TaskId::new(2), Recovered::Exited(Exited { code: 4, ..Exited::default() })),
        (TaskId::new(8), Recovered::Running(Started::default())),
    ];
    let effects = worker.restore(NOW, list, found);
    assert_eq!(worker.status(TaskId::new(1)).unwrap().pid, 7);
    assert_eq!(worker.status(TaskId::new(2)).unwrap().exit_code, Some(4));
    assert_eq!(state(&worker, 3), Some(TaskState::Shutdown));
    assert!(effects.contains(&WorkerEffect::Wait(TaskId::new(1))));
    assert!(effects.contains(&WorkerEffect::Stop(TaskId::new(8), Duration::ZERO)));
    let done = settle(&mut worker, effects);
    assert!(done.contains(&WorkerEffect::Remove(TaskId::new(8))));
    assert!(
        !done.iter().any(|e| matches!(e, WorkerEffect::Prepare(_) | WorkerEffect::Start(_))),
        "nothing is started again"
    );
}

#[test]
fn reassigned_task_waits_until_its_old_container_is_removed() {
    let id = TaskId::new(1);
    let mut worker = Worker::new(NODE);
    let effects = worker.restore(NOW, TaskList::default(), vec![(id, Recovered::Created)]);
    assert_eq!(effects, [WorkerEffect::Stop(id, Duration::ZERO)]);
    let effects = worker.receive(NOW, page(1, &[task(1, 1)], true));
    assert!(
        effects.iter().all(|effect| matches!(effect, WorkerEffect::Persist(_) | WorkerEffect::Report(..))),
        "{effects:?}"
    );
    assert_eq!(worker.step(NOW, id, TaskInput::Stopped(Ok(None))), [WorkerEffect::Remove(id)]);
    let effects = worker.step(NOW, id, TaskInput::Removed(Ok(())));
    assert!(matches!(effects.as_slice(), [WorkerEffect::Prepare(_)]), "{effects:?}");
    let done = settle(&mut worker, effects);
    assert!(!done.contains(&WorkerEffect::Remove(id)), "{done:?}");
    assert_eq!(state(&worker, 1), Some(TaskState::Running));
}

#[test]
fn reassigned_task_can_be_removed_before_it_starts() {
    let id = TaskId::new(1);
    let mut worker = Worker::new(NODE);
    let stop = worker.restore(NOW, TaskList::default(), vec![(id, Recovered::Created)]);
    worker.receive(NOW, page(1, &[task(1, 1)], true));
    worker.receive(NOW, delta(&[], &[1]));
    let done = settle(&mut worker, stop);
    assert!(!done.contains(&WorkerEffect::Start(id)) && done.contains(&WorkerEffect::Forget(id)), "{done:?}");
    assert!(worker.is_empty());
}

#[test]
fn node_removes_all_tasks_when_leaving_the_swarm() {
    let mut worker = running(&[task(1, 1), task(2, 1)]);
    let effects = worker.forget_all(NOW, true);
    assert_eq!(effects.len(), 2);
    assert!(effects.iter().all(|e| matches!(e, WorkerEffect::Stop(_, Duration::ZERO))));
    settle(&mut worker, effects);
    assert!(worker.is_empty());
}

#[test]
fn crash_while_leaving_the_swarm_does_not_restart_tasks() {
    let mut worker = running(&[task(1, 1)]);
    let effects = worker.forget_all(NOW, true);
    settle(&mut worker, effects);
    let mut restarted = Worker::new(NODE);
    let mut effects = restarted.restore(NOW, worker.list(), Vec::new());
    effects.extend(restarted.receive(NOW, page(1, &[task(1, 1)], true)));
    let done = settle(&mut restarted, effects);
    assert!(!done.contains(&WorkerEffect::Start(TaskId::new(1))), "{done:?}");
    assert_eq!(state(&restarted, 1), Some(TaskState::Shutdown));
}

#[test]
fn host_ports_are_reported_once_the_task_is_running() {
    let mut worker = Worker::new(NODE);
    let mut assignments = page(1, &[task(1, 1)], true);
    let port = |mode| PortConfig::new(Protocol::Tcp, 80, 8080, mode);
    let ports = vec![port(PublishMode::Ingress), port(PublishMode::Host)];
    assignments.templates[0].1 = Ok(Template { ports, ..template(1) });
    let effects = worker.receive(NOW, assignments);
    assert_eq!(worker.status(TaskId::new(1)).unwrap().ports, []);
    settle(&mut worker, effects);
    assert_eq!(worker.status(TaskId::new(1)).unwrap().ports, [port(PublishMode::Host)]);
}

#[test]
fn failed_preparation_of_a_task_is_retried_after_a_delay() {
    let mut worker = Worker::new(NODE);
    worker.receive(NOW, page(1, &[task(1, 1)], true));
    let fault = crate::order::Fault { kind: crate::order::FaultKind::Temporary, reason: "busy".into() };
    worker.step(NOW, TaskId::new(1), TaskInput::Prepared(Err(fault)));
    let at = worker.wake_at().unwrap();
    assert_eq!(worker.tick(NOW), []);
    assert_matches!(worker.tick(at)[..], [WorkerEffect::Prepare(_)]);
    assert_eq!(worker.wake_at(), None);
}
