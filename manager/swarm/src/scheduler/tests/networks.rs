//! Tests of overlay networks and their addresses.

use std::collections::{BTreeSet, VecDeque};

use skep_proto::model::{
    AttachedContainer, Cluster, DesiredState, EndpointMode, NetworkAddress, Node, ObjectContent, ObjectId, ObjectKind,
    PublishMode, Slot, TaskId, TaskState,
};

use crate::fixture::network::{create_ingress, create_network};
use crate::fixture::records::transaction;
use crate::fixture::{World, node_id, nodes, port};
use skep_manager_state::store::{Change, ChangedObjects, State, StateBuilder, Store};

/// Applies changes that must be refused, and returns the message.
fn refusal(world: &mut World, changes: Vec<Change>) -> String {
    let index = world.state.index() + 1;
    let results = world.state.apply(index, vec![transaction(index, changes)], &mut ChangedObjects::default());
    results[0].clone().unwrap_err().to_string()
}

fn removal(world: &World, id: ObjectId) -> Change {
    Change::RemoveObject { id, if_version: world.state.object(ObjectKind::Network, id).unwrap().meta.version }
}

fn addresses(world: &World, task: TaskId) -> Vec<String> {
    world.state.task(task).unwrap().addresses.iter().map(|it| it.address.to_string()).collect()
}

fn from_snapshot(state: &State) -> State {
    let (store, mut builder) = (Store::new().0, StateBuilder::default());
    store.install(state.clone());
    store.snapshot().for_each(|chunk| builder.add(chunk.unwrap()).unwrap());
    builder.finish(state.index())
}

#[test]
fn new_subnet_does_not_overlap_networks_or_node_addresses() {
    let mut world = World::with_networks(1);
    world.edit_node(1, |node| node.status.address = "10.0.1.9".into());
    let ids = ["a", "b"].map(|name| world.network(name, &[]));
    let [a, b] = ids.map(|id| world.state.network(id).unwrap().1.clone());
    assert_eq!([&a, &b].map(|network| network.subnets[0].cidr.to_string()), ["10.0.0.0/24", "10.0.2.0/24"]);
    assert_ne!(a.vni, b.vni);
    let mut refused = |cidr| refusal(&mut world, vec![create_network(ObjectId::new(9), "c", &[cidr])]);
    assert!(refused("10.0.2.128/25").contains("overlaps 10.0.2.0/24 of network b"));
    assert!(refused("10.0.1.0/24").contains("10.0.1.9, the address of a node"));
}

/// Creates a swarm as `swarm init` does, on a machine that uses these ranges.
fn new_swarm(used: &[&str]) -> World {
    let old = World::with_networks(1);
    let (mut cluster, mut node) =
        (Cluster::clone(old.state.cluster().unwrap()), Node::clone(old.state.node(node_id(1)).unwrap()));
    (cluster.meta.version, node.meta.version) = (0, 0);
    node.description.used_ranges = used.iter().map(|range| range.parse().unwrap()).collect();
    let mut world = World::new(0);
    world.apply(vec![Change::PutCluster(Box::new(cluster)), Change::PutNode(Box::new(node))]);
    world
}

fn new_overlay(world: &mut World, name: &str) -> (String, u32) {
    let id = world.network(name, &[]);
    let (_, network) = world.state.network(id).unwrap();
    (network.subnets[0].cidr.to_string(), network.vni)
}

#[test]
fn new_subnet_avoids_the_ranges_that_nodes_use() {
    assert_eq!(new_overlay(&mut new_swarm(&["10.0.0.0/22"]), "a").0, "10.0.4.0/24");
    assert_eq!(new_overlay(&mut new_swarm(&["10.0.0.0/8"]), "a").0, "172.16.0.0/24");
    assert_eq!(new_overlay(&mut new_swarm(&["10.0.0.0/8", "172.16.0.0/12", "100.0.0.0/8"]), "a").0, "10.0.0.0/24");
    let ingress = |used| new_swarm(&[used]).state.ingress_network().unwrap().1.subnets.first().map(|it| it.cidr);
    assert_eq!([ingress("10.0.0.0/8"), ingress("247.90.3.0/24")], [None, "248.0.0.0/15".parse().ok()]);
}

