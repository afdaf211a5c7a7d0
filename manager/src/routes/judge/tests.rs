//! Plays trials against nodes whose answers the tests choose.

use std::time::Duration;

use skep_proto::model::stack::NAMESPACE_LABEL;
use skep_proto::model::{
    DesiredState, Moment, ServiceId, ServiceName, ServiceSpec, Slot, TaskId, TaskState, UpdateState, UpdateStatus,
};
use skep_proto::pb::{self, ProbeFailure};

use super::probes::ReleaseScope;
use super::statistic::RequestCounts;
use super::trial::{CheckOutcome, DOUBT_TIME_MAX, PATIENCE, ReleaseTrial, START_TIME_MAX, TrialOrders};
use super::visits::VisitLog;
use crate::fixture::{World, node_id, replicated};
use crate::policy::TrialStage::{After, Before, Beside};
use crate::policy::{Finding, Trial, TrialStage};
use crate::store::{Change, Release};

const TICK: Duration = Duration::from_millis(250);

/// The behaviour of a node and its task.
#[derive(Clone, Copy, Debug)]
enum Reply {
    Status(u32),
    NoResponse(ProbeFailure),
    /// The node has version 0.2.0.
    OldAgent,
    SilentNode,
}

use Reply::{NoResponse, OldAgent, SilentNode, Status};

impl Reply {
    fn message(self) -> Option<pb::EdgeReply> {
        let probe = match self {
            Status(status) => Some(pb::ProbeResult { status, failure: 0 }),
            NoResponse(failure) => Some(pb::ProbeResult { status: 0, failure: failure.into() }),
            OldAgent => None,
            SilentNode => return None,
        };
        Some(pb::EdgeReply { probe, ..Default::default() })
    }
}

/// The stack `shop`, in which `web` has the route `a.test`, and `api` has none.
struct Shop {
    world: World,
    web: ServiceId,
    api: ServiceId,
    release: Release,
    trial: ReleaseTrial,
    now: Moment,
    probes: Vec<pb::TaskProbe>,
    /// The status that visitors get for `/cart`, once in each reading of the logs.
    cart: Option<u32>,
    /// Whether `release` is a later one than that of the trial.
    is_heir: bool,
}

impl Shop {
    fn new() -> Self {
        let mut world = World::new(1);
        world.create_cluster(5);
        let route = pb::HttpRoute { host: "a.test".into(), port: 80, ..Default::default() };
        let [web, api] = [("web", vec![route]), ("api", Vec::new())].map(|(name, routes)| {
            let labels = [(NAMESPACE_LABEL.to_owned(), "shop".to_owned())].into();
            let id =
                world.create(ServiceSpec { name: ServiceName::new(name).unwrap(), labels, routes, ..replicated(1) });
            start_task(&mut world, id);
            complete_update(&mut world, id);
            id
        });
        world.wait(Duration::from_secs(60));
        let release = Release::Service { id: web, spec_version: 2 };
        let trial = ReleaseTrial::new(RequestCounts::new(1_000, 0), Moment(0));
        Self { world, web, api, release, trial, now: Moment(0), probes: Vec::new(), cart: None, is_heir: false }
    }

    /// Changes the program of a service, and lets the old tasks give this reply.
    fn begin(&mut self, id: ServiceId, before: Reply, edit: impl FnOnce(&mut ServiceSpec)) {
        self.world.update(id, |spec| {
            spec.task.container.image = "new".into();
            edit(spec);
        });
        self.release = Release::Service { id, spec_version: 2 };
        assert_eq!(self.play(Before, before).0, Finding::Passed(Before));
    }

    /// Plays until the stage has a result. Returns it with the time that it has taken.
    fn play(&mut self, stage: TrialStage, reply: Reply) -> (Finding, Duration) {
        let start = self.now;
        for _ in 0..1_000 {
            match self.step(stage, reply) {
                Some(Finding::Passed(passed)) if passed < stage => {}
                Some(finding) => return (finding, self.now.since(start)),
                None => {}
            }
        }
        panic!("the trial does not end");
    }

