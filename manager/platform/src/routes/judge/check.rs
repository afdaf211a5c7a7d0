//! The probes of one route at one stage, and the state to which they lead.

use std::time::Duration;

use skep_proto::model::{Moment, NodeId, ServiceId};
use skep_proto::pb;

use super::statistic::PATIENCE;
use crate::routes::probes::{ProbedRoute, is_answer, is_misdirected};
use skep_manager_swarm::updates::TrialStage;

/// A route fails only after so many probes.
const PROBES_MIN: usize = 3;

/// The time from the answer to a probe until the next one, and the same for a route that has failed.
const PROBE_PAUSE: Duration = Duration::from_millis(250);
const FAILED_PAUSE: Duration = Duration::from_secs(5);

/// A release waits this long for a probe that cannot fail it, and before it reports a wait.
pub(super) const SHORT_WAIT: Duration = Duration::from_secs(2);

/// A service, and the key of its route.
pub(super) type RouteId = (ServiceId, String);

/// Identifies the probes of one route at one stage.
pub(super) type CheckKey = (TrialStage, RouteId);

/// A probe that must be sent.
pub(super) struct ProbeOrder {
    pub(super) check: CheckKey,
    pub(super) node: NodeId,
    pub(super) probe: pb::TaskProbe,
}

/// The result with which a route passes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Demand {
    /// Any, or none. The probe only serves the report.
    Nothing,
    /// Any from the right port, in the right protocol.
    Protocol,
    Answer,
    /// An answer other than 404.
    Page,
}

/// The failures that may have another cause than the release.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Excuse {
    None,
    AllButProtocol,
    All,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum CheckState {
    Probing,
    Passed,
    /// The node has not answered in time. That fails no release, but cures none either.
    Unheard,
    /// Further probes may still lead to `Passed`.
    Failed(pb::ProbeResult),
}

#[derive(Default)]
pub(super) struct RouteCheck {
    pub(super) route: pb::HttpRoute,
    /// The first probe, or the last failure with an excuse.
    since: Moment,
    /// `None` while a probe is under way.
    next_at: Option<Moment>,
    sent: usize,
    /// Number of probes with a result.
    results: usize,
    pub(super) last: Option<pb::ProbeResult>,
    /// The path to which redirects have led the last probe.
    pub(super) end: String,
    /// The task of the last probe.
    pub(super) task: String,
    /// Whether the old version had a page for the probe.
    had_page: bool,
}

impl RouteCheck {
    pub(super) fn new(route: &pb::HttpRoute, last: Option<pb::ProbeResult>, now: Moment) -> Self {
        Self { route: route.clone(), since: now, next_at: Some(now), last, ..Self::default() }
    }

    /// Returns the state of the route. No other function decides about it.
    pub(super) fn advance(&mut self, demand: Demand, excuse: Excuse, now: Moment) -> CheckState {
        self.had_page = demand == Demand::Page;
        let passes = |result: pb::ProbeResult| match demand {
            Demand::Nothing => true,
            Demand::Protocol => !is_misdirected(result),
            Demand::Answer => is_answer(result),
            Demand::Page => is_answer(result) && result.status != 404,
        };
        let is_excused =
            |result| excuse == Excuse::All || (excuse == Excuse::AllButProtocol && !is_misdirected(result));
        match self.last {
            Some(result) if passes(result) => CheckState::Passed,
            Some(result) if is_excused(result) => {
                self.since = now;
                CheckState::Probing
            }
            _ if demand == Demand::Nothing && now >= self.since + SHORT_WAIT => CheckState::Unheard,
            _ if now < self.since + PATIENCE => CheckState::Probing,
            Some(result) if self.results >= PROBES_MIN => CheckState::Failed(result),
            _ if self.results < PROBES_MIN && !self.is_asking() && self.sent > self.results => CheckState::Unheard,
            _ => CheckState::Probing,
        }
    }

    /// Returns the last result if it has a status such as 401, where the old version had a page.
    pub(super) fn refusal(&self) -> Option<pb::ProbeResult> {
        self.last.filter(|last| self.had_page && (400..500).contains(&last.status))
    }

    pub(super) fn is_asking(&self) -> bool {
        self.next_at.is_none()
    }

    /// Returns the next probe, if it is due.
    pub(super) fn order(&mut self, stage: TrialStage, route: &ProbedRoute<'_>, now: Moment) -> Option<ProbeOrder> {
        self.next_at.take_if(|due| *due <= now)?;
        let (node, probe) = route.probe(self.sent);
        self.sent += 1;
        self.task.clone_from(&probe.task);
        Some(ProbeOrder { check: (stage, (route.service, route.route.key())), node, probe })
    }

    /// Takes the reply of a node to the open probe. `None` means that the node was silent.
    pub(super) fn receive(&mut self, reply: Option<&pb::EdgeReply>, now: Moment) {
        let has_failed = now >= self.since + PATIENCE && self.results >= PROBES_MIN;
        self.next_at = Some(now + if has_failed { FAILED_PAUSE } else { PROBE_PAUSE });
        if let Some(reply) = reply {
            (self.last, self.results, self.end) = (reply.probe, self.results + 1, reply.probe_path.clone());
        }
    }
}
