//! The state of one release on trial: asks for probes, and derives the finding from the answers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_proto::model::rollout::DEADLINE_DEFAULT;
use skep_proto::model::text::shorten;
use skep_proto::model::{Moment, NodeId, Service, ServiceId};
use skep_proto::pb::{self, ProbeFailure, ReleaseWait};

use super::scope::{ReleaseScope, Side};
use super::statistic::{DOUBT_TIME_MAX, PATIENCE};
use super::visits::{LogOrder, START_TIME_MAX, VisitLog};
use crate::policy::{Finding, TrialStage};
use crate::routes::probes::{ProbedRoute, explain, is_answer, is_misdirected};

/// A route fails only after so many probes.
const PROBES_MIN: usize = 3;

/// The time from the answer to a probe until the next one, and the same for a route that has failed.
const PROBE_PAUSE: Duration = Duration::from_millis(250);
const FAILED_PAUSE: Duration = Duration::from_secs(5);

/// A release waits this long for a probe that cannot fail it, and before it reports a wait.
const SHORT_WAIT: Duration = Duration::from_secs(2);

/// A message names so many routes, and so many bytes of a task's error.
const ROUTES_SHOWN: usize = 5;
const ERROR_BYTES_MAX: usize = 120;

/// Identifies the probes of one route at one stage.
pub(super) type CheckKey = (TrialStage, ServiceId, String);

/// A probe that must be sent.
pub(super) struct ProbeOrder {
    pub(super) check: CheckKey,
    pub(super) node: NodeId,
    pub(super) probe: pb::TaskProbe,
}

/// The probes of one route at one stage.
#[derive(Default)]
struct RouteCheck {
    route: pb::HttpRoute,
    since: Moment,
    /// `None` while a probe is under way.
    next_at: Option<Moment>,
    sent: usize,
    /// Number of probes with a result.
    results: usize,
    last: Option<pb::ProbeResult>,
    /// The path to which redirects have led the last probe.
    end: String,
    /// The task of the last probe.
    task: String,
}

/// The result of the probes of a route, or of its visits.
enum CheckOutcome {
    Open(ReleaseWait),
    Passed,
    /// The text says what had an answer before the release, and fails.
    Regressed(String),
    /// The port or the protocol is wrong.
    Misdirected(String),
}

/// The questions that a trial needs answered.
#[derive(Default)]
pub(super) struct TrialOrders {
    pub(super) probes: Vec<ProbeOrder>,
    pub(super) log: Option<LogOrder>,
    /// The tasks of which the trial must know whether they accept connections.
    pub(super) backends: Vec<(ServiceId, NodeId, String)>,
}

/// One release on trial. All times come from a clock that is never set.
#[derive(Default)]
pub(super) struct ReleaseTrial {
    stage: TrialStage,
    stage_since: Moment,
    /// The checks of the stage `Before` are the baseline. They stay for the whole trial.
    checks: BTreeMap<CheckKey, RouteCheck>,
    /// The time at which the baseline was complete.
    baseline_at: Option<Moment>,
    /// Number of the questions about backends without an answer. `None` before they are asked.
    open_backends: Option<usize>,
    /// The changed services whose old tasks accept no connection.
    deaf: BTreeSet<ServiceId>,
    /// The services that the release can affect. `None` stands for all.
    affected: Option<BTreeSet<ServiceId>>,
    visits: VisitLog,
    /// The time since which only new tasks run.
    settled_at: Option<Moment>,
    /// The keys of the routes that had a problem when the release began.
    pub(super) known_broken: BTreeSet<String>,
    /// The routes that had an answer before the release, and whose probes fail.
    pub(super) broken: Vec<pb::BaselineProbe>,
    /// The last reason for a wait, with its route and its beginning.
    wait: Option<(ReleaseWait, String, Moment)>,
    /// Whether the last stage has had a result.
    has_result: bool,
}

