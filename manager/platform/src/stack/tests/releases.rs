//! Tests of releases with routes: the versions in the route table, and the effect of findings.

use std::assert_matches;

use skep_proto::model::{FailureAction, UpdateState};
use skep_proto::pb::edge_item::Item;
use skep_proto::verdict::Verdict;
use skep_proto::verdict::stack::verdict;

use super::*;
use crate::releases::Trials;
use crate::releases::{Finding, Findings, Trial, TrialWait};
use crate::routes::table::items;
use crate::stack::advance::advance_through;
use crate::stack::progress::stack_progress;
use skep_manager_state::store::Release;
use skep_manager_swarm::updates::TrialStage;

fn site(image: &str, routes: &str) -> pb::StackService {
    edited(service("web", image), |spec| {
        spec.routes = routes.split(' ').map(|text| text.parse().unwrap()).collect();
        let update = spec.update.as_mut().unwrap();
        update.monitor_ms = 3_000;
        update.start_first = true;
        update.set_failure_action(pb::FailureAction::Rollback);
    })
}

/// Returns a cluster in which a deploy of `web` has just begun. Its first version had the routes `before`.
fn release(before: &str, image: &str, after: &str) -> World {
    let mut world = world();
    world.deploy(&request(vec![site("1", before)]));
    world.begin_deploy(&request(vec![site(image, after)]));
    world
}

fn passes(trial: &Trial) -> Option<Finding> {
    Some(Finding::Passed(trial.stage))
}

fn fails_from(stage: TrialStage) -> impl Fn(&Trial) -> Option<Finding> {
    move |trial| if trial.stage >= stage { Some(Finding::Failed("500".to_owned())) } else { passes(trial) }
}

fn is_silent_from(stage: TrialStage) -> impl Fn(&Trial) -> Option<Finding> {
    move |trial| passes(trial).filter(|_| trial.stage < stage)
}

impl World {
    /// Like `run_stack`, with the findings of `judge`.
    fn run_judged(&mut self, rounds: usize, judge: impl Fn(&Trial) -> Option<Finding>) {
        let findings = |world: &Self| -> Findings {
            world.state.trials().into_iter().filter_map(|it| Some((it.release.clone(), judge(&it)?))).collect()
        };
        for _ in 0..rounds {
            for id in self.state.services().map(|service| service.id).collect::<Vec<_>>() {
                let seed = self.seed();
                let found = findings(self);
                let led_since = self.led_since;
                let rules = crate::answers::judged_rules(&self.state, &Default::default(), found.clone()).rules;
                let leader =
                    orchestrator::LeaderMemory { led_since, node_arrived_at: led_since, rules: &*rules, fetches: None };
                let plan = orchestrator::plan_as_leader(&self.state, id, self.now, leader, seed);
                self.commit(&plan.transactions);
            }
            self.place();
            self.run_tasks();
            let seed = self.seed();
            let gate = self.state.stack_gate("shop", &findings(self));
            self.apply(advance_through(&self.state, ("shop", &gate), &[].into(), self.now, seed).changes);
            self.wait(Duration::from_secs(1));
        }
    }

    /// Returns `KEY>IMAGE:PORT-PREFIX` for each way that a visitor's request can take.
    fn ways(&self) -> Vec<String> {
        let table = items(&self.state, pb::EdgeIdentity::default);
        let mut ways = Vec::new();
        for item in table.values() {
            let Item::Route(served) = item else { continue };
            let route = served.route.as_ref().unwrap();
            let plain = (route.key(), if route.strip_path { route.path.clone() } else { String::new() });
            let versions = served.versions.iter().filter(|version| version.share > 0);
            let mut choices: Vec<_> = versions.map(|it| (it.target.clone(), it.stripped_prefix.clone())).collect();
            choices.extend(choices.is_empty().then_some(plain));
            for (target, prefix) in choices {
                let Item::Target(target) = &table[&format!("target {target}")] else { panic!("no target") };
                for task in self.state.tasks().filter(|task| skep_manager_state::store::is_ready(task)) {
                    let id = task.id.to_string();
                    if task.service.to_bytes() == target.service_id
                        && target.listed_tasks.contains(&id) == target.only_listed
                    {
                        let image = &self.service(task.service).revisions[&task.spec_version].task.container.image;
                        let port = target.earlier_ports.get(&id).or(target.port.as_ref()).unwrap().number;
                        ways.push(format!("{}>{image}:{port}-{prefix}", route.key()));
                    }
                }
            }
            ways.extend(route.redirect_from.iter().map(|host| format!("{host}>{}", route.host)));
        }
        ways
    }

    fn verdict_of(&self, revision: u64) -> Verdict {
        verdict(&stack_progress(&self.state, &LeaderState::default(), "shop"), revision)
    }
}

