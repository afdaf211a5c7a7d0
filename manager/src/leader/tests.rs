//! Interrupts every loop of the leader at every step, and checks that the loop still reaches its
//! goal. [`crate::fixture::run::trial`] explains the method. The dispatcher has the same test in
//! its own folder.

use std::sync::OnceLock;
use std::time::Duration;

use async_trait::async_trait;
use skep_manager_platform::routes::EdgeAccess;
use skep_proto::model::{
    Availability, Cluster, ClusterEpoch, ClusterSpec, ManagerStatus, Mode, NodeDescription, NodeRole, NodeState,
    NodeStatus, PublishMode, Rotation, ServiceId, ServiceName, ServiceSpec, Slot,
};
use skep_proto::pb;
use tokio::sync::watch;

use crate::fixture::run::test_bed::{OWN, TestBed};
use crate::fixture::run::trial::Trial;
use crate::fixture::{World, node_id, pending, port, replicated};
use crate::leader::{LeaderContext, lead};
use skep_manager_state::net::{Dialer, client_config};
use skep_manager_state::store::{Change, NodeCredentials};
use skep_manager_swarm::ca::run::generate_root;
use skep_manager_swarm::ca::{ClusterOptions, InitialCluster, token};
use skep_manager_swarm::dispatcher::Dispatcher;
use skep_manager_swarm::membership::run::former_managers::Probe;
use skep_manager_swarm::{allocator, ca, membership, orchestrator, scheduler};

fn named(name: &str, spec: ServiceSpec) -> ServiceSpec {
    ServiceSpec { name: ServiceName::new(name).unwrap(), ..spec }
}

fn edit_cluster(world: &mut World, edit: impl FnOnce(&mut Cluster)) {
    world.create_cluster(5);
    let mut cluster = Cluster::clone(world.state.cluster().unwrap());
    edit(&mut cluster);
    world.apply(vec![Change::PutCluster(Box::new(cluster))]);
}

#[test]
fn allocator_finishes_its_work_despite_any_interruption() {
    Trial::new("allocator", |bed| allocator::run(bed.store(), bed.stop()))
        .given(|world| {
            for name in ["a", "b", "c"] {
                let ports = vec![port(80, 0, PublishMode::Ingress)];
                world.create(ServiceSpec { ports, ..named(name, replicated(1)) });
            }
        })
        .run(|bed| bed.store.read().services().all(|service| service.ports_allocated()));
}

#[test]
fn scheduler_finishes_its_work_despite_any_interruption() {
    Trial::new("scheduler", |bed| {
        scheduler::run(bed.store(), skep_manager_platform::answers::stored_rules(), bed.stop())
    })
    .given(|world| {
        let service = world.create(replicated(4));
        let tasks = (1..=4).map(|slot| pending(u128::from(slot), service, Slot::Replica(slot)));
        world.apply(tasks.map(|task| Change::CreateTask(Box::new(task))).collect());
    })
    .run(|bed| bed.store.read().tasks().all(|task| task.node.is_some()));
}

#[test]
fn snapshot_begins_despite_any_interruption() {
    Trial::new("backups", |bed| skep_manager_platform::backups::run(bed.store(), bed.stop()))
        .given(|world| crate::fixture_database::add_database(world, ""))
        .run(|bed| bed.store.read().backup_jobs_on(node_id(1)).count() == 1);
}