#[test]
fn new_swarm_avoids_the_vxlan_ids_of_docker_until_a_node_of_a_release_joins() {
    let vni = |world: &World| world.state.ingress_network().unwrap().1.vni;
    let mut world = new_swarm(&["172.30.0.0/16"]);
    assert_eq!(vni(&world), 1 << 23);
    assert!(new_overlay(&mut world, "a").1 > 1 << 23);
    world.apply(vec![world.ingress_removal()]);
    world.apply(vec![create_ingress("10.9.0.0/24")]);
    assert_eq!(vni(&world), 1 << 23);
    world.edit_node(1, |node| {
        (node.description.used_ranges, node.description.engine_version) = (Vec::new(), "0.1.0".into());
    });
    assert_eq!(vni(&world), 4096);

    let mut upgraded = World::with_networks(1);
    upgraded.edit_node(1, |node| node.description.used_ranges = vec!["172.30.0.0/16".parse().unwrap()]);
    assert_eq!(vni(&upgraded), 4096);
    assert!(new_overlay(&mut upgraded, "a").1 < 5000);
}

#[test]
fn subnet_allocation_skips_the_local_bridge_subnets() {
    let mut world = World::with_networks(1);
    let mut cluster = Cluster::clone(world.state.cluster().unwrap());
    cluster.spec.overlay.pools[0] = "172.28.0.0/14".parse().ok();
    cluster.spec.overlay.subnet_bits = 16;
    world.apply(vec![Change::PutCluster(Box::new(cluster))]);
    let ids = ["a", "b"].map(|name| world.network(name, &[]));
    let subnets = ids.map(|id| world.state.network(id).unwrap().1.subnets[0].cidr.to_string());
    assert_eq!(subnets, ["172.28.0.0/16", "172.31.0.0/16"]);
}

#[test]
fn network_can_be_removed_as_soon_as_no_service_uses_it() {
    let mut world = World::with_networks(1);
    let network = world.network("back", &[]);
    let (web, db) = (world.service_on("web", &[network]), world.service_on("db", &[network]));
    let (_, old) = (world.task_on(web, 1, 1), world.task_on(db, 1, 1));
    let remove = removal(&world, network);
    assert!(refusal(&mut world, vec![remove.clone()]).contains("in use by services db, web"));
    world.remove(web);
    world.update(db, |spec| spec.task.networks.clear());
    assert!(refusal(&mut world, vec![remove.clone()]).contains("in use by service db"), "its old task still runs");
    world.set_desired(old, DesiredState::Shutdown);
    world.apply(vec![remove]);
}

#[test]
fn ingress_network_can_be_replaced_while_no_port_is_published() {
    let mut world = World::with_networks(2);
    let (web, remove) = (world.service_on("web", &[]), world.ingress_removal());
    world.update(web, |spec| spec.ports = vec![port(80, 8080, PublishMode::Ingress)]);
    assert!(refusal(&mut world, vec![remove.clone()]).contains("service web publishes a port"));
    world.remove(web);
    assert!(refusal(&mut world, vec![create_ingress("10.11.0.0/24")]).contains("already has one"));
    world.apply(vec![remove]);
    world.apply(vec![Change::PutCluster(Box::new(Cluster::clone(world.state.cluster().unwrap())))]);
    assert_eq!(world.state.ingress_network(), None, "an update of the cluster does not bring it back");
    assert!(refusal(&mut world, vec![create_ingress("10.11.0.0/30")]).contains("need 2 addresses"));
    world.apply(vec![create_ingress("10.11.0.0/24")]);
    assert_eq!(from_snapshot(&world.state).ingress_network().unwrap().0, "mesh");
}

#[test]
fn port_cannot_be_published_without_an_ingress_network() {
    let mut world = World::with_networks(2);
    let web = world.service_on("web", &[]);
    world.apply(vec![world.ingress_removal()]);
    let (if_version, mut spec) = (world.service(web).meta.version, world.service(web).spec.clone());
    spec.ports = vec![port(80, 8080, PublishMode::Ingress)];
    let update = Change::UpdateService { service: web, if_version, spec: Box::new(spec) };
    assert!(refusal(&mut world, vec![update]).contains("no ingress network"));
    world.update(web, |spec| spec.ports = vec![port(80, 8080, PublishMode::Host)]);
}

