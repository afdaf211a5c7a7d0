//! Checks the addresses and names of overlay networks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use skep_manager::store::State;
use skep_proto::model::{DesiredState, NodeState, ObjectId, Service, Task, TaskState};

use super::super::agent::SimAgent;
use super::super::executor::STEADY;
use super::super::user::NETWORKS;
use super::{Verdict, violated};

fn living(state: &State) -> impl Iterator<Item = &Task> {
    state.tasks().filter(|task| task.holds_resources())
}

/// Each address in use must belong to exactly one live task. Two owners would get each other's
/// packets. An allocated address without an owner would leak. A task without an address could not
/// start.
pub(super) fn invariant_address_belongs_to_one_living_task(state: &State) -> Verdict {
    const NAME: &str = "address_belongs_to_one_living_task";
    let mut owners = BTreeMap::new();
    let services = state.services().filter(|service| !service.removing);
    let of_services = services.flat_map(|it| it.virtual_addresses.iter().map(|address| (address, it.id.bits())));
    let of_tasks = living(state).flat_map(|task| task.addresses.iter().map(|address| (address, task.id.bits())));
    for (address, owner) in of_services.chain(of_tasks) {
        if owners.insert((address.network, address.address.addr()), owner).is_some() {
            return violated(NAME, format!("{} has two owners", address.address));
        }
    }
    for network in NETWORKS {
        let taken = state.networks().taken(network, IpAddr::from([0, 0, 0, 0]));
        if !taken.iter().eq(owners.keys().filter(|(id, _)| *id == network).map(|(_, address)| address)) {
            return violated(NAME, format!("network {network} counts {taken:?} as taken, but has {owners:?}"));
        }
    }
    let wanted = |task: &Task| Some(state.service(task.service)?.revision_of(task)?.task.networks.len());
    match living(state).find(|task| wanted(task) != Some(task.addresses.len())) {
        Some(task) => violated(NAME, format!("task {} has the addresses {:?}", task.id, task.addresses)),
        None => Ok(()),
    }
}

/// After convergence, `tasks.NAME` must resolve to exactly the ready tasks on every node of the
/// network. Other nodes must not know the name. A service whose tasks exit again and again never
/// converges, so the check skips such services and their nodes.
pub(super) fn invariant_names_answer_only_with_ready_tasks(agent: &SimAgent, state: &State) -> Verdict {
    let Some(daemon) = &agent.daemon else { return Ok(()) };
    for (network, service) in NETWORKS.into_iter().flat_map(|id| state.services().map(move |service| (id, service))) {
        let is_here = |task: &Task| task.node == Some(agent.node) && address(task, network).is_some();
        let is_member =
            living(state).any(|task| is_here(task) && state.service(task.service).is_some_and(|it| is_steady(it)));
        if !is_steady(service) || !(is_member || state.services().all(|it| is_steady(it))) {
            continue;
        }
        let expected = if is_member { ready(state, service, network) } else { BTreeSet::new() };
        let name = format!("tasks.{}", service.spec.name);
        let records = daemon.networks.records(network, service.id).into_iter().filter(|record| record.name == name);
        let answer: BTreeSet<IpAddr> = records.flat_map(|record| record.addresses).collect();
        if answer != expected {
            let details = format!("{name} is {answer:?} instead of {expected:?} on node {}", agent.node);
            return violated("names_answer_only_with_ready_tasks", details);
        }
    }
    Ok(())
}

fn is_steady(service: &Service) -> bool {
    service.revisions.values().all(|revision| revision.task.container.image == STEADY)
}

fn ready(state: &State, service: &Service, network: ObjectId) -> BTreeSet<IpAddr> {
    let is_up =
        |task: &&Task| task.node.and_then(|id| state.node(id)).is_some_and(|it| it.status.state != NodeState::Down);
    let runs = |task: &&Task| (task.status.state, task.desired) == (TaskState::Running, DesiredState::Running);
    let tasks = state.tasks_of(service.id).filter(|_| !service.removing).filter(runs).filter(is_up);
    tasks.filter_map(|task| address(task, network)).collect()
}

fn address(task: &Task, network: ObjectId) -> Option<IpAddr> {
    task.addresses.iter().find(|it| it.network == network).map(|it| it.address.addr())
}
