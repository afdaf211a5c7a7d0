//! Keeps the slots of a service with their volumes when a stack removes the service and creates it
//! again, for example in the rollback of a deploy that has pruned it.
//!
//! A service knows which node has the volumes of each slot. A revision that removes the service
//! stores these nodes. A later revision that creates the service copies them to the new service.
//! That revision stores an empty list, because the nodes may change from then on.
//!
//! This module also adds the problems and notices about data to a plan.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::model::mount::VolumeOptions;
use skep_proto::model::{MountKind, Service, ServiceSpec, Slot};
use skep_proto::pb;

use super::draft::{StackDraft, Stage};
use crate::api::data::anonymous::{former_data, whereabouts};
use crate::api::data::conflicts::NewData;
use crate::api::data::explain::DataStory;
use crate::api::service_progress::data_warnings;
use crate::backups::{plan_notices, read_only_notices};
use crate::store::{Change, DataClaim, State};

impl StackDraft<'_> {
    /// Returns the volume nodes that the new revision must store, and the volume nodes of the
    /// services that this draft creates.
    pub(super) fn volume_nodes(&self) -> (Vec<pb::ServiceVolumes>, Vec<pb::ServiceVolumes>) {
        let is_removed = |key: &str, live: &Service| self.wanted.get(key).is_none_or(|(id, _)| *id != live.id);
        let removed = self.live.iter().filter(|(key, live)| is_removed(key, live));
        let mut stored: Vec<_> = removed.filter_map(|(_, live)| volumes_of(self.state, live)).collect();
        let restored = self.restored_volumes(&stored);
        for volumes in &restored {
            stored.retain(|other| other.service != volumes.service);
            stored.push(pb::ServiceVolumes { service: volumes.service.clone(), nodes: Vec::new() });
        }
        (stored, restored)
    }

    /// Refuses the services that would start on new data in place of old data, or write beside a service
    /// that is not in the files, unless the request allows that. `specs` are those of the files.
    pub(super) fn check_data(&mut self, specs: &[ServiceSpec], request: &pb::DeployStackRequest) {
        let is_declared = |name: &str| specs.iter().any(|spec| spec.name.as_str().eq_ignore_ascii_case(name));
        let dropped: BTreeSet<String> = self.live.keys().filter(|name| !is_declared(name)).cloned().collect();
        let is_settled = |name: &str| is_declared(name) || (request.prune && dropped.contains(name));
        for spec in specs.iter().filter(|spec| spec.task.data_mounts().next().is_some()) {
            let Some((id, _)) = self.wanted.get(&spec.name.folded()) else { continue };
            let story = DataStory::of_spec(self.state, *id, spec);
            let name = spec.name.as_str();
            if let Some(reason) = story.split().or_else(|| story.overlap().filter(|_| !request.allow_second_writer)) {
                self.problem(name, format!("start service {name}: {reason}"), false);
            }
            let mut claims = story.released_claims(&|other| request.allow_second_writer || is_declared(other));
            let mut new_data = story.replaced_data(&|other| dropped.contains(other), request.hides_other_stacks);
            new_data.extend(story.lost_data());
            match story.unclaimed_data(request.hides_other_stacks).filter(|_| new_data.is_empty()) {
                Some((message, true)) => new_data.push(NewData { message, cure: None, permit: Ok(Vec::new()) }),
                Some((message, false)) => self.notice_for(name, &format!("service {name} starts with {message}")),
                None => {}
            }
            if new_data.is_empty()
                && let Some(notice) = story.similar_data(&is_declared, request.hides_other_stacks)
            {
                self.notice_for(name, &notice);
            }
            claims.extend(self.allow_new_data(name, new_data, request.allow_new_data));
            for other in story.other_writers(&is_settled) {
                let text = other.text(self.state);
                let cure = match dropped.contains(&other.service.spec.name.folded()) {
                    true => "deploy with --prune to replace that service",
                    false => "give one of them other data",
                };
                if other.is_rival && !request.allow_second_writer {
                    let why = format!("it would write {text}, which is not in the files");
                    self.problem(
                        name,
                        format!("start service {name}: {why}; {cure}, or use --allow-second-writer"),
                        false,
                    );
                } else {
                    self.notice_for(name, &format!("service {name} writes {text}"));
                }
            }
            if !claims.is_empty() {
                self.add(Stage::Creations, Change::SetDataClaims(claims));
            }
        }
        if !request.allow_new_data {
            self.check_anonymous_data(specs);
        }
        if self.plan.problems.is_empty() {
            self.announce_anonymous_data();
        }
    }

    /// If this draft creates the service, returns the data in a `VOLUME` of its image that it would lack.
    fn lacked_data(&self, spec: &ServiceSpec) -> Option<&DataClaim> {
        self.wanted.get(&spec.name.folded()).filter(|(id, _)| self.state.service(*id).is_none())?;
        let ends = [pb::StackAction::Remove, pb::StackAction::Replace, pb::StackAction::Orphan];
        let steps = || self.plan.steps.iter().filter(|step| step.kind == "service" && ends.contains(&step.action()));
        former_data(self.state, spec, &|name| steps().any(|step| step.name.eq_ignore_ascii_case(name)))
    }

    /// Refuses the new services that would start without the anonymous volume of a former one.
    fn check_anonymous_data(&mut self, specs: &[ServiceSpec]) {
        for spec in specs.iter().filter(|spec| spec.task.placement.volume_move_after.is_none()) {
            let Some(old) = self.lacked_data(spec) else { continue };
            let message = format!(
                "start service {}: as a new service, it would not get the data of {} in {}; mount a named volume \
                 at that path, and `skep stack plan` shows how to copy the data; or start empty with --allow-new-data",
                spec.name,
                old.service,
                whereabouts(self.state, old)
            );
            self.problem(spec.name.as_str(), message, false);
        }
    }

    /// Adds and returns the notices about the anonymous volumes that new services lack, or removed ones leave.
    pub(super) fn announce_anonymous_data(&mut self) -> Vec<String> {
        let state = self.state;
        let mut notices = Vec::new();
        let mut named = BTreeSet::new();
        for (_, spec) in self.wanted.values() {
            let Some(old) = self.lacked_data(spec) else { continue };
            named.insert(old.source.clone());
            let place = whereabouts(state, old);
            let text = format!(
                "service {} starts without the earlier data of {}, which stays in {place}",
                spec.name, old.service
            );
            notices.push((spec.name.to_string(), text));
        }
        for (key, live) in &self.live {
            if self.wanted.get(key).is_some_and(|(id, _)| *id == live.id) {
                continue;
            }
            let claims = state.claims().of_service(key).filter(|it| !named.contains(&it.source));
            for old in claims.filter(|it| state.has_image_volume(it) && state.claimant(it).is_some()) {
                let text =
                    format!("the data of service {} stays behind in {}", live.spec.name, whereabouts(state, old));
                notices.push((live.spec.name.to_string(), text));
            }
        }
        for (service, text) in &notices {
            self.notice_for(service, text);
        }
        notices.into_iter().map(|(_, text)| text).collect()
    }

    /// Returns the claims with which a service starts on new data, or records why it must not.
    fn allow_new_data(&mut self, name: &str, all: Vec<NewData>, is_allowed: bool) -> Vec<DataClaim> {
        let Some(NewData { message, .. }) = all.first() else { return Vec::new() };
        let message = message.clone();
        let cure =
            "mount that data again (a volume with \"name:\", a path in its absolute form), or copy it, or use --allow-new-data"
                .to_owned();
        let permits = all
            .into_iter()
            .map(|new| if is_allowed { new.permit } else { Err(new.cure.unwrap_or_else(|| cure.clone())) });
        match permits.collect::<Result<Vec<_>, _>>() {
            Ok(claims) => {
                self.notice_for(name, &format!("service {name} starts with {message}"));
                claims.concat()
            }
            Err(reason) => {
                self.problem(name, format!("start service {name}: it would get {message}; {reason}"), false);
                Vec::new()
            }
        }
    }

    pub(super) fn notice_for(&mut self, service: &str, text: &str) {
        for step in self.plan.steps.iter_mut().filter(|step| step.kind == "service" && step.name == service) {
            step.notice = if step.notice.is_empty() { text.to_owned() } else { format!("{}; {text}", step.notice) };
        }
    }

    /// Adds the warnings about data to the steps of the services. They depend on the whole stack.
    pub(super) fn add_data_notices(&mut self) {
        let with_data = self.wanted.values().filter(|(_, spec)| spec.task.data_mounts().next().is_some());
        let with_data: Vec<&ServiceSpec> = with_data.map(|(_, spec)| spec).collect();
        for step in self.plan.steps.iter_mut().filter(|step| step.kind == "service") {
            let Some((id, spec)) = self.wanted.get(&step.name.to_ascii_lowercase()) else { continue };
            // The warnings would say that the service waits, which the problem or the claims replace.
            let is_refused = self.plan.problems.iter().any(|problem| problem.subject == step.name);
            let is_bound_anew = |(_, change): &(Stage, Change)| matches!(change, Change::SetDataClaims(claims) if claims.iter().any(|it| it.service == spec.name.folded()));
            if is_refused || self.changes.iter().any(is_bound_anew) {
                continue;
            }
            let earlier = Some(std::mem::take(&mut step.notice)).filter(|notice| !notice.is_empty());
            let notices: Vec<String> =
                earlier.into_iter().chain(data_warnings(self.state, (*id, spec), &with_data)).collect();
            step.notice = notices.join("; ");
        }
        let mut seen = BTreeSet::new();
        let mut notices = Vec::new();
        for (id, spec) in self.wanted.values() {
            let mut all = plan_notices(self.state, *id, spec);
            all.extend(read_only_notices(self.state, spec, &with_data));
            let new = all.into_iter().filter(|text| seen.insert(text.clone()));
            notices.extend(new.map(|text| (spec.name.to_string(), text)));
        }
        for (service, text) in &notices {
            self.notice_for(service, text);
        }
    }

    fn restored_volumes(&self, removed: &[pb::ServiceVolumes]) -> Vec<pb::ServiceVolumes> {
        let revisions = self.history().map_or(&[][..], |stack| &stack.revisions);
        let known = || removed.iter().chain(revisions.iter().rev().flat_map(|revision| &revision.removed_volumes));
        let wanted = self.wanted.values();
        let created = wanted.filter(|(id, spec)| self.state.service(*id).is_none() && spec.task.has_slot_data());
        let named = created.filter_map(|(_, spec)| known().find(|volumes| volumes.service == spec.name.as_str()));
        named.filter(|volumes| !volumes.nodes.is_empty()).cloned().collect()
    }
}