#[test]
fn ingress_subnet_size_limits_the_number_of_nodes() {
    let mut world = World::with_networks(5);
    world.apply(vec![world.ingress_removal(), create_ingress("10.11.0.0/29")]);
    let sixth = nodes(6).pop().unwrap();
    assert!(refusal(&mut world, vec![sixth.clone()]).contains("all addresses of the ingress network mesh"));
    let if_version = world.state.node(node_id(2)).unwrap().meta.version;
    world.apply(vec![Change::RemoveNode { node: node_id(2), if_version }, sixth]);
    assert_eq!(world.state.networks().number(node_id(6)), Some(2));
}

#[test]
fn service_keeps_its_virtual_addresses_during_an_update() {
    let mut world = World::with_networks(1);
    let network = world.network("back", &["10.1.0.0/24", "fd00:1::/64"]);
    let web = world.service_on("web", &[network]);
    let task = world.task_on(web, 1, 1);
    assert_eq!(addresses(&world, task), ["10.1.0.3/24", "fd00:1::3/64"]);
    world.update(web, |spec| spec.task.force_update = 1);
    let own: Vec<String> = world.service(web).virtual_addresses.iter().map(|it| it.address.to_string()).collect();
    assert_eq!(own, ["10.1.0.2/24", "fd00:1::2/64"]);
    world.update(web, |spec| spec.endpoint_mode = EndpointMode::Dnsrr);
    assert!(world.service(web).virtual_addresses.is_empty());
    assert_eq!(world.state.free_addresses(network, 0), Ok(252));
}

#[test]
fn refused_transaction_allocates_no_address() {
    let mut world = World::with_networks(1);
    let network = world.network("back", &[]);
    let web = world.service_on("web", &[network]);
    let mut spec = world.service(web).spec.clone();
    spec.name = skep_proto::model::ServiceName::new("db").unwrap();
    let create = Change::CreateService { service: skep_proto::model::ServiceId::new(7), spec: Box::new(spec) };
    refusal(&mut world, vec![create.clone(), create]);
    let task = world.task_on(web, 1, 1);
    assert_eq!(addresses(&world, task), ["10.0.0.3/24"]);
    assert_eq!(world.state.free_addresses(network, 0), Ok(251));
}

#[test]
fn small_subnet_leaks_no_address_after_ten_thousand_tasks() {
    let mut world = World::with_networks(3);
    let network = world.network("back", &["10.1.0.0/24"]);
    let web = world.service_on("web", &[network]);
    let mut living: VecDeque<(TaskId, String)> = VecDeque::new();
    let mut released: VecDeque<String> = VecDeque::new();
    for number in 0..10_000 {
        if number % 1_000 == 500 {
            world.state = from_snapshot(&world.state);
        }
        let task = world.task_on(web, number + 1, number % 3 + 1);
        let address = addresses(&world, task).remove(0);
        assert!(living.iter().all(|(_, other)| *other != address), "{address} was given out twice");
        assert!(!released.contains(&address), "{address} was used again too early");
        living.push_back((task, address));
        if living.len() > 100 {
            let (old, address) = living.pop_front().unwrap();
            if number % 2 == 0 {
                world.report(old, TaskState::Failed);
            }
            world.remove_task(old);
            released.push_front(address);
            released.truncate(150);
        }
    }
    assert_eq!(world.state.free_addresses(network, 0), Ok(253 - 1 - 100));
}

#[test]
fn task_on_a_full_network_waits_for_an_address() {
    let mut world = World::with_networks(1);
    let network = world.network("tiny", &["10.1.0.0/29"]);
    let web = world.service_on("web", &[network]);
    for slot in 1..=6 {
        world.task(web, Slot::Replica(slot));
    }
    let pass = |world: &mut World| {
        let plan = crate::scheduler::plan(&world.state, world.now, world.seed);
        world.apply(vec![Change::Assign(plan.placed.clone())]);
        (plan.placed, plan.waiting.into_iter().map(|(_, reason)| reason.to_string()).collect::<String>())
    };
    let (placed, reason) = pass(&mut world);
    assert_eq!(placed.len(), 4);
    assert!(reason.contains("network tiny: all addresses of 10.1.0.0/29 are in use"), "{reason}");
    assert!(pass(&mut world).0.is_empty());
    world.changed = ChangedObjects::default();
    world.report(placed[0].task, TaskState::Failed);
    assert!(world.changed.scheduling);
    assert_eq!(pass(&mut world).0.len(), 1);
}

