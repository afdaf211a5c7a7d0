//! One release on trial. Each route has two verdicts, by its probes and by its visitors. Together, they are the finding.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_proto::model::rollout::DEADLINE_DEFAULT;
use skep_proto::model::text::shorten;
use skep_proto::model::{Moment, NodeId, Service, ServiceId};
use skep_proto::pb::{self, ProbeFailure, ReleaseWait};

use super::baseline::Baseline;
use super::check::{CheckKey, CheckState, Demand, Excuse, ProbeOrder, RouteCheck, RouteId, SHORT_WAIT};
use super::scope::{ReleaseScope, Side};
use super::starts::START_TIME_MAX;
use super::statistic::{DOUBT_TIME_MAX, PATIENCE};
use super::visits::{LogOrder, VisitLog};
use crate::releases::{Finding, TrialWait};
use crate::routes::probes::{ProbedRoute, explain, is_answer, is_misdirected};
use skep_manager_swarm::updates::TrialStage;

/// The time between two readings of the logs for a release that has failed.
const FAILED_PAUSE: Duration = Duration::from_secs(5);

/// A task that refuses connections on an unchanged port has this long to end by itself.
const CRASH_TIME_MAX: Duration = Duration::from_secs(20);

/// A message names so many routes, and so many bytes of a task's error.
const ROUTES_SHOWN: usize = 5;
const ERROR_BYTES_MAX: usize = 120;

/// The result of the probes of a route, or of its visits.
enum Verdict {
    Waiting(TrialWait),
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
    /// The probes that only show whether a new task has started.
    pub(super) starts: Vec<(NodeId, pb::TaskProbe)>,
    pub(super) log: Option<LogOrder>,
    /// The tasks of which the trial must know whether they accept connections.
    pub(super) backends: Vec<(ServiceId, NodeId, String)>,
}

/// One release on trial. All times come from a clock that is never set.
#[derive(Default)]
pub(super) struct ReleaseTrial {
    pub(super) baseline: Baseline,
    stage: TrialStage,
    stage_since: Moment,
    /// The time since which only new tasks run.
    settled_at: Option<Moment>,
    /// The probes of this stage.
    checks: BTreeMap<RouteId, RouteCheck>,
    visits: VisitLog,
    /// The keys of the routes that had a problem when the release began.
    pub(super) known_broken: BTreeSet<String>,
    /// The routes that had an answer before the release, and whose probes fail.
    pub(super) broken: Vec<pb::BaselineProbe>,
    /// The last reason for a wait, with its route and its beginning.
    wait: Option<(TrialWait, String, Moment)>,
    /// Whether the last stage has had a result.
    has_result: bool,
}

impl ReleaseTrial {
    /// Continues the trial of an earlier leader.
    pub(super) fn restored(stored: &pb::ReleaseBaseline) -> Self {
        Self { baseline: Baseline::restored(stored), ..Self::default() }
    }

    /// Takes the answers from before a release that has just begun. Its tasks may have stopped already, as when
    /// Docker sends one service after the other.
    pub(super) fn adopt_answers(&mut self, other: &Self, scope: &ReleaseScope<'_>, now: Moment) {
        let is_young = other.baseline.complete_at.is_some_and(|at| now < at + DOUBT_TIME_MAX / 2);
        for (id, route, result) in other.baseline.results().filter(|_| scope.own.is_some() && is_young) {
            if !other.has_result && is_answer(result) && scope.routed_services().any(|it| it.id == id.0) {
                self.baseline.checks.insert(id.clone(), RouteCheck::new(route, Some(result), now));
            }
        }
    }

    /// Returns the baseline if it has evidence. The release waits until it is stored, at most for [`PATIENCE`].
    pub(super) fn baseline_to_store(&self, now: Moment) -> Option<pb::ReleaseBaseline> {
        self.baseline.complete_at.filter(|at| now < *at + PATIENCE)?;
        let probes = self.baseline.results().map(|((service, _), route, result)| pb::BaselineProbe {
            service_id: service.to_bytes(),
            route: Some(route.clone()),
            result: Some(result),
        });
        Some(pb::ReleaseBaseline { probes: probes.collect(), ..Default::default() }).filter(|it| !it.probes.is_empty())
    }

