//! The rule: a deploy does not drop a service with data, and add one that starts empty.
//!
//! A removed service counts until the next deploy of whole files. Docker sends one service at a time, and never says
//! which ones its files lack. So it is refused only the same image at the same path.

use crate::data::LastUses;
use easy_ext::ext;
use skep_proto::model::data::{image_volume_path, is_path, source_text};
use skep_proto::model::stack::stack_of;
use skep_proto::model::{DataMount, Service, ServiceId, ServiceSpec};
use skep_proto::pb;

use super::losses::{DataLoss, is_provided_path, whereabouts};
use super::review::{SpecChange, SpecOrigin};
use super::tie::is_same_path;
use super::writers::FIRST;
use super::{DataClaim, DataView};
use skep_manager_state::store::{Change, ClaimState, State, forgotten};

/// Data of a service that the files of its stack no longer have.
pub(super) struct DroppedData<'a> {
    claim: &'a DataClaim,
    /// Whether the deploy drops the data for certain. Otherwise only the same image at the same path replaces it.
    is_certain: bool,
}

/// The storage that a new service has in place of dropped data.
struct Substitute<'a> {
    dropped: &'a DataClaim,
    /// The words after "starts with".
    text: String,
    /// The volume or path, or `None` for a volume of the image.
    source: Option<String>,
}

/// The rules for data that takes the place of other data.
#[ext(Replacements)]
pub impl State {
    /// Returns the changes with which a user removes a service. Its stack remembers it.
    fn removal_of(&self, service: &Service) -> Vec<Change> {
        let mut changes = self.service_removal(service);
        if let Some(stack) = stack_of(&service.spec.labels) {
            changes.push(Change::SetFormerService(Box::new(pb::FormerService {
                stack: stack.to_owned(),
                name: service.spec.name.folded(),
                id: service.id.to_bytes(),
                index: self.index(),
                keeps_data: keeps_data(self, service.id, &service.spec),
                ..Default::default()
            })));
        }
        changes
    }

    /// Returns the changes that forget the removed services of a stack.
    fn forget_services(&self, stack: &str) -> Vec<Change> {
        self.former_services(stack).map(|it| Change::SetFormerService(Box::new(forgotten(it)))).collect()
    }
}

fn keeps_data(state: &State, id: ServiceId, spec: &ServiceSpec) -> bool {
    !spec.mode.is_job() && !DataView::of_spec(state, id, spec).may_leave_data()
}

/// Returns the data that a stack has had, and that a deploy does not go on with.
pub(super) fn dropped_data<'a>(state: &'a State, change: &SpecChange<'_>, stack: &str) -> Vec<DroppedData<'a>> {
    let is_whole = change.origin == SpecOrigin::Files;
    let living: Vec<&Service> = state.services_of_stack(stack).filter(|it| !it.removing).map(AsRef::as_ref).collect();
    let former = state.former_services(stack).filter(|it| it.keeps_data && !it.is_dropped);
    let removed = former.map(|it| it.name.clone()).filter(|name| state.service_by_name(name).is_none());
    let mut names: Vec<String> = removed.collect();
    if is_whole {
        let present = living.iter().filter(|it| keeps_data(state, it.id, &it.spec));
        names.extend(present.map(|it| it.spec.name.folded()));
    }
    let mut dropped = Vec::new();
    for name in names {
        if change.declared.contains(&name) || change.new_data.contains(&name) {
            continue;
        }
        // A service that was removed alone, or that stays, may never have been in these files.
        let is_dropped = change.removed.contains(&name) || (is_whole && living.is_empty());
        for claim in state.last_files_of(&name).into_iter().filter(|it| it.stack.eq_ignore_ascii_case(stack)) {
            let next = next_mounts(state, change, claim);
            let is_foreign = |it: &Service| !it.removing && stack_of(&it.spec.labels) != Some(&claim.stack);
            let continues = next.iter().any(|(mount, at)| mount.is_written && is_same_path(at, &claim.target));
            if !continues && !state.data_users(&claim.source).any(is_foreign) {
                let is_certain = is_dropped && next.is_empty() && !is_provided_path(state, claim);
                dropped.push(DroppedData { claim, is_certain });
            }
        }
    }
    dropped
}