#[test]
fn backend_stops_only_after_the_route_of_its_proxy_has_answered() {
    let stack = |image| request(vec![site("1", "a:80"), service("api", image)]);
    let mut world = world();
    world.deploy(&stack("1"));
    let live = |world: &World| Vec::from_iter(world.state.tasks().filter(|it| it.is_live()).map(|it| it.id));
    let before = live(&world);
    world.begin_deploy(&stack("2"));
    world.run_judged(20, |_| Some(Finding::Waiting(TrialWait::Baseline)));
    assert_eq!(live(&world), before);
    world.run_judged(20, passes);
    assert_ne!(live(&world), before);
}

#[test]
fn each_task_serves_only_the_routes_of_its_own_spec() {
    for (before, after, expected) in [
        ("a:80", "a:81", ["a>1:80-", "a>1:80- a>2:81-", "a>2:81-"]),
        ("a:80", "b:80", ["a>1:80-", "a>1:80- b>2:80-", "b>2:80-"]),
        ("a:80/x", "a:80/x,strip-path=true", ["a/x>1:80-", "a/x>1:80- a/x>2:80-/x", "a/x>2:80-/x"]),
        ("a:80", "a:80 a:81/x", ["a>1:80- a/x>1:80-", "a>1:80- a>2:80- a/x>1:80- a/x>2:81-", "a>2:80- a/x>2:81-"]),
        ("a:80", "b:80,redirect-from=a", ["a>1:80-", "b>2:80- a>b", "b>2:80- a>b"]),
        ("a:80,redirect-from=b", "b:80,redirect-from=a", ["a>1:80- b>a", "b>2:80- a>b", "b>2:80- a>b"]),
    ] {
        let mut world = release(before, "2", after);
        let first = world.ways().join(" ");
        world.run_judged(20, is_silent_from(TrialStage::Beside));
        let both = world.ways().join(" ");
        world.run_judged(20, passes);
        assert_eq!([first, both, world.ways().join(" ")], expected, "{before} to {after}");
    }
}

#[test]
fn visitors_pass_the_rules_of_both_programs_until_the_old_one_has_stopped() {
    let rules = |world: &World| {
        let table = items(&world.state, pb::EdgeIdentity::default);
        let Item::Route(served) = &table["route a"] else { panic!("no route") };
        let all = served.route.iter().chain(served.earlier_rules.iter().flat_map(|it| &it.route));
        Vec::from_iter(all.map(|it| format!("{}{}", it.allow.concat(), it.forward_auth))).join(" and ")
    };
    for (before, image, after, during, end) in [
        ("a:80,allow=::1", "2", "a:80,forward-auth=web:9", "::1web:9", "web:9"),
        ("a:80,forward-auth=web:9", "2", "a:80,allow=::1", "::1web:9", "::1"),
        ("a:80,allow=::1", "2", "a:80,allow=::2", "::2 and ::1", "::2"),
        ("a:80,forward-auth=web:8", "2", "a:80,forward-auth=web:9", "web:9 and web:8", "web:9"),
        ("a:80,allow=::1", "1", "a:80,allow=::2", "::2", "::2"),
        ("a:80,allow=::1", "2", "a:80", "::1", ""),
        ("a:80", "2", "a:80,allow=::1", "::1", "::1"),
    ] {
        let mut world = release(before, image, after);
        world.run_judged(20, is_silent_from(TrialStage::Beside));
        let both = rules(&world);
        world.run_judged(20, passes);
        assert_eq!([both, rules(&world)], [during, end], "{before} to {after}");
    }
}

#[test]
fn path_stays_with_the_site_until_its_new_service_runs() {
    for (image, route, has_route) in
        [("slow", "a:80/x", false), ("slow", "a:80/x,allow=::1", true), ("2", "a:80/x", true)]
    {
        let mut world = world();
        world.deploy(&request(vec![site("1", "a:80")]));
        let api = edited(site(image, route), |spec| spec.name = "api".to_owned());
        world.begin_deploy(&request(vec![site("1", "a:80"), api]));
        world.run_judged(2, passes);
        let table = items(&world.state, pb::EdgeIdentity::default);
        assert_eq!(table.contains_key("route a/x"), has_route, "{image} {route}");
    }
}

#[test]
fn host_of_a_running_task_keeps_its_certificate_during_a_release() {
    let mut world = release("a:80", "2", "b:80");
    let hosts = |world: &World| world.state.routes_in_use().map(|(_, it)| it.host.clone()).collect::<Vec<_>>();
    assert_eq!(hosts(&world), ["a", "b"]);
    world.run_judged(20, passes);
    assert_eq!(hosts(&world), ["b"]);
}