impl ReleaseTrial {
    /// Continues the trial of an earlier leader.
    pub(super) fn restored(baseline: &pb::ReleaseBaseline) -> Self {
        let checks = baseline.probes.iter().filter_map(|probe| {
            let route = probe.route.clone()?;
            let key = (TrialStage::Before, ServiceId::from_bytes(&probe.service_id).ok()?, route.key());
            Some((key, RouteCheck { route, last: probe.result, ..RouteCheck::default() }))
        });
        // The old tasks may be gone, and a broken new one accepts no connection.
        Self { checks: checks.collect(), open_backends: Some(0), ..Self::default() }
    }

    /// Takes the answers from before a release that has just begun. Its tasks may have stopped already, as when
    /// Docker sends one service after the other.
    pub(super) fn adopt_answers(&mut self, other: &Self, scope: &ReleaseScope<'_>, now: Moment) {
        let is_young = other.baseline_at.is_some_and(|at| now < at + DOUBT_TIME_MAX / 2);
        let is_open = scope.own.is_some() && is_young && !other.has_result;
        for (key, check) in other.checks.iter().filter(|((stage, ..), _)| is_open && *stage == TrialStage::Before) {
            if check.last.is_some_and(is_answer) && scope.routed_services().any(|it| it.id == key.1) {
                let adopted = RouteCheck { route: check.route.clone(), last: check.last, ..RouteCheck::default() };
                self.checks.insert(key.clone(), adopted);
            }
        }
    }

    /// Returns the baseline if it has evidence. The release waits until it is stored, at most for [`PATIENCE`].
    pub(super) fn baseline_to_store(&self, now: Moment) -> Option<pb::ReleaseBaseline> {
        self.baseline_at.filter(|at| now < *at + PATIENCE)?;
        let known = self.checks.iter().filter(|((stage, ..), it)| *stage == TrialStage::Before && it.last.is_some());
        let probes = known.map(|((_, service, _), check)| pb::BaselineProbe {
            service_id: service.to_bytes(),
            route: Some(check.route.clone()),
            result: check.last,
        });
        Some(pb::ReleaseBaseline { probes: probes.collect(), ..Default::default() }).filter(|it| !it.probes.is_empty())
    }

    /// Adds the questions that are due to `orders`. Returns the finding, or `None` before the baseline.
    pub(super) fn step(
        &mut self,
        scope: &ReleaseScope<'_>,
        stage: TrialStage,
        now: Moment,
        orders: &mut TrialOrders,
    ) -> Option<Finding> {
        orders.log = self.visits.order(scope, now);
        if self.baseline_at.is_none() {
            self.baseline_at = Some(self.take_baseline(scope, now, orders).then_some(now)?);
            self.affected = scope.affected(&self.deaf);
        }
        if stage != self.stage {
            (self.stage, self.stage_since, self.settled_at) = (stage, now, None);
            self.checks.retain(|(stage, ..), _| *stage == TrialStage::Before);
        }
        if stage == TrialStage::Before {
            return Some(self.conclude(scope, Vec::new(), now));
        }
        let has_old_task = now < self.stage_since + DEADLINE_DEFAULT && scope.has_stopping_backend(&self.deaf);
        if stage == TrialStage::After && !has_old_task && self.settled_at.is_none() {
            (self.settled_at, self.visits.next_at) = (Some(now), now);
            orders.log = orders.log.take().or_else(|| self.visits.order(scope, now));
        }
        let routes = scope.judged_routes();
        let mut outcomes = Vec::new();
        for route in &routes {
            outcomes.push((route.route.key(), self.check(scope, route, now, orders)));
            outcomes.push((route.route.key(), self.check_visits(scope, route, now)));
        }
        for service in scope.routed_services().filter(|it| routes.iter().all(|route| route.service != it.id)) {
            if stage == TrialStage::After && self.has_answered(service.id) && self.can_affect(service.id) {
                outcomes.push((service.spec.routes[0].key(), self.check_unserved(scope, service, now)));
            }
        }
        Some(self.conclude(scope, outcomes, now))
    }

