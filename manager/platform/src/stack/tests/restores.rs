//! Tests of the migrations that restored data lacks.

use skep_proto::model::data::image_volume_source;
use skep_proto::model::data_mark::{DataContent, DataId, DataMark};
use skep_proto::model::{Availability, Slot};
use skep_proto::pb::DependencyCondition::Started;

use super::order::{after, application, running, with};
use super::*;
use crate::backups::RestoredSwarm;
use crate::fixture::node_id;
use crate::releases::steps::later_steps;
use crate::stack::restored_data::{StepRepetition, repeat};
use skep_manager_state::store::DataClaim;
use skep_manager_swarm::data::DataView;

impl World {
    /// Returns a snapshot of this moment, and lets a second pass.
    fn take_snapshot(&mut self) -> pb::VolumeSnapshot {
        let snapshot = pb::VolumeSnapshot { counter: self.state.index(), created_at: self.now.0, ..Default::default() };
        self.wait(Duration::from_secs(1));
        snapshot
    }

    fn release_migration(&mut self, end: TaskState) {
        self.deploy(&request(application(["v1", "v2", "v2"])));
        self.end_migration(end);
    }

    fn is_missed(&self, writer: &str, snapshot: &pb::VolumeSnapshot) -> bool {
        !later_steps(&self.state, self.named(writer), snapshot).is_empty()
    }

    fn plan_repetition(&mut self) -> StepRepetition {
        let seed = self.seed();
        repeat(&self.state, &[self.named("migrate")], self.now, seed)
    }

    /// Binds a service to a copy of the volume `data` that has replaced another one.
    fn replace_data(&mut self, name: &str) {
        self.replace_source(name, "data");
    }

    fn replace_source(&mut self, name: &str, source: &str) {
        let service = self.named(name);
        let view = DataView::of_spec(&self.state, service.id, &service.spec);
        let claim = DataClaim {
            mark: DataMark { id: DataId::new(2), generation: 0, content: DataContent::Filled },
            replaces: DataId::new(1),
            since: self.state.index() + 1,
            ..view.new_claim(source, "/data", Slot::Replica(1), node_id(1))
        };
        self.apply(vec![Change::SetDataClaims(vec![claim])]);
    }

    /// Returns a swarm whose tasks all wait for a node, and which repeats its migration.
    fn restored() -> Self {
        let mut world = running(with(application(["v1"; 3]), service("other", "v1")));
        (1..=2).for_each(|node| world.set_availability(node, Availability::Drain));
        world.run_stack(20);
        assert!(world.running_images().is_empty());
        let plan = world.plan_repetition();
        world.apply(plan.changes);
        world.apply(RestoredSwarm(&world.state).withdraw_held_tasks());
        world.set_availability(1, Availability::Active);
        world.run_stack(20);
        world
    }
}

#[test]
fn snapshot_lacks_only_the_migrations_that_have_succeeded_after_it() {
    let mut world = running(application(["v1"; 3]));
    let early = world.take_snapshot();
    assert!(!world.is_missed("db", &early));
    world.release_migration(TaskState::Complete);
    let late = world.take_snapshot();
    let with_fast_clock = pb::VolumeSnapshot { created_at: u64::MAX, ..early.clone() };
    assert_eq!([&early, &with_fast_clock, &late].map(|it| world.is_missed("db", it)), [true, true, false]);
    world.roll_stack_back(0);
    assert_eq!([&early, &late].map(|it| world.is_missed("db", it)), [true, false]);
}

#[test]
fn failed_migration_does_not_outdate_a_snapshot() {
    let mut world = running(application(["v1"; 3]));
    let snapshot = world.take_snapshot();
    world.release_migration(TaskState::Failed);
    assert!(!world.is_missed("db", &snapshot));
}

#[test]
fn migration_concerns_its_dependencies_or_else_all_that_does_not_wait_for_it() {
    for (has_declared_data, expected) in [(true, [true, true, false, false]), (false, [true, true, true, false])] {
        let mut services = with(application(["v1"; 3]), service("other", "v1"));
        if has_declared_data {
            services[0] = with_volume(services[0].clone());
        }
        services[2] = after(services[2].clone(), "other", Started);
        let mut world = running(services);
        if has_declared_data {
            world.replace_data("db");
        }
        let snapshot = pb::VolumeSnapshot::default();
        assert_eq!(["db", "migrate", "other", "web"].map(|name| world.is_missed(name, &snapshot)), expected);
    }
}

#[test]
fn restored_service_starts_only_after_its_repeated_migration() {
    let mut world = World::restored();
    assert_eq!(world.running_images(), ["db=v1", "migrate=v1", "other=v1"]);
    world.end_migration(TaskState::Complete);
    assert_eq!(world.running_images(), ["db=v1", "other=v1", "web=v1"]);
    assert_eq!(world.stack_states(), [StackState::Completed; 2]);
}

#[test]
fn restored_service_does_not_start_after_a_failure_of_its_migration() {
    let mut world = World::restored();
    while !world.running(world.named("migrate").id).is_empty() {
        world.end_migration(TaskState::Failed);
        world.run_stack(60);
    }
    assert_eq!(world.running_images(), ["db=v1", "other=v1"]);
    assert!(world.plan_repetition().gaps[0].contains("its last run has failed"));
}

#[test]
fn repeated_restore_leaves_a_running_migration_alone() {
    let plan = World::restored().plan_repetition();
    assert!(plan.changes.is_empty() && plan.gaps.is_empty(), "{plan:?}");
}

#[test]
fn deploy_repeats_a_migration_whose_own_volume_was_restored() {
    let mut services = application(["v1"; 3]);
    services[1] = with_volume(services[1].clone());
    let mut world = running(services.clone());
    world.replace_data("migrate");
    world.begin_deploy(&request(services));
    assert_eq!(world.migration_runs(), 2);
}

fn repeats_migration(world: &mut World, services: Vec<pb::StackService>) -> bool {
    let plan = world.stack_plan(&pb::DeployStackRequest { allow_new_data: true, ..request(services) }).plan;
    plan.steps.iter().any(|step| step.notice.contains("job migrate runs again"))
}

#[test]
fn deploy_repeats_a_migration_for_a_new_volume_at_another_path_but_not_for_a_further_one() {
    let files = |mounts: &[(&str, &str)]| {
        let mount = |&(source, target): &(&str, &str)| {
            pb::Mount::from(Mount { source: source.to_owned(), target: target.to_owned(), ..Mount::default() })
        };
        let mut services = application(["v1"; 3]);
        services[0] = edited(services[0].clone(), |spec| {
            spec.task.as_mut().unwrap().container.as_mut().unwrap().mounts = mounts.iter().map(mount).collect();
        });
        services
    };
    let mut world = running(files(&[("pg17", "/pg/data")]));
    assert!(repeats_migration(&mut world, files(&[("pg18", "/pg")])));
    assert!(!repeats_migration(&mut world, files(&[("pg17", "/pg/data"), ("dumps", "/dumps")])));
}

#[test]
fn deploy_repeats_a_migration_after_an_empty_start_on_the_volume_of_an_image() {
    let mut world = running(application(["v1"; 3]));
    (1..=2).for_each(|node| world.set_availability(node, Availability::Drain));
    world.run_stack(20);
    assert!(!repeats_migration(&mut world, application(["v1"; 3])));
    world.replace_source("db", &image_volume_source(world.named("db").id, "/data"));
    assert!(repeats_migration(&mut world, application(["v1"; 3])));
}
