//! The state of one release on trial: asks for probes, and derives the finding from the answers.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use skep_proto::model::rollout::DEADLINE_DEFAULT;
use skep_proto::model::text::shorten;
use skep_proto::model::{Moment, NodeId, Service, ServiceId};
use skep_proto::pb;

use super::probes::{ProbedRoute, ReleaseScope, explain, is_answer, is_misdirected};
use super::statistic::{RequestCounts, VersionComparison};
use super::visits::{LogOrder, VisitLog};
use crate::policy::{Finding, Trial, TrialStage};
use crate::store::Release;

/// A route fails if its probes have only failed for this time, because a program may need to warm up. A
/// route whose node has been silent for this time passes.
pub(super) const PATIENCE: Duration = Duration::from_secs(10);

/// Until this time, the status 503 means that the program still starts.
pub(super) const START_TIME_MAX: Duration = Duration::from_secs(60);

/// A route fails only after so many probes.
const PROBES_MIN: usize = 3;

/// The time from the answer to a probe until the next one, and the same for a route that has failed.
const PROBE_PAUSE: Duration = Duration::from_millis(250);
const FAILED_PAUSE: Duration = Duration::from_secs(5);

/// A change waits this long for a silent node to probe its old task.
const BASELINE_TIME_MAX: Duration = Duration::from_secs(2);

/// After this time, a stopping task no longer gets connections.
const STOP_TIME_MAX: Duration = Duration::from_secs(2);

/// A release that is in doubt passes after this time.
pub(super) const DOUBT_TIME_MAX: Duration = Duration::from_secs(30);

/// A message names so many failing paths, each with at most so many bytes.
const PATHS_SHOWN: usize = 5;
const PATH_BYTES_MAX: usize = 120;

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
    /// The node has an older version, which sends no probes.
    is_unsupported: bool,
}

/// The result of the probes of a route, or of the visits.
pub(super) enum CheckOutcome {
    Open,
    Passed,
    /// These paths had an answer before the release, and only fail.
    Regressed(Vec<String>),
    /// The port or the protocol is wrong.
    Misdirected(String),
}

/// The questions that a trial needs answered.
#[derive(Default)]
pub(super) struct TrialOrders {
    pub(super) probes: Vec<ProbeOrder>,
    pub(super) log: Option<LogOrder>,
}

/// Makes a text of a node fit for a message.
pub(super) fn plain_path(text: &str) -> String {
    shorten(text, PATH_BYTES_MAX).replace(char::is_control, " ")
}

fn conclude(stage: TrialStage, outcomes: Vec<CheckOutcome>) -> Finding {
    let mut is_open = false;
    let mut paths = Vec::new();
    for outcome in outcomes {
        match outcome {
            CheckOutcome::Open => is_open = true,
            CheckOutcome::Passed => {}
            CheckOutcome::Regressed(more) => paths.extend(more),
            CheckOutcome::Misdirected(why) => return Finding::Failed(why),
        }
    }
    if paths.is_empty() {
        return Finding::Passed(if is_open { TrialStage::Before } else { stage });
    }
    paths.truncate(PATHS_SHOWN);
    let advice = "if this is intended, write `judge: false` in the route";
    Finding::Failed(format!("requests that had an answer before the release only fail: {}; {advice}", paths.join(", ")))
}

/// One release on trial. All times come from a clock that is never set.
pub(super) struct ReleaseTrial {
    stage: TrialStage,
    stage_since: Moment,
    /// The checks of the stage `Before` are the baseline. They stay for the whole trial.
    checks: BTreeMap<CheckKey, RouteCheck>,
    /// The time at which the baseline was complete.
    baseline_at: Option<Moment>,
    counts: VersionComparison,
    failing_paths: BTreeMap<String, u64>,
    pub(super) visits: VisitLog,
    /// Whether all routes have answered after the change. One without tasks fails no deploy, but has not answered.
    pub(super) has_passed: bool,
    /// Whether a finding has been a failure.
    pub(super) has_failed: bool,
    /// The later release for which the trial goes on.
    heir: Option<Release>,
}