    /// Answers all questions at once. Time passes only if there is none.
    fn step(&mut self, stage: TrialStage, reply: Reply) -> Option<Finding> {
        let mut orders = TrialOrders::default();
        let scope = ReleaseScope::new(&self.world.state, &self.release);
        let finding = match self.is_heir {
            true => self.trial.step_for(&Trial { release: self.release.clone(), stage }, &scope, self.now, &mut orders),
            false => self.trial.step(&scope, stage, self.now, &mut orders),
        };
        if orders.probes.is_empty() && orders.log.is_none() && finding != Some(Finding::Passed(stage)) {
            self.now = self.now + TICK;
        }
        for order in orders.probes {
            self.trial.receive_probe(&order.check, reply.message().as_ref(), self.now);
            self.probes.push(order.probe);
        }
        if orders.log.is_some() {
            let [method, host, path, task] = ["POST", "a.test", "/cart", "t"].map(str::to_owned);
            let record =
                self.cart.map(|status| pb::RequestRecord { method, host, path, task, status, ..Default::default() });
            self.trial.visits.receive(vec![(node_id(1), Vec::from_iter(record))], self.now);
        }
        finding
    }

    /// Lets the trial go on for a revision of the stack.
    fn follow_with(&mut self, revision: u64) {
        self.release = Release::Stack { name: "shop".into(), revision };
        self.is_heir = true;
    }

    /// Reports the requests of both versions. The earlier one has no failure.
    fn count(&mut self, number: u64, requests: u64, failures: u64) {
        let report = pb::VersionReport {
            number,
            earlier_requests: requests,
            newest_requests: requests,
            newest_failures: failures,
            paths: [("GET a.test/a got 502".to_owned(), 1), ("GET a.test/b got 500".to_owned(), failures - 1)].into(),
            ..Default::default()
        };
        let reply = pb::EdgeReply { versions: [("a.test".to_owned(), report)].into(), ..Default::default() };
        self.trial.receive_counts(self.world.service(self.web), 2, &[reply]);
    }

    /// Returns a release of `web` in which both versions serve.
    fn beside(before: Reply, edit: impl FnOnce(&mut ServiceSpec)) -> Self {
        let mut shop = Self::new();
        shop.begin(shop.web, before, edit);
        start_task(&mut shop.world, shop.web);
        shop
    }

    /// Replaces the task of `api`. Visitors have got `/cart` before.
    fn with_new_backend() -> Self {
        let mut shop = Self::new();
        shop.cart = Some(200);
        shop.begin(shop.api, Status(200), |_| {});
        let old = shop.world.running(shop.api)[0].id;
        shop.world.set_desired(old, DesiredState::Shutdown);
        shop.world.report(old, TaskState::Shutdown);
        start_task(&mut shop.world, shop.api);
        shop
    }
}

fn start_task(world: &mut World, service: ServiceId) -> TaskId {
    let task = world.task(service, Slot::Replica(1));
    world.place();
    world.report(task, TaskState::Running);
    task
}

/// Completes the update of a service, with the time of its end.
fn complete_update(world: &mut World, service: ServiceId) {
    let begun = UpdateStatus::begun(false, 0, world.now);
    let status = Some(UpdateStatus { state: UpdateState::Completed, completed_at: Some(world.now), ..begun });
    let if_version = world.service(service).meta.version;
    world.apply(vec![Change::SetUpdateStatus { service, if_version, status }]);
}

fn failure(result: (Finding, Duration)) -> String {
    if let Finding::Failed(why) = result.0 { why } else { String::new() }
}

#[test]
fn good_release_without_visitors_passes_without_delay() {
    let mut shop = Shop::beside(Status(200), |_| {});
    assert_eq!(shop.play(Beside, Status(200)), (Finding::Passed(Beside), Duration::ZERO));
    assert_eq!(shop.now, Moment(0));
}

#[test]
fn each_version_is_probed_on_its_own_task_and_in_its_own_form() {
    let mut shop = Shop::new();
    let old = shop.world.running(shop.web)[0].id;
    let route = pb::HttpRoute { host: "*.a.test".into(), path: "/api".into(), port: 81, ..Default::default() };
    shop.begin(shop.web, Status(200), |spec| spec.routes = vec![route]);
    let new = start_task(&mut shop.world, shop.web);
    shop.play(Beside, Status(200));
    let seen = shop.probes.iter().map(|it| format!("{} {}:{}{}", it.task, it.host, it.port.unwrap().number, it.path));
    assert_eq!(Vec::from_iter(seen), [format!("{old} a.test:80/"), format!("{new} skep-probe.a.test:81/api")]);
}

