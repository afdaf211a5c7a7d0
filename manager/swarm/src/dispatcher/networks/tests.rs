//! Tests of the network updates that are sent to nodes.

use std::assert_matches;

use skep_proto::model::{DesiredState, NodeState, PublishMode, TaskState};

use super::*;
use crate::fixture::network::{create_encrypted, create_ingress};
use crate::fixture::{World, node_id, port};
use skep_manager_state::store::SMALL_SWARM_MAX;

/// Returns a short description of each change in the node's next update.
fn news(sent: &mut SentNetworks, node: u32, world: &World) -> Vec<String> {
    let changes = sent.update(node_id(node), &world.state).into_iter().flat_map(|page| page.changes);
    let text = |change| match change {
        Change::DataPath(own) => format!("own {} {}", own.address, own.ingress_subnet).trim_end().to_owned(),
        Change::Peer(peer) if peer.address.is_empty() => format!("forget peer {}", peer.number),
        Change::Peer(peer) if peer.key_only => format!("key {}", peer.number),
        Change::Peer(peer) => format!("peer {}{}", peer.number, if peer.down { " down" } else { "" }),
        Change::AllPeers(_) => "forget peers".to_owned(),
        Change::Network(object) => format!("network {}", object.spec.unwrap().name),
        Change::NetworkLeft(_) => "left".to_owned(),
        Change::Endpoint(task) if task.stopping => format!("task {:?} stopping", task.addresses),
        Change::Endpoint(task) => format!("task {:?}{}", task.addresses, if task.ready { " ready" } else { "" }),
        Change::Service(service) => format!("service {} {:?}", service.name, service.virtual_addresses),
        Change::Ingress(service) => format!("{} ports", service.ports.len()),
        Change::Target(target) => format!("{} tasks on {}", target.tasks, target.peer),
    };
    changes.map(|change| text(change.change.unwrap()).replace('"', "")).collect()
}

#[test]
fn node_receives_only_the_networks_of_its_tasks() {
    let mut world = World::with_networks(2);
    let (front, back) = (world.network("front", &[]), world.network("back", &[]));
    let (web, db) = (world.service_on("web", &[front]), world.service_on("db", &[back]));
    let mut sent = SentNetworks::default();
    assert_eq!(news(&mut sent, 1, &world), [""; 0]);

    let own = world.task_on(web, 1, 1);
    let all = ["own 192.0.2.1", "peer 1", "network front", "service web [10.0.0.2]", "task [10.0.0.3]"];
    assert_eq!(news(&mut sent, 1, &world), all);

    world.changed = Default::default();
    world.task_on(db, 1, 2);
    assert_eq!(world.changed.traffic, [node_id(2)].into(), "the session of node 1 is not woken");
    assert_eq!(news(&mut sent, 1, &world), [""; 0]);

    let other = world.task_on(web, 2, 2);
    world.report(other, TaskState::Running);
    assert!(world.changed.traffic.contains(&node_id(1)));
    assert_eq!(news(&mut sent, 1, &world), ["peer 2", "task [10.0.0.4] ready"]);
    world.set_desired(other, DesiredState::Shutdown);
    assert_eq!(news(&mut sent, 1, &world), ["task [10.0.0.4] stopping"]);
    world.report(other, TaskState::Shutdown);
    assert_eq!(news(&mut sent, 1, &world), ["forget peer 2", "task []"]);

    world.set_desired(own, DesiredState::Shutdown);
    assert_eq!(news(&mut sent, 1, &world), ["task [10.0.0.3] stopping"], "the task was never ready");
    world.report(own, TaskState::Failed);
    assert_eq!(news(&mut sent, 1, &world), ["forget peers", "left"]);
}