impl ReleaseTrial {
    /// Begins a trial. `history` has the requests of the last ten minutes.
    pub(super) fn new(history: RequestCounts, now: Moment) -> Self {
        Self {
            stage: TrialStage::Before,
            stage_since: now,
            checks: BTreeMap::new(),
            baseline_at: None,
            counts: VersionComparison { history, ..VersionComparison::default() },
            failing_paths: BTreeMap::new(),
            visits: VisitLog::default(),
            has_passed: false,
            has_failed: false,
            heir: None,
        }
    }

    /// Continues the trial of an earlier leader.
    pub(super) fn restored(baseline: &pb::ReleaseBaseline, now: Moment) -> Self {
        let checks = baseline.probes.iter().filter_map(|probe| {
            let route = probe.route.clone()?;
            let key = (TrialStage::Before, ServiceId::from_bytes(&probe.service_id).ok()?, route.key());
            Some((key, RouteCheck { route, last: probe.result, ..RouteCheck::default() }))
        });
        Self {
            checks: checks.collect(),
            baseline_at: Some(now),
            visits: VisitLog::restored(baseline),
            ..Self::new(RequestCounts::new(baseline.requests, baseline.failures), now)
        }
    }

    /// Takes the answers from before a release that has just begun. Its tasks may have stopped already, as when
    /// Docker sends one service after the other.
    pub(super) fn adopt_answers(&mut self, other: &Self, scope: &ReleaseScope<'_>, now: Moment) {
        let is_young = other.baseline_at.is_some_and(|at| now < at + DOUBT_TIME_MAX);
        let is_open = scope.own.is_some() && is_young && !other.has_passed && !other.has_failed;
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
        let RequestCounts { requests, failures } = self.counts.history;
        let baseline = pb::ReleaseBaseline { probes: probes.collect(), requests, failures, ..self.visits.baseline() };
        Some(baseline).filter(|it| !it.probes.is_empty() || !it.paths.is_empty())
    }

    /// Adds the questions that are due to `orders`. Returns the finding, or `None` before the baseline.
    pub(super) fn step(
        &mut self,
        scope: &ReleaseScope<'_>,
        stage: TrialStage,
        now: Moment,
        orders: &mut TrialOrders,
    ) -> Option<Finding> {
        if self.baseline_at.is_none() {
            self.baseline_at = Some(self.take_baseline(scope, now, orders).then_some(now)?);
        }
        if stage != self.stage {
            (self.stage, self.stage_since) = (stage, now);
            self.checks.retain(|(stage, ..), _| *stage == TrialStage::Before);
        }
        self.has_passed = false;
        if stage == TrialStage::Before {
            return Some(Finding::Passed(stage));
        }
        if let Some((newest, earlier)) = self.counts.proof().filter(|_| stage == TrialStage::Beside) {
            self.has_failed = true;
            return Some(Finding::Failed(self.explain_counts(newest, earlier)));
        }
        let mut outcomes = Vec::new();
        if stage == TrialStage::After {
            outcomes.push(self.check_visits(scope, now, orders));
        } else if self.counts.is_in_doubt() && now < self.stage_since + DOUBT_TIME_MAX {
            outcomes.push(CheckOutcome::Open);
        }
        let routes = scope.judged_routes();
        outcomes.extend(routes.iter().map(|route| self.check(scope, route, now, orders)));
        let is_unserved = |it: &&Service| self.has_answered(it.id) && routes.iter().all(|route| route.service != it.id);
        let unserved = Vec::from_iter(scope.routed_services().filter(is_unserved));
        if stage == TrialStage::After {
            outcomes.extend(unserved.iter().map(|service| self.check_unserved(scope, service, now)));
        }
        let finding = conclude(stage, outcomes);
        self.has_failed |= matches!(finding, Finding::Failed(_));
        self.has_passed = finding == Finding::Passed(TrialStage::After) && unserved.is_empty();
        Some(finding)
    }

