use proptest::prelude::*;

use super::*;
use crate::fixture::{World, node_id, replicated};

/// A fake agent that keeps the assignments from the messages that it has received.
#[derive(Debug, Default)]
struct Agent {
    tasks: BTreeMap<Vec<u8>, pb::DesiredState>,
    kept: BTreeSet<Vec<u8>>,
    templates: BTreeSet<(Vec<u8>, u64)>,
}

impl Agent {
    fn take(&mut self, page: &pb::Assignments) {
        for template in &page.templates {
            let fresh = self.templates.insert((template.service_id.clone(), template.spec_version));
            assert!(fresh, "a template is sent only once in a session");
        }
        for task in &page.tasks {
            assert!(
                self.templates.contains(&(task.service_id.clone(), task.spec_version)),
                "the template comes before its tasks"
            );
            self.tasks.insert(task.task.clone(), task.desired());
        }
        self.kept.extend(page.kept.iter().cloned());
        for id in &page.removed {
            assert!(!page.complete);
            assert!(
                self.tasks.remove(id).is_some() | self.kept.remove(id),
                "only tasks that the agent has are removed"
            );
        }
        assert!(page.tasks.len() <= PAGE_TASKS_MAX);
    }
}

fn refresh(sent: &mut SentAssignments, agent: &mut Agent, world: &World) -> usize {
    let pages = sent.refresh(node_id(1), &world.state);
    pages.iter().for_each(|page| agent.take(page));
    pages.len()
}

/// Creates a test cluster with one node and one service. The node has the given number of tasks.
fn world(tasks: u32) -> (World, Vec<TaskId>) {
    let mut world = World::new(1);
    let service = world.create(replicated(tasks));
    let ids = (1..=tasks).map(|slot| world.task(service, Slot::Replica(slot))).collect();
    world.place();
    (world, ids)
}

#[test]
fn only_the_last_page_of_assignments_has_the_end_marker() {
    let (world, _) = world(1_200);
    let pages = SentAssignments::default().refresh(node_id(1), &world.state);
    let sizes: Vec<usize> = pages.iter().map(|page| page.tasks.len()).collect();
    assert_eq!(sizes, [PAGE_TASKS_MAX, PAGE_TASKS_MAX, 1_200 - 2 * PAGE_TASKS_MAX]);
    assert!(pages.iter().all(|page| page.complete));
    let ends: Vec<bool> = pages.iter().map(|page| page.complete_end).collect();
    assert_eq!(ends, [false, false, true]);
    assert_eq!(pages.iter().map(|page| page.templates.len()).sum::<usize>(), 1);
}

#[test]
fn large_specs_are_split_across_several_messages() {
    let mut world = World::new(1);
    for number in 0..8 {
        let mut spec = replicated(1);
        spec.name = skep_proto::model::ServiceName::new(format!("s{number}")).unwrap();
        spec.task.container.args = vec!["x".repeat(PAGE_BYTES_MAX / 3)];
        let service = world.create(spec);
        world.task(service, Slot::Replica(1));
    }
    world.place();
    let pages = SentAssignments::default().refresh(node_id(1), &world.state);
    assert!(pages.len() >= 3);
    assert!(pages.iter().all(|page| page.encoded_len() <= PAGE_BYTES_MAX + 64 * 1024));
}

#[test]
fn node_without_tasks_gets_an_empty_set_of_assignments() {
    let world = World::new(1);
    let mut sent = SentAssignments::default();
    let pages = sent.refresh(node_id(1), &world.state);
    assert_eq!(pages.len(), 1);
    assert!(pages[0].complete && pages[0].complete_end);
    assert!(sent.refresh(node_id(1), &world.state).is_empty());
}

#[test]
fn dispatcher_does_not_echo_a_task_state_back_to_the_agent() {
    let (mut world, ids) = world(1);
    let (mut sent, mut agent) = (SentAssignments::default(), Agent::default());
    refresh(&mut sent, &mut agent, &world);
    world.report(ids[0], TaskState::Running);
    assert_eq!(refresh(&mut sent, &mut agent, &world), 0);
    sent.task_ended(ids[0]);
    world.report(ids[0], TaskState::Failed);
    assert_eq!(refresh(&mut sent, &mut agent, &world), 0);
    world.remove_task(ids[0]);
    assert_eq!(refresh(&mut sent, &mut agent, &world), 1);
    assert!(agent.tasks.is_empty() && agent.kept.is_empty());
}

#[test]
fn agent_stops_a_task_that_is_marked_as_ended() {
    let (mut world, ids) = world(1);
    let (mut sent, mut agent) = (SentAssignments::default(), Agent::default());
    refresh(&mut sent, &mut agent, &world);
    world.report(ids[0], TaskState::Rejected);
    assert_eq!(refresh(&mut sent, &mut agent, &world), 1);
    assert_eq!(agent.tasks[&ids[0].to_bytes()], pb::DesiredState::Shutdown);
    world.set_desired(ids[0], DesiredState::Shutdown);
    assert_eq!(refresh(&mut sent, &mut agent, &world), 0, "the agent gets the message only once");
}

