//! Reviews a change of specs before it is stored. Every client and every rollback passes [`review`].
//!
//! The rule: a stack is compared only with itself, also after its removal. A new stack that starts empty has
//! lost nothing, so the data of other stacks causes no refusal. A refusal is only an early answer: the
//! scheduler keeps rules 1 and 2 for each spec, however it was stored.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::model::data::{image_volume_path, is_path};
use skep_proto::model::stack::{PRE_START_LABEL, stack_of};
use skep_proto::model::{Mode, ServiceId, ServiceSpec};
use skep_proto::pb;

use super::explain::place_of;
use super::losses::{DataLoss, is_provided_path, whereabouts};
use super::overlap::{is_database, new_overlap};
use super::replacement::dropped_data;
use super::tie::short_name;
use super::writers::{FIRST, OtherWriter};
use super::{DataClaim, DataView};
use crate::store::{Change, ClaimState, State};

/// Says where new specs come from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SpecOrigin {
    /// The files of a whole stack.
    Files,
    /// One service from the files of a stack, as `docker stack deploy` sends it. That client has no flags.
    PartOfFiles,
    /// A command for one service.
    #[default]
    Command,
    /// A rollback that a user has asked for.
    Rollback,
    /// The rollback of a failed deploy. No user can answer a refusal.
    AutomaticRollback,
}

/// New specs for the services of one stack, or for one service. All names are in lower case.
#[derive(Debug, Default)]
pub(crate) struct SpecChange<'a> {
    pub(crate) origin: SpecOrigin,
    pub(crate) specs: Vec<(ServiceId, &'a ServiceSpec)>,
    /// The services that the user deploys together.
    pub(crate) declared: BTreeSet<String>,
    /// The services that the change removes.
    pub(crate) removed: BTreeSet<String>,
    /// The services that may start without their data.
    pub(crate) new_data: BTreeSet<String>,
    /// The services whose image has a `VOLUME` without a mount.
    pub(crate) image_volumes: BTreeSet<String>,
    /// The paths of each `VOLUME`, for the services whose image the client has read.
    pub(crate) volume_paths: BTreeMap<String, &'a pb::VolumePaths>,
    pub(crate) allows_second_writer: bool,
    pub(crate) hides_other_stacks: bool,
}

/// The result of a review. Each text comes with the name of its service.
#[derive(Debug, Default)]
pub(crate) struct DataReview {
    /// The reasons why services must not get their specs.
    pub(crate) refusals: Vec<(String, String)>,
    pub(crate) notices: Vec<(String, String)>,
    /// The data that a rollback leaves, and for which a deploy would need a flag.
    pub(crate) warnings: Vec<(String, String)>,
    /// The claims that belong into the same transaction.
    pub(crate) claims: Vec<DataClaim>,
    /// Like `claims`, for the records of removed services.
    pub(crate) records: Vec<Change>,
}