    /// Judges a service whose routes had an answer, and that has no ready task. A proxy's health check may go
    /// through the changed backend.
    fn check_unserved(&mut self, scope: &ReleaseScope<'_>, service: &Service, now: Moment) -> CheckOutcome {
        let is_late = now >= self.stage_since + DEADLINE_DEFAULT;
        let has_had_time = is_late || (now >= self.stage_since + START_TIME_MAX && !scope.is_warming_up(service));
        match scope.crash_of(service) {
            Some(task) if has_had_time => {
                let error = plain_path(&task.status.error);
                CheckOutcome::Regressed(vec![format!(
                    "all of service {}, whose tasks fail ({error})",
                    service.spec.name
                )])
            }
            None if !scope.awaits_task_of(service, is_late) => CheckOutcome::Passed,
            _ => {
                // Its next task gets its own time.
                self.checks.retain(|(stage, id, _), _| *stage == TrialStage::Before || *id != service.id);
                CheckOutcome::Open
            }
        }
    }

    /// Returns whether a route of a service had an answer before the release.
    fn has_answered(&self, id: ServiceId) -> bool {
        let mut baseline = self.checks.iter().filter(|((stage, own, _), _)| (*stage, *own) == (TrialStage::Before, id));
        baseline.any(|(_, check)| check.last.is_some_and(is_answer))
    }

    /// Like [`Self::step`], after the release has ended: compares the end of `heir` with the baseline. `scope` is
    /// that of the heir. Returns `None` if nothing is left to prove.
    pub(super) fn step_for(
        &mut self,
        heir: &Trial,
        scope: &ReleaseScope<'_>,
        now: Moment,
        orders: &mut TrialOrders,
    ) -> Option<Finding> {
        self.baseline_at.filter(|_| !self.has_passed)?;
        let is_new = self.heir.replace(heir.release.clone()).as_ref() != Some(&heir.release);
        let stage = if heir.stage == TrialStage::After { TrialStage::After } else { TrialStage::Before };
        if is_new || self.stage == TrialStage::Before {
            self.stage = TrialStage::Before;
            self.visits.begin_again(now);
        }
        match (self.step(scope, stage, now, orders)?, &heir.release) {
            (Finding::Failed(why), Release::Stack { .. }) => Some(Finding::Uncured(why)),
            (finding, _) => Some(finding),
        }
    }

    /// Returns whether an old task may still answer through another service.
    fn may_reach_old_task(&self, scope: &ReleaseScope<'_>, now: Moment) -> bool {
        now < self.stage_since + STOP_TIME_MAX && scope.has_stopping_backend()
    }

    /// Returns whether a route may fail only because its program or another service is not ready.
    fn has_excuse(&self, scope: &ReleaseScope<'_>, now: Moment) -> bool {
        let mut current = self.checks.iter().filter(|((stage, ..), _)| *stage != TrialStage::Before);
        let is_starting = current.any(|(_, check)| check.last.is_some_and(|result| result.status == 503));
        let is_early = now < self.stage_since + START_TIME_MAX;
        (is_starting && is_early)
            || (now < self.stage_since + DEADLINE_DEFAULT && scope.has_starting_neighbor(is_early))
    }

    fn check_visits(&mut self, scope: &ReleaseScope<'_>, now: Moment, orders: &mut TrialOrders) -> CheckOutcome {
        if !self.may_reach_old_task(scope, now) {
            orders.log = orders.log.take().or_else(|| self.visits.order(scope.logged_services(), now));
        }
        let has_excuse = self.has_excuse(scope, now);
        if has_excuse {
            self.visits.excuse(now);
        }
        match self.visits.outcome(now) {
            CheckOutcome::Open if now >= self.stage_since + DOUBT_TIME_MAX && !has_excuse => CheckOutcome::Passed,
            outcome => outcome,
        }
    }

