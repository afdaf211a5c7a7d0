//! Plays trials against nodes whose answers the tests choose.

#[path = "../../../../../agent/edge/src/site/habits.rs"]
mod habits;
mod site;
#[path = "../../../../../tests/cluster/releases/verdict_table.rs"]
mod verdict_table;
mod verdicts;

use std::assert_matches;
use std::time::Duration;

use skep_proto::model::stack::NAMESPACE_LABEL;
use skep_proto::model::{
    DesiredState, Mode, Moment, ServiceId, ServiceName, ServiceSpec, Slot, TaskId, TaskState, UpdateState, UpdateStatus,
};
use skep_proto::pb::{self, ProbeFailure, ReleaseWait};

use super::scope::ReleaseScope;
use super::starts::START_TIME_MAX;
use super::statistic::{DOUBT_TIME_MAX, PATIENCE};
use super::trial::{ReleaseTrial, TrialOrders};
use super::visits::by_last_visit;
use crate::fixture::{World, node_id, replicated};
use crate::releases::{Finding, TrialWait};
use skep_manager_state::store::{Change, Release};
use skep_manager_swarm::updates::TrialStage;
use skep_manager_swarm::updates::TrialStage::{After, Before, Beside};

const TICK: Duration = Duration::from_millis(250);

/// The behaviour of a node and its task.
#[derive(Clone, Copy, Debug)]
enum Reply {
    Status(u32),
    NoResponse(ProbeFailure),
    SilentNode,
}

use Reply::{NoResponse, SilentNode, Status};

