//! The rule: a deploy does not drop a service with data, and add one that starts empty.
//!
//! Docker sends one service at a time, so the former service, or another one with its volume, may still follow. The
//! new service is then not refused. It waits for as long as this rule is against it.

use std::collections::BTreeSet;

use skep_proto::model::data::{image_volume_path, is_path, source_text};
use skep_proto::model::stack::stack_of;
use skep_proto::model::{Mount, Service, ServiceId, ServiceSpec};
use skep_proto::pb;

use super::explain::{DataStory, place_of};
use super::former::stored;
use super::losses::{DataLoss, is_provided_path, whereabouts};
use super::review::{SpecChange, SpecOrigin};
use super::tie::is_same_path;
use super::writers::FIRST;
use super::{DataClaim, DataView};
use crate::feature;
use crate::store::{Change, State};

/// What becomes of a new service that would take the place of another one.
pub(super) enum Replacement {
    Loses(DataLoss),
    /// The changes that let it wait, and the words after "would get".
    Waits(Vec<Change>, String),
}

/// Compares a deploy with what its stack has had.
pub(super) struct StackComparison<'a> {
    state: &'a State,
    change: &'a SpecChange<'a>,
    /// The removed services, and the living ones that the files lack.
    former: Vec<pb::FormerService>,
    dropped: Vec<DroppedData>,
}

/// Data of a service that the files of its stack no longer have.
struct DroppedData {
    claim: DataClaim,
    /// The position of the service in [`StackComparison::former`].
    owner: usize,
    /// Whether the deploy drops the data for certain. Otherwise only the same image at the same path replaces it.
    is_certain: bool,
    /// False for an empty copy whose task still stops.
    is_saved: bool,
}

/// The data that a new service gets in place of dropped data.
struct NewData {
    text: String,
    /// Empty for a volume of the image.
    source: String,
}

impl State {
    /// Returns why a service that Docker has sent in place of a removed one must not start.
    pub(crate) fn wait_of_successor(&self, service: &Service) -> Option<String> {
        let former: Vec<pb::FormerService> = self.awaited_by(service).cloned().collect();
        let has_volume = former.first()?.successors.get(&service.id.to_string()) == Some(&true);
        let name = &service.spec.name;
        let change = SpecChange {
            origin: SpecOrigin::PartOfFiles,
            specs: vec![(service.id, &service.spec)],
            image_volumes: has_volume.then(|| name.folded()).into_iter().collect(),
            ..SpecChange::default()
        };
        let comparison = StackComparison::with(self, &change, former);
        let (old, new) = comparison.replaced(&DataStory::of_spec(self, service.id, &service.spec)).pop()?;
        Some(format!(
            "waits for a decision, because it would get {}, and its data {} in {}; deploy service {} again, or start \
             without this data with `skep service start-empty {name}`",
            new.text,
            if old.is_saved { "is" } else { "may still be saved" },
            place_of(self, &old.claim),
            old.claim.service
        ))
    }

    /// Returns the removed services that name a service as their successor.
    fn awaited_by<'a>(&'a self, service: &'a Service) -> impl Iterator<Item = &'a pb::FormerService> {
        let all = stack_of(&service.spec.labels).into_iter().flat_map(|stack| self.former_services(stack));
        let named = all.filter(|it| it.successors.contains_key(&service.id.to_string()));
        named.filter(|it| self.service_by_name(&it.name).is_none()).map(AsRef::as_ref)
    }

    /// Returns whether no service with this name has been allowed to start.
    fn is_new(&self, spec: &ServiceSpec) -> bool {
        self.service_by_name(spec.name.as_str()).is_none_or(|live| self.wait_of_successor(live).is_some())
    }
}

impl<'a> StackComparison<'a> {
    /// Returns the comparison for a deploy, or `None` if it adds no service.
    pub(super) fn of(state: &'a State, change: &'a SpecChange<'a>, stack: &str) -> Option<Self> {
        change.specs.iter().find(|(_, spec)| state.is_new(spec))?;
        let is_whole = change.origin == SpecOrigin::Files;
        let living = || state.services_of_stack(stack).filter(|it| !it.removing);
        let is_just_sent = |it: &Service| it.spec_version == 1 && change.declared.contains(&it.spec.name.folded());
        let is_removed = living().all(|it| !is_whole && is_just_sent(it));
        let mut former: Vec<_> = state.former_services(stack).map(|it| pb::FormerService::clone(it)).collect();
        let can_wait = state.feature_level() >= feature::LEADER_CLAIMS;
        if former.is_empty() && (is_removed || !(is_whole || can_wait)) {
            former = state.former_services_by_data(stack, is_removed && (is_whole || can_wait));
        }
        former.retain(|it| state.service_by_name(&it.name).is_none());
        let lacking = living().filter(|it| is_whole && !change.declared.contains(&it.spec.name.folded()));
        let careful = lacking.filter(|it| it.spec.task.placement.volume_move_after.is_none());
        former.extend(careful.map(|it| state.as_former(it)));
        former.iter_mut().for_each(|it| it.is_pruned |= change.removed.contains(&it.name));
        Some(Self::with(state, change, former))
    }