#[test]
fn node_keeps_a_peer_while_they_share_any_network() {
    let mut world = World::with_networks(3);
    let (front, back) = (world.network("front", &[]), world.network("back", &[]));
    let (web, db) = (world.service_on("web", &[front]), world.service_on("db", &[back]));
    let (_, own_db) = (world.task_on(web, 1, 1), world.task_on(db, 1, 1));
    let (_, other_db) = (world.task_on(web, 2, 2), world.task_on(db, 2, 2));
    world.task_on(db, 3, 3);
    let mut sent = SentNetworks::default();
    let mut peers =
        |world: &World| news(&mut sent, 1, world).into_iter().filter(|text| text.contains("peer")).collect::<Vec<_>>();
    assert_eq!(peers(&world), ["peer 1", "peer 2", "peer 3"]);
    world.report(other_db, TaskState::Failed);
    assert_eq!(peers(&world), ["peer 2"]);
    world.set_node_state(2, NodeState::Down);
    assert_eq!(peers(&world), ["peer 2 down"]);
    world.report(own_db, TaskState::Failed);
    assert_eq!(peers(&world), ["peer 1", "forget peer 3"]);

    world.update(web, |spec| spec.ports = vec![port(80, 8080, PublishMode::Ingress)]);
    assert_eq!(peers(&world), ["forget peers", "peer 1", "peer 2 down", "peer 3"]);
    world.update(web, |spec| spec.ports.clear());
    assert_eq!(peers(&world), ["forget peers", "peer 1", "peer 2 down"]);
}

#[test]
fn node_on_an_encrypted_network_receives_the_keys_of_all_nodes() {
    let (mut world, mut sent) = (World::with_networks(2), SentNetworks::default());
    let network = ObjectId::new(7);
    world.apply(vec![create_encrypted(network, "secret")]);
    let web = world.service_on("web", &[network]);
    world.task_on(web, 1, 1);
    assert_eq!(news(&mut sent, 1, &world)[1..3], ["peer 1", "key 2"]);
    let other = world.task_on(web, 2, 2);
    assert_eq!(news(&mut sent, 1, &world)[0], "peer 2");
    world.report(other, TaskState::Failed);
    assert_eq!(news(&mut sent, 1, &world)[0], "key 2");
}

#[test]
fn node_without_tasks_receives_the_ingress_ports() {
    let mut world = World::with_networks(2);
    let web = world.service_on("web", &[]);
    let task = world.task_on(web, 1, 2);
    world.report(task, TaskState::Running);
    let mut sent = SentNetworks::default();
    assert_eq!(news(&mut sent, 1, &world), [""; 0]);

    world.update(web, |spec| spec.ports = vec![port(80, 8080, PublishMode::Ingress)]);
    assert!(world.changed.traffic.contains(&node_id(1)));
    assert_eq!(news(&mut sent, 1, &world), ["own 192.0.2.1", "peer 1", "peer 2", "1 ports", "1 tasks on 2"]);
    world.set_node_state(2, NodeState::Down);
    assert_eq!(news(&mut sent, 1, &world), ["peer 2 down"]);
    world.set_desired(task, DesiredState::Shutdown);
    assert_eq!(news(&mut sent, 1, &world), ["0 tasks on 2"]);
    world.remove(web);
    assert_eq!(news(&mut sent, 1, &world), ["forget peers"]);
}

#[test]
fn session_that_missed_many_changes_receives_the_whole_network_state() {
    let mut world = World::with_networks(2);
    let network = world.network("big", &["10.1.0.0/16"]);
    let web = world.service_on("web", &[network]);
    world.task_on(web, 1, 1);
    let mut sent = SentNetworks::default();
    news(&mut sent, 1, &world);
    for slot in 2..=3_000 {
        let task = world.task_on(web, slot, 2);
        world.report(task, TaskState::Running);
    }
    let pages = sent.update(node_id(1), &world.state);
    assert_eq!(pages.iter().map(|page| page.more).collect::<Vec<_>>(), [true, false]);
    assert_matches!(pages[0].changes[1].change, Some(Change::Network(_)));
    assert_eq!(pages.iter().map(|page| page.changes.len()).sum::<usize>(), 3_003);
}