    /// Derives the finding from the outcomes of the routes with these keys.
    fn conclude(&mut self, scope: &ReleaseScope<'_>, outcomes: Vec<(String, CheckOutcome)>, now: Moment) -> Finding {
        let earlier_wait = self.wait.take();
        let mut reasons = Vec::new();
        for (key, outcome) in outcomes {
            match outcome {
                CheckOutcome::Open(wait) if self.wait.is_none() => {
                    let same = earlier_wait.as_ref().filter(|(earlier, ..)| *earlier == wait);
                    self.wait = Some((wait, key, same.map_or(now, |(.., since)| *since)));
                }
                CheckOutcome::Open(_) | CheckOutcome::Passed => {}
                CheckOutcome::Regressed(why) => reasons.push(why),
                CheckOutcome::Misdirected(why) => {
                    self.has_result = true;
                    return Finding::Failed(why);
                }
            }
        }
        self.has_result |= !reasons.is_empty() || (self.stage == TrialStage::After && self.wait.is_none());
        if reasons.is_empty() {
            return Finding::Passed(if self.wait.is_some() { TrialStage::Before } else { self.stage });
        }
        self.wait = None;
        self.visits.next_at = self.visits.next_at.max(self.visits.read_at.unwrap_or_default() + FAILED_PAUSE);
        reasons.truncate(ROUTES_SHOWN);
        let advice =
            if scope.is_from_command { "deploy once with --no-judge" } else { "write `judge: false` in the route" };
        Finding::Failed(format!("{}; if this is intended, {advice}", reasons.join("; ")))
    }

    /// Returns whether the release can affect the routes of a service.
    pub(super) fn can_affect(&self, service: ServiceId) -> bool {
        self.affected.as_ref().is_none_or(|it| it.contains(&service))
    }

    /// Judges a service whose routes had an answer, and that has no ready task. A proxy's health check may go
    /// through the changed backend.
    fn check_unserved(&mut self, scope: &ReleaseScope<'_>, service: &Service, now: Moment) -> CheckOutcome {
        let is_late = now >= self.stage_since + DEADLINE_DEFAULT;
        let has_had_time = is_late || (now >= self.stage_since + START_TIME_MAX && !scope.is_warming_up(service));
        match scope.crash_of(service) {
            Some(task) if has_had_time => {
                let error = shorten(&task.status.error, ERROR_BYTES_MAX).replace(char::is_control, " ");
                CheckOutcome::Regressed(format!("the tasks of service {} fail ({error})", service.spec.name))
            }
            None if !scope.awaits_task_of(service, is_late) => CheckOutcome::Passed,
            _ => {
                // Its next task gets its own time.
                self.checks.retain(|(stage, id, _), _| *stage == TrialStage::Before || *id != service.id);
                CheckOutcome::Open(ReleaseWait::Task)
            }
        }
    }

    /// Returns whether a route of a service had an answer before the release.
    fn has_answered(&self, id: ServiceId) -> bool {
        let mut baseline = self.checks.iter().filter(|((stage, own, _), _)| (*stage, *own) == (TrialStage::Before, id));
        baseline.any(|(_, check)| check.last.is_some_and(is_answer))
    }

    /// Returns whether a route may fail only because its program or another service is not ready.
    fn has_excuse(&self, scope: &ReleaseScope<'_>, now: Moment) -> bool {
        let mut current = self.checks.iter().filter(|((stage, ..), _)| *stage != TrialStage::Before);
        let is_starting = current.any(|(_, check)| check.last.is_some_and(|result| result.status == 503));
        let is_early = now < self.stage_since + START_TIME_MAX;
        (is_starting && is_early)
            || (now < self.stage_since + DEADLINE_DEFAULT && scope.has_starting_neighbor(is_early))
    }