#[test]
fn route_fails_only_if_it_has_answered_before() {
    let (refused, garbled) = (NoResponse(ProbeFailure::Unreachable), NoResponse(ProbeFailure::Broken));
    for (before, after, expected) in [
        (Status(200), Status(500), "GET a.test/ got 500"),
        (Status(404), Status(503), "GET a.test/ got 503"),
        (Status(302), Status(400), "GET a.test/ got 400"),
        (Status(200), NoResponse(ProbeFailure::Silent), "no response in time"),
        (Status(200), refused, "no connection on port 80"),
        (Status(200), garbled, "check the protocol"),
        (SilentNode, garbled, "check the protocol"),
        (SilentNode, Status(500), ""),
        (Status(200), Status(401), ""),
        (Status(200), Status(404), "GET a.test/ got 404"),
        (Status(401), Status(404), ""),
        (Status(500), Status(500), ""),
        (garbled, garbled, ""),
        (Status(200), OldAgent, ""),
        (Status(200), SilentNode, ""),
    ] {
        let why = failure(Shop::beside(before, |_| {}).play(Beside, after));
        assert!(why.contains(expected) && why.is_empty() == expected.is_empty(), "{before:?} {after:?}: {why}");
    }
}

#[test]
fn new_host_is_compared_with_the_old_one() {
    let mut shop = Shop::beside(Status(200), |spec| spec.routes[0].host = "b.test".into());
    assert!(failure(shop.play(Beside, Status(400))).contains("GET b.test/ got 400"));
}

#[test]
fn further_host_needs_no_first_page() {
    let further = pb::HttpRoute { host: "api.test".into(), port: 80, ..Default::default() };
    let mut shop = Shop::beside(Status(200), |spec| spec.routes.push(further));
    let why = failure(shop.play(Beside, Status(404)));
    assert!(why.contains("GET a.test/ got 404") && !why.contains("api.test"), "{why}");
}

#[test]
fn further_host_is_compared_only_with_a_route_to_the_same_port() {
    for (port, is_compared) in [(80, true), (81, false)] {
        let further = pb::HttpRoute { host: "ws.test".into(), port, ..Default::default() };
        let mut shop = Shop::beside(Status(200), |spec| spec.routes.push(further));
        let why = failure(shop.play(Beside, Status(400)));
        assert_eq!(why.contains("GET ws.test/ got 400"), is_compared, "{why}");
    }
}

#[test]
fn program_may_need_the_headers_of_a_new_rule_for_access() {
    let mut shop = Shop::beside(Status(200), |spec| spec.routes[0].forward_auth = "api:80".into());
    assert_eq!(shop.play(Beside, Status(500)).0, Finding::Passed(Beside));
}

#[test]
fn program_may_fail_while_it_warms_up() {
    let mut shop = Shop::beside(Status(200), |_| {});
    while shop.now + 2 * TICK < Moment(0) + PATIENCE {
        assert_eq!(shop.step(Beside, Status(503)), Some(Finding::Passed(Before)));
    }
    assert_eq!(shop.play(Beside, Status(200)).0, Finding::Passed(Beside));
}

#[test]
fn program_that_says_it_is_unavailable_gets_longer_to_start() {
    let mut shop = Shop::beside(Status(200), |_| {});
    while shop.now < Moment(0) + 4 * PATIENCE {
        assert_eq!(shop.step(Beside, Status(503)), Some(Finding::Passed(Before)));
    }
    assert_eq!(shop.play(Beside, Status(200)).0, Finding::Passed(Beside));
}

#[test]
fn route_may_fail_while_another_service_starts() {
    for reply in [Status(502), NoResponse(ProbeFailure::Broken)] {
        let mut shop = Shop::beside(Status(200), |_| {});
        shop.world.update(shop.api, |spec| spec.task.container.image = "slow".into());
        let starting = shop.world.task(shop.api, Slot::Replica(1));
        while shop.now < Moment(0) + 3 * PATIENCE {
            assert_eq!(shop.step(Beside, reply), Some(Finding::Passed(Before)));
        }
        shop.world.place();
        shop.world.report(starting, TaskState::Running);
        assert!(failure(shop.play(Beside, reply)).contains("GET a.test/ got"), "{reply:?}");
    }
}