impl DataView<'_> {
    /// Returns the loss if this service is new, and takes the place of dropped data.
    pub(super) fn replacement(&self, change: &SpecChange<'_>, dropped: &[DroppedData<'_>]) -> Option<DataLoss> {
        let name = self.spec.name.folded();
        let mut former = self.state.former_services(stack_of(&self.spec.labels)?);
        if self.live().is_some() || self.may_leave_data() || former.any(|it| it.name == name) {
            return None;
        }
        let has_volume = change.image_volumes.contains(&name);
        let substitutes =
            dropped.iter().filter_map(|old| self.new_mount(old).or_else(|| self.new_image_volume(old, has_volume)));
        let has_same_image = |old: &DataClaim| self.is_twin(&old.target, old);
        let Substitute { dropped: old, text, source } = substitutes.max_by_key(|it| has_same_image(it.dropped))?;
        let message = format!(
            "{text}, while the data is in {}, which service {} leaves",
            whereabouts(self.state, old),
            old.service
        );
        let is_anonymous = image_volume_path(&old.source).is_some();
        let cure = if is_anonymous && self.state.service_by_name(&old.service).is_none() {
            "deploy that service again".to_owned()
        } else {
            self.cure(old, &source.unwrap_or_default())
        };
        let cure = if change.origin == SpecOrigin::Files {
            Some(cure)
        } else if has_same_image(old) {
            Some(format!("deploy with `skep stack deploy` if the files still have that service, or {cure}"))
        } else {
            None
        };
        Some(DataLoss::new(message, cure))
    }

    /// Returns the mount that this service has in place of dropped data.
    fn new_mount<'d>(&self, dropped: &DroppedData<'d>) -> Option<Substitute<'d>> {
        for (mount, target) in self.written_targets() {
            let source = self.source_in(&mount, FIRST);
            if let Some(kind) = self.kind_of_substitute(dropped, &source, target) {
                let text = format!("{kind} {} at {}", source_text(&source), target.escape_debug());
                return Some(Substitute { dropped: dropped.claim, text, source: Some(source) });
            }
        }
        None
    }

    /// Returns the words before the name of a source, if it takes the place of dropped data.
    fn kind_of_substitute(&self, dropped: &DroppedData<'_>, source: &str, target: &str) -> Option<&'static str> {
        let (state, old) = (self.state, dropped.claim);
        let is_certain = dropped.is_certain && !self.spec.mode.is_job();
        let is_in_place = self.is_twin(target, old) || (is_certain && is_same_path(target, &old.target));
        let mut filled = state.claims().on_source(source).filter(|it| it.is_filled()).peekable();
        if filled.peek().is_some() {
            let is_return = is_in_place && filled.all(|it| was_left_before(it, old));
            return if is_return { Some("the older data of") } else { None };
        }
        if self.is_filled(source) {
            return None;
        }
        if is_path(source) {
            return if is_in_place { Some("a new, perhaps empty") } else { None };
        }
        let is_unused = state.data_users(source).all(|it| it.removing);
        if is_in_place || (is_certain && is_unused) { Some("a new, empty") } else { None }
    }

    /// Like [`Self::new_mount`], for a volume of the image. `has_volume` says that the image has one without a mount.
    fn new_image_volume<'d>(&self, dropped: &DroppedData<'d>, has_volume: bool) -> Option<Substitute<'d>> {
        if self.spec.mode.is_job() {
            return None;
        }
        let old = dropped.claim;
        let is_twin = self.is_twin(&old.target, old) && !self.covers(&old.target);
        let is_new = has_volume && self.claims_image_volumes() && self.image_volumes().is_empty();
        let replaces =
            if is_new { is_twin || dropped.is_certain } else { is_twin && image_volume_path(&old.source).is_some() };
        if !replaces {
            return None;
        }
        Some(Substitute { dropped: old, text: "another volume from its image".to_owned(), source: None })
    }
}

/// Returns the mounts that the services of a stack have on dropped data after a deploy, with their paths.
fn next_mounts<'a>(state: &'a State, change: &SpecChange<'a>, old: &DataClaim) -> Vec<(DataMount, &'a str)> {
    let mut specs = change.specs.clone();
    if change.origin != SpecOrigin::Files {
        for user in state.data_users(&old.source) {
            let is_sent = change.specs.iter().any(|(id, _)| *id == user.id);
            if !user.removing && !is_sent {
                specs.push((user.id, &user.spec));
            }
        }
    }
    let mut mounts = Vec::new();
    for (id, spec) in specs {
        let view = DataView::of_spec(state, id, spec);
        mounts.extend(spec.task.data_targets().filter(|(mount, _)| view.is_mount_of(mount, old)));
    }
    mounts
}

/// Returns whether the service of `dropped`, or its stack, has left the data of a claim earlier.
fn was_left_before(claim: &DataClaim, dropped: &DataClaim) -> bool {
    match claim.state() {
        ClaimState::Abandoned => claim.service == dropped.service,
        ClaimState::Left => claim.stack == dropped.stack && claim.left <= dropped.since,
        _ => false,
    }
}
