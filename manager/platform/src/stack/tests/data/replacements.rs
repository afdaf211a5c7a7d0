//! Tests new services in the place of removed ones, for both kinds of clients.

use super::*;

/// Returns a service with data for each way to keep it.
fn stores(name: &str) -> [ServiceSpec; 2] {
    let named = in_stack("a", name, &format!("a_{name}"));
    [ServiceSpec { name: named.name.clone(), ..unmounted(replicas(1)) }, named]
}

fn other_program(mut spec: ServiceSpec) -> ServiceSpec {
    spec.task.container.image = "mysql".into();
    spec
}

fn web() -> ServiceSpec {
    stateless("a", "web")
}

fn has_unmounted_volume(spec: &ServiceSpec) -> bool {
    spec.task.container.image != "web" && spec.task.container.mounts.is_empty()
}

impl Swarm {
    /// Plays `docker stack deploy --prune`, which sends the specs in this order.
    fn docker_deploy(&mut self, specs: &[ServiceSpec]) -> Result<(), String> {
        let living = self.world.state.services_of_stack("a").filter(|it| !it.removing).map(|it| &it.spec.name);
        let pruned = living.filter(|name| specs.iter().all(|it| it.name != **name)).map(ToString::to_string).collect();
        let mut sent = pb::DeployedServices { pruned, ..Default::default() };
        sent.pruned.iter().for_each(|name| self.remove(self.named(name)));
        specs.iter().try_for_each(|spec| {
            sent.names.push(spec.name.to_string());
            sent.has_unmounted_volume = Some(has_unmounted_volume(spec));
            self.send_with(spec.clone(), &sent).map(drop)
        })
    }

    fn skep_deploy(&mut self, specs: &[ServiceSpec]) -> Result<(), String> {
        let mut request = pruning();
        for spec in specs {
            let order = request.open_orders.entry(spec.name.to_string()).or_default();
            order.image.get_or_insert_default().has_unmounted_volume = has_unmounted_volume(spec);
        }
        self.deploy(specs, request).map(drop)
    }

    fn remove_one_by_one(&mut self) {
        let all: Vec<_> = self.world.state.services().filter(|it| !it.removing).map(|it| it.id).collect();
        all.into_iter().for_each(|service| self.remove(service));
    }

    fn runs(&self, name: &str) -> bool {
        self.world.state.service_by_name(name).is_some_and(|it| !self.world.running(it.id).is_empty())
    }
}

type Client = fn(&mut Swarm, &[ServiceSpec]) -> Result<(), String>;

const CLIENTS: [(&str, Client); 2] = [("skep", Swarm::skep_deploy), ("docker", Swarm::docker_deploy)];

