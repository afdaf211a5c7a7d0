//! The rule: a deploy does not drop a service with data, and add one that starts empty.
//!
//! A removed service counts until the next deploy of whole files. Docker sends one service at a time, and never says
//! which ones its files lack. So it is refused only the same image at the same path.

use skep_proto::model::data::{image_volume_path, is_path, source_text};
use skep_proto::model::stack::stack_of;
use skep_proto::model::{DataMount, Service, ServiceId, ServiceSpec};
use skep_proto::pb;

use super::losses::{DataLoss, is_provided_path, whereabouts};
use super::review::{SpecChange, SpecOrigin};
use super::tie::is_same_path;
use super::writers::FIRST;
use super::{DataClaim, DataView};
use crate::store::{Change, ClaimState, State, forgotten};

/// Data of a service that the files of its stack no longer have.
pub(super) struct DroppedData<'a> {
    claim: &'a DataClaim,
    /// Whether the deploy drops the data for certain. Otherwise only the same image at the same path replaces it.
    is_certain: bool,
}

impl State {
    /// Returns the changes with which a user removes a service. Its stack remembers it.
    pub(crate) fn removal_of(&self, service: &Service) -> Vec<Change> {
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
    pub(super) fn forget_services(&self, stack: &str) -> Vec<Change> {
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
    let present = living.iter().filter(|it| is_whole && keeps_data(state, it.id, &it.spec));
    let mut dropped = Vec::new();
    for name in removed.chain(present.map(|it| it.spec.name.folded())) {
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
        let replaced = dropped.iter().filter_map(|old| {
            let new = self.new_mount(old).or_else(|| self.new_image_volume(old, has_volume))?;
            Some((old.claim, new))
        });
        let (old, (text, source)) = replaced.max_by_key(|(old, _)| self.is_twin(&old.target, old))?;
        let message = format!(
            "{text}, while the data is in {}, which service {} leaves",
            whereabouts(self.state, old),
            old.service
        );
        let cure = match image_volume_path(&old.source) {
            Some(_) if self.state.service_by_name(&old.service).is_none() => "deploy that service again".to_owned(),
            _ => self.cure(old, &source),
        };
        let cure = match change.origin {
            SpecOrigin::Files => Some(cure),
            _ if !self.is_twin(&old.target, old) => None,
            _ => Some(format!("deploy with `skep stack deploy` if the files still have that service, or {cure}")),
        };
        Some(DataLoss::new(message, cure))
    }

    /// Describes the mount that this service has in place of dropped data. Also returns its source.
    fn new_mount(&self, dropped: &DroppedData<'_>) -> Option<(String, String)> {
        let (state, old) = (self.state, dropped.claim);
        let is_certain = dropped.is_certain && !self.spec.mode.is_job();
        let is_older = |it: &DataClaim| match it.state() {
            ClaimState::Abandoned => it.service == old.service,
            ClaimState::Left => it.stack == old.stack && it.left <= old.since,
            _ => false,
        };
        self.written_targets().find_map(|(mount, target)| {
            let source = self.source_in(&mount, FIRST);
            let is_in_place = self.is_twin(target, old) || (is_certain && is_same_path(target, &old.target));
            let is_unused = state.data_users(&source).all(|it| it.removing);
            let mut filled = state.claims().on_source(&source).filter(|it| it.is_filled()).peekable();
            let kind = match filled.peek() {
                Some(_) => (is_in_place && filled.all(is_older)).then_some("the older data of"),
                None if self.is_filled(&source) => None,
                None if is_path(&source) => is_in_place.then_some("a new, perhaps empty"),
                None => (is_in_place || (is_certain && is_unused)).then_some("a new, empty"),
            }?;
            Some((format!("{kind} {} at {}", source_text(&source), target.escape_debug()), source))
        })
    }

    /// Like [`Self::new_mount`], for a volume of the image. `has_volume` says that the image has one without a mount.
    fn new_image_volume(&self, dropped: &DroppedData<'_>, has_volume: bool) -> Option<(String, String)> {
        let old = dropped.claim;
        let is_twin = self.is_twin(&old.target, old) && !self.covers(&old.target);
        let is_new = has_volume && self.claims_image_volumes() && self.image_volumes().is_empty();
        let replaces =
            if is_new { is_twin || dropped.is_certain } else { is_twin && image_volume_path(&old.source).is_some() };
        (replaces && !self.spec.mode.is_job()).then(|| ("another volume from its image".to_owned(), String::new()))
    }
}

/// Returns the mounts that the services of a stack have on dropped data after a deploy, with their paths.
fn next_mounts<'a>(state: &'a State, change: &SpecChange<'a>, old: &DataClaim) -> Vec<(DataMount, &'a str)> {
    let is_unsent =
        |it: &&Service| change.origin != SpecOrigin::Files && change.specs.iter().all(|(id, _)| *id != it.id);
    let staying = state.data_users(&old.source).filter(|it| !it.removing).filter(is_unsent);
    let specs = change.specs.iter().copied().chain(staying.map(|it| (it.id, &it.spec)));
    let mounts = |(id, spec): (ServiceId, &'a ServiceSpec)| {
        let view = DataView::of_spec(state, id, spec);
        spec.task.data_targets().filter(move |(mount, _)| view.is_mount_of(mount, old))
    };
    specs.flat_map(mounts).collect()
}