    /// Adds the questions that are due to `orders`, and returns the finding.
    pub(super) fn step(
        &mut self,
        scope: &ReleaseScope<'_>,
        stage: TrialStage,
        now: Moment,
        orders: &mut TrialOrders,
    ) -> Finding {
        orders.log = self.visits.order(scope, now);
        if self.baseline.complete_at.is_none() {
            self.baseline.take(scope, self.visits.read_at.is_some(), now, orders);
        }
        if self.baseline.complete_at.is_none() {
            return Finding::Waiting(TrialWait::Baseline);
        }
        if stage != self.stage {
            (self.stage, self.stage_since, self.settled_at, self.checks) = (stage, now, None, BTreeMap::new());
        }
        let has_old_task = || !self.is_late(now) && scope.has_stopping_backend(&self.baseline.deaf);
        if stage == TrialStage::After && self.settled_at.is_none() && !has_old_task() {
            (self.settled_at, self.visits.next_at) = (Some(now), now);
            orders.log = orders.log.take().or_else(|| self.visits.order(scope, now));
        }
        let routes = if stage == TrialStage::Before { Vec::new() } else { scope.judged_routes() };
        let mut verdicts = Vec::new();
        for route in &routes {
            verdicts.push((route.route.key(), self.by_probes(scope, route, now, orders)));
            verdicts.push((route.route.key(), self.by_visits(scope, route, now)));
            let requests = self.visits.routes.get(&route.route.key());
            let has_slow_request = requests.is_some_and(|it| it.has_slow_request(now));
            if has_slow_request && scope.own.is_some_and(|own| own.id == route.service) {
                orders.starts.extend(self.visits.starts.order(route, now));
            }
        }
        for service in scope.routed_services().filter(|it| routes.iter().all(|route| route.service != it.id)) {
            let had_answer = self.baseline.results().any(|(id, _, result)| id.0 == service.id && is_answer(result));
            if stage == TrialStage::After && had_answer && self.baseline.can_affect(service.id) {
                verdicts.push((service.spec.routes[0].key(), self.without_task(scope, service, now)));
            }
        }
        self.conclude(scope, verdicts, now)
    }

    /// Returns whether the stage has lasted so long that nothing excuses it any more.
    fn is_late(&self, now: Moment) -> bool {
        now >= self.stage_since + DEADLINE_DEFAULT
    }

    /// Derives the finding from the verdicts on the routes with these keys. A failure outweighs a wait.
    fn conclude(&mut self, scope: &ReleaseScope<'_>, verdicts: Vec<(String, Verdict)>, now: Moment) -> Finding {
        let (mut wait, mut reasons, mut misdirected) = (None, Vec::new(), None);
        for (key, verdict) in verdicts {
            match verdict {
                Verdict::Passed => {}
                Verdict::Waiting(reason) => wait = wait.or(Some((reason, key))),
                Verdict::Regressed(why) => reasons.push(why),
                Verdict::Misdirected(why) => misdirected = misdirected.or(Some(why)),
            }
        }
        let advice =
            if scope.is_from_command { "deploy once with --no-judge" } else { "write `judge: false` in the route" };
        reasons.truncate(ROUTES_SHOWN);
        let regressed = (!reasons.is_empty()).then(|| format!("{}; if this is intended, {advice}", reasons.join("; ")));
        let earlier = self.wait.take();
        match (misdirected.or(regressed), wait) {
            (Some(why), _) => {
                self.has_result = true;
                self.visits.next_at = self.visits.next_at.max(self.visits.read_at.unwrap_or_default() + FAILED_PAUSE);
                Finding::Failed(why)
            }
            (None, Some((reason, key))) => {
                self.wait = Some((reason, key, earlier.filter(|it| it.0 == reason).map_or(now, |it| it.2)));
                Finding::Waiting(reason)
            }
            (None, None) => {
                self.has_result |= self.stage == TrialStage::After;
                Finding::Passed(self.stage)
            }
        }
    }

    /// Judges a service whose routes had an answer, and that has no ready task. A proxy's health check may go
    /// through the changed backend.
    fn without_task(&mut self, scope: &ReleaseScope<'_>, service: &Service, now: Moment) -> Verdict {
        let has_had_time = now >= self.stage_since + START_TIME_MAX && !scope.is_warming_up(service);
        match scope.crash_of(service) {
            Some(task) if has_had_time || self.is_late(now) => {
                let error = shorten(&task.status.error, ERROR_BYTES_MAX).replace(char::is_control, " ");
                Verdict::Regressed(format!("the tasks of service {} fail ({error})", service.spec.name))
            }
            None if !scope.awaits_task_of(service, self.is_late(now)) => Verdict::Passed,
            _ => {
                // Its next task gets its own time.
                self.checks.retain(|(id, _), _| *id != service.id);
                Verdict::Waiting(TrialWait::Task)
            }
        }
    }