#[test]
fn changed_route_gets_visitors_only_after_it_has_passed() {
    let mut world = release("a:80", "1", "a:81");
    world.run_judged(20, is_silent_from(TrialStage::After));
    assert_eq!((world.ways().join(" ").as_str(), world.verdict_of(2)), ("a>1:80-", Verdict::Waiting));
    world.run_judged(3, passes);
    assert_eq!((world.ways().join(" ").as_str(), world.verdict_of(2)), ("a>1:81-", Verdict::Done));
}

#[test]
fn failed_requests_roll_a_deploy_back_and_the_history_says_why() {
    for (image, stage) in [("1", TrialStage::After), ("2", TrialStage::Beside), ("2", TrialStage::After)] {
        let mut world = release("a:80", image, "a:81");
        world.run_judged(40, fails_from(stage));
        assert_eq!(world.stack_states(), [StackState::Completed, StackState::RolledBack, StackState::Completed]);
        let verdict = world.verdict_of(2);
        assert_matches!(&verdict, Verdict::RolledBack(why) if why.contains("routes do not work: 500"));
        assert_eq!(world.ways(), ["a>1:80-"], "{image} {stage:?}");
    }
}

#[test]
fn failed_requests_beside_the_old_task_never_stop_it() {
    let mut world = release("a:80", "2", "a:80");
    let old = world.running(world.named("web").id)[0].id;
    world.run_judged(40, fails_from(TrialStage::Beside));
    assert_eq!(world.running(world.named("web").id).iter().map(|task| task.id).collect::<Vec<_>>(), [old]);
}

#[test]
fn each_program_keeps_the_key_of_its_target_in_a_rollback() {
    let keys = |world: &World| {
        let table = items(&world.state, pb::EdgeIdentity::default);
        let Item::Route(served) = &table["route a"] else { panic!("no route") };
        Vec::from_iter(served.versions.iter().map(|version| version.target.clone()))
    };
    let mut world = world();
    world.deploy(&request(vec![site("1", "a:80")]));
    let good = world.named("web").spec.task.clone();
    world.begin_deploy(&request(vec![site("2", "a:80")]));
    world.run_judged(20, is_silent_from(TrialStage::Beside));
    let [old, new]: [String; 2] = keys(&world).try_into().unwrap();
    assert_ne!(old, new);
    world.update(world.named("web").id, |spec| spec.task = good);
    assert_eq!(world.ways(), ["a>2:80-", "a>1:80-"]);
    assert_eq!(keys(&world), [new, old]);
}

#[test]
fn release_that_passes_takes_as_long_as_one_without_findings() {
    for (image, routes) in [("2", "a:80"), ("1", "a:81")] {
        let rounds = |step: &dyn Fn(&mut World)| {
            let mut world = release("a:80", image, routes);
            (0..40).position(|_| {
                step(&mut world);
                world.verdict_of(2) == Verdict::Done
            })
        };
        let plain = rounds(&|world| world.run_stack(1));
        assert!(plain.is_some() && plain == rounds(&|world| world.run_judged(1, passes)), "{image} {routes}");
    }
}

#[test]
fn backend_stops_only_after_the_routes_of_its_stack_were_asked() {
    let mut world = world();
    world.deploy(&request(vec![site("1", "a:80"), service("db", "1")]));
    world.begin_deploy(&request(vec![site("1", "a:80"), service("db", "2")]));
    world.run_judged(10, is_silent_from(TrialStage::Before));
    assert_eq!(world.running_images(), ["db=1", "web=1"]);
    world.run_judged(10, is_silent_from(TrialStage::After));
    assert_eq!((world.running_images()[0].as_str(), world.verdict_of(2)), ("db=2", Verdict::Waiting));
}

#[test]
fn first_deploy_stays_failed_until_its_routes_work() {
    let mut world = world();
    world.begin_deploy(&request(vec![site("1", "a:80")]));
    world.run_judged(20, fails_from(TrialStage::After));
    assert_eq!(world.stack_states(), [StackState::Failed]);
    world.run_judged(2, passes);
    assert_eq!(world.stack_states(), [StackState::Completed]);
}

#[test]
fn flag_passes_only_its_own_deploy() {
    let mut world = world();
    world.deploy(&request(vec![site("1", "a:80")]));
    for (image, no_judge) in [("2", true), ("3", false)] {
        world.begin_deploy(&pb::DeployStackRequest { no_judge, ..request(vec![site(image, "a:80")]) });
        world.run_judged(40, fails_from(TrialStage::Beside));
    }
    assert_eq!(world.stack_states()[1..3], [StackState::Completed, StackState::RolledBack]);
}