/// Finds what a change would do to data.
pub(crate) fn review(state: &State, change: &SpecChange<'_>) -> DataReview {
    let mut reviewer = DataReviewer { state, change, found: DataReview::default() };
    let stack = change.specs.first().and_then(|(_, spec)| stack_of(&spec.labels)).filter(|_| change.is_deploy());
    let adds_service = change.specs.iter().any(|(_, spec)| state.service_by_name(spec.name.as_str()).is_none());
    let dropped = stack.filter(|_| adds_service).map(|stack| dropped_data(state, change, stack)).unwrap_or_default();
    for (id, spec) in &change.specs {
        let view = DataView::of_spec(state, *id, spec);
        reviewer.check_own_tasks(&view);
        let is_shared = |source: &str| {
            let planned = change.specs.iter().map(|(_, other)| *other);
            let mut others =
                planned.chain(state.data_users(source).map(|it| &it.spec)).filter(|it| it.name != spec.name);
            others.any(|other| other.task.data_mounts().any(|mount| mount.source == source))
        };
        let has_image_volume = change.image_volumes.contains(&spec.name.folded());
        let mut losses = view.losses(has_image_volume, &is_shared);
        losses.extend(view.left_servers());
        for loss in view.scale_up() {
            match (change.origin, &loss.cure) {
                // After a command, no task would wait for a decision, as it does for a changed mount.
                (SpecOrigin::Command, Some(cure)) => {
                    reviewer.refuse(spec, format!("it would get {}; {cure}", loss.message))
                }
                _ => losses.push(loss),
            }
        }
        losses.extend(change.volume_paths.get(&spec.name.folded()).and_then(|it| view.undeclared_volume(it)));
        // A client without flags gets a task that waits for its lost data.
        if change.origin == SpecOrigin::Files {
            losses.extend(view.lost_data(change.allows_new_data(spec)));
        }
        losses.extend(view.replacement(change, &dropped));
        reviewer.decide(spec, losses);
        reviewer.check_writers(&view);
    }
    reviewer.announce_removals();
    if let Some(stack) = stack.filter(|_| change.origin == SpecOrigin::Files) {
        reviewer.found.records = state.forget_services(stack);
        if !change.hides_other_stacks {
            reviewer.announce_removed_twin(stack);
        }
    }
    reviewer.found
}

/// Returns the name under which the files have a service. A step before its start has no name of its own.
fn main_name(spec: &ServiceSpec) -> String {
    spec.labels.get(PRE_START_LABEL).map_or_else(|| spec.name.folded(), |main| main.to_ascii_lowercase())
}

impl SpecChange<'_> {
    fn allows_new_data(&self, spec: &ServiceSpec) -> bool {
        self.new_data.contains(&main_name(spec)) || self.new_data.contains(&spec.name.folded())
    }

    fn is_deploy(&self) -> bool {
        matches!(self.origin, SpecOrigin::Files | SpecOrigin::PartOfFiles)
    }

    fn is_rollback(&self) -> bool {
        matches!(self.origin, SpecOrigin::Rollback | SpecOrigin::AutomaticRollback)
    }
}

struct DataReviewer<'a> {
    state: &'a State,
    change: &'a SpecChange<'a>,
    found: DataReview,
}

impl<'a> DataReviewer<'a> {
    fn refuse(&mut self, spec: &ServiceSpec, reason: String) {
        self.found.refusals.push((spec.name.to_string(), reason));
    }

    fn notice(&mut self, spec: &ServiceSpec, text: &str) {
        self.found.notices.push((spec.name.to_string(), format!("service {} {text}", spec.name)));
    }

    /// Refuses a spec whose tasks could not start, or would corrupt their own data.
    fn check_own_tasks(&mut self, view: &DataView<'_>) {
        let overlap = || new_overlap(view.spec, view.live().map(|live| &live.spec));
        let reason = view.split().or_else(|| overlap().filter(|_| !self.change.allows_second_writer));
        if let Some(reason) = reason.filter(|_| self.change.origin != SpecOrigin::AutomaticRollback) {
            self.refuse(view.spec, reason);
        }
    }

    /// Refuses a deploy that loses data, unless the user allows it. Otherwise says which data is left.
    fn decide(&mut self, spec: &ServiceSpec, losses: Vec<DataLoss>) {
        let change = self.change;
        let name = main_name(spec);
        let stack = stack_of(&spec.labels).unwrap_or_default();
        let short = short_name(&name, stack).trim_start_matches('_');
        let flag = match change.origin {
            SpecOrigin::Files => format!("--allow-new-data={short}"),
            _ => format!("`skep stack deploy --allow-new-data={short} {stack}`"),
        };
        let mut told = BTreeSet::new();
        for DataLoss { message, cure, permit } in losses {
            let needs_consent = cure.is_some() && change.is_deploy();
            if let Some(cure) = cure.as_ref().filter(|_| needs_consent && !change.allows_new_data(spec)) {
                return self.refuse(spec, format!("it would get {message}; {cure}, or use {flag}"));
            }
            let permit = match permit {
                Err(reason) if needs_consent => return self.refuse(spec, format!("it would get {message}; {reason}")),
                permit => permit.unwrap_or_default(),
            };
            // Without its permit, the task waits for a decision.
            let is_held = !needs_consent && !permit.is_empty();
            let is_stopped = spec.mode == Mode::Replicated { replicas: 0 };
            let text = format!("{} with {message}", if is_held || is_stopped { "would start" } else { "starts" });
            self.found.claims.extend(permit.into_iter().filter(|_| needs_consent));
            // A service with many slots would fill the screen.
            if told.len() >= 3 || !told.insert(message) {
                continue;
            }
            if cure.is_some() && change.is_rollback() {
                let back =
                    stack_of(&spec.labels).map(|_| format!("; to undo this, deploy the newer files with {flag}"));
                let text = format!("service {} {text}{}", spec.name, back.unwrap_or_default());
                self.found.warnings.push((spec.name.to_string(), text));
            } else {
                self.notice(spec, &text);
            }
        }
    }