#[test]
fn move_of_a_volume_advances_despite_any_interruption() {
    use skep_proto::model::{DataKind, MovePhase, VolumeMove, VolumeMoveId};

    Trial::new("volume moves", |bed| skep_manager_platform::volumes::run(bed.store(), bed.stop()))
        .given(|world| {
            world.create_cluster(5);
            let source = world.state.node(node_id(1)).unwrap();
            let (status, mut description) = (source.status.clone(), Box::new(source.description.clone()));
            description.data.volumes.insert("data".into(), DataKind::Local);
            let new = VolumeMove::new(VolumeMoveId::new(1), node_id(1), node_id(2), vec!["data".into()]);
            world.apply(vec![
                Change::SetNodeStatus { node: node_id(1), status, description: Some(description) },
                Change::SetVolumeMove(Box::new(new)),
            ]);
            let stopping = world.state.volume_moves().next().unwrap().in_phase(MovePhase::Stopping);
            world.apply(vec![Change::SetVolumeMove(Box::new(stopping))]);
        })
        .run(|bed| bed.store.read().volume_moves().any(|it| it.phase == MovePhase::Copying));
}

#[test]
fn route_table_is_published_despite_any_interruption() {
    Trial::new("routes", |bed| skep_manager_platform::routes::run(bed.store(), bed.stop()))
        .given(|world| {
            world.create_cluster(5);
            world.create(ServiceSpec { routes: vec!["a.test".parse().unwrap()], ..replicated(1) });
        })
        .run(|bed| bed.store.edges().table.borrow().as_ref().is_some_and(|it| it.items.contains_key("route a.test")));
}

#[test]
fn orchestrator_finishes_its_work_despite_any_interruption() {
    Trial::new("orchestrator", |bed| {
        orchestrator::run(bed.store(), skep_manager_platform::routes::rule_changes(bed.store().view()), bed.stop())
    })
    .given(|world| {
        world.create(named("a", replicated(2)));
        world.create(ServiceSpec { mode: Mode::Global, ..named("b", replicated(0)) });
    })
    .run(|bed| {
        let state = bed.store.read();
        let live = |service: ServiceId| state.tasks().filter(|task| task.service == service && task.is_live()).count();
        let wanted = |service: &ServiceSpec| if service.mode == Mode::Global { 3 } else { 2 };
        state.services().all(|service| live(service.id) == wanted(&service.spec))
    });
}

#[test]
fn stack_loop_finishes_its_work_despite_any_interruption() {
    Trial::new("stacks", |bed| skep_manager_platform::stack::run::run(bed.store(), bed.stop()))
        .given(|world| {
            world.create_cluster(5);
            let mut spec = replicated(0);
            spec.task.container.image = "web".to_owned();
            let services = vec![pb::StackService { spec: Some((&spec).into()), dependencies: Vec::new() }];
            let spec = Some(pb::StackSpec { name: "shop".to_owned(), services, objects: Vec::new() });
            let (request, seed) = (pb::DeployStackRequest { spec, ..Default::default() }, world.seed());
            world.apply(
                skep_manager_platform::stack::deploy::deploy(&world.state, &request, world.now, seed).unwrap().changes,
            );
            world.complete_update(world.state.service_by_name("web").unwrap().id);
        })
        .run(|bed| {
            bed.store.read().stack("shop").and_then(|(_, stack)| stack.state()) == Some(pb::StackState::Completed)
        });
}

#[test]
fn autoscaler_finishes_its_work_despite_any_interruption() {
    Trial::new("autoscaler", |bed| skep_manager_swarm::autoscaler::run(bed.store(), bed.stop()))
        .given(|world| {
            world.create_cluster(5);
            let (cpu_percent, quiet) = (Some(50), Duration::ZERO);
            let autoscale = Some(skep_proto::model::Autoscale {
                min_replicas: 2,
                max_replicas: 3,
                cpu_percent,
                memory_percent: None,
                metric: None,
                quiet,
            });
            world.create(ServiceSpec { autoscale, ..replicated(1) });
        })
        .within(Duration::from_secs(20))
        .run(|bed| bed.store.read().services().all(|service| service.spec.mode == Mode::Replicated { replicas: 2 }));
}

fn make_manager(world: &mut World, number: u32, wanted: NodeRole) {
    let manager = ManagerStatus { raft_id: number.into(), address: format!("m{number}:2377") };
    world.edit_node(number, |node| {
        (node.role, node.spec.role, node.manager) = (NodeRole::Manager, wanted, Some(manager))
    });
}

