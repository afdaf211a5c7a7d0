use std::assert_matches;

use super::*;

fn welcome() -> FromManager {
    FromManager::Welcome(pb::Welcome { heartbeat_ms: 1_000, ..pb::Welcome::default() })
}

fn description(hostname: &str) -> NodeDescription {
    NodeDescription { hostname: hostname.into(), ..NodeDescription::default() }
}

fn sends_description(effects: &[NodeEffect]) -> bool {
    effects.iter().any(|effect| matches!(effect, NodeEffect::Send(ToManager::Description(_))))
}

#[test]
fn node_resends_a_description_that_changed_during_the_handshake() {
    let (now, managers) = (Moment(0), vec!["a:1".to_owned()]);
    let mut machine = NodeMachine::new(NodeId::new(1), String::new(), managers, Seed::new(1), now);
    machine.set_description(description("old"));
    assert_matches!(machine.tick(now).as_slice(), [NodeEffect::Connect(..)]);
    assert!(machine.set_description(description("new")).is_empty());
    assert!(sends_description(&machine.receive(now, welcome())));
    assert!(!sends_description(&machine.set_description(description("new"))));
    assert!(sends_description(&machine.set_description(description("newer"))));
}

#[test]
fn node_keeps_its_error_message_when_its_description_changes() {
    let (now, managers) = (Moment(0), vec!["a:1".to_owned()]);
    let mut machine = NodeMachine::new(NodeId::new(1), String::new(), managers, Seed::new(1), now);
    assert!(machine.set_trouble("full".into()).is_empty(), "there is no session yet");
    machine.tick(now);
    machine.receive(now, welcome());
    assert!(sends_description(&machine.set_description(description("new"))));
    assert_eq!(machine.description().trouble, "full");
    assert!(!sends_description(&machine.set_trouble("full".into())));
    assert!(sends_description(&machine.set_trouble(String::new())));
}

#[test]
fn node_resends_its_description_if_the_data_path_changes() {
    let mut machine = NodeMachine::new(NodeId::new(1), String::new(), Vec::new(), Seed::new(1), Moment(0));
    let mut sends = |complete| {
        let change = Some(Change::DataPath(pb::DataPath::default()));
        let networks =
            pb::NetworkUpdate { complete, changes: vec![pb::NetworkChange { change }], ..Default::default() };
        let message = pb::Assignments { networks: Some(networks), ..pb::Assignments::default() };
        sends_description(&machine.receive(Moment(0), FromManager::Assignments(message)))
    };
    assert_eq!([sends(true), sends(false)], [false, true]);
}

fn assignment_of(task: u128, desired: pb::DesiredState) -> FromManager {
    let spec = pb::TaskSpec {
        container: Some(pb::ContainerSpec { image: "skep/hello".into(), ..pb::ContainerSpec::default() }),
        ..pb::TaskSpec::default()
    };
    let (service_id, spec_version) = (1u128.to_be_bytes().to_vec(), 1);
    let template =
        pb::TaskTemplate { service_id: service_id.clone(), spec: Some(spec), spec_version, ..Default::default() };
    let (task, desired) = (task.to_be_bytes().to_vec(), desired.into());
    let order =
        pb::Assignment { task, service_id, spec_version, slot: 1, desired, generation: 1, named_after: Vec::new() };
    FromManager::Assignments(pb::Assignments {
        complete: true,
        complete_end: true,
        templates: vec![template],
        tasks: vec![order],
        ..pb::Assignments::default()
    })
}

/// Returns a node with a task that is being prepared. The write of the task list is in
/// progress.
fn prepared() -> (NodeMachine, TaskId) {
    let (now, task) = (Moment(0), TaskId::new(7));
    let mut machine = NodeMachine::new(NodeId::new(1), String::new(), Vec::new(), Seed::new(1), now);
    let effects = machine.receive(now, assignment_of(7, pb::DesiredState::Running));
    assert!(matches!(effects.as_slice(), [NodeEffect::Prepare(_)]), "{effects:?}");
    assert!(machine.begin_write(now).is_some());
    (machine, task)
}

#[test]
fn task_does_not_start_before_it_is_written_to_disk() {
    let (mut machine, task) = prepared();
    assert!(machine.step(Moment(0), task, TaskInput::Prepared(Ok(()))).is_empty());
    let effects = machine.written(Moment(0), true);
    assert!(matches!(effects.as_slice(), [NodeEffect::Start(_)]), "{effects:?}");
}

#[test]
fn task_can_be_stopped_during_a_pending_disk_write() {
    let (mut machine, task) = prepared();
    machine.step(Moment(0), task, TaskInput::Prepared(Ok(())));
    assert!(machine.written(Moment(0), false).is_empty());
    let again = Moment(1_000);
    assert!(machine.tick(again).is_empty(), "the start waits for the next write");
    assert!(machine.begin_write(again).is_some());
    assert!(machine.written(again, false).is_empty());
    let effects = machine.step(again, task, TaskInput::Forget(false));
    assert!(matches!(effects.as_slice(), [NodeEffect::Stop(..)]), "{effects:?}");
}