    /// Decides on the services that write data which a spec begins to write.
    fn check_writers(&mut self, view: &DataView<'a>) {
        let (state, change) = (self.state, self.change);
        let name = view.spec.name.folded();
        let is_declared = |other: &String| change.is_deploy() && change.declared.contains(other);
        for (mount, target) in view.written_targets() {
            let source = view.source_in(&mount, FIRST);
            let holds = || state.claims().on_slot(&source, FIRST).filter(|it| it.is_hold());
            let is_released = |it: &&DataClaim| {
                let other =
                    [(&it.service, &it.rival), (&it.rival, &it.service)].into_iter().find(|(own, _)| **own == name);
                other.is_some_and(|(_, other)| change.allows_second_writer || is_declared(other))
            };
            self.found.claims.extend(holds().filter(is_released).map(|hold| state.released(hold)));
            let is_held = holds().any(|it| it.service == name);
            let is_writer = view.live().is_some_and(|live| {
                let view = DataView::of(state, live, live.current());
                view.written_targets().any(|(mount, _)| view.source_in(&mount, FIRST) == source)
            });
            // A task that waits for a rival says so itself, and a command that keeps the mount declares nothing.
            if is_writer && (!is_held || !change.is_deploy()) {
                continue;
            }
            for other in view.other_writers(&source, target, mount.is_per_slot) {
                if !change.declared.contains(&other.claim.service) && !change.removed.contains(&other.claim.service) {
                    self.decide_on_writer(view, &other);
                }
            }
        }
    }

    fn decide_on_writer(&mut self, view: &DataView<'a>, other: &OtherWriter<'_>) {
        let (state, change, spec) = (self.state, self.change, view.spec);
        let text = format!("{} beside service {}", place_of(state, &other.claim), other.service.spec.name);
        let is_same_stack = stack_of(&spec.labels) == Some(&other.claim.stack);
        let is_server = view.is_same_server(other.target, &other.claim);
        // A job is no server, but it may be a copy of one.
        let is_second = if spec.mode.is_job() { view.is_twin(other.target, &other.claim) } else { is_server };
        let is_foreign = stack_of(&spec.labels) != stack_of(&other.service.spec.labels);
        let is_undeclared = match change.origin {
            SpecOrigin::Files | SpecOrigin::PartOfFiles => (is_second || is_same_stack) && !change.allows_second_writer,
            SpecOrigin::Command => is_second && is_database(spec, other.target) && !spec.mode.is_job(),
            SpecOrigin::Rollback | SpecOrigin::AutomaticRollback => {
                (is_server || view.is_succeeded_by(other)) && !view.are_partners(other.service)
            }
        };
        if !is_undeclared {
            if is_server && is_foreign {
                self.declare(view.hold_for(other));
            }
            let risk =
                if change.origin == SpecOrigin::Files { "" } else { "; most databases lose data with two writers" };
            return self.notice(spec, &format!("writes {text}{risk}"));
        }
        let cure = match change.origin {
            SpecOrigin::Files if is_same_stack => {
                ", which is not in the files; deploy with --prune to replace that service, or use --allow-second-writer"
            }
            SpecOrigin::Files => {
                ", which is not in the files; give one of them other data, or use --allow-second-writer"
            }
            SpecOrigin::Rollback => "; remove that service first, or deploy the files that you need",
            _ => {
                self.found.claims.push(view.hold_for(other));
                let end = if change.is_deploy() { " unless this deploy has both services" } else { "" };
                return self.notice(spec, &format!("would write {text}, so it waits{end}"));
            }
        };
        self.refuse(spec, format!("it would write {text}{cure}"));
    }

