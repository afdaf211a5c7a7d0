//! Chooses the slot and the node of a one-off container. It gets the data that the next task of this
//! slot would get, or it is refused.

use skep_proto::model::data::source_text;
use skep_proto::model::{Availability, Moment, Node, NodeId, NodeState, Service, Slot, Task, TaskState};
use skep_proto::pb;

use crate::data::DataBindings;
use crate::data::DataIdentities;
use crate::data::DataView;
use crate::data::NeededData;
use crate::fit::NodeFit;
use crate::successors::places::next_task;
use skep_manager_state::store::{OneOff, State};

/// These programs do not notice a server in another container, and would damage its files.
const SERVERS: [&str; 3] = ["postgres", "redis-server", "valkey-server"];

/// The reason why a one-off container was refused or has ended early.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum OneOffError {
    #[error("find service {0:?}: there is none with this name; see `skep service ls`")]
    NoService(String),
    #[error("run the command: it is empty; name a program")]
    NoCommand,
    #[error("run the command: {place:?} is neither a node nor a slot of the service; see `skep service ps {service}`")]
    NoPlace { service: String, place: String },
    #[error("run the command: no node for it is active and satisfies the placement rules of {0}; see `skep node ls`")]
    NoNode(String),
    #[error("run the command: no node for it can confine it; choose a node from `skep service ps {0}`")]
    Unconfined(String),
    #[error(
        "run the command: no node that can run it has the data of {service} ({data}); see `skep service ps \
         --no-trunc {service}` and `skep volume ls --cluster`"
    )]
    NoData { service: String, data: String },
    #[error("run the command: a second server would damage the data of {0}; first run `skep service scale {0}=0`")]
    SecondServer(String),
    #[error("run the command on node {node}: {reason}")]
    Node { node: String, reason: String },
    #[error("finish the command: service {0} was removed, so the program is stopped")]
    Removed(String),
}

/// Returns the slot whose data the container gets, and a node that has this data.
pub(super) fn place(
    state: &State,
    service: &Service,
    request: &pb::OneOffRequest,
    now: Moment,
) -> Result<(Slot, NodeId), OneOffError> {
    let name = service.spec.name.to_string();
    check_command(state, service, request)?;
    let mut places = named_places(state, service, &request.place);
    if places.is_empty() {
        return Err(OneOffError::NoPlace { service: name, place: request.place.clone() });
    }
    places.retain(|(_, node)| is_usable(state, service, node));
    if places.is_empty() {
        return Err(OneOffError::NoNode(name));
    }
    if service.spec.task.is_confined() {
        places.retain(|(slot, node)| state.can_confine(service, *slot, node) && state.gets_closed_nodes(node.id, true));
        if places.is_empty() {
            return Err(OneOffError::Unconfined(name));
        }
    }
    // The node of the newest task has the image, and the data in the volumes of the image.
    places.sort_by_cached_key(|(slot, node)| {
        let tasks = state.slot(service.id, *slot).filter(|task| task.node == Some(node.id));
        let last_run = tasks.map(|task| (task.status.state == TaskState::Running, task.status.running_since)).max();
        (std::cmp::Reverse((last_run, has_kept_data(service, node))), state.usage(node.id).active)
    });
    let found =
        places.chunk_by(|a, b| a.0 == b.0).find_map(|same_slot| first_with_data(state, service, same_slot, now));
    found.ok_or_else(|| {
        let mut sources: Vec<String> =
            service.spec.task.data_mounts().map(|mount| source_text(&mount.source)).collect();
        if state.nodes().any(|node| has_kept_data(service, node)) {
            sources.push("a VOLUME of its image".to_owned());
        }
        OneOffError::NoData { service: name, data: sources.join(", ") }
    })
}

