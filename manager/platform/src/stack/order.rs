//! Plans the order of a deploy or a rollback: each service waits for the services that it depends on.
//!
//! A new service exists at once, but gets no tasks. The update or the removal of an existing service
//! is deferred: only the revision has the result, and `deferred.rs` applies it later. Until then the
//! service has its old spec, so its tasks are restarted and moved as usual.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::model::{PortConfig, RunState, Service, ServiceId, ServiceSpec, UpdateState};
use skep_proto::pb::{self, DependencyCondition, StackAction, StackOrigin};

use super::draft::{StackDraft, Stage};
use crate::releases::steps::{current_run, step_names};
use skep_manager_state::store::Change;

/// The direct dependencies of each service.
type Edges<'g> = BTreeMap<&'g str, &'g [pb::Dependency]>;

pub(super) fn edges_of(graph: &[pb::ServiceDependencies]) -> Edges<'_> {
    graph.iter().map(|own| (own.service.as_str(), &own.dependencies[..])).collect()
}

/// Returns the nearest changing services that a service depends on, also through unchanged ones.
pub(super) fn changing_dependencies(edges: &Edges<'_>, name: &str, changing: &BTreeSet<String>) -> Vec<pb::Dependency> {
    let mut found = Vec::new();
    let mut seen = BTreeSet::new();
    let mut open = vec![name];
    while let Some(next) = open.pop() {
        for other in edges.get(next).copied().unwrap_or_default() {
            if !seen.insert((&other.service, other.condition)) {
                continue;
            }
            if changing.contains(&other.service) {
                found.push(other.clone());
            } else {
                open.push(&other.service);
            }
        }
    }
    found
}

/// Returns the existing service that a change updates or removes.
pub(super) fn changed_service(change: &Change) -> Option<ServiceId> {
    match change {
        Change::UpdateService { service, .. } | Change::RemoveService { service, .. } => Some(*service),
        _ => None,
    }
}

fn written_sources(spec: &ServiceSpec) -> impl Iterator<Item = String> {
    spec.task.data_mounts().filter(|mount| mount.is_written).map(|mount| mount.source)
}