    /// Records that a service may write beside the rival of a hold.
    fn declare(&mut self, mut hold: DataClaim) {
        let earlier = self.found.claims.iter().rfind(|it| it.key() == hold.key());
        if earlier.is_none_or(|it| !it.is_hold()) {
            hold.partners = earlier.map_or(hold.partners, |it| it.partners.clone());
            self.found.claims.push(self.state.released(&hold));
        }
    }

    /// Says which data the removed services leave. A deploy names only the volumes that are hard to find.
    fn announce_removals(&mut self) {
        let (state, change) = (self.state, self.change);
        for live in change.removed.iter().filter_map(|name| state.service_by_name(name)) {
            let is_left = |old: &&DataClaim| {
                let is_taken =
                    |(id, spec): &(ServiceId, &ServiceSpec)| DataView::of_spec(state, *id, spec).writes_data_of(old);
                let is_named = state.has_image_volume(old) || (change.is_rollback() && !is_provided_path(state, old));
                is_named && old.is_filled() && state.claimant(old).is_some() && !change.specs.iter().any(is_taken)
            };
            let claims = state.claims().of_service(&live.spec.name.folded()).filter(is_left);
            let places: BTreeSet<String> = claims.map(|old| whereabouts(state, old)).collect();
            for place in places.iter().take(3) {
                self.notice(&live.spec, &format!("leaves its data in {place}"));
            }
        }
    }

    /// Adds one notice if a new stack has the same volumes in the same services as a removed one with data.
    fn announce_removed_twin(&mut self, stack: &str) {
        let (state, specs) = (self.state, &self.change.specs);
        if state.services_of_stack(stack).any(|it| !it.removing) {
            return;
        }
        let is_volume = |source: &str| !is_path(source) && image_volume_path(source).is_none();
        let in_files = |it: &DataClaim| {
            [&it.service, &it.source, &it.target, &it.image].map(|name| short_name(name, &it.stack).to_owned())
        };
        let mut own = BTreeSet::new();
        for (id, spec) in specs {
            let view = DataView::of_spec(state, *id, spec);
            for (mount, target) in view.written_targets().filter(|(mount, _)| is_volume(&mount.source)) {
                let source = view.source_in(&mount, FIRST);
                if state.data_holders(&source).next().is_some() || state.claims().on_source(&source).next().is_some() {
                    return;
                }
                own.insert(in_files(&view.new_claim(&source, target, FIRST, DataClaim::ANY_NODE)));
            }
        }
        let mut others: BTreeMap<&str, Vec<&DataClaim>> = BTreeMap::new();
        for claim in state.claims().iter().filter(|it| it.state() == ClaimState::Left && !it.stack.is_empty()) {
            if claim.slot == FIRST && is_volume(&claim.source) && !claim.stack.eq_ignore_ascii_case(stack) {
                others.entry(&claim.stack).or_default().push(claim);
            }
        }
        others.retain(|name, claims| {
            state.services_of_stack(name).all(|it| it.removing)
                && claims.iter().map(|it| in_files(it)).collect::<BTreeSet<_>>() == own
        });
        if let Some(old) = others.into_values().flatten().filter(|it| it.is_filled()).max_by_key(|it| it.left) {
            let text = format!(
                "stack {stack} starts empty; the removed stack {} has left {}",
                old.stack,
                place_of(state, old)
            );
            self.found.notices.push((specs[0].1.name.to_string(), text));
        }
    }
}