#[test]
fn membership_loop_finishes_its_work_despite_any_interruption() {
    Trial::new("membership", |bed| membership::run(bed.store(), bed.consensus(), bed.stop()))
        .given(|world| {
            make_manager(world, 1, NodeRole::Manager);
            make_manager(world, 2, NodeRole::Manager);
            make_manager(world, 3, NodeRole::Worker);
        })
        .group(&[(3, true), (9, false)])
        .run(|bed| {
            let group = bed.consensus().group().borrow().clone();
            let members: Vec<_> = group.members.iter().map(|member| (member.id, member.is_voter)).collect();
            let gone = bed.store.read().node(node_id(3)).unwrap().clone();
            members == [(1, true), (2, true)] && gone.role == NodeRole::Worker && gone.manager.is_none()
        });
}

#[test]
fn leader_raises_the_feature_level_despite_any_interruption() {
    Trial::new("feature level", |bed| membership::run::feature_level::run(bed.store(), bed.consensus(), bed.stop()))
        .given(|world| {
            make_manager(world, 1, NodeRole::Manager);
            edit_cluster(world, |cluster| cluster.feature_level = skep_manager_state::feature::OLDEST);
        })
        .run(|bed| bed.store.levels().current == Some(skep_manager_state::feature::NEWEST));
}

#[test]
fn demoted_leader_transfers_leadership_despite_any_interruption() {
    Trial::new("leadership transfer", |bed| membership::run(bed.store(), bed.consensus(), bed.stop()))
        .given(|world| {
            make_manager(world, 1, NodeRole::Worker);
            make_manager(world, 2, NodeRole::Manager);
        })
        .group(&[(2, true)])
        .run(TestBed::has_handed_over);
}

/// Simulates former managers, which were left out when the cluster was recovered. They accept every
/// cluster epoch that the leader announces.
struct Former(TestBed);

#[async_trait]
impl Probe for Former {
    async fn probe(&self, _: &str, request: pb::RaftProbeRequest) -> Result<pb::RaftProbeReply, String> {
        self.0.ask().await.map(|()| pb::RaftProbeReply { epoch: request.epoch, ..Default::default() })
    }
}

#[test]
fn leader_notifies_all_former_managers_despite_any_interruption() {
    Trial::new("former managers", |bed| {
        membership::run::former_managers::run(bed.store(), Former(bed.clone()), OWN, bed.stop())
    })
    .given(|world| {
        edit_cluster(world, |cluster| {
            (cluster.epoch, cluster.former_managers) = (ClusterEpoch(7), vec!["a:1".to_owned(), "b:1".to_owned()]);
        });
    })
    // Allow time for the backoff: calls to an unreachable manager are retried after 1 s, 2 s, 4 s,
    // and so on.
    .within(Duration::from_secs(20))
    .run(|bed| bed.store.read().cluster().unwrap().former_managers.is_empty());
}

#[test]
fn interrupted_leader_still_removes_nodes_that_never_connected() {
    Trial::new("unconnected nodes", |bed| membership::run::remove_unconnected_nodes(bed.store(), bed.stop()))
        .given(|world| world.edit_node(3, |node| node.status = NodeStatus::new(NodeState::Unknown, "", "")))
        // Allow two hours: a node has one hour to connect, and a leader change restarts that timer.
        .within(Duration::from_secs(2 * 3600))
        .run(|bed| bed.store.read().node(node_id(3)).is_none());
}

/// Returns the certificates and keys of the old and the new root. All test cases share them,
/// because generating them takes longer than a test case.
fn roots() -> &'static [(String, String); 2] {
    static ROOTS: OnceLock<[(String, String); 2]> = OnceLock::new();
    ROOTS.get_or_init(|| [generate_root().unwrap(), generate_root().unwrap()])
}