#[test]
fn flag_passes_the_same_files_after_a_failure_without_rollback() {
    let mut world = world();
    world.deploy(&request(vec![site("1", "a:80")]));
    let mut files = request(vec![site("2", "a:80")]);
    files.spec.as_mut().unwrap().services[0]
        .spec
        .as_mut()
        .unwrap()
        .update
        .as_mut()
        .unwrap()
        .set_failure_action(pb::FailureAction::Pause);
    for no_judge in [false, true] {
        world.begin_deploy(&pb::DeployStackRequest { no_judge, no_rollback: true, ..files.clone() });
        world.run_judged(40, fails_from(TrialStage::Beside));
    }
    assert_eq!(world.stack_states()[1..], [StackState::Failed, StackState::Completed]);
}

#[test]
fn failed_deploy_is_probed_although_a_service_has_crashed() {
    let mut world = world();
    world.deploy(&request(vec![site("1", "a:80"), service("db", "1")]));
    let files = request(vec![site("1", "a:80"), service("db", "bad")]);
    world.deploy(&pb::DeployStackRequest { no_rollback: true, ..files });
    let trial = Trial { release: Release::Stack { name: "shop".into(), revision: 2 }, stage: TrialStage::After };
    assert!(world.state.trials().contains(&trial), "{:?}", world.state.trials());
}

#[test]
fn failure_action_decides_about_a_wrong_route_of_one_service() {
    for (action, state, way) in [
        (FailureAction::Rollback, UpdateState::Completed, "a>1:80-"),
        (FailureAction::Pause, UpdateState::Paused, "a>1:80-"),
        (FailureAction::Continue, UpdateState::Completed, "a>1:81-"),
    ] {
        let mut world = world();
        world.deploy(&request(vec![site("1", "a:80")]));
        world.update(world.named("web").id, |spec| {
            spec.routes[0].port = 81;
            spec.update.failure_action = action;
        });
        world.run_judged(10, fails_from(TrialStage::After));
        let status = world.named("web").update_status.as_ref().unwrap();
        assert_eq!((status.state, world.ways().join(" ").as_str()), (state, way), "{action:?}");
    }
}

#[test]
fn update_that_failed_requests_have_paused_serves_only_its_old_program() {
    for (start_first, stage) in [(true, TrialStage::Beside), (false, TrialStage::After)] {
        let mut world = world();
        world.deploy(&request(vec![site("1", "a:80")]));
        world.update(world.named("web").id, |spec| {
            spec.task.container.image = "2".to_owned();
            spec.routes[0].port = 81;
            spec.update.start_first = start_first;
            spec.update.failure_action = FailureAction::Pause;
        });
        world.run_judged(20, fails_from(stage));
        // A new leader knows nothing of the failure.
        world.run_judged(20, passes);
        let state = world.named("web").update_status.as_ref().unwrap().state;
        assert_eq!((state, world.ways().join(" ").as_str()), (UpdateState::Paused, "a>1:80-"), "{start_first}");
    }
}

#[test]
fn scaling_neither_begins_nor_restarts_a_trial() {
    let scale =
        |world: &mut World| world.update(world.named("web").id, |it| it.mode = Mode::Replicated { replicas: 2 });
    let releases = |world: &World| world.state.trials().into_iter().map(|it| it.release).collect::<Vec<Release>>();
    let mut world = release("a:80", "2", "a:80");
    let before = releases(&world);
    scale(&mut world);
    assert_eq!((before.len(), releases(&world)), (2, before));
    world.run_judged(40, passes);
    scale(&mut world);
    assert_eq!(releases(&world), []);
}

#[test]
fn unchanged_service_converges_only_when_its_restarted_task_has_lasted() {
    use skep_manager_swarm::requests::service_progress::watch_restarts;
    let mut world = world();
    world.deploy(&request(vec![site("1", "a:80")]));
    let id = world.named("web").id;
    let crash = |world: &mut World| world.report(world.running(id)[0].id, TaskState::Failed);
    let restart = |world: &mut World| {
        assert!((0..60).any(|_| {
            world.run_stack(1);
            !world.running(id).is_empty()
        }));
    };
    crash(&mut world);
    let since = world.now;
    let watched = |world: &World| {
        let mut progress = service_progress(&world.state, &LeaderState::default(), id);
        watch_restarts(&world.state, world.service(id), &mut progress, (since, world.now));
        (progress.converged, progress.failure.is_some())
    };
    restart(&mut world);
    assert_eq!(watched(&world), (false, false));
    let mut lasting = world.clone();
    lasting.run_stack(3);
    crash(&mut world);
    assert_eq!([watched(&lasting), watched(&world)], [(true, false), (false, true)]);
}