    fn check_visits(&mut self, scope: &ReleaseScope<'_>, route: &ProbedRoute<'_>, now: Moment) -> CheckOutcome {
        let is_own = scope.own.is_some_and(|own| own.id == route.service);
        let has_excuse = self.has_excuse(scope, now) || scope.has_rival(route.service);
        let is_judged = self.can_affect(route.service) && (is_own || self.stage == TrialStage::After);
        let is_behind_proxy = scope.side(&self.deaf, Some(route.service)) == Some(Side::New);
        let since = match self.settled_at {
            None if self.stage == TrialStage::After && !is_own => return CheckOutcome::Open(ReleaseWait::OldTasks),
            Some(at) if self.visits.read_at < Some(at) => return CheckOutcome::Open(ReleaseWait::None),
            settled_at => settled_at.unwrap_or(self.stage_since),
        };
        let Some(requests) = self.visits.routes.get_mut(&route.route.key()).filter(|_| is_judged) else {
            return CheckOutcome::Passed;
        };
        if has_excuse && now < since + DEADLINE_DEFAULT {
            requests.excuse(now);
        }
        match requests.proof() {
            Some(why) => CheckOutcome::Regressed(why),
            None if requests.is_in_doubt(since, now) => CheckOutcome::Open(ReleaseWait::Failures),
            None if requests.has_slow_request && now < since + DOUBT_TIME_MAX => {
                CheckOutcome::Open(ReleaseWait::SlowRequest)
            }
            None if is_behind_proxy && requests.lacks_requests() && now < since + 2 * SHORT_WAIT => {
                CheckOutcome::Open(ReleaseWait::None)
            }
            None => CheckOutcome::Passed,
        }
    }

    /// Asks each question about the old version once. Returns whether all answers are known, or will not come.
    fn take_baseline(&mut self, scope: &ReleaseScope<'_>, now: Moment, orders: &mut TrialOrders) -> bool {
        if self.open_backends.is_none() {
            let backends = scope.possible_backends().into_iter();
            orders.backends = backends.map(|(service, node, task)| (service, node, task.id.to_string())).collect();
            self.open_backends = Some(orders.backends.len());
        }
        let mut is_complete = self.visits.read_at.is_some() && self.open_backends == Some(0);
        for route in scope.earlier_routes() {
            let (key, check) = self.check_of(TrialStage::Before, &route, now);
            let is_late = check.next_at.is_some() && now >= check.since + SHORT_WAIT;
            if check.last.is_none() && !is_late {
                is_complete = false;
                orders.probes.extend(check.order(key, &route, now));
            }
        }
        is_complete
    }

    fn check_of(&mut self, stage: TrialStage, route: &ProbedRoute<'_>, now: Moment) -> (CheckKey, &mut RouteCheck) {
        let key = (stage, route.service, route.route.key());
        let new = || RouteCheck { route: route.route.clone(), since: now, next_at: Some(now), ..RouteCheck::default() };
        (key.clone(), self.checks.entry(key).or_insert_with(new))
    }

    /// Returns the test for the results that fail a route, or `None` if the route is not judged.
    fn failure_test(&self, route: &ProbedRoute<'_>, is_own: bool) -> Option<fn(pb::ProbeResult) -> bool> {
        let has_user = |route: &pb::HttpRoute| !route.forward_auth.is_empty() || !route.basic_auth.is_empty();
        let Some((earlier, result)) = self.baseline_of(route) else {
            return if is_own { Some(is_misdirected) } else { None };
        };
        if !is_answer(result) || !self.can_affect(route.service) {
            return None;
        }
        // A program behind a new rule for access may rely on headers that a probe does not have.
        let has_new_user = has_user(route.route) && !has_user(earlier);
        // A further port may have another server, such as one for WebSocket that answers a GET with 400.
        if has_new_user || (route.is_added_to(earlier) && route.route.port != earlier.port) {
            return if is_own { Some(is_misdirected) } else { None };
        }
        // A further host may have no first page.
        if result.status < 400 && !route.is_added_to(earlier) && !route.route.host.starts_with('*') {
            return Some(|result| !is_answer(result) || result.status == 404);
        }
        Some(|result| !is_answer(result))
    }