#[test]
fn key_turns_probes_and_counts_off() {
    let mut shop = Shop::beside(Status(200), |spec| spec.routes[0].is_unjudged = true);
    shop.count(2, 50, 50);
    assert_eq!(shop.play(Beside, Status(500)), (Finding::Passed(Beside), Duration::ZERO));
    assert_eq!(shop.probes, []);
}

#[test]
fn new_leader_judges_by_the_stored_baseline() {
    for (reply, cart, expected) in [(502, 200, "GET a.test/ got 502"), (200, 500, "POST a.test/cart got 500")] {
        let mut shop = Shop::with_new_backend();
        shop.trial = ReleaseTrial::restored(&shop.trial.baseline_to_store(shop.now).unwrap(), shop.now);
        shop.cart = Some(cart);
        let why = failure(shop.play(After, Status(reply)));
        assert!(why.contains(expected), "{why}");
    }
}

#[test]
fn reading_that_no_node_has_answered_passes_no_release() {
    let mut log = VisitLog::restored(&pb::ReleaseBaseline { paths: vec!["GET a/".into()], ..Default::default() });
    log.receive(Vec::new(), Moment(0));
    assert!(matches!(log.outcome(Moment(0)), CheckOutcome::Open));
}

#[test]
fn baseline_stays_only_during_its_trial() {
    let mut world = World::new(1);
    world.create_cluster(5);
    let release = Release::Stack { name: "shop".into(), revision: 2 };
    let baseline = pb::ReleaseBaseline { requests: 7, ..Default::default() };
    world.apply(vec![release.store_baseline(baseline.clone())]);
    assert_eq!(world.state.release_baseline(&release), Some(&baseline));
    assert_eq!(world.state.outdated_release_records(|_| true), []);
    world.apply(world.state.outdated_release_records(|_| false));
    assert_eq!(world.state.release_baseline(&release), None);
}

#[test]
fn version_that_fails_more_often_is_reported_with_its_paths() {
    let mut shop = Shop::beside(Status(200), |_| {});
    assert_eq!(shop.play(Beside, Status(200)).0, Finding::Passed(Beside));
    shop.count(2, 14, 12);
    let expected = "the new version failed 12 of 14 requests, and the earlier one 0 of 1014: \
                    GET a.test/b got 500 (11 times), GET a.test/a got 502 (once)";
    assert_eq!(failure(shop.play(Beside, Status(200))), expected);
}

#[test]
fn counts_of_another_release_are_ignored() {
    let mut shop = Shop::beside(Status(200), |_| {});
    shop.count(1, 50, 50);
    assert_eq!(shop.play(Beside, Status(200)), (Finding::Passed(Beside), Duration::ZERO));
}

#[test]
fn stray_failure_holds_a_release_for_a_limited_time() {
    let mut shop = Shop::beside(Status(200), |_| {});
    shop.count(2, 5, 1);
    assert_eq!(shop.play(Beside, Status(200)), (Finding::Passed(Beside), DOUBT_TIME_MAX));
}

#[test]
fn pass_beside_the_old_task_does_not_count_for_the_end() {
    let mut shop = Shop::beside(Status(200), |_| {});
    shop.play(Beside, Status(200));
    assert!(failure(shop.play(After, Status(500))).contains("got 500"));
}

#[test]
fn backend_is_judged_by_the_route_of_its_proxy() {
    assert!(failure(Shop::with_new_backend().play(After, Status(502))).contains("GET a.test/ got 502"));
    assert_eq!(Shop::with_new_backend().play(After, Status(200)), (Finding::Passed(After), Duration::ZERO));
}

#[test]
fn backend_is_not_blamed_while_its_proxy_is_on_trial() {
    let mut shop = Shop::with_new_backend();
    shop.world.update(shop.web, |spec| spec.task.container.image = "new".into());
    start_task(&mut shop.world, shop.web);
    while shop.now < Moment(0) + 3 * PATIENCE {
        assert_eq!(shop.step(After, Status(502)), Some(Finding::Passed(Before)));
    }
    assert_eq!(shop.play(After, Status(200)).0, Finding::Passed(After));
}

#[test]
fn backend_waits_for_the_task_of_a_proxy_that_is_replaced() {
    for has_next_task in [true, false] {
        let mut shop = Shop::with_new_backend();
        let old = shop.world.running(shop.web)[0].id;
        shop.world.update(shop.web, |spec| spec.task.container.image = "new".into());
        shop.world.set_desired(old, DesiredState::Shutdown);
        if has_next_task {
            shop.world.task(shop.web, Slot::Replica(1));
        }
        while shop.now < Moment(0) + 3 * PATIENCE {
            assert_eq!(shop.step(After, Status(200)), Some(Finding::Passed(Before)), "{has_next_task}");
        }
    }
}