#[test]
fn nodes_learn_the_subnet_of_a_new_ingress_network() {
    let (mut world, mut sent) = (World::with_networks(1), SentNetworks::default());
    let network = world.network("back", &[]);
    let web = world.service_on("web", &[network]);
    world.task_on(web, 1, 1);
    news(&mut sent, 1, &world);
    world.apply(vec![world.ingress_removal(), create_ingress("10.11.0.0/24")]);
    assert!(world.changed.traffic.contains(&node_id(1)));
    assert_eq!(news(&mut sent, 1, &world), ["own 192.0.2.1 10.11.0.0/24"]);
}

/// Returns a large swarm with the routed service `web`, whose task is on node 2.
fn large_swarm() -> (World, ServiceId, TaskId) {
    let mut world = World::with_networks(u32::try_from(SMALL_SWARM_MAX).unwrap() + 6);
    let web = world.service_on("web", &[]);
    let route = pb::HttpRoute { host: "a.test".to_owned(), port: 80, ..Default::default() };
    world.update(web, |spec| spec.routes = vec![route]);
    let task = world.task_on(web, 1, 2);
    world.report(task, TaskState::Running);
    (world, web, task)
}

#[test]
fn node_of_a_large_swarm_gets_the_hosts_and_a_host_gets_all_nodes() {
    let (mut world, web, _) = large_swarm();
    let mut sent = SentNetworks::default();
    assert_eq!(news(&mut sent, 1, &world), ["own 192.0.2.1", "peer 2", "0 ports"]);
    world.task_on(web, 2, 3);
    assert_eq!(news(&mut sent, 1, &world), ["peer 3"]);
    world.task_on(web, 3, 1);
    let peers = news(&mut sent, 1, &world).into_iter().filter(|text| text.starts_with("peer"));
    assert_eq!(peers.count(), world.state.nodes().count());
}

#[test]
fn change_of_a_plain_node_in_a_large_swarm_concerns_only_the_hosts() {
    let (mut world, ..) = large_swarm();
    let mut sent = SentNetworks::default();
    news(&mut sent, 1, &world);
    world.changed = Default::default();
    world.set_node_state(5, NodeState::Down);
    assert_eq!(world.changed.traffic, [node_id(2), node_id(5)].into());
    assert_eq!(news(&mut sent, 1, &world), [""; 0]);
}

#[test]
fn node_stays_a_host_while_its_ended_task_is_stored() {
    let (mut world, _, task) = large_swarm();
    world.report(task, TaskState::Failed);
    assert!(news(&mut SentNetworks::default(), 1, &world).contains(&"peer 2".to_owned()));
}

#[test]
fn node_with_a_service_for_forward_auth_is_a_host() {
    let (mut world, web, _) = large_swarm();
    let login = world.service_on("Login", &[]);
    world.task_on(login, 1, 4);
    let mut sent = SentNetworks::default();
    news(&mut sent, 1, &world);
    world.update(web, |spec| spec.routes[0].forward_auth = "login:80".to_owned());
    assert_eq!(news(&mut sent, 1, &world), ["peer 4"]);
}

#[test]
fn routed_service_that_gains_an_ingress_port_brings_its_targets() {
    let (mut world, web, _) = large_swarm();
    let mut sent = SentNetworks::default();
    news(&mut sent, 1, &world);
    world.update(web, |spec| spec.ports = vec![port(80, 8080, PublishMode::Ingress)]);
    assert_eq!(news(&mut sent, 1, &world), ["1 ports", "1 tasks on 2"]);
}

#[test]
fn new_session_sends_only_the_parts_that_have_changed() {
    let (mut world, web, _) = large_swarm();
    world.task_on(web, 2, 40);
    let earlier = part_digests(&SentNetworks::default().update(node_id(1), &world.state)[0].changes);
    world.set_node_state(40, NodeState::Down);
    assert_eq!(news(&mut SentNetworks { earlier, ..Default::default() }, 1, &world), ["peer 40 down"]);
}