#[test]
fn agent_keeps_the_logs_of_ended_tasks() {
    let (mut world, ids) = world(2);
    world.report(ids[0], TaskState::Failed);
    world.report(ids[1], TaskState::Orphaned);
    let mut agent = Agent::default();
    refresh(&mut SentAssignments::default(), &mut agent, &world);
    assert!(agent.tasks.is_empty());
    assert_eq!(agent.kept, BTreeSet::from([ids[0].to_bytes()]));
}

/// A random event in a cluster.
#[derive(Clone, Copy, Debug)]
enum ClusterEvent {
    Make(u32),
    Place,
    Report(usize, TaskState),
    Desire(usize, DesiredState),
    Forget(usize),
    Update,
    Look,
}

fn cluster_event() -> impl Strategy<Value = ClusterEvent> {
    let state = prop::sample::select(vec![TaskState::Running, TaskState::Complete, TaskState::Failed]);
    let desired = prop::sample::select(vec![DesiredState::Shutdown, DesiredState::Remove]);
    prop_oneof![
        (1u32..9).prop_map(ClusterEvent::Make),
        Just(ClusterEvent::Place),
        (0usize..20, state).prop_map(|(task, state)| ClusterEvent::Report(task, state)),
        (0usize..20, desired).prop_map(|(task, desired)| ClusterEvent::Desire(task, desired)),
        (0usize..20).prop_map(ClusterEvent::Forget),
        Just(ClusterEvent::Update),
        Just(ClusterEvent::Look),
    ]
}

proptest! {
    #[test]
    fn agent_always_has_exactly_its_assigned_tasks(
        events in prop::collection::vec(cluster_event(), 1..60),
        follows: bool,
    ) {
        let mut world = World::new(2);
        let service = world.create(replicated(1));
        let (mut sent, mut agent) = (SentAssignments::default(), Agent::default());
        for cluster_event in events.into_iter().chain([ClusterEvent::Look]) {
            let ids: Vec<TaskId> = world.state.tasks().map(|task| task.id).collect();
            let pick = |number: usize| ids.get(number % ids.len().max(1)).copied();
            match cluster_event {
                ClusterEvent::Make(slot) => drop(world.task(service, Slot::Replica(slot))),
                ClusterEvent::Place => drop(world.place()),
                ClusterEvent::Report(number, state) => pick(number)
                    .filter(|id| world.state.task(*id).unwrap().node.is_some())
                    .into_iter()
                    .for_each(|id| world.report(id, state)),
                ClusterEvent::Desire(number, desired) => pick(number)
                    .filter(|id| world.state.task(*id).unwrap().desired <= desired)
                    .into_iter()
                    .for_each(|id| world.set_desired(id, desired)),
                ClusterEvent::Forget(number) => pick(number).into_iter().for_each(|id| world.remove_task(id)),
                ClusterEvent::Update => world.update(service, |spec| spec.task.force_update += 1),
                ClusterEvent::Look => {
                    let news = std::mem::take(&mut world.changed).tasks.remove(&node_id(1)).unwrap_or_default();
                    let news = if follows { ChangedTasks::Known(news) } else { ChangedTasks::Unknown };
                    sent.update(node_id(1), &world.state, &news).iter().for_each(|page| agent.take(page));
                    let acts = |task: &Task| match instruction(task) {
                        TaskInstruction::Run(desired) => Some((task.id.to_bytes(), pb::DesiredState::from(desired))),
                        TaskInstruction::KeepLogs | TaskInstruction::Remove => None,
                    };
                    let expected: BTreeMap<_, _> = world.state.tasks_on(node_id(1)).filter_map(acts).collect();
                    let ended = |id: &Vec<u8>| {
                        let task = world.state.task(TaskId::from_bytes(id).unwrap());
                        task.is_some_and(|task| task.status.state.is_terminal())
                    };
                    let knows = agent.tasks.iter().filter(|(id, _)| !ended(id));
                    let knows: BTreeMap<_, _> = knows.map(|(id, desired)| (id.clone(), *desired)).collect();
                    prop_assert_eq!(&knows, &expected);
                }
            }
        }
    }
}

#[test]
fn new_session_has_a_template_only_if_a_task_of_it_does_not_run_yet() {
    let (world, tasks) = world(2);
    for (running, templates) in [(&tasks[..1], 1), (&tasks[..], 0)] {
        let mut sent = SentAssignments { running: running.iter().copied().collect(), ..Default::default() };
        let page = sent.refresh(node_id(1), &world.state).remove(0);
        assert_eq!((page.tasks.len(), page.templates.len()), (2, templates));
    }
}