    /// Probes each earlier route once. Returns whether all results are known, or will not come.
    fn take_baseline(&mut self, scope: &ReleaseScope<'_>, now: Moment, orders: &mut TrialOrders) -> bool {
        if !self.visits.has_baseline() {
            orders.log = self.visits.order(scope.logged_services(), now);
        }
        let mut is_complete = self.visits.has_baseline();
        for route in scope.earlier_routes() {
            let (key, check) = self.check_of(TrialStage::Before, &route, now);
            let is_late = check.next_at.is_some() && now >= check.since + BASELINE_TIME_MAX;
            if check.last.is_none() && !check.is_unsupported && !is_late {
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
        if !is_answer(result) || (!is_own && self.stage != TrialStage::After) {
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
        let Some(fails) = self.failure_test(route, is_own) else { return CheckOutcome::Passed };
        let may_reach_old_task = !is_own && self.may_reach_old_task(scope, now);
        let has_excuse = self.has_excuse(scope, now);
        let has_rival = now < self.stage_since + DEADLINE_DEFAULT && scope.has_rival(route.service);
        // A proxy may close the connection while its backend starts.
        let is_unchanged = self.baseline_of(route).is_some_and(|(earlier, _)| earlier == route.route);
        let (key, check) = self.check_of(self.stage, route, now);
        if check.is_unsupported || check.last.is_some_and(|result| !fails(result)) {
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
        if !may_reach_old_task {
            orders.probes.extend(check.order(key, route, now));
        }
        match check.last {
            Some(last) if is_late && check.results >= PROBES_MIN => {
                let text = explain(route.route, last, check.results);
                if is_misdirected(last) { CheckOutcome::Misdirected(text) } else { CheckOutcome::Regressed(vec![text]) }
            }
            _ => CheckOutcome::Open,
        }
    }

    /// Takes the reply of a node to a probe. `None` means that the node was silent.
    pub(super) fn receive_probe(&mut self, key: &CheckKey, reply: Option<&pb::EdgeReply>, now: Moment) {
        let Some(check) = self.checks.get_mut(key).filter(|check| check.next_at.is_none()) else { return };
        let has_failed = now >= check.since + PATIENCE && check.results >= PROBES_MIN;
        check.next_at = Some(now + if has_failed { FAILED_PAUSE } else { PROBE_PAUSE });
        match reply.map(|reply| reply.probe) {
            Some(Some(result)) => (check.last, check.results) = (Some(result), check.results + 1),
            Some(None) => check.is_unsupported = true,
            None => {}
        }
    }

    /// Takes the counts of all edges that have answered. `number` identifies the service's newest version.
    pub(super) fn receive_counts(&mut self, service: &Service, number: u64, replies: &[pb::EdgeReply]) {
        self.counts = VersionComparison { history: self.counts.history, ..VersionComparison::default() };
        self.failing_paths.clear();
        for key in service.spec.routes.iter().filter(|route| !route.is_unjudged).map(pb::HttpRoute::key) {
            for report in replies.iter().filter_map(|it| it.versions.get(&key)).filter(|it| it.number == number) {
                let VersionComparison { earlier, newest, only_earlier, only_newest, .. } = &mut self.counts;
                *only_earlier =
                    *only_earlier + RequestCounts::new(report.earlier_requests, report.only_earlier_failures);
                *only_newest = *only_newest + RequestCounts::new(report.newest_requests, report.only_newest_failures);
                *earlier = *earlier + RequestCounts::new(report.earlier_requests, report.earlier_failures);
                *newest = *newest + RequestCounts::new(report.newest_requests, report.newest_failures);
                for (path, count) in &report.paths {
                    let sum = self.failing_paths.entry(plain_path(path)).or_default();
                    *sum = sum.saturating_add(*count);
                }
            }
        }
    }

    fn explain_counts(&self, newest: RequestCounts, usual: RequestCounts) -> String {
        let mut paths = Vec::from_iter(&self.failing_paths);
        paths.sort_by_key(|(_, count)| Reverse(**count));
        let times = |count: u64| if count == 1 { "once".to_owned() } else { format!("{count} times") };
        let paths = paths.into_iter().take(PATHS_SHOWN).map(|(path, count)| format!("{path} ({})", times(*count)));
        format!(
            "the new version failed {} of {} requests, and the earlier one {} of {}: {}",
            newest.failures,
            newest.requests,
            usual.failures,
            usual.requests,
            Vec::from_iter(paths).join(", ")
        )
    }
}

impl RouteCheck {
    /// Returns the next probe, if it is due.
    fn order(&mut self, check: CheckKey, route: &ProbedRoute<'_>, now: Moment) -> Option<ProbeOrder> {
        self.next_at.take_if(|due| *due <= now)?;
        let (node, probe) = route.probe(self.sent);
        self.sent += 1;
        Some(ProbeOrder { check, node, probe })
    }
}
