//! A deployer of `shop` proposes random changes. The stack `bank` must not notice them.

use skep_proto::model::{ObjectKind, Seed, ServiceId, Slot};

use super::*;
use crate::fixture::{pending, service};
use skep_manager_state::store::Transaction;
use skep_manager_swarm::scheduler::{SchedulePlan, plan};

const NAMES: [&str; 8] = ["bank_api", "BANK_API", "bank_later", "pay", "shop_a", "shop_b", "store", "cart"];

fn pick<T: Copy>(seed: &mut Seed, choices: &[T]) -> T {
    choices[usize::try_from(seed.draw() % choices.len() as u128).unwrap()]
}

fn edit(seed: &mut Seed, spec: &mut ServiceSpec) {
    let name = pick(seed, &NAMES);
    match seed.draw() % 7 {
        0 => alias(spec, name),
        1 => spec.task.container.hostname = name.to_owned(),
        2 => spec.name = ServiceName::new(name).unwrap(),
        3 => avoid(spec, name, pick(seed, &[false, true])),
        4 => {
            let mode = pick(seed, &[PublishMode::Host, PublishMode::Ingress]);
            spec.ports = vec![port(80, pick(seed, &[443, 8080, 9000]), mode)];
        }
        5 => spec.task.container.image = name.to_ascii_lowercase(),
        _ => spec.labels = member(pick(seed, &["bank", "shop"]), "a").labels,
    }
}

fn random_change(world: &World, seed: &mut Seed) -> Change {
    let target = pick(seed, &world.state.services().collect::<Vec<_>>());
    let if_version = target.meta.version;
    match seed.draw() % 8 {
        0 => Change::RemoveService { service: target.id, if_version },
        1 => {
            let if_version = world.state.object(ObjectKind::Network, PROXY).unwrap().meta.version;
            Change::SetObjectLabels { id: PROXY, if_version, labels: member("shop", "a").labels }
        }
        2..=4 => {
            let mut spec = member("shop", pick(seed, &["a", "b", "api", "pay"]));
            edit(seed, &mut spec);
            service(ServiceId::new(seed.draw()), spec)
        }
        _ => {
            let mut spec = Box::new(target.spec.clone());
            edit(seed, &mut spec);
            Change::UpdateService { service: target.id, if_version, spec }
        }
    }
}

/// Gives each service of a stack a task. Returns how many tasks the scheduler places.
fn start(world: &mut World, stack: &str) -> usize {
    for id in world.state.services_of_stack(stack).map(|it| it.id).collect::<Vec<_>>() {
        let mut task = pending(world.seed.draw(), id, Slot::Replica(1));
        task.spec_version = world.service(id).spec_version;
        world.apply(vec![Change::CreateTask(Box::new(task))]);
    }
    let placed = plan(&world.state, world.now, Seed::new(1)).placed;
    let count = placed.len();
    world.commit(SchedulePlan::transaction(placed, world.now).as_slice());
    count
}

/// Returns all that `bank` can observe when it starts its tasks last, and adds a service.
fn view_of_bank(mut world: World) -> String {
    start(&mut world, "shop");
    world.create(member("bank", "later"));
    let placed = start(&mut world, "bank");
    let mut specs: Vec<_> = world.state.services_of_stack("bank").map(|it| (&it.spec, &it.ports)).collect();
    specs.sort_by_key(|(spec, _)| spec.name.folded());
    let answers = ["bank_api", "bank_later", "pay"].map(|name| {
        let has_name = |spec: &ServiceSpec| {
            let own = [spec.name.to_string(), spec.task.container.hostname.clone()];
            own.iter().chain(&spec.task.networks[0].aliases).any(|it| it.eq_ignore_ascii_case(name))
        };
        world.state.services().filter(|it| has_name(&it.spec)).count()
    });
    let network = &world.state.object(ObjectKind::Network, PROXY).unwrap().spec.labels;
    format!("{placed} placed, {answers:?} answers, {network:?}, {specs:?}")
}

#[test]
fn token_for_one_stack_changes_nothing_for_another_stack() {
    let alone = view_of_bank(swarm());
    assert!(alone.starts_with("2 placed, [1, 1, 1] answers"), "{alone}");
    let mut applied = 0;
    for number in 0..300 {
        let mut seed = Seed::new(1_000 + number);
        let mut world = swarm();
        for _ in 0..30 {
            let change = random_change(&world, &mut seed);
            if decide(&world, &shop(&[]), &change).is_ok() {
                let transactions = vec![Transaction { changes: vec![change], at: world.now }];
                let outcomes = world.state.apply(world.state.index() + 1, transactions, &mut world.changed);
                applied += outcomes.into_iter().flatten().count();
            }
        }
        assert_eq!(view_of_bank(world), alone, "seed {number}");
    }
    assert!(applied > 1_000, "the guard has let only {applied} changes pass");
}
