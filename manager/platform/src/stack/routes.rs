//! The routes in the plan of a stack: their conflicts, their secrets, and their moves between services.

use std::collections::BTreeSet;

use skep_proto::model::{ObjectId, ObjectKind, Service, ServiceSpec};
use skep_proto::pb::{self, StackAction};

use super::draft::StackDraft;
use crate::routes::rules::lost_rules;
use skep_manager_state::store::{Change, check_route_overlap};

/// Returns the route that the labels of a service ask of Traefik.
fn traefik_route(spec: &ServiceSpec) -> Option<String> {
    let labels =
        || spec.labels.iter().chain(&spec.task.container.labels).filter(|it| it.0.starts_with("traefik.http."));
    let host = labels().find_map(|(_, rule)| rule.split_once("Host(")?.1.split(['`', '"']).nth(1))?;
    let port = labels().find(|(key, _)| key.ends_with(".server.port")).map(|(_, port)| format!(":{port}"));
    Some(format!("{host}{}", port.unwrap_or_default()))
}

impl StackDraft<'_> {
    /// Tells of each service that only Traefik could reach, if the swarm has none.
    pub(super) fn announce_traefik_labels(&mut self) {
        let wanted = || self.wanted.values().map(|(_, spec)| spec);
        let unrouted = wanted().filter(|spec| spec.routes.is_empty());
        let asking = Vec::from_iter(unrouted.filter_map(|spec| Some((spec.name.to_string(), traefik_route(spec)?))));
        let is_traefik = |spec: &ServiceSpec| {
            spec.task.container.image.contains("traefik") && !spec.task.container.image.contains("whoami")
        };
        if asking.is_empty() || wanted().chain(self.state.services().map(|it| &it.spec)).any(is_traefik) {
            return;
        }
        for (name, route) in asking {
            let why = format!("service {name} has labels for Traefik, but no service runs Traefik");
            self.notice_once(&name, &format!("{why}; for a route, write `x-skep: {{http: {route:?}}}`"), true);
        }
    }

    /// Refuses a route that two services would have after the deploy. The store permits this, because
    /// it happens while a route moves.
    pub(super) fn check_routes(&mut self) {
        let orphans = self.plan.steps.iter().filter(|step| step.action() == StackAction::Orphan);
        let orphans: BTreeSet<&str> = orphans.map(|step| step.name.as_str()).collect();
        let routed = self.wanted.values().map(|(_, spec)| spec).filter(|spec| !spec.routes.is_empty());
        let (left, requested): (Vec<_>, Vec<_>) = routed.partition(|spec| orphans.contains(spec.name.as_str()));
        let mut problems = Vec::new();
        for (position, spec) in requested.iter().enumerate() {
            if let Err(refusal) = check_route_overlap(spec, requested[..position].iter().copied()) {
                problems.push((spec.name.to_string(), refusal.to_string()));
            } else if let Some(old) = left.iter().find(|old| check_route_overlap(spec, [**old].into_iter()).is_err()) {
                let why = "it is no longer in the files, but still exists; deploy with --prune to remove it";
                problems.push((spec.name.to_string(), format!("take over a route of service {}: {why}", old.name)));
            }
        }
        for (service, message) in problems {
            self.problem(&service, message, false);
        }
    }

    /// Adds a notice for each route that loses a rule for access.
    pub(super) fn announce_lost_rules(&mut self) {
        let after: Vec<_> = self.wanted.values().map(|(_, spec)| spec).collect();
        let lost: Vec<_> =
            self.live.values().map(|it| (it.spec.name.to_string(), lost_rules(&it.spec, &after))).collect();
        for (service, notices) in lost {
            notices.iter().for_each(|notice| self.notice_for(&service, notice));
        }
    }

    /// Returns the names of the services that will have a route which `live` serves or approves until then.
    pub(super) fn takers_of_routes(&self, live: &Service) -> Vec<&str> {
        let asks_it = |route: &&pb::HttpRoute| {
            route.auth_service().is_some_and(|it| it.service.eq_ignore_ascii_case(live.spec.name.as_str()))
        };
        let approved = self.live.values().flat_map(|it| &it.spec.routes).filter(asks_it);
        let keys: BTreeSet<String> = approved.chain(&live.spec.routes).map(pb::HttpRoute::key).collect();
        let specs = self.wanted.values().map(|(_, spec)| spec);
        let takers = specs.filter(|spec| spec.routes.iter().any(|route| keys.contains(&route.key())));
        takers.map(|spec| spec.name.as_str()).collect()
    }

    /// Returns the routes that `live` takes over from other services. It gets them before its turn, so that
    /// they exist at all times.
    pub(super) fn taken_routes(&self, live: &Service) -> Vec<pb::HttpRoute> {
        let mut keys: BTreeSet<String> =
            self.live.values().flat_map(|it| &it.spec.routes).map(pb::HttpRoute::key).collect();
        for own in &live.spec.routes {
            keys.remove(&own.key());
        }
        let wanted = self.wanted.get(&live.spec.name.folded()).into_iter().flat_map(|(_, spec)| &spec.routes);
        wanted.filter(|route| keys.contains(&route.key())).cloned().collect()
    }

    /// Returns the ids of the secrets that routes use before or after the change. A rollback needs them.
    pub(super) fn route_secrets(&self) -> BTreeSet<ObjectId> {
        let specs = self.wanted.values().map(|(_, spec)| spec).chain(self.live.values().map(|live| &live.spec));
        let names: BTreeSet<&str> = specs.flat_map(|spec| &spec.routes).flat_map(|route| route.secrets()).collect();
        let created = self.changes.iter().filter_map(|(_, change)| match change {
            Change::CreateObject { id, spec } if names.contains(spec.name.as_str()) => Some(*id),
            _ => None,
        });
        let stored = names.iter().filter_map(|name| self.state.object_by_name(ObjectKind::Secret, name));
        stored.map(|secret| secret.id).chain(created).collect()
    }
}