impl Reply {
    fn message(self) -> Option<pb::EdgeReply> {
        let probe = match self {
            Status(status) => Some(pb::ProbeResult { status, failure: 0 }),
            NoResponse(failure) => Some(pb::ProbeResult { status: 0, failure: failure.into() }),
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
    /// The reply of a new task to the question whether it has started.
    start_reply: Reply,
    /// The requests of visitors in each reading of the logs, which are half a second apart.
    visits: Vec<pb::RequestRecord>,
    /// Whether the old task of `api` accepts connections.
    is_api_listening: bool,
}

/// Returns a request such as `POST /cart`. The status 499 stands for a hang, and 0 for an open request.
fn visit(request: &str, status: u32) -> pb::RequestRecord {
    let (method, path) = request.split_once(' ').unwrap();
    let [method, host, path, task] = [method, "a.test", path, "t"].map(str::to_owned);
    pb::RequestRecord { method, host, path, task, status, has_failed: Some(status >= 499), ..Default::default() }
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
        let trial = ReleaseTrial::default();
        Self {
            world,
            web,
            api,
            release,
            trial,
            now: Moment(0),
            probes: Vec::new(),
            start_reply: Status(200),
            visits: Vec::new(),
            is_api_listening: true,
        }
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
                Finding::Waiting(_) => {}
                finding => return (finding, self.now.since(start)),
            }
        }
        panic!("the trial does not end");
    }

    /// Answers all questions at once. Time passes only if there is none.
    fn step(&mut self, stage: TrialStage, reply: Reply) -> Finding {
        let mut orders = TrialOrders::default();
        let scope = ReleaseScope::new(&self.world.state, &self.release);
        let finding = self.trial.step(&scope, stage, self.now, &mut orders);
        if orders.probes.is_empty() && orders.log.is_none() && finding != Finding::Passed(stage) {
            self.now = self.now + TICK;
        }
        for order in orders.probes {
            self.trial.receive_probe(&order.check, reply.message().as_ref(), self.now);
            self.probes.push(order.probe);
        }
        for (_, probe) in orders.starts {
            self.trial.receive_start(&probe.task, self.start_reply.message().as_ref(), self.now);
        }
        for (service, ..) in orders.backends {
            self.trial.baseline.receive_backend(service, Some(self.is_api_listening));
        }
        if let Some(order) = orders.log {
            // The first reading has 30 rounds of visits.
            let rounds = (0..if order.positions.is_none() { 30 } else { 1 }).flat_map(|_| &self.visits);
            let records = rounds.map(|it| pb::RequestRecord { time_ns: self.world.now.0 * 1_000_000, ..it.clone() });
            let (waiting, records) = records.partition(|it| it.status == 0);
            let reply = pb::EdgeReply { records, waiting, ..Default::default() };
            self.trial.receive_logs(&scope, &[(node_id(1), reply)], self.now);
        }
        finding
    }

    /// Lets the visitors make these requests for a time.
    fn serve(&mut self, stage: TrialStage, visits: &[pb::RequestRecord], time: Duration) {
        let end = self.now + time;
        self.visits = visits.to_vec();
        while self.now < end {
            if self.step(stage, Status(200)) == Finding::Passed(stage) {
                self.now = self.now + TICK;
            }
        }
    }

    #[track_caller]
    fn assert_held(&mut self, stage: TrialStage, reply: Reply, until: Duration) {
        while self.now < Moment(0) + until {
            assert_matches!(self.step(stage, reply), Finding::Waiting(_));
        }
    }

    fn report(&self) -> pb::ReleaseReport {
        self.trial.report(self.now).0
    }

    /// Returns a release of `web` in which both versions serve.
    fn beside(before: Reply, edit: impl FnOnce(&mut ServiceSpec)) -> Self {
        let mut shop = Self::new();
        shop.begin(shop.web, before, edit);
        start_task(&mut shop.world, shop.web);
        shop
    }

    /// Replaces the task of `api`.
    fn with_new_backend() -> Self {
        Self::new().replace_backend(&[visit("POST /cart", 200)])
    }

    /// Does the same after these visits.
    fn replace_backend(mut self, before: &[pb::RequestRecord]) -> Self {
        self.visits = before.to_vec();
        let old = self.world.running(self.api)[0].id;
        self.begin(self.api, Status(200), |_| {});
        self.world.set_desired(old, DesiredState::Shutdown);
        self.world.report(old, TaskState::Shutdown);
        start_task(&mut self.world, self.api);
        self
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
        (Status(200), refused, "accepts no connection for a.test, on the port at which the earlier one answered"),
        (Status(200), garbled, "check the protocol"),
        (SilentNode, garbled, "check the protocol"),
        (SilentNode, Status(500), ""),
        (Status(200), Status(401), ""),
        (Status(200), Status(404), "GET a.test/ got 404"),
        (Status(200), Status(508), "GET a.test/ is redirected in a loop"),
        (Status(401), Status(404), ""),
        (Status(500), Status(500), ""),
        (garbled, garbled, ""),
        (Status(200), SilentNode, ""),
    ] {
        let why = failure(Shop::beside(before, |_| {}).play(Beside, after));
        assert!(why.contains(expected) && why.is_empty() == expected.is_empty(), "{before:?} {after:?}: {why}");
    }
}

#[test]
fn changed_route_is_compared_with_the_most_similar_old_one() {
    for (routes, status, named) in [
        ("b.test:80", 400, vec!["b.test"]),
        ("a.test:80 b.test:80", 404, vec!["a.test"]),
        ("a.test:80 b.test:80", 400, vec!["a.test", "b.test"]),
        ("a.test:80 b.test:81", 400, vec!["a.test"]),
        ("a.test:80,forward-auth=api:80", 500, vec![]),
    ] {
        let parsed = routes.split(' ').map(|text| text.parse().unwrap()).collect();
        let why = failure(Shop::beside(Status(200), |spec| spec.routes = parsed).play(Beside, Status(status)));
        assert_eq!(Vec::from_iter(["a.test", "b.test"].into_iter().filter(|it| why.contains(it))), named, "{routes}");
    }
}

#[test]
fn program_may_fail_while_it_warms_up_and_longer_if_it_says_so() {
    for (status, time) in [(500, PATIENCE - 2 * TICK), (503, 4 * PATIENCE)] {
        let mut shop = Shop::beside(Status(200), |_| {});
        shop.assert_held(Beside, Status(status), time);
        assert_eq!(shop.play(Beside, Status(200)).0, Finding::Passed(Beside));
    }
}