type Prelude = (&'static str, fn(&mut Swarm));

/// What may happen between two deploys.
const PRELUDES: [Prelude; 4] = [
    ("nothing", |_| ()),
    ("stack rm", |swarm| swarm.remove_stack("a")),
    ("docker stack rm", Swarm::remove_one_by_one),
    ("service rm", |swarm| swarm.remove(swarm.named("a_db"))),
];

/// Calls `check` for each prelude, client and kind of data, with the specs of `a_db` and `a_pg`.
fn for_each_case(
    preludes: &[Prelude],
    clients: &[(&str, Client)],
    check: impl Fn(&mut Swarm, Client, [ServiceSpec; 2]) -> Result<(), String>,
) {
    for (before, prelude) in preludes {
        for &(name, client) in clients {
            for (kind, (db, pg)) in stores("db").into_iter().zip(stores("pg")).enumerate() {
                let (mut swarm, _) = Swarm::with_stack(&[db.clone(), web()]);
                prelude(&mut swarm);
                assert_eq!(check(&mut swarm, client, [db, pg]), Ok(()), "{name} after {before}, kind {kind}");
            }
        }
    }
}

/// Deploys `a_pg` twice, and once more after a removal of the stack.
fn never_starts(swarm: &mut Swarm, client: Client, pg: &ServiceSpec) -> Result<(), String> {
    for round in 0..3 {
        if round == 2 {
            swarm.remove_one_by_one();
        }
        let told = client(swarm, &[web(), pg.clone()]).err().unwrap_or_default();
        if swarm.runs("a_pg") || !told.contains("service a_db") {
            return Err(format!("round {round}: {told:?}"));
        }
    }
    Ok(())
}

fn all_start(swarm: &mut Swarm, client: Client, specs: &[ServiceSpec]) -> Result<(), String> {
    client(swarm, specs)?;
    let idle = specs.iter().map(|spec| spec.name.as_str()).find(|name| !swarm.runs(name));
    idle.map_or(Ok(()), |name| Err(format!("{name}: {}", swarm.reason(swarm.named(name)))))
}

#[test]
fn renamed_service_never_starts_empty() {
    for_each_case(&PRELUDES, &CLIENTS, |swarm, client, [_, pg]| never_starts(swarm, client, &pg));
}

#[test]
fn other_program_never_starts_empty_if_whole_files_drop_data() {
    for_each_case(&PRELUDES[..3], &CLIENTS[..1], |swarm, client, [_, pg]| {
        never_starts(swarm, client, &other_program(pg))
    });
}

#[test]
fn other_program_that_docker_sends_in_place_of_a_pruned_one_gets_a_notice() {
    let (mut swarm, service, _) = Swarm::with(in_stack("a", "db", "data"));
    swarm.remove(service);
    let deployed = pb::DeployedServices { pruned: vec!["a_db".into()], ..Default::default() };
    let next = other_program(in_stack("a", "pg", "other"));
    let (_, notices) = admit(&swarm.world.state, (ServiceId::new(99), &next), Some(&deployed)).unwrap();
    assert!(notices.concat().contains("which service a_db leaves"), "{notices:?}");
}

#[test]
fn other_program_starts_after_the_removal_of_a_single_service() {
    for_each_case(&PRELUDES[3..], &CLIENTS, |swarm, client, [_, pg]| {
        all_start(swarm, client, &[web(), other_program(pg)])
    });
}

#[test]
fn further_service_starts_although_it_comes_before_the_one_with_data() {
    for_each_case(&PRELUDES, &CLIENTS[..1], |swarm, client, [db, pg]| all_start(swarm, client, &[pg, web(), db]));
}

#[test]
fn service_starts_if_an_earlier_deploy_has_dropped_the_data() {
    for_each_case(&PRELUDES, &CLIENTS[..1], |swarm, client, [_, pg]| {
        client(swarm, &[web()])?;
        all_start(swarm, client, &[pg, web()])
    });
}

#[test]
fn former_name_returns_after_a_rename_was_stopped() {
    for_each_case(&PRELUDES, &CLIENTS, |swarm, client, [db, pg]| {
        never_starts(swarm, client, &pg)?;
        all_start(swarm, client, &[db, web()])
    });
}

#[test]
fn service_that_has_stood_beside_the_dropped_one_is_not_new() {
    for_each_case(&PRELUDES[..1], &CLIENTS, |swarm, client, [db, _]| {
        let idle = ServiceSpec { mode: replicas(0), ..in_stack("a", "pg", "a_pg") };
        client(swarm, &[db, idle])?;
        swarm.remove_one_by_one();
        all_start(swarm, client, &[in_stack("a", "pg", "a_pg")])
    });
}

#[test]
fn new_service_starts_when_a_later_one_mounts_the_dropped_volume() {
    let (mut swarm, _) = Swarm::with_stack(&[in_stack("a", "db", "data")]);
    let specs = [other_program(in_stack("a", "cache", "cache")), in_stack("a", "pg", "data")];
    assert_eq!(all_start(&mut swarm, Swarm::docker_deploy, &specs), Ok(()));
}

#[test]
fn backup_service_on_the_old_volume_hides_no_rename() {
    let mut backup = other_program(in_stack("a", "backup", "data"));
    backup.task.container.mounts[0].read_only = true;
    for (name, client) in CLIENTS {
        let (mut swarm, _) = Swarm::with_stack(&[in_stack("a", "db", "data"), backup.clone()]);
        assert!(client(&mut swarm, &[backup.clone(), in_stack("a", "pg", "other")]).is_err(), "{name}");
    }
}

#[test]
fn refusal_advises_no_copy_over_the_files_of_the_former_name() {
    let (mut swarm, _) = Swarm::with_stack(&[in_stack("a", "db", "old")]);
    swarm.deploy(&[in_stack("a", "pg", "new")], pb::DeployStackRequest { allow_new_data: true, ..pruning() }).unwrap();
    let refusal = swarm.skep_deploy(&[in_stack("a", "db", "old")]).unwrap_err();
    assert!(refusal.contains("the older data of") && !refusal.contains("cp -a"), "{refusal}");
}

#[test]
fn rename_is_refused_on_a_volume_that_the_former_name_has_left() {
    for (name, client) in CLIENTS {
        let (mut swarm, _) = Swarm::with_stack(&[unmounted(replicas(1))]);
        swarm.deploy(&[in_stack("a", "db", "data")], pruning()).unwrap();
        swarm.roll_back("a").unwrap();
        let refusal = client(&mut swarm, &[in_stack("a", "pg", "data")]).unwrap_err();
        assert!(refusal.contains("the older data of"), "{name}: {refusal}");
    }
}

/// Returns a service of another image that mounts the volume of `db` at a path.
fn neighbor(mode: Mode, target: &str) -> ServiceSpec {
    let mut spec = ServiceSpec { mode, ..other_program(in_stack("a", "tool", "data")) };
    spec.task.container.mounts[0].target = target.into();
    spec
}

#[test]
fn neighbor_on_the_volume_of_a_removed_service_does_not_end_its_guard() {
    for (name, client) in CLIENTS {
        for (prelude, remove) in PRELUDES {
            for (count, target) in [(0, "/backup"), (0, "/d"), (1, "/backup")] {
                let (mut swarm, _) = Swarm::with_stack(&[in_stack("a", "db", "data"), neighbor(replicas(0), target)]);
                remove(&mut swarm);
                let tool = neighbor(replicas(count), target);
                swarm.send(tool.clone(), &[]);
                let result = client(&mut swarm, &[tool, in_stack("a", "db", "other")]);
                let is_refused = result.as_ref().is_err_and(|it| it.contains("the data is in volume data"));
                assert!(is_refused, "{name}, {prelude}, {count} at {target}: {result:?}");
            }
        }
    }
}

#[test]
fn neighbor_that_has_never_run_may_drop_the_volume_of_a_pruned_service() {
    for (name, client) in CLIENTS {
        let tool = neighbor(replicas(0), "/backup");
        let (mut swarm, _) = Swarm::with_stack(&[in_stack("a", "db", "data"), tool.clone()]);
        client(&mut swarm, std::slice::from_ref(&tool)).unwrap();
        let unmounted = ServiceSpec { mode: replicas(0), ..other_program(stateless("a", "tool")) };
        assert_eq!(client(&mut swarm, &[unmounted]), Ok(()), "{name}");
    }
}

#[test]
fn renamed_service_is_not_said_to_share_its_volume_with_the_pruned_one() {
    let named = |name| ServiceSpec { mode: replicas(2), ..in_stack("a", name, "data") };
    let (mut swarm, _) = Swarm::with_stack(&[named("db")]);
    let notices = swarm.deploy(&[named("pg")], pruning()).unwrap();
    assert!(!notices.contains("a_db"), "{notices}");
}