#[test]
fn agent_starts_no_new_work_during_shutdown() {
    let now = Moment(0);
    let mut machine = NodeMachine::new(NodeId::new(1), String::new(), Vec::new(), Seed::new(1), now);
    let unclaimed = vec![(TaskId::new(1), Recovered::Created)];
    assert_matches!(machine.restore(now, TaskList::default(), unclaimed).as_slice(), [NodeEffect::Stop(..)]);
    assert_matches!(machine.stop(now).as_slice(), [NodeEffect::Send(ToManager::Goodbye(_)), NodeEffect::FinishStream]);
    assert!(machine.step(now, TaskId::new(1), TaskInput::Stopped(Ok(None))).is_empty());
    assert!(!machine.has_ended(now, false));
    assert!(machine.has_ended(now, true));
    assert!(machine.has_ended(now + shutdown::STOP_MAX, false));
}

/// Returns a node with an open session and one task. The task must stop when the node is
/// disconnected.
fn fenced() -> (NodeMachine, Vec<NodeEffect>) {
    let (now, managers) = (Moment(0), vec!["a:1".to_owned()]);
    let mut machine = NodeMachine::new(NodeId::new(1), String::new(), managers, Seed::new(1), now);
    machine.restore_contact(None, Duration::from_secs(100));
    machine.tick(now);
    machine.receive(now, welcome());
    let container = pb::ContainerSpec { image: "db".into(), stop_grace_ms: 1, ..Default::default() };
    let spec = pb::TaskSpec { container: Some(container), stop_after_ms: 8_000, ..Default::default() };
    let service_id = vec![0; 16];
    let template =
        pb::TaskTemplate { service_id: service_id.clone(), spec_version: 1, spec: Some(spec), ..Default::default() };
    let task = pb::Assignment {
        task: TaskId::new(7).to_bytes(),
        service_id,
        spec_version: 1,
        slot: 1,
        desired: pb::DesiredState::Running.into(),
        generation: 1,
        named_after: Vec::new(),
    };
    let (templates, tasks) = (vec![template], vec![task]);
    let set = pb::Assignments { complete: true, complete_end: true, templates, tasks, ..Default::default() };
    let effects = machine.receive(now, FromManager::Assignments(set));
    (machine, effects)
}

fn heartbeats(effects: &[NodeEffect]) -> Vec<u64> {
    let seq = |effect: &NodeEffect| match effect {
        NodeEffect::Send(ToManager::Heartbeat(beat)) => Some(beat.seq),
        _ => None,
    };
    effects.iter().filter_map(seq).collect()
}

#[test]
fn disconnect_timeout_shortens_the_heartbeat_interval() {
    let (mut machine, effects) = fenced();
    assert_eq!(heartbeats(&effects), [1], "immediately, because a task waits for the confirmation");
    machine.receive(Moment(0), FromManager::Heartbeat(pb::HeartbeatPeriod { heartbeat_ms: 600_000 }));
    let next = machine.session().wake_at().unwrap();
    assert!(next <= Moment(2_000), "{next}");
    assert_eq!(heartbeats(&machine.tick(next)), [2]);
}

#[test]
fn node_saves_the_last_contact_time_before_starting_a_task() {
    let (mut machine, _) = fenced();
    machine.step(Moment(0), TaskId::new(7), TaskInput::Prepared(Ok(())));
    assert!(machine.begin_write(Moment(0)).is_some());
    machine.written(Moment(0), true);
    machine.advance_uptime(Moment(50), Duration::from_millis(100_050));
    let effects = machine.receive(Moment(50), FromManager::LeadershipConfirmed(pb::LeadershipConfirmed { seq: 1 }));
    let [NodeEffect::StoreContact(at), NodeEffect::Start(_)] = effects.as_slice() else { panic!("{effects:?}") };
    assert_eq!(*at, Duration::from_secs(100));
}

#[test]
fn heartbeat_confirmation_from_an_earlier_session_is_ignored() {
    let (mut machine, _) = fenced();
    machine.lost(Moment(0));
    machine.tick(Moment(60_000));
    let effects = machine.receive(Moment(60_000), welcome());
    assert_eq!(heartbeats(&effects), [1], "the numbers begin again");
    assert!(
        machine
            .receive(Moment(60_000), FromManager::LeadershipConfirmed(pb::LeadershipConfirmed { seq: 2 }))
            .is_empty()
    );
}

#[test]
fn agent_removes_all_tasks_before_leaving_the_swarm() {
    let (mut machine, _) = fenced();
    machine.step(Moment(0), TaskId::new(7), TaskInput::Prepared(Ok(())));
    let effects = machine.leave(Moment(0), true);
    assert!(matches!(effects.as_slice(), [NodeEffect::Stop(..)]), "{effects:?}");
    assert!(
        !heartbeats(&machine.tick(machine.session().wake_at().unwrap())).is_empty(),
        "it sends heartbeats until then"
    );
    machine.step(Moment(0), TaskId::new(7), TaskInput::Stopped(Ok(None)));
    let effects = machine.step(Moment(0), TaskId::new(7), TaskInput::Removed(Ok(())));
    let [NodeEffect::Send(ToManager::Goodbye(goodbye)), NodeEffect::FinishStream] = effects.as_slice() else {
        panic!("{effects:?}")
    };
    assert!(goodbye.leaving && machine.has_ended(Moment(0), true));
}
