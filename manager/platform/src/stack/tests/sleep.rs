//! Tests of idle stacks.

use std::assert_matches;

use skep_proto::model::stack::SLEEP_LABEL;
use skep_proto::model::{Availability, Moment};
use skep_proto::pb::DependencyCondition::Healthy;

use super::order::{after, application, running, with};
use super::*;
use crate::stack::sleep::{SleepClock, SleepStep};

fn site(service: pb::StackService) -> pb::StackService {
    edited(service, |spec| {
        spec.routes = vec![format!("{}.example:80", spec.name).parse().unwrap()];
        spec.labels.insert(SLEEP_LABEL.to_owned(), "1m".to_owned());
    })
}

/// Returns a site with a migration and a database.
fn notes(web: &str) -> Vec<pb::StackService> {
    let mut services = application(["v1", "v1", web]);
    services[2] = site(services[2].clone());
    services
}

impl World {
    /// Plans the step of a new leader whose edges have had no request for an hour.
    fn sleep_step(&mut self, is_used: bool) -> SleepStep {
        let (mut clock, seed) = (SleepClock::default(), self.seed());
        clock.asked_at = Some(self.now + Duration::from_secs(3600));
        clock.step(&self.state, ("shop", is_used), self.now, seed)
    }

    /// Runs all loops, and returns each new set of running tasks. `is_used` applies to the first round.
    fn run_sleep(&mut self, is_used: bool, rounds: usize) -> Vec<String> {
        let mut seen = vec![self.running_images().join(" ")];
        for round in 0..rounds {
            if let SleepStep::Propose(changes) = self.sleep_step(is_used && round == 0) {
                self.apply(changes);
            }
            self.run_stack(1);
            seen.push(self.running_images().join(" "));
        }
        seen.dedup();
        seen
    }

    /// Wakes the stack for a request, and returns each new set of running tasks.
    fn visit(&mut self) -> Vec<String> {
        let mut seen: Vec<String> = (0..10).flat_map(|_| self.run_sleep(true, 1)).collect();
        seen.dedup();
        seen
    }
}

fn asleep(services: Vec<pb::StackService>) -> World {
    let mut world = world();
    world.deploy(&request(services));
    assert_eq!(world.run_sleep(false, 6).last().unwrap(), "");
    world
}

#[test]
fn stack_stops_and_starts_in_its_order_without_its_migration() {
    let mut world = running(notes("v1"));
    assert_eq!(world.run_sleep(false, 6), ["db=v1 web=v1", "db=v1", ""]);
    assert_eq!(world.visit(), ["", "db=v1", "db=v1 web=v1"]);
    assert_eq!((world.migration_runs(), world.named("web").spec_version), (1, 1));
    assert_eq!(world.stack_states(), [StackState::Completed]);
}

#[test]
fn site_without_dependencies_starts_after_the_other_services() {
    let mut world = asleep(vec![site(service("web", "v1")), service("db", "v1")]);
    assert_eq!(world.visit(), ["", "db=v1", "db=v1 web=v1"]);
}

#[test]
fn request_during_the_stop_keeps_the_database() {
    let mut world = running(notes("v1"));
    assert_eq!(world.run_sleep(false, 2), ["db=v1 web=v1", "db=v1"]);
    assert_eq!(world.visit(), ["db=v1", "db=v1 web=v1"]);
}

#[test]
fn sleep_needs_an_answer_of_the_edges_after_the_idle_time() {
    let mut world = running(notes("v1"));
    let (mut clock, seed, minute) = (SleepClock::default(), world.seed(), Duration::from_secs(60));
    let step = |clock: &mut SleepClock, now| clock.step(&world.state, ("shop", false), Moment(now), seed);
    assert_eq!(step(&mut clock, 0), SleepStep::Due(Moment(0) + minute));
    assert_eq!(step(&mut clock, 60_000), SleepStep::Due(Moment(60_000)), "the edges have not answered");
    clock.asked_at = Some(Moment(60_000));
    clock.visit("shop", Moment(5));
    assert_eq!(step(&mut clock, 60_001), SleepStep::Due(Moment(5) + minute));
    clock.asked_at = Some(Moment(60_005));
    assert_matches!(step(&mut clock, 60_005), SleepStep::Propose(_));
}