    /// Returns whether a route may fail only because its program or another service is not ready.
    fn is_starting(&self, scope: &ReleaseScope<'_>, now: Moment) -> bool {
        let says_so = self.checks.values().any(|check| check.last.is_some_and(|result| result.status == 503));
        let is_early = now < self.stage_since + START_TIME_MAX;
        (says_so && is_early) || (!self.is_late(now) && scope.has_starting_neighbor(is_early))
    }

    fn by_visits(&mut self, scope: &ReleaseScope<'_>, route: &ProbedRoute<'_>, now: Moment) -> Verdict {
        let is_own = scope.own.is_some_and(|own| own.id == route.service);
        let has_excuse = self.is_starting(scope, now) || scope.has_rival(route.service);
        let is_judged = self.baseline.can_affect(route.service) && (is_own || self.stage == TrialStage::After);
        let is_behind_proxy = scope.side(&self.baseline.deaf, Some(route.service)) == Some(Side::New);
        let since = match self.settled_at {
            None if self.stage == TrialStage::After && !is_own => return Verdict::Waiting(TrialWait::OldTasks),
            Some(at) if self.visits.read_at < Some(at) => return Verdict::Waiting(TrialWait::Logs),
            settled_at => settled_at.unwrap_or(self.stage_since),
        };
        let read_at = self.visits.read_at.unwrap_or(now);
        let Some(requests) = self.visits.routes.get_mut(&route.route.key()).filter(|_| is_judged) else {
            return Verdict::Passed;
        };
        if has_excuse && now < since + DEADLINE_DEFAULT {
            requests.excuse(now);
        }
        match requests.proof() {
            Some(why) => Verdict::Regressed(why),
            None if requests.is_in_doubt(since, now) => Verdict::Waiting(TrialWait::Failures),
            None if requests.has_slow_request(read_at) && now < since + DOUBT_TIME_MAX => {
                Verdict::Waiting(TrialWait::SlowRequest)
            }
            None if is_behind_proxy && requests.lacks_requests() && now < since + 2 * SHORT_WAIT => {
                Verdict::Waiting(TrialWait::Visitors)
            }
            None => Verdict::Passed,
        }
    }

    fn by_probes(
        &mut self,
        scope: &ReleaseScope<'_>,
        route: &ProbedRoute<'_>,
        now: Moment,
        orders: &mut TrialOrders,
    ) -> Verdict {
        let is_own = scope.own.is_some_and(|own| own.id == route.service);
        let (demand, before) = (self.baseline.demand(route, is_own), self.baseline.of(route));
        let is_useless =
            demand == Demand::Nothing && before.is_some_and(|(_, it)| it.failure() == ProbeFailure::Silent);
        if is_useless || (self.settled_at.is_none() && (!is_own || demand == Demand::Nothing)) {
            return Verdict::Passed;
        }
        let excuse = match before {
            _ if !self.is_late(now) && scope.has_rival(route.service) => Excuse::All,
            _ if !self.is_starting(scope, now) => Excuse::None,
            // A proxy may close the connection while its backend starts.
            Some((earlier, _)) if earlier == route.route => Excuse::All,
            _ => Excuse::AllButProtocol,
        };
        let is_closed = |last: pb::ProbeResult| {
            let has_same_port = before.is_some_and(|(earlier, it)| earlier == route.route && is_answer(it));
            has_same_port && last.failure() == ProbeFailure::Unreachable && !route.route.https
        };
        let id = (route.service, route.route.key());
        let check = self.checks.entry(id).or_insert_with(|| RouteCheck::new(route.route, None, now));
        let probe =
            pb::BaselineProbe { service_id: route.service.to_bytes(), route: Some(route.route.clone()), result: None };
        let verdict = match check.advance(demand, excuse, now) {
            CheckState::Passed => {
                self.broken.retain(|it| *it != probe);
                return Verdict::Passed;
            }
            CheckState::Unheard if demand == Demand::Nothing || !scope.is_at_rest => return Verdict::Passed,
            CheckState::Unheard | CheckState::Probing => Verdict::Waiting(TrialWait::Probe),
            // A program may close its port some seconds before it crashes, and the crash says more.
            CheckState::Failed(last) if is_closed(last) && now < self.stage_since + CRASH_TIME_MAX => {
                Verdict::Waiting(TrialWait::Probe)
            }
            CheckState::Failed(last) => {
                if before.is_some_and(|(_, it)| is_answer(it)) && !is_answer(last) && !self.broken.contains(&probe) {
                    self.broken.push(probe);
                }
                match explain(route.route, last, &check.end) {
                    _ if is_closed(last) => Verdict::Misdirected(format!(
                        "the new task accepts no connection for {}, on the port at which the earlier one answered; see its logs",
                        route.route.key()
                    )),
                    text if is_misdirected(last) => Verdict::Misdirected(text),
                    text => Verdict::Regressed(format!("{text}, but had an answer before the release")),
                }
            }
        };
        orders.probes.extend(check.order(self.stage, route, now));
        verdict
    }