/// Returns a notice for each named volume whose definition differs between two specs of a service.
pub(super) fn changed_volumes(before: &ServiceSpec, after: &ServiceSpec) -> Vec<String> {
    let (before, after) = (named_volumes(before), named_volumes(after));
    let changed = after.iter().filter_map(|(name, new)| {
        let old = before.get(name)?;
        let differs = (&old.driver_options, &old.labels) != (&new.driver_options, &new.labels);
        let fails = !new.driver_options.is_empty() && old.driver_options != new.driver_options;
        let effect = if fails { "rejects the new tasks" } else { "keeps its old options and labels" };
        differs.then(|| format!("a node that already has the volume {name} {effect}; give the volume a new name"))
    });
    changed.collect()
}

fn named_volumes(spec: &ServiceSpec) -> BTreeMap<&str, &VolumeOptions> {
    let named = spec.task.container.mounts.iter().filter(|mount| !mount.source.is_empty());
    let volumes = named.filter_map(|mount| match &mount.kind {
        MountKind::Volume(options) => Some((mount.source.as_str(), options)),
        _ => None,
    });
    volumes.collect()
}

fn volumes_of(state: &State, service: &Service) -> Option<pb::ServiceVolumes> {
    let mut nodes = pb::PlacementStatus::from(&service.placement_status).volume_nodes;
    nodes.retain_mut(|found| {
        let node = state.data_node(service, Slot::Replica(found.slot));
        node.inspect(|node| found.node = node.to_bytes()).is_some()
    });
    (!nodes.is_empty()).then(|| pb::ServiceVolumes { service: service.spec.name.to_string(), nodes })
}