#[test]
fn route_may_fail_while_another_service_starts() {
    for reply in [Status(502), NoResponse(ProbeFailure::Broken)] {
        let mut shop = Shop::beside(Status(200), |_| {});
        shop.world.update(shop.api, |spec| spec.task.container.image = "slow".into());
        let starting = shop.world.task(shop.api, Slot::Replica(1));
        shop.assert_held(Beside, reply, 3 * PATIENCE);
        shop.world.place();
        shop.world.report(starting, TaskState::Running);
        assert!(failure(shop.play(Beside, reply)).contains("GET a.test/ got"), "{reply:?}");
    }
}

#[test]
fn key_turns_probes_and_counts_off() {
    let mut shop = Shop::beside(Status(200), |spec| spec.routes[0].is_unjudged = true);
    shop.serve(Beside, &[pb::RequestRecord { spec_version: 2, ..visit("GET /", 500) }], PATIENCE);
    assert_eq!(shop.play(Beside, Status(500)), (Finding::Passed(Beside), Duration::ZERO));
    assert_eq!(shop.probes, []);
}

#[test]
fn pass_beside_the_old_task_does_not_count_for_the_end() {
    let mut shop = Shop::beside(Status(200), |_| {});
    shop.play(Beside, Status(200));
    assert!(failure(shop.play(After, Status(500))).contains("got 500"));
}

#[test]
fn backend_is_not_blamed_while_its_proxy_is_on_trial() {
    let mut shop = Shop::with_new_backend();
    shop.world.update(shop.web, |spec| spec.task.container.image = "new".into());
    start_task(&mut shop.world, shop.web);
    shop.assert_held(After, Status(502), 3 * PATIENCE);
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
        shop.assert_held(After, Status(200), 3 * PATIENCE);
    }
}

#[test]
fn backend_fails_if_the_task_of_its_proxy_has_failed_and_does_not_return() {
    let mut shop = Shop::with_new_backend();
    let task = shop.world.running(shop.web)[0].id;
    shop.world.report(task, TaskState::Failed);
    assert!(failure(shop.play(After, Status(200))).contains("the tasks of service web fail"));
}

