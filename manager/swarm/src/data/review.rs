//! Reviews a change of specs before it is stored. Every client and every rollback passes [`review`].
//!
//! The rule: a stack is compared only with itself, also after its removal. A new stack that starts empty has
//! lost nothing, so the data of other stacks causes no refusal. A refusal is only an early answer: the
//! scheduler keeps rules 1 and 2 for each spec, however it was stored.

use std::collections::{BTreeMap, BTreeSet};

use crate::data::DataIdentities;
use crate::data::DataWriters;
use crate::data::ImageVolumes;
use crate::data::Replacements;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{ServiceId, ServiceSpec};
use skep_proto::pb;

use super::explain::place_of;
use super::losses::{DataLoss, is_provided_path, is_stopped, whereabouts};
use super::overlap::{is_database, new_overlap};
use super::replacement::{DroppedData, dropped_data};
use super::tie::{is_named_volume, short_name};
use super::writers::{FIRST, OtherWriter};
use super::{DataClaim, DataView};
use skep_manager_state::store::{Change, ClaimState, State};

/// Maximum number of losses, and of places, that the notices for one service name.
const TOLD_MAX: usize = 3;

/// Says where new specs come from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SpecOrigin {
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
pub struct SpecChange<'a> {
    /// What has produced the specs.
    pub origin: SpecOrigin,
    /// Each service with its new spec.
    pub specs: Vec<(ServiceId, &'a ServiceSpec)>,
    /// The services that the user deploys together.
    pub declared: BTreeSet<String>,
    /// The services that the change removes.
    pub removed: BTreeSet<String>,
    /// The services that may start without their data.
    pub new_data: BTreeSet<String>,
    /// The services whose image has a `VOLUME` without a mount.
    pub image_volumes: BTreeSet<String>,
    /// The paths of each `VOLUME`, for the services whose image the client has read.
    pub volume_paths: BTreeMap<String, &'a pb::VolumePaths>,
    /// The user has accepted a second writer of the same data.
    pub allows_second_writer: bool,
    /// The texts must name no service of another stack.
    pub hides_other_stacks: bool,
}

/// The result of a review. Each text comes with the name of its service.
#[derive(Debug, Default)]
pub struct DataReview {
    /// The reasons why services must not get their specs.
    pub refusals: Vec<(String, String)>,
    /// What the user should know, although the change is allowed.
    pub notices: Vec<(String, String)>,
    /// The data that a rollback leaves, and for which a deploy would need a flag.
    pub warnings: Vec<(String, String)>,
    /// The claims that belong into the same transaction.
    pub claims: Vec<DataClaim>,
    /// Like `claims`, for the records of removed services.
    pub records: Vec<Change>,
}

/// Finds what a change would do to data.
pub fn review(state: &State, change: &SpecChange<'_>) -> DataReview {
    let mut reviewer = DataReviewer { state, change, found: DataReview::default() };
    let stack = change.specs.first().and_then(|(_, spec)| stack_of(&spec.labels)).filter(|_| change.is_deploy());
    let adds_service = change.specs.iter().any(|(_, spec)| state.service_by_name(spec.name.as_str()).is_none());
    let dropped = match stack {
        Some(stack) if adds_service => dropped_data(state, change, stack),
        _ => Vec::new(),
    };
    for (id, spec) in &change.specs {
        let view = DataView::of_spec(state, *id, spec);
        reviewer.check_own_tasks(&view);
        reviewer.check_losses(&view, &dropped);
        reviewer.check_writers(&view);
    }
    reviewer.announce_removals();
    if change.origin == SpecOrigin::Files
        && let Some(stack) = stack
    {
        reviewer.found.records = state.forget_services(stack);
        if !change.hides_other_stacks {
            reviewer.announce_removed_twin(stack);
        }
    }
    reviewer.found
}

/// Returns the name under which the files have a service. A step before its start has no name of its own.
fn main_name(spec: &ServiceSpec) -> String {
    spec.settings().pre_start_of().map_or_else(|| spec.name.folded(), |main| main.to_ascii_lowercase())
}

/// The use of a volume as the files of a stack have it, without the name of the stack.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct VolumeInFiles {
    service: String,
    source: String,
    target: String,
    image: String,
}

