//! Adds the problems and notices about data to a plan.

use skep_manager_swarm::requests::handover::recovery_refusal;
use std::collections::{BTreeMap, BTreeSet};

use skep_proto::model::mount::VolumeOptions;
use skep_proto::model::stack::DATA_STEP;
use skep_proto::model::{MountKind, ServiceSpec};
use skep_proto::pb;

use super::draft::{StackDraft, Stage};
use crate::backups::{KeepPlan, plan_notices};
use skep_manager_state::store::Change;
use skep_manager_swarm::data::review::{DataReview, SpecChange, SpecOrigin, review};
use skep_manager_swarm::data::warnings::data_warnings;

impl StackDraft<'_> {
    /// Reviews what the files do to data. `specs` are those of the files.
    pub(super) fn check_data(&mut self, specs: &[ServiceSpec], request: &pb::DeployStackRequest) {
        let declared: BTreeSet<String> = specs.iter().map(|spec| spec.name.folded()).collect();
        let known = || declared.iter().chain(self.live.keys());
        let mut new_data: BTreeSet<String> = known().filter(|_| request.allow_new_data).cloned().collect();
        let mut unknown = Vec::new();
        for name in &request.allow_new_data_for {
            let names = [format!("{}_{name}", self.name), name.clone()].map(|it| it.to_ascii_lowercase());
            match names.into_iter().find(|name| known().any(|it| it == name)) {
                Some(found) => drop(new_data.insert(found)),
                None => unknown.push(name.escape_debug()),
            }
        }
        for name in unknown {
            let message = format!("allow new data for {name}: the stack has no such service; name one from its files");
            self.problem(self.name, message, false);
        }
        for name in &new_data {
            if let Some(reason) = self.state.service_by_name(name).and_then(|it| recovery_refusal(self.state, it)) {
                self.problem(name, format!("allow new data for {name}: {reason}"), false);
            }
        }
        let with_volume =
            request.open_orders.iter().filter(|(_, it)| it.image.is_some_and(|it| it.has_unmounted_volume));
        self.review_data(SpecChange {
            origin: SpecOrigin::Files,
            declared,
            new_data,
            image_volumes: with_volume.map(|(name, _)| name.to_ascii_lowercase()).collect(),
            volume_paths: request.volume_paths.iter().map(|(name, it)| (name.to_ascii_lowercase(), it)).collect(),
            allows_second_writer: request.allow_second_writer,
            hides_other_stacks: request.hides_other_stacks,
            ..SpecChange::default()
        });
    }

    /// Reviews the declared services of a change, and adds the result to the plan. Returns the notices.
    pub(super) fn review_data(&mut self, change: SpecChange<'_>) -> Vec<String> {
        let wanted = self.wanted.iter().filter(|(key, _)| change.declared.contains(*key));
        let specs = wanted.map(|(_, (id, spec))| (*id, spec)).collect();
        let removed = self.live.keys().filter(|key| !self.wanted.contains_key(*key)).cloned().collect();
        let DataReview { refusals, notices, warnings, claims, records } =
            review(self.state, &SpecChange { specs, removed, ..change });
        for (name, reason) in refusals {
            self.problem(&name, format!("start service {name}: {reason}"), false);
        }
        if !claims.is_empty() {
            self.add(Stage::Creations, Change::SetDataClaims(claims));
        }
        records.into_iter().for_each(|record| self.add(Stage::FormerServices, record));
        notices.iter().for_each(|(service, text)| self.notice_for(service, text));
        for (service, text) in &warnings {
            self.step(DATA_STEP, service, pb::StackAction::Keep);
            self.notice(text.clone());
        }
        warnings.into_iter().chain(notices).map(|(_, text)| text).collect()
    }

    /// Adds the warnings about data to the steps of the services. They depend on the whole stack.
    pub(super) fn add_data_notices(&mut self, is_rollback: bool) {
        let with_data = self.wanted.values().filter(|(_, spec)| spec.task.data_mounts().next().is_some());
        let with_data: Vec<&ServiceSpec> = with_data.map(|(_, spec)| spec).collect();
        let mut notices = Vec::new();
        for (id, spec) in self.wanted.values() {
            // The warnings would say that the service waits, which the problem or the claims replace.
            let is_refused = self.plan.problems.iter().any(|problem| problem.subject == spec.name.as_str());
            let is_bound_anew = |(_, change): &(Stage, Change)| matches!(change, Change::SetDataClaims(claims) if claims.iter().any(|it| it.service == spec.name.folded()));
            let is_unchanged = self.live.get(&spec.name.folded()).is_some_and(|live| live.spec == *spec);
            if !is_refused && !self.changes.iter().any(is_bound_anew) {
                // The first tasks make some warnings true. The mere repeat of their deploy does not begin with these.
                let is_due = !is_unchanged || self.known_notices.is_none();
                let warnings = data_warnings(self.state, (*id, spec), &with_data);
                notices.extend(warnings.into_iter().map(|text| (spec.name.to_string(), text, is_due)));
            }
            let texts = plan_notices(self.state, (*id, spec), KeepPlan { specs: &with_data, is_rollback });
            notices.extend(texts.into_iter().map(|text| (spec.name.to_string(), text, true)));
        }
        let mut seen = BTreeSet::new();
        for (service, text, is_due) in notices.iter().filter(|(_, text, _)| seen.insert(text)) {
            self.notice_once(service, text, *is_due);
        }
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
