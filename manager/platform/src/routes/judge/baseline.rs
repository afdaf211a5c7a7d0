//! The answers of the old version, and what they demand of the new one.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::model::{Moment, ServiceId};
use skep_proto::pb;

use super::check::{CheckState, Demand, Excuse, RouteCheck, RouteId};
use super::scope::ReleaseScope;
use super::trial::TrialOrders;
use crate::routes::probes::{ProbedRoute, is_answer};
use skep_manager_swarm::updates::TrialStage;

#[derive(Default)]
pub(super) struct Baseline {
    pub(super) checks: BTreeMap<RouteId, RouteCheck>,
    pub(super) complete_at: Option<Moment>,
    /// Number of the questions about backends without an answer. `None` before they are asked.
    open_backends: Option<usize>,
    /// The changed services whose old tasks accept no connection.
    pub(super) deaf: BTreeSet<ServiceId>,
    /// The services that the release can affect. `None` stands for all.
    affected: Option<BTreeSet<ServiceId>>,
}

impl Baseline {
    pub(super) fn restored(stored: &pb::ReleaseBaseline) -> Self {
        let checks = stored.probes.iter().filter_map(|probe| {
            let (service, route) = (ServiceId::from_bytes(&probe.service_id).ok()?, probe.route.as_ref()?);
            Some(((service, route.key()), RouteCheck::new(route, probe.result, Moment(0))))
        });
        // The old tasks may be gone, and a broken new one accepts no connection.
        Self { checks: checks.collect(), open_backends: Some(0), ..Self::default() }
    }

    /// Returns the routes that have a result.
    pub(super) fn results(&self) -> impl Iterator<Item = (&RouteId, &pb::HttpRoute, pb::ProbeResult)> {
        self.checks.iter().filter_map(|(id, check)| Some((id, &check.route, check.last?)))
    }

    /// Asks each question once. Completes the baseline when all answers are known, or will not come.
    pub(super) fn take(&mut self, scope: &ReleaseScope<'_>, has_logs: bool, now: Moment, orders: &mut TrialOrders) {
        if self.open_backends.is_none() {
            let backends = scope.possible_backends().into_iter();
            orders.backends = backends.map(|(service, node, task)| (service, node, task.id.to_string())).collect();
            self.open_backends = Some(orders.backends.len());
        }
        let mut is_complete = has_logs && self.open_backends == Some(0);
        for route in scope.earlier_routes() {
            let id = (route.service, route.route.key());
            let check = self.checks.entry(id).or_insert_with(|| RouteCheck::new(route.route, None, now));
            if check.is_asking() || check.advance(Demand::Nothing, Excuse::None, now) == CheckState::Probing {
                is_complete = false;
                orders.probes.extend(check.order(TrialStage::Before, &route, now));
            }
        }
        if is_complete {
            (self.complete_at, self.affected) = (Some(now), scope.affected(&self.deaf));
        }
    }

    /// Takes the answer to the question whether an old task of a service accepts connections.
    pub(super) fn receive_backend(&mut self, service: ServiceId, is_listening: Option<bool>) {
        self.open_backends = self.open_backends.map(|count| count.saturating_sub(1));
        self.deaf.extend((is_listening == Some(false)).then_some(service));
    }

    /// Returns whether the release can affect the routes of a service.
    pub(super) fn can_affect(&self, service: ServiceId) -> bool {
        self.affected.as_ref().is_none_or(|it| it.contains(&service))
    }

    /// Returns a route as it was, with its result. A new host is compared with the same path of its service.
    pub(super) fn of(&self, route: &ProbedRoute<'_>) -> Option<(&pb::HttpRoute, pb::ProbeResult)> {
        let key = route.route.key();
        let similar = || self.results().find(|(id, it, _)| id.0 == route.service && it.path == route.route.path);
        self.results().find(|(id, ..)| id.1 == key).or_else(similar).map(|(_, earlier, result)| (earlier, result))
    }

    /// Returns the result that a route must give. `is_own` says whether its own service is released.
    pub(super) fn demand(&self, route: &ProbedRoute<'_>, is_own: bool) -> Demand {
        let has_user = |route: &pb::HttpRoute| !route.forward_auth.is_empty() || !route.basic_auth.is_empty();
        let as_new = if is_own { Demand::Protocol } else { Demand::Nothing };
        match self.of(route) {
            None => as_new,
            Some((_, result)) if !is_answer(result) || !self.can_affect(route.service) => Demand::Nothing,
            // A program behind a new rule for access may rely on headers that a probe does not have.
            Some((earlier, _)) if has_user(route.route) && !has_user(earlier) => as_new,
            // A further port may have another server, such as one for WebSocket that answers a GET with 400.
            Some((earlier, _)) if route.is_added_to(earlier) && route.route.port != earlier.port => as_new,
            // A further host may have no first page.
            Some((earlier, _)) if route.is_added_to(earlier) || route.route.host.starts_with('*') => Demand::Answer,
            Some((_, result)) if result.status >= 400 => Demand::Answer,
            Some(_) => Demand::Page,
        }
    }
}