#[test]
fn backend_fails_if_the_task_of_its_proxy_has_failed_and_does_not_return() {
    let mut shop = Shop::with_new_backend();
    let task = shop.world.running(shop.web)[0].id;
    shop.world.report(task, TaskState::Failed);
    assert!(failure(shop.play(After, Status(200))).contains("all of service web, whose tasks fail"));
}

#[test]
fn backend_waits_for_a_proxy_that_starts_slowly_after_a_failure() {
    let mut shop = Shop::with_new_backend();
    let task = shop.world.running(shop.web)[0].id;
    shop.world.report(task, TaskState::Failed);
    shop.world.set_desired(task, DesiredState::Shutdown);
    let next = shop.world.task(shop.web, Slot::Replica(1));
    shop.world.place();
    while shop.now < Moment(0) + 2 * START_TIME_MAX {
        assert_eq!(shop.step(After, Status(200)), Some(Finding::Passed(Before)));
    }
    shop.world.report(next, TaskState::Running);
    assert_eq!(shop.play(After, Status(200)).0, Finding::Passed(After));
}

#[test]
fn service_that_has_never_found_a_node_excuses_a_route_only_at_first() {
    let mut shop = Shop::beside(Status(200), |_| {});
    let labels = shop.world.service(shop.api).spec.labels.clone();
    let name = ServiceName::new("gpu").unwrap();
    let unplaced = shop.world.create(ServiceSpec { name, labels, ..replicated(1) });
    shop.world.task(unplaced, Slot::Replica(1));
    let (finding, time) = shop.play(Beside, Status(502));
    assert!(matches!(finding, Finding::Failed(_)) && time > START_TIME_MAX && time < 2 * START_TIME_MAX, "{time:?}");
}

#[test]
fn backend_is_excused_only_by_a_change_that_stops_another_service() {
    for (counts, is_judged) in [([1, 0], false), ([0, 0], true)] {
        let mut shop = Shop::with_new_backend();
        let labels = shop.world.service(shop.api).spec.labels.clone();
        let name = ServiceName::new("other").unwrap();
        let other = shop.world.create(ServiceSpec { name, labels, ..replicated(counts[0]) });
        shop.world.wait(TICK);
        shop.world.update(other, |spec| spec.mode = replicated(counts[1]).mode);
        assert_eq!(failure(shop.play(After, Status(502))).contains("got 502"), is_judged, "{counts:?}");
    }
}

#[test]
fn backend_stays_judged_after_an_update_of_another_service() {
    let mut shop = Shop::with_new_backend();
    shop.world.wait(TICK);
    shop.world.update(shop.web, |spec| spec.task.container.image = "new".into());
    start_task(&mut shop.world, shop.web);
    complete_update(&mut shop.world, shop.web);
    assert!(failure(shop.play(After, Status(502))).contains("got 502"));
}

#[test]
fn backend_is_compared_with_the_time_before_an_update_that_has_just_begun() {
    let mut shop = Shop::new();
    shop.begin(shop.web, Status(200), |_| {});
    let of_proxy = std::mem::replace(&mut shop.trial, ReleaseTrial::new(RequestCounts::new(0, 0), shop.now));
    let backend = Release::Service { id: shop.api, spec_version: 2 };
    shop.trial.adopt_answers(&of_proxy, &ReleaseScope::new(&shop.world.state, &backend), shop.now);
    shop.begin(shop.api, Status(502), |_| {});
    start_task(&mut shop.world, shop.web);
    complete_update(&mut shop.world, shop.web);
    assert!(failure(shop.play(After, Status(500))).contains("got 500"));
}

#[test]
fn path_that_visitors_got_before_must_not_only_fail() {
    let mut shop = Shop::with_new_backend();
    shop.cart = Some(500);
    assert!(failure(shop.play(After, Status(200))).contains("only fail: POST a.test/cart got 500 ("));
}

#[test]
fn path_that_recovers_or_gets_few_visits_fails_no_release() {
    for later in [Some(200), None] {
        let mut shop = Shop::with_new_backend();
        shop.cart = Some(500);
        for _ in 0..8 {
            shop.step(After, Status(200));
        }
        shop.cart = later;
        assert_eq!(shop.play(After, Status(200)).0, Finding::Passed(After), "{later:?}");
    }
}