fn check_command(state: &State, service: &Service, request: &pb::OneOffRequest) -> Result<(), OneOffError> {
    let program = request.entrypoint.iter().chain(&request.args).find(|word| !word.is_empty());
    let program = program.and_then(|path| path.rsplit('/').next()).ok_or(OneOffError::NoCommand)?;
    let only_prints = request.args.iter().any(|word| word == "--version" || word == "--help");
    if SERVERS.contains(&program) && !only_prints && state.tasks_of(service.id).any(Task::holds_resources) {
        return Err(OneOffError::SecondServer(service.spec.name.to_string()));
    }
    Ok(())
}

/// Returns the slots and nodes that the user's word allows.
fn named_places<'a>(state: &'a State, service: &Service, word: &str) -> Vec<(Slot, &'a Node)> {
    let first = state.only_slot(service);
    let used = state.slots_by_data_age(service);
    let exists = |slot: &Slot| {
        let has_own_source = service.spec.task.has_slot_data() && *slot != Slot::Replica(0);
        *slot == first || has_own_source || used.contains(slot) || state.slot(service.id, *slot).next().is_some()
    };
    let numbered = word.parse().ok().map(Slot::Replica).filter(exists);
    let slot_on = |node: &Node| {
        let is_named = node.description.hostname == word || node.id.to_string() == word;
        if service.spec.mode.is_global() {
            return (is_named || word.is_empty()).then_some(Slot::Node(node.id));
        }
        if is_named && numbered.is_none() {
            let own = state.tasks_on(node.id).filter(|task| task.service == service.id && task.is_live());
            return Some(own.map(|task| task.slot).min().unwrap_or(first));
        }
        if word.is_empty() { Some(first) } else { numbered }
    };
    state.nodes().filter_map(|node| Some((slot_on(node)?, &**node))).collect()
}

/// Returns whether a node takes new tasks of the service, or keeps one that it has.
fn is_usable(state: &State, service: &Service, node: &Node) -> bool {
    let keeps_task = state.usage(node.id).by_service.contains_key(&service.id)
        && node.status.state == NodeState::Ready
        && node.spec.availability != Availability::Drain;
    let takes_task = node.accepts_tasks() && state.has_right_neighbors(node.id, service, service.current());
    service.spec.task.placement.allows(node) && (keeps_task || takes_task)
}

/// Returns the first of these places of one slot that has the data of the slot. Unlike for a task,
/// `--start-without-data` does not end a tie.
fn first_with_data(state: &State, service: &Service, places: &[(Slot, &Node)], now: Moment) -> Option<(Slot, NodeId)> {
    let slot = places.first()?.0;
    let task = next_task(service, slot, now);
    let needs = state.data_needs(service, &task, now);
    let ties = DataView::of(state, service, service.current()).ties(slot);
    let binding = state.volume_binding(service, &task);
    let is_kept = !service.spec.mode.is_global() && state.nodes().any(|node| has_kept_data(service, node));
    let has_task = |node: &Node| state.slot(service.id, slot).any(|it| it.is_live() && it.node == Some(node.id));
    let has_data = |node: &&Node| {
        needs.lacking(node).is_none()
            && ties.iter().all(|tie| tie.nodes.contains(&node.id))
            && (!is_kept || has_kept_data(service, node) || has_task(node))
            && binding.is_none_or(|binding| binding.node == node.id)
            && !state.waits_for_move(&task, Some(node.id))
    };
    places.iter().map(|(_, node)| *node).find(has_data).map(|node| (slot, node.id))
}

/// Returns whether tasks have written to a volume of their image on this node.
fn has_kept_data(service: &Service, node: &Node) -> bool {
    node.description.data.marks.kept_for.contains(&service.id)
}