    /// Returns a route as it was before the change, with its result. A new host is compared with the same path
    /// of its service.
    fn baseline_of(&self, route: &ProbedRoute<'_>) -> Option<(&pb::HttpRoute, pb::ProbeResult)> {
        let key = route.route.key();
        let baseline =
            || self.checks.iter().filter(|((stage, ..), it)| *stage == TrialStage::Before && it.last.is_some());
        let similar =
            || baseline().find(|((_, service, _), it)| *service == route.service && it.route.path == route.route.path);
        let (_, check) = baseline().find(|((.., known), _)| *known == key).or_else(similar)?;
        Some((&check.route, check.last?))
    }

    fn check(
        &mut self,
        scope: &ReleaseScope<'_>,
        route: &ProbedRoute<'_>,
        now: Moment,
        orders: &mut TrialOrders,
    ) -> CheckOutcome {
        let is_own = scope.own.is_some_and(|own| own.id == route.service);
        if !is_own && self.settled_at.is_none() {
            return CheckOutcome::Passed;
        }
        let Some(fails) = self.failure_test(route, is_own) else { return self.look_at(route, now, orders) };
        let had_answer = self.baseline_of(route).is_some_and(|(_, result)| is_answer(result));
        let has_excuse = self.has_excuse(scope, now);
        let has_rival = now < self.stage_since + DEADLINE_DEFAULT && scope.has_rival(route.service);
        // A proxy may close the connection while its backend starts.
        let is_unchanged = self.baseline_of(route).is_some_and(|(earlier, _)| earlier == route.route);
        let (key, check) = self.check_of(self.stage, route, now);
        if check.last.is_some_and(|result| !fails(result)) {
            self.broken.retain(|it| it.route.as_ref() != Some(route.route));
            return CheckOutcome::Passed;
        }
        if check.last.is_some_and(|result| has_rival || (has_excuse && (is_unchanged || !is_misdirected(result)))) {
            check.since = now;
        }
        let is_late = now >= check.since + PATIENCE;
        // A node may fall silent after its first results. That fails no release, but cures none either.
        let is_silent = check.results < PROBES_MIN && check.next_at.is_some() && check.sent > check.results;
        if is_late && is_silent && !scope.is_at_rest {
            return CheckOutcome::Passed;
        }
        orders.probes.extend(check.order(key, route, now));
        let Some(last) = check.last.filter(|_| is_late && check.results >= PROBES_MIN) else {
            return CheckOutcome::Open(ReleaseWait::Probe);
        };
        let text = explain(route.route, last, &check.end);
        let probe =
            pb::BaselineProbe { service_id: route.service.to_bytes(), route: Some(route.route.clone()), result: None };
        if had_answer && !is_answer(last) && !self.broken.contains(&probe) {
            self.broken.push(probe);
        }
        match is_misdirected(last) {
            true => CheckOutcome::Misdirected(text),
            false => CheckOutcome::Regressed(format!("{text}, but had an answer before the release")),
        }
    }

    /// Probes a route once for the report, although no result can fail it.
    fn look_at(&mut self, route: &ProbedRoute<'_>, now: Moment, orders: &mut TrialOrders) -> CheckOutcome {
        if self.settled_at.is_none()
            || self.baseline_of(route).is_some_and(|(_, it)| it.failure() == ProbeFailure::Silent)
        {
            return CheckOutcome::Passed;
        }
        let (key, check) = self.check_of(self.stage, route, now);
        if check.last.is_some() || now >= check.since + SHORT_WAIT {
            return CheckOutcome::Passed;
        }
        orders.probes.extend(check.order(key, route, now));
        CheckOutcome::Open(ReleaseWait::Probe)
    }