/// Simulates the agents. They report that they trust the current root certificates, and renew their
/// own certificates when the leader tells them to.
fn renew(bed: &TestBed) {
    let state = bed.store.read();
    let trust = token::trust_digest(&state.cluster().unwrap().trust()).to_bytes();
    let nodes: Vec<_> = state.nodes().map(|node| node.id).collect();
    drop(state);
    for node in nodes {
        let is_new = bed.store.leader_state().must_renew(node);
        let root = token::digest(&roots()[usize::from(is_new)].0).unwrap().to_bytes();
        let known = bed.store.leader_state().credentials(node).cloned();
        if is_new || known.is_none() {
            bed.store.set_credentials(node, NodeCredentials { root, trust: trust.clone(), lock: 0 });
        }
    }
}

#[test]
fn leader_replaces_the_root_certificate_despite_any_interruption() {
    Trial::new("rotation", |bed| ca::run::rotation::run(bed.store(), bed.stop()))
        .given(|world| {
            edit_cluster(world, |cluster| {
                let [old, new] = roots().clone();
                (cluster.root_certificate, cluster.root_key) = old;
                let (started_at, abandoned, cross_signed) = (Default::default(), Default::default(), String::new());
                let rotation = Rotation { certificate: new.0, key: new.1, cross_signed, started_at, abandoned };
                cluster.rotation = Some(Box::new(rotation));
            });
        })
        .others(renew)
        .run(|bed| bed.store.read().cluster().unwrap().root_certificate == roots()[1].0);
}

/// Returns a dummy dialer. It is never used, because the test has no former managers to call.
fn dialer() -> Dialer {
    static DIALER: OnceLock<Dialer> = OnceLock::new();
    let draw = || {
        let (spec, description, lock) = (ClusterSpec::default(), NodeDescription::default(), Default::default());
        let advertise = "m1:2377".to_owned();
        let charter = ClusterOptions {
            spec,
            description,
            availability: Availability::Active,
            advertise,
            lock,
            feature_level: skep_manager_state::feature::NEWEST,
        };
        let founding = InitialCluster::generate(&charter).unwrap();
        let identity = founding.identity();
        Dialer::new(client_config(&identity.certificate, &identity.key, &identity.root).unwrap())
    };
    DIALER.get_or_init(draw).clone()
}

/// Marks nodes as ready again if they are down. The dispatcher marks all nodes as down, because
/// they have no agents in this test.
fn come_back(bed: &TestBed) {
    let state = bed.store.read();
    let down: Vec<_> = state.nodes().filter(|node| node.status.state == NodeState::Down).map(|node| node.id).collect();
    drop(state);
    for node in down {
        let status = NodeStatus::new(NodeState::Ready, "", "10.0.0.1");
        bed.write(Change::SetNodeStatus { node, status, description: None });
    }
}

#[test]
fn leader_restarts_all_loops_after_every_interruption() {
    let start = |bed: &TestBed| {
        let dispatcher = Dispatcher::new(
            bed.store.clone(),
            skep_manager_platform::answers::stored_rules(),
            OWN,
            watch::channel(Some(OWN)).1,
        );
        let context = LeaderContext {
            store: bed.store.clone(),
            dispatcher,
            consensus: bed.consensus(),
            dialer: dialer(),
            links: skep_manager_state::net::NodeLinks::new(bed.store.clone()),
        };
        lead(context, bed.leadership(), bed.stop())
    };
    Trial::new("leader", start)
        .given(|world| {
            make_manager(world, 1, NodeRole::Manager);
            edit_cluster(world, |cluster| cluster.spec.declines_automatic_target = true);
            world.create(ServiceSpec { ports: vec![port(80, 0, PublishMode::Ingress)], ..replicated(3) });
        })
        .others(come_back)
        .supervises()
        .run(|bed| {
            let state = bed.store.read();
            let placed = state.tasks().filter(|task| task.is_live() && task.node.is_some()).count();
            placed == 3 && state.services().all(|service| service.ports_allocated())
        });
}