    /// Takes the reply of a node to a probe. `None` means that the node was silent.
    pub(super) fn receive_probe(&mut self, (stage, id): &CheckKey, reply: Option<&pb::EdgeReply>, now: Moment) {
        let is_baseline = *stage == TrialStage::Before;
        let checks = if is_baseline { &mut self.baseline.checks } else { &mut self.checks };
        let Some(check) = checks.get_mut(id).filter(|it| it.is_asking() && (is_baseline || *stage == self.stage))
        else {
            return;
        };
        check.receive(reply, now);
        if !is_baseline {
            self.visits.starts.note_probe(&check.task, reply, now);
        }
    }

    /// Takes the reply of a node to one of [`TrialOrders::starts`].
    pub(super) fn receive_start(&mut self, task: &str, reply: Option<&pb::EdgeReply>, now: Moment) {
        self.visits.starts.note_probe(task, reply, now);
    }

    /// Takes the access logs of the nodes that have answered.
    pub(super) fn receive_logs(&mut self, scope: &ReleaseScope<'_>, replies: &[(NodeId, pb::EdgeReply)], now: Moment) {
        self.visits.receive((scope, &self.baseline.deaf), replies, self.settled_at, now);
    }

    /// Says why the release waits, or what has judged it. Also returns for each route of `known_broken` how it
    /// still fails, or `None` if it does not.
    pub(super) fn report(&self, now: Moment) -> (pb::ReleaseReport, Vec<(String, Option<String>)>) {
        let mut report = pb::ReleaseReport::default();
        if let Some((wait, route, _)) = self.wait.as_ref().filter(|(.., since)| now >= *since + SHORT_WAIT) {
            (report.wait, report.route) = (shown(*wait).into(), route.clone());
        }
        let (mut lines, mut notes) = (Vec::new(), Vec::new());
        let checks = self.checks.iter().filter(|_| self.stage == TrialStage::After && self.wait.is_none());
        for ((service, key), check) in checks {
            let requests = self.visits.routes.get(key);
            let path = if check.route.path.is_empty() { "/" } else { &check.route.path };
            let probed = check.last.map(|last| match last.failure() {
                ProbeFailure::None => format!("only GET {path}, which got {}", last.status),
                _ => format!("only GET {path}, which got no response"),
            });
            let evidence = match requests.and_then(|it| it.summary()).or(probed) {
                _ if !self.baseline.can_affect(*service) => {
                    "nothing, because no changed service can affect it".to_owned()
                }
                evidence => evidence.unwrap_or_else(|| "nothing, because its node did not answer".to_owned()),
            };
            lines.push(format!("{key}: {evidence}"));
            if self.baseline.can_affect(*service) {
                let of_probe = || check.refusal().map(|last| explain(&check.route, last, &check.end));
                if let Some(paths) = requests.and_then(|it| it.refusals()).or_else(of_probe) {
                    report.warnings.push(format!("the new version refuses requests that had an answer: {paths}"));
                }
                report.warnings.extend(requests.and_then(|it| it.warning()));
            }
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

/// Returns the reason that users see. The short waits have none.
fn shown(wait: TrialWait) -> ReleaseWait {
    match wait {
        TrialWait::Baseline | TrialWait::Logs | TrialWait::Visitors => ReleaseWait::None,
        TrialWait::Probe => ReleaseWait::Probe,
        TrialWait::OldTasks => ReleaseWait::OldTasks,
        TrialWait::Task => ReleaseWait::Task,
        TrialWait::Failures => ReleaseWait::Failures,
        TrialWait::SlowRequest => ReleaseWait::SlowRequest,
    }
}