#[test]
fn backend_waits_for_a_proxy_that_starts_slowly_after_a_failure() {
    let mut shop = Shop::with_new_backend();
    let task = shop.world.running(shop.web)[0].id;
    shop.world.report(task, TaskState::Failed);
    shop.world.set_desired(task, DesiredState::Shutdown);
    let next = shop.world.task(shop.web, Slot::Replica(1));
    shop.world.place();
    shop.assert_held(After, Status(200), 2 * START_TIME_MAX);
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
fn backend_is_compared_with_the_time_before_an_update_that_has_just_begun() {
    let mut shop = Shop::new();
    shop.begin(shop.web, Status(200), |_| {});
    let of_proxy = std::mem::take(&mut shop.trial);
    let backend = Release::Service { id: shop.api, spec_version: 2 };
    shop.trial.adopt_answers(&of_proxy, &ReleaseScope::new(&shop.world.state, &backend), shop.now);
    shop.begin(shop.api, Status(502), |_| {});
    start_task(&mut shop.world, shop.web);
    complete_update(&mut shop.world, shop.web);
    assert!(failure(shop.play(After, Status(500))).contains("got 500"));
}

#[test]
fn new_leader_judges_by_the_stored_probes() {
    let mut shop = Shop::with_new_backend();
    shop.trial = ReleaseTrial::restored(&shop.trial.baseline_to_store(shop.now).unwrap());
    assert!(failure(shop.play(After, Status(502))).contains("GET a.test/ got 502"));
}

#[test]
fn backend_is_probed_only_when_its_old_task_has_ended() {
    let mut shop = Shop::new();
    let old = shop.world.running(shop.api)[0].id;
    shop.begin(shop.api, Status(200), |_| {});
    start_task(&mut shop.world, shop.api);
    shop.world.set_desired(old, DesiredState::Shutdown);
    shop.serve(After, &[], 3 * PATIENCE);
    assert_eq!(shop.report().wait(), ReleaseWait::OldTasks);
    shop.world.report(old, TaskState::Shutdown);
    assert!(failure(shop.play(After, Status(500))).contains("got 500"));
}

#[test]
fn answers_over_connections_to_the_old_backend_pass_no_release() {
    let mut shop = Shop::new();
    shop.visits = vec![visit("POST /cart", 200)];
    let old = shop.world.running(shop.api)[0].id;
    shop.begin(shop.api, Status(200), |_| {});
    start_task(&mut shop.world, shop.api);
    shop.serve(Beside, &[visit("POST /cart", 200)], PATIENCE);
    shop.world.set_desired(old, DesiredState::Shutdown);
    shop.world.report(old, TaskState::Shutdown);
    assert_eq!(shop.step(After, Status(200)), Finding::Waiting(TrialWait::Probe));
    shop.visits = vec![visit("POST /cart", 500)];
    assert!(failure(shop.play(After, Status(200))).contains("POST a.test/cart got 500"));
}

#[test]
fn requests_behind_a_proxy_fail_a_release_only_if_they_are_worse_and_stay_so() {
    let ok = visit("GET /orders/1", 200);
    let crawler = visit("GET /search", 500);
    let of_robot = pb::RequestRecord { has_failed: Some(false), ..visit("GET /x", 500) };
    let without_task = pb::RequestRecord { task: String::new(), ..visit("POST /item", 502) };
    for (case, before, after, expected) in [
        ("other ids", vec![ok.clone()], vec![visit("GET /orders/2", 500)], "GET a.test/orders/* got 500 ("),
        ("a new path", vec![ok.clone()], vec![ok.clone(), visit("GET /new", 500)], "GET a.test/new got 500 ("),
        ("dropped connections", vec![visit("POST /item", 200)], vec![without_task], "POST a.test/item got 502 ("),
        ("hangs", vec![ok.clone()], vec![visit("GET /orders/2", 499)], "GET a.test/orders/* hung ("),
        ("beside a crawler", vec![ok.clone(), crawler.clone()], vec![visit("GET /orders/2", 500)], "got 500 ("),
        (
            "a flaky path",
            vec![crawler.clone(), visit("GET /search", 200), visit("GET /search", 200)],
            vec![crawler.clone()],
            "got 500 (",
        ),
        ("a crawler", vec![visit("GET /search", 200), crawler.clone()], vec![crawler], ""),
        ("a robot", vec![ok.clone()], vec![of_robot], ""),
        ("refusals", vec![ok], vec![visit("GET /orders/2", 403)], ""),
    ] {
        let mut shop = Shop::new().replace_backend(&before);
        shop.serve(After, &after, PATIENCE / 2);
        let why = failure(shop.play(After, Status(200)));
        assert!(why.contains(expected) && why.is_empty() == expected.is_empty(), "{case}: {why}");
    }
}

#[test]
fn rare_path_that_always_fails_is_not_hidden_by_a_busy_one() {
    let visits = |status| [vec![visit("GET /orders/1", 200); 99], vec![visit("POST /cart", status)]].concat();
    let mut shop = Shop::new().replace_backend(&visits(200));
    shop.serve(After, &[visits(500), visits(403), visits(500)].concat(), PATIENCE / 2);
    let why = failure(shop.play(After, Status(200)));
    assert!(why.starts_with("the new version fails each request for a path") && why.contains("/cart got 500"), "{why}");
}

#[test]
fn burst_or_warm_up_fails_no_release() {
    for (time, later) in [(2 * TICK, Vec::new()), (PATIENCE - 4 * TICK, vec![visit("POST /cart", 200)])] {
        let mut shop = Shop::with_new_backend();
        shop.serve(After, &vec![visit("POST /cart", 500); 5], time);
        shop.visits = later;
        let (finding, waited) = shop.play(After, Status(200));
        assert!(finding == Finding::Passed(After) && waited <= DOUBT_TIME_MAX / 2, "{finding:?} {waited:?}");
    }
}

#[test]
fn side_by_side_only_a_failure_that_the_old_version_lacks_is_evidence() {
    for (repeat_status, expected) in [(200, "the earlier one 0 of 30: GET a.test/cart got 500 ("), (500, "")] {
        let mut shop = Shop::new();
        shop.visits = vec![visit("GET /cart", 200)];
        shop.begin(shop.web, Status(200), |_| {});
        start_task(&mut shop.world, shop.web);
        let repeated = pb::RequestRecord {
            spec_version: 2,
            first_status: 500,
            repeat_status,
            ..visit("GET /cart", repeat_status)
        };
        shop.serve(Beside, &[repeated], PATIENCE);
        let (finding, time) = shop.play(Beside, Status(200));
        let why = failure((finding, time));
        assert!(why.contains(expected) && why.is_empty() == expected.is_empty() && time <= TICK, "{why}");
    }
}

#[test]
fn open_requests_hold_a_release_and_fail_it_when_they_hang() {
    let mut shop = Shop::with_new_backend();
    shop.serve(After, &[], 2 * PATIENCE);
    let open = |duration_us| vec![pb::RequestRecord { duration_us, ..visit("POST /cart", 0) }; 3];
    shop.serve(After, &open(3_000_000), PATIENCE / 2);
    assert_eq!(shop.report().wait(), ReleaseWait::SlowRequest);
    shop.visits = open(10_000_000);
    assert!(failure(shop.play(After, Status(200))).contains("POST a.test/cart hung (3 times)"));
}

#[test]
fn request_that_hangs_on_an_unknown_task_counts_once_all_new_tasks_have_started() {
    let mut shop = Shop::new();
    shop.visits = vec![visit("POST /cart", 200)];
    shop.begin(shop.web, Status(200), |spec| spec.mode = Mode::Replicated { replicas: 2 });
    start_task(&mut shop.world, shop.web);
    let second = shop.world.task(shop.web, Slot::Replica(2));
    shop.world.place();
    shop.world.report(second, TaskState::Running);
    let open = pb::RequestRecord { task: String::new(), spec_version: 2, ..visit("POST /cart", 0) };
    shop.start_reply = NoResponse(ProbeFailure::Silent);
    shop.serve(Beside, &vec![pb::RequestRecord { duration_us: 30_000_000, ..open }; 3], PATIENCE);
    shop.assert_held(Beside, Status(200), 3 * PATIENCE);
    shop.start_reply = Status(404);
    let (finding, time) = shop.play(Beside, Status(200));
    assert!((PATIENCE..2 * PATIENCE).contains(&time), "{time:?}");
    assert!(failure((finding, time)).contains("POST a.test/cart hung (3 times)"));
}

#[test]
fn hanging_path_is_not_hidden_by_a_busy_one_or_by_an_export() {
    let busy = vec![visit("GET /orders/1", 200); 99];
    let export = pb::RequestRecord { duration_us: 600_000_000, ..visit("POST /cart", 200) };
    let mut shop = Shop::new().replace_backend(&[busy.clone(), vec![export]].concat());
    let open = pb::RequestRecord { duration_us: 55_000_000, ..visit("POST /cart", 0) };
    shop.serve(After, &busy, DOUBT_TIME_MAX);
    shop.serve(After, &[busy, vec![open; 3]].concat(), PATIENCE / 2);
    let why = failure(shop.play(After, Status(200)));
    assert!(why.contains("POST a.test/cart hung (3 times)"), "{why}");
}

#[test]
fn large_swarm_is_judged_where_visitors_have_entered_last() {
    let visited = |times: &[u64]| {
        let records = times.iter().map(|time| pb::RequestRecord { time_ns: *time, ..Default::default() }).collect();
        Some(pb::EdgeReply { records, ..Default::default() })
    };
    let replies = (1..).map(node_id).zip([visited(&[]), None, visited(&[5]), visited(&[7])]);
    assert_eq!(by_last_visit(replies.collect()), [4, 3, 1].map(node_id));
}

#[test]
fn release_that_was_rolled_back_is_no_part_of_the_baseline() {
    let mut shop = Shop::new();
    let good = shop.world.service(shop.api).spec.clone();
    shop.world.update(shop.api, |spec| spec.task.container.image = "bad".into());
    let bad = start_task(&mut shop.world, shop.api);
    let during = shop.world.now + Duration::from_secs(5);
    shop.world.wait(Duration::from_secs(10));
    shop.world.set_desired(bad, DesiredState::Shutdown);
    shop.world.report(bad, TaskState::Shutdown);
    shop.world.update(shop.api, |spec| *spec = good);
    complete_update(&mut shop.world, shop.api);
    shop.world.wait(Duration::from_secs(8));
    let release = Release::Service { id: shop.api, spec_version: 4 };
    let times = ReleaseScope::new(&shop.world.state, &release).other_times();
    assert_eq!([during, shop.world.now].map(|at| times.iter().any(|it| it.contains(&at))), [true, false]);
}

#[test]
fn service_that_accepts_no_connection_cannot_fail_a_route() {
    let mut shop = Shop { is_api_listening: false, ..Shop::new() }.replace_backend(&[visit("POST /cart", 200)]);
    shop.serve(After, &[visit("POST /cart", 500)], 2 * PATIENCE);
    assert_eq!(shop.play(After, Status(500)).0, Finding::Passed(After));
    assert_eq!(shop.report().judged, "a.test: nothing, because no changed service can affect it");
}

#[test]
fn success_says_what_it_has_seen() {
    let (cart, file) = (|status| vec![visit("POST /cart", status)], |status| vec![visit("GET /app.js", status)]);
    for (before, after, judged, warning) in [
        (Vec::new(), Vec::new(), "a.test: only GET /, which got 200", ""),
        (cart(200), cart(200), " requests, none failed", ""),
        (cart(500), cart(500), " failed as before: POST a.test/cart got 500", ""),
        (cart(200), cart(403), " requests, none with 5xx", "that had an answer: POST a.test/cart got 403 ("),
        (file(200), file(404), " requests, none failed", ""),
        (Vec::new(), cart(500), " failed: POST a.test/cart got 500 (", "too few requests prove it"),
    ] {
        let mut shop = Shop::new().replace_backend(&before);
        shop.serve(After, &after, PATIENCE / 2);
        assert_eq!(shop.play(After, Status(200)), (Finding::Passed(After), Duration::ZERO));
        let (report, warnings) = (shop.report(), shop.report().warnings.concat());
        assert!(report.judged.contains(judged), "{report:?}");
        assert!(warnings.contains(warning) && warnings.is_empty() == warning.is_empty(), "{report:?}");
    }
}

#[test]
fn success_counts_the_requests_that_no_task_took() {
    let unserved = pb::RequestRecord { task: String::new(), ..visit("POST /cart", 503) };
    let mut shop = Shop::new();
    let old = shop.world.running(shop.web)[0].id;
    shop.begin(shop.web, Status(200), |_| {});
    shop.world.set_desired(old, DesiredState::Shutdown);
    shop.world.report(old, TaskState::Shutdown);
    shop.serve(After, &[unserved], 2 * TICK);
    start_task(&mut shop.world, shop.web);
    shop.serve(After, &[visit("POST /cart", 200)], PATIENCE / 2);
    assert_eq!(shop.play(After, Status(200)).0, Finding::Passed(After));
    assert!(shop.report().judged.contains("of them because no task was ready"), "{:?}", shop.report());
}

#[test]
fn route_that_is_still_broken_gets_a_warning_and_fails_no_release() {
    for (after, warnings) in [(500, 1), (200, 0)] {
        let mut shop = Shop::new();
        shop.trial.known_broken.insert("a.test".to_owned());
        shop.begin(shop.web, Status(500), |_| {});
        start_task(&mut shop.world, shop.web);
        assert_eq!(shop.play(After, Status(after)).0, Finding::Passed(After));
        assert_eq!(shop.report().warnings.len(), warnings);
    }
}