    fn with(state: &'a State, change: &'a SpecChange<'a>, former: Vec<pb::FormerService>) -> Self {
        let mut dropped = Vec::new();
        for (owner, old) in former.iter().enumerate() {
            if change.declared.contains(&old.name) || change.new_data.contains(&old.name) {
                continue;
            }
            let saved = state.last_files_of(old).into_iter().map(|claim| (claim, true));
            let id = ServiceId::from_bytes(&old.id).ok().filter(|_| old.keeps_data);
            let unsaved = id.into_iter().flat_map(|id| state.unsaved_files_of(id)).map(|claim| (claim, false));
            // A service that was removed alone, or that stays, may never have been in these files.
            let is_dropped = old.keeps_data && (old.is_pruned || old.with_stack);
            for (claim, is_saved) in saved.chain(unsaved) {
                let next = next_use(state, change, &claim);
                let is_certain = is_dropped && next == NextUse::None && !is_provided_path(state, &claim);
                let continues = |other| next_use(state, change, other) == NextUse::Continues;
                if next != NextUse::Continues && !state.unordered_with(&claim).any(continues) {
                    dropped.push(DroppedData { claim, owner, is_certain, is_saved });
                }
            }
        }
        Self { state, change, former, dropped }
    }

    /// Decides on a service of the deploy. Returns `None` if it replaces nothing.
    pub(super) fn decide(&self, story: &DataStory<'_>) -> Option<Replacement> {
        let name = story.spec.name.folded();
        let is_new = self.state.is_new(story.spec) && self.former.iter().all(|it| it.name != name);
        let all = is_new.then(|| self.replaced(story))?;
        let (old, new) = all.last()?;
        let DataClaim { service, hostname, .. } = &old.claim;
        let place = whereabouts(self.state, &old.claim);
        let message = match old.is_saved {
            true => format!("{}, while the data is in {place}, which service {service} leaves", new.text),
            false => format!("{}, while service {service} may still save files on node {hostname}", new.text),
        };
        let is_whole = self.change.origin == SpecOrigin::Files;
        if !is_whole && (story.live().is_some() || self.may_follow(story, old, new)) {
            let awaited: BTreeSet<usize> = all.iter().map(|(old, _)| old.owner).collect();
            return Some(Replacement::Waits(self.waits(story, &awaited), message));
        }
        let is_removed = self.state.service_by_name(service).is_none();
        let cure = match image_volume_path(&old.claim.source) {
            _ if !old.is_saved => "try again when its tasks have ended".to_owned(),
            Some(_) if is_removed => "deploy that service again".to_owned(),
            _ => story.cure(&old.claim, &new.source),
        };
        let first =
            if is_whole { "" } else { "deploy with `skep stack deploy` if the files still have that service, or " };
        Some(Replacement::Loses(DataLoss::new(message, Some(format!("{first}{cure}")))))
    }

    /// Returns whether Docker may still send a service that takes the dropped data.
    fn may_follow(&self, story: &DataStory<'_>, old: &DroppedData, new: &NewData) -> bool {
        let former = &self.former[old.owner];
        let is_twin = story.view.is_twin(&old.claim.target, &old.claim);
        let can_be_mounted = !is_twin && image_volume_path(&old.claim.source).is_none();
        let is_older = self.state.claims().on_source(&new.source).any(DataClaim::is_filled);
        (can_be_mounted || !former.is_pruned) && !is_older && self.state.feature_level() >= feature::LEADER_CLAIMS
    }

    /// Returns the changes that let a service wait for the former services at these positions.
    fn waits(&self, story: &DataStory<'_>, awaited: &BTreeSet<usize>) -> Vec<Change> {
        let has_volume = self.change.image_volumes.contains(&story.spec.name.folded());
        let change = |(position, record): (usize, &pb::FormerService)| {
            let mut next = record.clone();
            if awaited.contains(&position) {
                *next.successors.entry(story.view.id.to_string()).or_default() |= has_volume;
            }
            let is_derived = self.state.former_services(&record.stack).next().is_none();
            (is_derived || next != *record).then(|| stored(next))
        };
        self.former.iter().enumerate().filter_map(change).collect()
    }