#[test]
fn path_that_only_fails_is_found_although_its_visits_are_slow() {
    let mut shop = Shop::with_new_backend();
    let finding = (0..1_000).find_map(|_| {
        shop.cart = (shop.now.0 % 4_000 < 500).then_some(500);
        shop.step(After, Status(200)).filter(|it| *it != Finding::Passed(Before))
    });
    assert!(matches!(finding, Some(Finding::Failed(_))), "{finding:?}");
}

#[test]
fn first_reading_that_no_node_answers_is_repeated_a_few_times() {
    let mut log = VisitLog::default();
    let tries = (1..100).find(|_| {
        log.receive(Vec::new(), Moment(0));
        log.has_baseline()
    });
    assert_eq!(tries, Some(5));
}

#[test]
fn path_that_was_already_broken_fails_no_release() {
    let mut shop = Shop::new();
    shop.cart = Some(500);
    shop.begin(shop.web, Status(200), |_| {});
    start_task(&mut shop.world, shop.web);
    assert_eq!(shop.play(After, Status(200)), (Finding::Passed(After), Duration::ZERO));
}

#[test]
fn loss_of_the_old_task_promotes_no_failing_version() {
    let mut shop = Shop::new();
    shop.cart = Some(200);
    let old = shop.world.running(shop.web)[0].id;
    shop.begin(shop.web, Status(200), |_| {});
    start_task(&mut shop.world, shop.web);
    assert_eq!(shop.play(Beside, Status(200)).0, Finding::Passed(Beside));
    shop.world.report(old, TaskState::Failed);
    shop.cart = Some(500);
    assert!(failure(shop.play(After, Status(200))).contains("POST a.test/cart got 500"));
}

#[test]
fn path_that_a_crawler_shares_with_few_visitors_is_no_evidence() {
    for (answers, is_evidence) in [(1, false), (20, true)] {
        let record = |status| pb::RequestRecord { task: "t".into(), status, ..Default::default() };
        let mut log = VisitLog::default();
        log.receive(vec![(node_id(1), [vec![record(500)], vec![record(200); answers]].concat())], Moment(0));
        for _ in 0..10 {
            log.receive(vec![(node_id(1), vec![record(500)])], Moment(0));
        }
        assert_eq!(matches!(log.outcome(Moment(0) + PATIENCE), CheckOutcome::Regressed(_)), is_evidence, "{answers}");
    }
}

#[test]
fn each_later_deploy_must_cure_what_a_release_has_broken() {
    for (reply, cart) in [(500, 200), (200, 500)] {
        let mut shop = Shop::with_new_backend();
        shop.cart = Some(cart);
        shop.play(After, Status(reply));
        for revision in [3, 4] {
            shop.follow_with(revision);
            let (finding, time) = shop.play(After, Status(reply));
            assert!(matches!(finding, Finding::Uncured(_)) && time >= PATIENCE, "{reply}: {finding:?} after {time:?}");
        }
    }
}

#[test]
fn cure_is_not_blamed_for_the_failures_before_it() {
    for later in [Some(200), None] {
        let mut shop = Shop::with_new_backend();
        shop.cart = Some(500);
        shop.play(After, Status(500));
        shop.follow_with(3);
        shop.cart = later;
        assert_eq!(shop.play(After, Status(200)).0, Finding::Passed(After), "{later:?}");
    }
}

#[test]
fn trial_that_has_passed_does_not_judge_a_later_deploy() {
    let mut shop = Shop::with_new_backend();
    shop.play(After, Status(200));
    shop.follow_with(3);
    assert_eq!(shop.step(After, Status(500)), None);
}

#[test]
fn route_without_tasks_passes_a_deploy_but_is_not_cured() {
    let mut shop = Shop::with_new_backend();
    shop.play(After, Status(500));
    shop.world.report(shop.world.running(shop.web)[0].id, TaskState::Failed);
    shop.follow_with(3);
    assert_eq!(shop.play(After, Status(500)).0, Finding::Passed(After));
    start_task(&mut shop.world, shop.web);
    shop.follow_with(4);
    assert!(matches!(shop.play(After, Status(500)).0, Finding::Uncured(_)));
}