impl VolumeInFiles {
    fn of(claim: &DataClaim) -> Self {
        let short = |name: &str| short_name(name, &claim.stack).to_owned();
        Self {
            service: short(&claim.service),
            source: short(&claim.source),
            target: short(&claim.target),
            image: short(&claim.image),
        }
    }
}

impl SpecChange<'_> {
    /// Returns whether the change lets the service `name` write beside the other service of a hold.
    fn releases(&self, hold: &DataClaim, name: &str) -> bool {
        let other = if hold.service == name {
            &hold.rival
        } else if hold.rival == name {
            &hold.service
        } else {
            return false;
        };
        let are_in_same_files = self.is_deploy() && self.declared.contains(other);
        self.allows_second_writer || are_in_same_files
    }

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
        if self.change.origin == SpecOrigin::AutomaticRollback {
            return;
        }
        if let Some(reason) = view.split() {
            self.refuse(view.spec, reason);
        } else if !self.change.allows_second_writer
            && let Some(reason) = new_overlap(view.spec, view.live().map(|live| &live.spec))
        {
            self.refuse(view.spec, reason);
        }
    }

    /// Finds the data that a spec would leave behind, and decides on it.
    fn check_losses(&mut self, view: &DataView<'_>, dropped: &[DroppedData<'_>]) {
        let (change, spec) = (self.change, view.spec);
        let name = spec.name.folded();
        let has_image_volume = change.image_volumes.contains(&name);
        let mut losses = view.losses(has_image_volume, &|source| self.is_mounted_by_others(spec, source));
        losses.extend(view.left_servers());
        for loss in view.scale_up() {
            // After a command, no task would wait for a decision, as it does for a changed mount.
            if change.origin == SpecOrigin::Command
                && let Some(cure) = &loss.cure
            {
                self.refuse(spec, format!("it would get {}; {cure}", loss.message));
            } else {
                losses.push(loss);
            }
        }
        if let Some(paths) = change.volume_paths.get(&name) {
            losses.extend(view.undeclared_volume(paths));
        }
        // A client without flags gets a task that waits for its lost data.
        if change.origin == SpecOrigin::Files {
            losses.extend(view.lost_data(change.allows_new_data(spec)));
        }
        losses.extend(view.replacement(change, dropped));
        self.decide(spec, losses);
    }

    /// Returns whether another service mounts a source, before the change or after it.
    fn is_mounted_by_others(&self, spec: &ServiceSpec, source: &str) -> bool {
        let planned = self.change.specs.iter().map(|(_, other)| *other);
        let stored = self.state.data_users(source).map(|it| &it.spec);
        let mut others = planned.chain(stored).filter(|other| other.name != spec.name);
        others.any(|other| other.task.data_mounts().any(|mount| mount.source == source))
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
            let mut is_held = false;
            if change.is_deploy()
                && let Some(cure) = &cure
            {
                if !change.allows_new_data(spec) {
                    return self.refuse(spec, format!("it would get {message}; {cure}, or use {flag}"));
                }
                match permit {
                    Ok(claims) => self.found.claims.extend(claims),
                    Err(reason) => return self.refuse(spec, format!("it would get {message}; {reason}")),
                }
            } else {
                // Without its permit, the task waits for a decision.
                is_held = permit.is_ok_and(|claims| !claims.is_empty());
            }
            let verb = if is_held || is_stopped(spec) { "would start" } else { "starts" };
            let text = format!("{verb} with {message}");
            // A service with many slots would fill the screen.
            if told.len() >= TOLD_MAX || !told.insert(message) {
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
        let before = view.live().map(|live| DataView::of(state, live, live.current()));
        for (mount, target) in view.written_targets() {
            let source = view.source_in(&mount, FIRST);
            let holds = || state.claims().on_slot(&source, FIRST).filter(|it| it.is_hold());
            for hold in holds() {
                if change.releases(hold, &name) {
                    self.found.claims.push(state.released(hold));
                }
            }
            let is_writer = before.is_some_and(|before| before.target_of(&source).is_some());
            // A task that waits for a rival says so itself, and a command that keeps the mount declares nothing.
            let is_held_in_deploy = change.is_deploy() && holds().any(|it| it.service == name);
            if is_writer && !is_held_in_deploy {
                continue;
            }
            for other in view.other_writers(&source, target, &mount) {
                let other_name = &other.claim.service;
                let is_part_of_change = change.declared.contains(other_name) || change.removed.contains(other_name);
                if !is_part_of_change {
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
        if let Some(earlier) = self.found.claims.iter().rfind(|it| it.key() == hold.key()) {
            // The service must still wait for another rival.
            if earlier.is_hold() {
                return;
            }
            hold.partners.clone_from(&earlier.partners);
        }
        self.found.claims.push(self.state.released(&hold));
    }

    /// Says which data the removed services leave. A deploy names only the volumes that are hard to find.
    fn announce_removals(&mut self) {
        let (state, change) = (self.state, self.change);
        for live in change.removed.iter().filter_map(|name| state.service_by_name(name)) {
            let claims = state.claims().of_service(&live.spec.name.folded());
            let left = claims.filter(|old| self.is_worth_naming(old) && self.is_left_behind(old));
            let places: BTreeSet<String> = left.map(|old| whereabouts(state, old)).collect();
            for place in places.iter().take(TOLD_MAX) {
                self.notice(&live.spec, &format!("leaves its data in {place}"));
            }
        }
    }

    fn is_worth_naming(&self, old: &DataClaim) -> bool {
        let is_hard_to_find = self.state.has_image_volume(old);
        is_hard_to_find || (self.change.is_rollback() && !is_provided_path(self.state, old))
    }

    /// Returns whether a service writes the files of a claim, and no new spec goes on with them.
    fn is_left_behind(&self, old: &DataClaim) -> bool {
        if !old.is_filled() || self.state.claimant(old).is_none() {
            return false;
        }
        let mut views = self.change.specs.iter().map(|(id, spec)| DataView::of_spec(self.state, *id, spec));
        !views.any(|view| view.writes_data_of(old))
    }

    /// Adds one notice if a new stack has the same volumes in the same services as a removed one with data.
    fn announce_removed_twin(&mut self, stack: &str) {
        let state = self.state;
        let is_removed = |stack: &str| state.services_of_stack(stack).all(|it| it.removing);
        if !is_removed(stack) {
            return;
        }
        let Some(own) = self.new_volumes() else { return };
        let mut others: BTreeMap<&str, Vec<&DataClaim>> = BTreeMap::new();
        for claim in state.claims().iter().filter(|it| it.state() == ClaimState::Left) {
            let is_of_other_stack = !claim.stack.is_empty() && !claim.stack.eq_ignore_ascii_case(stack);
            if is_of_other_stack && claim.slot == FIRST && is_named_volume(&claim.source) {
                others.entry(&claim.stack).or_default().push(claim);
            }
        }
        let volumes_of = |claims: &[&DataClaim]| claims.iter().map(|it| VolumeInFiles::of(it)).collect::<BTreeSet<_>>();
        others.retain(|name, claims| is_removed(name) && volumes_of(claims) == own);
        let filled = others.into_values().flatten().filter(|it| it.is_filled());
        if let Some(old) = filled.max_by_key(|it| it.left) {
            let text = format!(
                "stack {stack} starts empty; the removed stack {} has left {}",
                old.stack,
                place_of(state, old)
            );
            let (_, first) = self.change.specs[0];
            self.found.notices.push((first.name.to_string(), text));
        }
    }

    /// Returns the named volumes that the new specs write, or `None` if one of them exists already.
    fn new_volumes(&self) -> Option<BTreeSet<VolumeInFiles>> {
        let state = self.state;
        let mut volumes = BTreeSet::new();
        for (id, spec) in &self.change.specs {
            let view = DataView::of_spec(state, *id, spec);
            for (mount, target) in view.written_targets().filter(|(mount, _)| is_named_volume(&mount.source)) {
                let source = view.source_in(&mount, FIRST);
                let is_reported = state.data_holders(&source).next().is_some();
                let is_claimed = state.claims().on_source(&source).next().is_some();
                if is_reported || is_claimed {
                    return None;
                }
                volumes.insert(VolumeInFiles::of(&view.new_claim(&source, target, FIRST, DataClaim::ANY_NODE)));
            }
        }
        Some(volumes)
    }
}