    /// Returns the dropped data whose place a new service would take. The clearest case comes last.
    fn replaced(&self, story: &DataStory<'_>) -> Vec<(&DroppedData, NewData)> {
        let own = || self.state.claims().of_service(&story.spec.name.folded()).filter(|it| !it.only_waits());
        let is_careful = story.task.placement.volume_move_after.is_none();
        let older = self.dropped.iter().filter(|old| is_careful && own().all(|it| self.has_outlived(old, it)));
        let new_data = |old| self.new_mount(story, old).or_else(|| self.new_image_volume(story, old));
        let mut all: Vec<_> = older.filter_map(|old| Some((old, new_data(old)?))).collect();
        all.sort_by_key(|(old, _)| {
            (old.is_saved, self.former[old.owner].is_pruned, story.view.is_twin(&old.claim.target, &old.claim))
        });
        all
    }

    /// Returns whether an earlier deploy has left another claim or its service behind, while this one went on.
    fn has_outlived(&self, old: &DroppedData, other: &DataClaim) -> bool {
        let is_later = old.is_certain || old.claim.since >= other.left;
        let is_forgotten = self.former.iter().all(|it| it.name != other.service);
        let is_in_place = self.state.claims_in_place_of(&old.claim).any(|it| it == other);
        let is_given_up = other.service == old.claim.service && (other.is_abandoned() || is_in_place);
        is_given_up || (other.stack == old.claim.stack && other.left > 0 && is_forgotten && is_later)
    }

    fn new_mount(&self, story: &DataStory<'_>, old: &DroppedData) -> Option<NewData> {
        let state = self.state;
        let view = story.view;
        let is_certain = old.is_certain && !story.spec.mode.is_job();
        let is_recorded = state.former_services(&old.claim.stack).any(|it| it.name == old.claim.service);
        view.written_targets().find_map(|(mount, target)| {
            let source = view.source_in(&mount, FIRST);
            let is_twin = view.is_twin(target, &old.claim);
            let is_in_place = is_twin || (is_certain && is_same_path(target, &old.claim.target));
            let is_used = state.data_users(&source).any(|it| !it.removing && state.awaited_by(it).next().is_none());
            let is_created = state.data_holders(&source).next().is_some();
            let mut filled = state.claims().on_source(&source).filter(|it| it.is_filled()).peekable();
            let kind = match filled.peek() {
                _ if is_used && !(is_in_place && (is_certain || is_recorded)) => None,
                Some(_) => (is_in_place && filled.all(|it| self.has_outlived(old, it))).then_some("the older data of"),
                None if view.is_filled(&source) => None,
                None if is_path(&source) => is_in_place.then_some("a new, perhaps empty"),
                // An earlier task of the stack has created this volume, so it has stood beside the dropped one.
                None if !is_certain && !is_recorded && is_created && !mount.is_external(story.spec) => None,
                None => (is_in_place || is_certain).then_some("a new, empty"),
            }?;
            Some(NewData { text: format!("{kind} {} at {}", source_text(&source), target.escape_debug()), source })
        })
    }

    fn new_image_volume(&self, story: &DataStory<'_>, old: &DroppedData) -> Option<NewData> {
        let view = story.view;
        let covers = |mount: &Mount| is_same_path(&mount.target, &old.claim.target) && !mount.source.is_empty();
        let is_twin = view.is_twin(&old.claim.target, &old.claim) && !story.task.container.mounts.iter().any(covers);
        let has_files = !view.image_volumes().is_empty() || !view.replica_files().is_empty();
        let replaces = match self.change.image_volumes.contains(&story.spec.name.folded()) && !has_files {
            true => is_twin || old.is_certain,
            false => is_twin && image_volume_path(&old.claim.source).is_some(),
        };
        let text =
            if has_files { "the older data of a volume from its image" } else { "a new, empty volume from its image" };
        (replaces && !story.spec.mode.is_job()).then(|| NewData { text: text.to_owned(), source: String::new() })
    }
}

/// What the other services do with the data of a dropped one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NextUse {
    None,
    /// A service of the stack mounts it in another way, as for a backup.
    Beside,
    /// A service writes it at the same path, or another stack has it.
    Continues,
}

fn next_use(state: &State, change: &SpecChange<'_>, old: &DataClaim) -> NextUse {
    if state.data_users(&old.source).any(|it| !it.removing && stack_of(&it.spec.labels) != Some(&old.stack)) {
        return NextUse::Continues;
    }
    let stays = |it: &Service| {
        change.origin == SpecOrigin::PartOfFiles && !it.removing && change.specs.iter().all(|(id, _)| *id != it.id)
    };
    let living = state.services_of_stack(&old.stack).filter(|it| stays(it)).map(|it| (it.id, &it.spec));
    let use_by = |(id, spec): (ServiceId, &ServiceSpec)| {
        let view = DataView::of_spec(state, id, spec);
        let mounts = spec.task.data_targets().filter(|(mount, _)| view.is_mount_of(mount, old));
        mounts.map(|(mount, target)| mount.is_written && is_same_path(target, &old.target)).max()
    };
    match change.specs.iter().copied().chain(living).filter_map(use_by).max() {
        Some(true) => NextUse::Continues,
        Some(false) => NextUse::Beside,
        None => NextUse::None,
    }
}