    /// Takes the reply of a node to a probe. `None` means that the node was silent.
    pub(super) fn receive_probe(&mut self, key: &CheckKey, reply: Option<&pb::EdgeReply>, now: Moment) {
        let Some(check) = self.checks.get_mut(key).filter(|check| check.next_at.is_none()) else { return };
        let has_failed = now >= check.since + PATIENCE && check.results >= PROBES_MIN;
        check.next_at = Some(now + if has_failed { FAILED_PAUSE } else { PROBE_PAUSE });
        let Some(reply) = reply else { return };
        (check.last, check.results) = (reply.probe, check.results + 1);
        check.end.clone_from(&reply.probe_path);
        if key.0 != TrialStage::Before && reply.probe.is_some_and(is_answer) {
            self.visits.started.extend([String::new(), check.task.clone()]);
        }
    }

    /// Takes the answer to the question whether an old task of a service accepts connections.
    pub(super) fn receive_backend(&mut self, service: ServiceId, is_listening: Option<bool>) {
        self.open_backends = self.open_backends.map(|count| count.saturating_sub(1));
        self.deaf.extend((is_listening == Some(false)).then_some(service));
    }

    /// Takes the access logs of the nodes that have answered.
    pub(super) fn receive_logs(&mut self, scope: &ReleaseScope<'_>, replies: &[(NodeId, pb::EdgeReply)], now: Moment) {
        self.visits.receive((scope, &self.deaf), replies, self.settled_at, now);
    }

    /// Says why the release waits, or what has judged it. Also returns for each route of `known_broken` how it
    /// still fails, or `None` if it does not.
    pub(super) fn report(&self, now: Moment) -> (pb::ReleaseReport, Vec<(String, Option<String>)>) {
        let mut report = pb::ReleaseReport::default();
        if let Some((wait, route, _)) = self.wait.as_ref().filter(|(.., since)| now >= *since + SHORT_WAIT) {
            (report.wait, report.route) = ((*wait).into(), route.clone());
        }
        let (mut lines, mut notes) = (Vec::new(), Vec::new());
        let checks = self.checks.iter().filter(|((stage, ..), _)| *stage == TrialStage::After && self.wait.is_none());
        for ((_, service, key), check) in checks {
            let requests = self.visits.routes.get(key);
            let path = if check.route.path.is_empty() { "/" } else { &check.route.path };
            let probed = check.last.map(|last| match last.failure() {
                ProbeFailure::None => format!("only GET {path}, which got {}", last.status),
                _ => format!("only GET {path}, which got no response"),
            });
            let evidence = match requests.and_then(|it| it.summary()).or(probed) {
                _ if !self.can_affect(*service) => "nothing, because no changed service can affect it".to_owned(),
                evidence => evidence.unwrap_or_else(|| "nothing, because its node did not answer".to_owned()),
            };
            lines.push(format!("{key}: {evidence}"));
            report.warnings.extend(requests.filter(|_| self.can_affect(*service)).iter().flat_map(|it| it.warnings()));
            if self.known_broken.contains(key) {
                let probe = check.last.filter(|it| !is_answer(*it)).map(|last| explain(&check.route, last, &check.end));
                let failures = probe.or_else(|| Some(requests?.failures(true)).filter(|it| !it.is_empty()));
                let note = failures.map(|how| format!("{key} has failed before this release, and still does: {how}"));
                report.warnings.extend(note.clone());
                notes.push((key.clone(), note));
            }
        }
        let more = lines.split_off(lines.len().min(ROUTES_SHOWN)).len();
        lines.extend((more > 0).then(|| format!("and {more} more routes")));
        report.judged = lines.join("; ");
        (report, notes)
    }
}

impl RouteCheck {
    /// Returns the next probe, if it is due.
    fn order(&mut self, check: CheckKey, route: &ProbedRoute<'_>, now: Moment) -> Option<ProbeOrder> {
        self.next_at.take_if(|due| *due <= now)?;
        let (node, probe) = route.probe(self.sent);
        self.sent += 1;
        self.task.clone_from(&probe.task);
        Some(ProbeOrder { check, node, probe })
    }
}