/// Returns the order for the node. It has no ports, and makes the node check all data.
pub(super) fn order(one_off: &OneOff, request: pb::OneOffRequest) -> pb::OneOffOrder {
    let service = &one_off.service;
    let mut spec = service.current().task.clone();
    spec.placement.volume_move_after = None;
    spec.container.pre_start.clear();
    let template = pb::TaskTemplate {
        service_id: service.id.to_bytes(),
        spec_version: service.spec_version,
        service_name: service.spec.name.to_string(),
        service_labels: service.spec.labels.clone(),
        spec: Some((&spec).into()),
        ..Default::default()
    };
    pb::OneOffOrder {
        task: one_off.id.to_bytes(),
        node: one_off.node.to_bytes(),
        slot: if let Slot::Replica(number) = one_off.slot { number } else { 0 },
        template: Some(template),
        request: Some(request),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use skep_proto::model::{DataKind, Mount, ServiceId};

    use super::*;
    use crate::fixture::{World, node_id, replicated};
    use skep_manager_state::store::Change;

    /// Returns three nodes, and a service without tasks whose volume is on the second one.
    fn world() -> (World, ServiceId) {
        let mut world = World::new(3);
        world.create_cluster(5);
        world.report_data(2, &[("data", DataKind::Local)]);
        let mut spec = replicated(1);
        spec.task.container.mounts = vec![Mount { source: "data".into(), target: "/d".into(), ..Mount::default() }];
        let service = world.create(spec);
        (world, service)
    }

    fn node_for(world: &World, service: ServiceId, word: &str, command: &str) -> Result<NodeId, OneOffError> {
        let args = command.split_whitespace().map(str::to_owned).collect();
        let request = pb::OneOffRequest { place: word.to_owned(), args, ..Default::default() };
        place(&world.state, world.service(service), &request, Moment(0)).map(|(_, node)| node)
    }

    #[test]
    fn command_runs_at_the_data_or_nowhere() {
        let (mut world, service) = world();
        assert_eq!(node_for(&world, service, "", "ls"), Ok(node_id(2)));
        assert_matches!(node_for(&world, service, "n1", "ls"), Err(OneOffError::NoData { .. }));
        world.set_availability(2, Availability::Drain);
        assert_matches!(node_for(&world, service, "", "ls"), Err(OneOffError::NoData { .. }));
    }

    #[test]
    fn command_does_not_run_without_the_data_in_a_volume_of_the_image() {
        let mut world = World::new(3);
        world.create_cluster(5);
        let service = world.create(replicated(0));
        let Node { id, status, mut description, .. } = Node::clone(world.state.node(node_id(3)).unwrap());
        description.data.marks.kept_for = [service].into();
        world.apply(vec![Change::SetNodeStatus { node: id, status, description: Some(Box::new(description)) }]);
        assert_eq!(node_for(&world, service, "", "ls"), Ok(node_id(3)));
        world.set_availability(3, Availability::Drain);
        assert_matches!(node_for(&world, service, "", "ls"), Err(OneOffError::NoData { .. }));
    }

    #[test]
    fn confined_command_runs_only_where_a_confined_task_would() {
        let label = skep_proto::model::confine::CONFINE_LABEL;
        let mut world = World::new(3);
        world.create_cluster(5);
        for (number, ability) in [(2, "old kernel"), (3, "full")] {
            world.edit_node(number, |node| node.description.engine_labels = [(label.into(), ability.into())].into());
        }
        let mut spec = replicated(0);
        spec.task.container.labels.insert(label.into(), "true".into());
        let service = world.create(spec);
        let nodes = ["", "n1", "n2", "n3"].map(|word| node_for(&world, service, word, "ls").ok());
        assert_eq!(nodes, [Some(node_id(3)), None, None, Some(node_id(3))]);
    }

    #[test]
    fn unknown_slot_or_node_is_refused() {
        let (world, service) = world();
        for word in ["0", "2", "elsewhere"] {
            assert!(matches!(node_for(&world, service, word, "ls"), Err(OneOffError::NoPlace { .. })), "{word}");
        }
    }

    #[test]
    fn database_server_is_refused_only_beside_a_task() {
        let (mut world, service) = world();
        let is_refused =
            |world: &World, command| matches!(node_for(world, service, "", command), Err(OneOffError::SecondServer(_)));
        assert!(!is_refused(&world, "postgres --single"));
        world.task(service, Slot::Replica(1));
        world.place();
        let commands = ["postgres --single", "/usr/bin/redis-server", "postgres --version", "psql -U postgres"];
        assert_eq!(commands.map(|command| is_refused(&world, command)), [true, true, false, false]);
    }
}