#[test]
fn enabling_networks_gives_each_node_a_unique_number() {
    let mut world = World::new(2);
    assert_eq!(world.state.node(node_id(1)).unwrap().status.number, 0);
    world.create_cluster(5);
    world.edit_node(1, |node| node.status.number = 2);
    let numbers: BTreeSet<u16> = world.state.nodes().map(|node| node.status.number).collect();
    assert_eq!(numbers, [1, 2].into());
}

#[test]
fn address_of_a_detached_container_is_freed() {
    let mut world = World::with_networks(2);
    let (open, closed) = (ObjectId::new(5), world.network("closed", &[]));
    let mut create = create_network(open, "open", &["10.1.0.0/24"]);
    if let Change::CreateObject { spec, .. } = &mut create
        && let ObjectContent::Network(network) = &mut spec.content
    {
        (network.is_attachable, network.subnets[0].range) = (true, "10.1.0.0/29".parse().ok());
    }
    world.apply(vec![create]);
    let attach = |node, network, names: &[&str], address: Option<&str>| {
        let addresses = address.iter().map(|it| NetworkAddress { network, address: it.parse().unwrap() }).collect();
        let names = names.iter().map(ToString::to_string).collect();
        Change::SetAttachment(
            node_id(node),
            Box::new(AttachedContainer { id: "c".into(), network, names, addresses, mac: None }),
        )
    };
    assert!(refusal(&mut world, vec![attach(1, closed, &["a"], None)]).contains("--attachable"));
    world.apply(vec![attach(1, open, &["a"], None), attach(1, open, &["b"], None)]);
    assert!(refusal(&mut world, vec![attach(2, open, &["c"], Some("10.1.0.2/32"))]).contains("10.1.0.2 is in use"));
    assert!(refusal(&mut world, vec![attach(2, open, &["c"], Some("10.1.0.1/32"))]).contains("is reserved"));
    world.apply(vec![attach(2, open, &["c"], Some("10.1.0.99/32"))]);
    let with_mac = |node, mac| {
        let mut change = attach(node, open, &["c"], None);
        if let Change::SetAttachment(_, container) = &mut change {
            container.mac = Some(mac);
        }
        vec![change]
    };
    // Repeating the request must succeed: a container does not conflict with its own MAC address.
    for _ in 0..2 {
        world.apply(with_mac(2, [2, 0, 0, 0, 0, 7]));
    }
    assert!(refusal(&mut world, with_mac(1, [2, 0, 0, 0, 0, 7])).contains("same MAC address"));
    assert!(refusal(&mut world, with_mac(1, [2, 0x53, 10, 1, 0, 3])).contains("02:53 are reserved"));
    world.edit_node(1, |node| node.status.containers.clear());
    world.state = from_snapshot(&world.state);
    assert_eq!(world.state.free_addresses(open, 0), Ok(5));

    let remove = removal(&world, open);
    assert!(refusal(&mut world, vec![remove.clone()]).contains("container b on node n1"));
    world.apply(vec![attach(1, open, &[], None)]);
    world.remove_node(2);
    assert_eq!(world.state.networks().members(open).count(), 0);
    world.apply(vec![remove]);
}

#[test]
fn only_a_replica_with_data_gets_its_last_address_again() {
    for has_data in [false, true] {
        let mut world = World::with_networks(1);
        let network = world.network("a", &[]);
        let service = world.service_on("db", &[network]);
        if has_data {
            let mount = skep_proto::model::Mount { source: "d".into(), target: "/d".into(), ..Default::default() };
            world.update(service, |spec| spec.task.container.mounts.push(mount));
        }
        let first = world.task_on(service, 1, 1);
        let before = addresses(&world, first);
        world.report(first, TaskState::Failed);
        world.set_desired(first, DesiredState::Shutdown);
        let second = world.task_on(service, 1, 1);
        assert_eq!(addresses(&world, second) == before, has_data);
    }
}