impl StackDraft<'_> {
    /// Lets the planned changes wait for each other, as the dependencies of the revision say.
    pub(super) fn put_in_order(&mut self, revision: &pb::StackRevision) {
        let graph = &revision.dependencies;
        let edges = edges_of(graph);
        let is_deploy = revision.origin() == StackOrigin::Deploy;
        let changing = self.changing_services(is_deploy);
        let steps = step_names(graph);
        for position in 0..self.plan.steps.len() {
            let step = &self.plan.steps[position];
            let name = step.name.clone();
            let action = step.action();
            if step.kind != "service" || action == StackAction::Orphan {
                continue;
            }
            let key = name.to_ascii_lowercase();
            let is_new = |live: &Service| self.state.is_held_by_stack(live) || self.starts_anew.contains(&live.id);
            let live = self.live.get(&key).copied().filter(|live| !is_new(live));
            let mut awaited = changing_dependencies(&edges, &name, &changing);
            let waits = match (action, live, self.wanted.get(&key)) {
                (StackAction::Remove, Some(live), _) if self.gives_up_port(live) => {
                    self.announce_closed_port(&name);
                    false
                }
                (StackAction::Remove, Some(live), _) => {
                    awaited = self.awaited_by_removal(live, &changing, &steps);
                    self.defer(live, &awaited)
                }
                // A rollback runs no job, so a job has nothing to wait for.
                (_, _, Some((_, spec))) if spec.mode.is_job() && !is_deploy => false,
                (StackAction::Update, Some(live), _) => self.defer(live, &awaited),
                (StackAction::Keep, Some(_), _) | (_, _, None) => false,
                (_, _, Some(&(id, _))) => {
                    // A fault of an unchanged service must not block a rollback.
                    let direct = edges.get(name.as_str()).copied().filter(|_| is_deploy).unwrap_or_default();
                    awaited.extend(direct.iter().filter(|other| !changing.contains(&other.service)).cloned());
                    self.hold(id, &awaited)
                }
            };
            if waits {
                self.watch(awaited.iter().filter(|other| changing.contains(&other.service)));
                self.plan.steps[position].waits_for = awaited;
            }
        }
    }

    /// Returns the names of the services that this draft changes, or whose last change is unfinished.
    /// A rollback waits neither for a job nor for a paused update.
    fn changing_services(&self, is_deploy: bool) -> BTreeSet<String> {
        let is_unfinished = |live: &Service| match live.update_status.as_ref().map(|status| status.state) {
            _ if live.spec.job.schedule.is_some() => false,
            _ if live.spec.mode.is_job() => current_run(live).is_some_and(|run| run.state != RunState::Complete),
            None | Some(UpdateState::Updating) => true,
            Some(UpdateState::Paused) => is_deploy,
            Some(UpdateState::Completed) => false,
        };
        let is_changing = |(id, spec): &&(ServiceId, ServiceSpec)| {
            self.state.service(*id).is_none_or(|live| live.spec != *spec || is_unfinished(live))
        };
        let candidates = self.wanted.values().filter(|(_, spec)| is_deploy || !spec.mode.is_job());
        // A service can start on new data without a change of its spec.
        let with_new_data = self.repeated_steps.values().flatten().cloned();
        candidates.filter(is_changing).map(|(_, spec)| spec.name.to_string()).chain(with_new_data).collect()
    }

    /// A service goes after the steps have succeeded, and after its users and the new owners of its routes
    /// have their new tasks.
    fn awaited_by_removal(
        &self,
        live: &Service,
        changing: &BTreeSet<String>,
        steps: &BTreeSet<&str>,
    ) -> Vec<pb::Dependency> {
        if live.spec.mode.is_job() {
            return Vec::new();
        }
        let earlier = self.history().into_iter().flat_map(|stack| &stack.revisions).flat_map(|it| &it.dependencies);
        let users = earlier.filter(|own| own.dependencies.iter().any(|it| it.service == live.spec.name.as_str()));
        let mut conditions: BTreeMap<&str, _> =
            users.map(|user| (user.service.as_str(), DependencyCondition::Healthy)).collect();
        conditions.extend(self.takers_of_routes(live).into_iter().map(|name| (name, DependencyCondition::Healthy)));
        conditions.extend(steps.iter().map(|step| (*step, DependencyCondition::Completed)));
        let awaited = conditions.into_iter().filter(|(name, _)| changing.contains(*name));
        awaited
            .map(|(name, condition)| pb::Dependency {
                service: name.into(),
                condition: condition.into(),
                optional: false,
            })
            .collect()
    }

    /// Lets a new service wait. Returns whether it does.
    fn hold(&mut self, id: ServiceId, awaited: &[pb::Dependency]) -> bool {
        self.rollout.watched.push(id.to_bytes());
        if !awaited.is_empty() {
            self.rollout.waiting.push(pb::WaitingService { id: id.to_bytes(), dependencies: awaited.to_vec() });
        }
        !awaited.is_empty()
    }

    /// Lets the update or the removal of a service wait. Returns whether it does.
    fn defer(&mut self, live: &Service, awaited: &[pb::Dependency]) -> bool {
        if awaited.is_empty() {
            return false;
        }
        let name = live.spec.name.as_str();
        if let Some(taker) = self.taker_of_data(live) {
            self.notice_for(
                name,
                &format!("service {name} waits for no other one, because {taker} takes over its data"),
            );
            return false;
        }
        self.deferred.extend(self.changes.extract_if(.., |(_, change)| changed_service(change) == Some(live.id)));
        self.rollout.deferred.push(pb::WaitingService { id: live.id.to_bytes(), dependencies: awaited.to_vec() });
        // The other service reserves the port in this transaction.
        let mut spec = Box::new(live.spec.clone());
        spec.ports.retain(|port| !self.is_taken_over(live, port));
        if spec.ports != live.spec.ports {
            self.announce_closed_port(name);
        }
        spec.routes.extend(self.taken_routes(live));
        if *spec != live.spec {
            self.add(Stage::Updates, Change::UpdateService { service: live.id, if_version: live.meta.version, spec });
        }
        true
    }

    /// Lets the failure of an awaited service end the revision.
    fn watch<'d>(&mut self, awaited: impl Iterator<Item = &'d pb::Dependency>) {
        for (id, _) in awaited.filter_map(|other| self.wanted.get(&other.service.to_ascii_lowercase())) {
            if !self.rollout.watched.contains(&id.to_bytes()) {
                self.rollout.watched.push(id.to_bytes());
            }
        }
    }

    fn gives_up_port(&self, live: &Service) -> bool {
        live.spec.ports.iter().any(|port| self.is_taken_over(live, port))
    }

    fn announce_closed_port(&mut self, name: &str) {
        let text = format!("service {name} gives up a port at once, which is closed until its new service runs");
        self.notice_for(name, &text);
    }

    /// Returns whether only other services publish this port after the change.
    fn is_taken_over(&self, live: &Service, port: &PortConfig) -> bool {
        let is_same = |other: &PortConfig| other.published == port.published && other.protocol == port.protocol;
        let publishers = self.wanted.values().filter(|(_, spec)| spec.ports.iter().any(is_same));
        let ids: Vec<ServiceId> = publishers.map(|(id, _)| *id).collect();
        port.published != 0 && !ids.is_empty() && !ids.contains(&live.id)
    }

    /// Returns a service that begins to write data which `live` leaves. They must not run together.
    fn taker_of_data(&self, live: &Service) -> Option<String> {
        let writes = |spec: &ServiceSpec, source: &str| written_sources(spec).any(|own| own == source);
        let next = self.wanted.get(&live.spec.name.folded());
        let mut left = written_sources(&live.spec).filter(|source| next.is_none_or(|(_, spec)| !writes(spec, source)));
        left.find_map(|source| {
            let is_new = |id| self.state.service(id).is_none_or(|before| !writes(&before.spec, &source));
            let mut others = self.wanted.values().filter(|(_, spec)| !spec.mode.is_job());
            others.find(|(id, spec)| writes(spec, &source) && is_new(*id)).map(|(_, spec)| spec.name.to_string())
        })
    }
}