#[test]
fn tasks_stop_only_if_the_edges_confirm_that_the_closed_routes_are_idle() {
    for (visited_at, expected) in [(0, vec!["db=v1"]), (60_001, vec!["db=v1", "web=v1"])] {
        let mut world = running(notes("v1"));
        let (mut clock, seed) = (SleepClock::default(), world.seed());
        let mut step = |(now, is_answer): (u64, bool), visited_at| {
            clock.asked_at = is_answer.then_some(Moment(now));
            clock.visit("shop", Moment(visited_at));
            let SleepStep::Propose(changes) = clock.step(&world.state, ("shop", false), Moment(now), seed) else {
                return false;
            };
            world.apply(changes);
            true
        };
        let before = [(0, false), (60_000, true), (60_001, false)].map(|time| step(time, 0));
        assert_eq!((before, step((60_002, true), visited_at)), ([false, true, false], true));
        world.run_stack(2);
        assert_eq!(world.running_images(), expected);
    }
}

#[test]
fn stack_with_a_problem_stays_awake() {
    let mut world = world();
    world.deploy(&request(vec![site(service("web", "v1")), service("worker", "slow")]));
    assert_eq!(world.sleep_step(false), SleepStep::Nothing);
}

#[test]
fn drain_wakes_only_a_stack_that_could_not_start_again() {
    let mut world = asleep(vec![site(service("web", "v1"))]);
    world.set_availability(1, Availability::Drain);
    assert_eq!(world.sleep_step(false), SleepStep::Nothing);
    world.set_availability(2, Availability::Pause);
    assert_matches!(world.sleep_step(false), SleepStep::Propose(_));
}

#[test]
fn change_of_a_spec_wakes_the_stack() {
    let mut world = asleep(vec![after(site(service("web", "v1")), "db", Healthy), service("db", "v1")]);
    world.update(world.named("web").id, |spec| spec.task.container.image = "v2".to_owned());
    assert_eq!(world.run_sleep(false, 3), ["", "db=v1", "db=v1 web=v2"]);
}

#[test]
fn deploy_repairs_a_stack_whose_database_does_not_wake() {
    let files = |db| vec![after(site(service("web", "v1")), "db", Healthy), service("db", db)];
    let mut world = asleep(files("v1"));
    world.update(world.named("db").id, |spec| spec.task.container.image = "slow".to_owned());
    assert_eq!(world.visit(), [""]);
    let progress = service_progress(&world.state, &LeaderState::default(), world.named("web").id);
    assert!(progress.slots[0].error.contains("starts this service after db"), "{progress:?}");
    world.deploy(&request(files("v2")));
    assert_eq!(world.running_images(), ["db=v2", "web=v1"]);
}

#[test]
fn plan_refuses_sleep_that_no_request_could_end_or_that_loses_files() {
    let anonymous = Mount { target: "/data".to_owned(), ..Mount::default() };
    let with_mount = |spec: &mut pb::ServiceSpec| {
        spec.task.as_mut().unwrap().container.as_mut().unwrap().mounts = vec![anonymous.into()];
    };
    let invalid = |spec: &mut pb::ServiceSpec| drop(spec.labels.insert(SLEEP_LABEL.to_owned(), "soon".to_owned()));
    for (other, expected) in [
        (with_port(service("other", "v1"), 8080), "publishes a port"),
        (edited(service("other", "v1"), with_mount), "anonymous volume"),
        (edited(service("other", "v1"), invalid), "is no time"),
    ] {
        let problems = world().stack_plan(&request(with(notes("v1"), other))).plan.problems;
        assert!(problems.iter().any(|it| it.message.contains(expected)), "{expected}: {problems:?}");
    }
}
