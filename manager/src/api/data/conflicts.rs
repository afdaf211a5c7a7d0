//! Finds what a new spec would do to data, before the spec is stored.

use std::collections::BTreeSet;

use skep_proto::model::data::{is_path, source_text};
use skep_proto::model::stack::stack_of;
use skep_proto::model::{DataKind, Service, ServiceId, ServiceSpec, Slot};
use skep_proto::pb::{self, DataChoice};

use super::anonymous::{copy_steps, former_data, whereabouts};
use super::explain::{DataStory, name_of, place_of};
use super::overlap::new_overlap;
use crate::api::ApiError;
use crate::feature;
use crate::store::{Change, DataClaim, DataView, State, TieCause, mark_on, repository_of};

/// A slot would start on new, empty data in place of old data.
pub(crate) struct NewData {
    /// The words after "starts with".
    pub(crate) message: String,
    /// The ways out, if the old data cannot be mounted again.
    pub(crate) cure: Option<String>,
    /// The claims that let it start, or the reason why it cannot.
    pub(crate) permit: Result<Vec<DataClaim>, String>,
}

/// A service would begin to write data that another service writes.
pub(crate) struct OtherWriter<'a> {
    claim: DataClaim,
    target: &'a str,
    pub(crate) service: &'a Service,
    /// Whether the other service looks like a former self: it is in the same stack, or it has the same
    /// image and mounts the data at the same place. Other services share the data on purpose.
    pub(crate) is_rival: bool,
}

impl OtherWriter<'_> {
    /// Returns the data and its writer, as in `volume data on node n2 beside service db`.
    pub(crate) fn text(&self, state: &State) -> String {
        format!("{} beside service {}", place_of(state, &self.claim), self.service.spec.name)
    }
}

impl<'a> DataStory<'a> {
    /// Returns the story of a spec that a service has, or is about to get.
    pub(crate) fn of_spec(state: &'a State, id: ServiceId, spec: &'a ServiceSpec) -> Self {
        Self { state, view: DataView::of_spec(state, id, spec), spec, task: &spec.task }
    }

    fn live(&self) -> Option<&'a Service> {
        self.state.service_by_name(self.spec.name.as_str()).map(AsRef::as_ref)
    }

    /// Returns the slots that would wait for their data.
    fn careful_slots(&self) -> Vec<Slot> {
        if self.task.placement.volume_move_after.is_some() { Vec::new() } else { self.slots() }
    }

    /// Returns the sources that would be new and empty in place of old data. `leaves` says which
    /// services no longer count as the users of their data.
    pub(crate) fn replaced_data(&self, leaves: &dyn Fn(&str) -> bool, hides_others: bool) -> Vec<NewData> {
        let mut all = Vec::new();
        for slot in self.careful_slots() {
            for (mount, target) in self.view.written_targets() {
                let source = self.view.source_in(&mount, slot);
                let Some(old) = self.view.replaced_claim(&source, target, slot, leaves) else { continue };
                // The nodes report on a path only after a service has begun to mount it.
                let is_unknown = is_path(&source) && !self.state.watched_paths().contains(&source);
                // The user may have renamed the directory. If not, the task waits.
                let is_own = old.service == self.spec.name.folded() && stack_of(&self.spec.labels).is_some();
                if is_unknown && is_own && self.state.nodes_with_data(old).is_empty() {
                    continue;
                }
                let node = if let Slot::Node(node) = slot { node } else { DataClaim::ANY_NODE };
                let message = format!(
                    "a new, {}empty {} at {}, while the data is in {}",
                    if is_unknown { "perhaps " } else { "" },
                    source_text(&source),
                    target.escape_debug(),
                    self.visible_place(old, hides_others)
                );
                let is_visible = !hides_others || stack_of(&self.spec.labels) == Some(&old.stack);
                let end = if is_unknown { " with --allow-new-data" } else { "; or start empty with --allow-new-data" };
                let steps = copy_steps(self.state, old, &source, self.spec).filter(|_| is_visible);
                let cure = steps.map(|steps| format!("{steps}, wait ten seconds, and deploy again{end}"));
                all.push(NewData { message, cure, permit: Ok(vec![self.view.new_claim(&source, target, slot, node)]) });
            }
        }
        all
    }

    fn visible_place(&self, claim: &DataClaim, hides_others: bool) -> String {
        let is_hidden = hides_others && stack_of(&self.spec.labels) != Some(&claim.stack);
        if is_hidden { "another stack".to_owned() } else { place_of(self.state, claim) }
    }

    /// Returns a notice if a new service starts empty, while a similar one outside the files has data.
    /// The user may want a second stack, or may have renamed the first one.
    pub(crate) fn similar_data(&self, is_declared: &dyn Fn(&str) -> bool, hides_others: bool) -> Option<String> {
        self.view.written_targets().filter(|_| self.live().is_none()).find_map(|(mount, target)| {
            let source = self.view.source_in(&mount, Slot::Replica(1));
            let has_files = self.state.data_holders(&source).any(|(node, _)| self.view.has_files(node, &source));
            if has_files || self.state.claims().on_source(&source).any(DataClaim::is_filled) {
                return None;
            }
            let others = self
                .state
                .claims()
                .iter()
                .filter(|it| it.target == target && it.is_filled() && !is_declared(&it.service));
            let ranked = others.map(|old| (self.view.likeness(old, &source), old));
            let (_, old) = ranked.filter(|(signs, _)| *signs > 0).max_by_key(|(signs, _)| *signs)?;
            Some(format!(
                "service {} starts with a new, {}empty {}, and not with the data in {}",
                self.spec.name,
                if is_path(&source) { "perhaps " } else { "" },
                source_text(&source),
                self.visible_place(old, hides_others)
            ))
        })
    }

    /// Returns the words after "starts with" if a new service would lack similar data that has no claim,
    /// and whether that data is from its own stack under an earlier name.
    pub(crate) fn unclaimed_data(&self, hides_others: bool) -> Option<(String, bool)> {
        let old = self.view.unclaimed_data()?;
        let place = format!("{} on node {}", source_text(old.source), name_of(self.state, old.node));
        let message = format!(
            "a new, {}empty {}, while earlier data {} in {}",
            if is_path(&old.new_source) { "perhaps " } else { "" },
            source_text(&old.new_source),
            if old.is_renamed { "is" } else { "may be" },
            if hides_others { "another stack" } else { &place }
        );
        Some((message, old.is_renamed))
    }

    /// Returns the data that a service had before its removal, and that no node has any more.
    pub(crate) fn lost_data(&self) -> Vec<NewData> {
        let slots = if self.live().is_none() { self.careful_slots() } else { Vec::new() };
        slots.into_iter().filter_map(|slot| self.lost_in(slot)).collect()
    }

    fn lost_in(&self, slot: Slot) -> Option<NewData> {
        let message = self.view.ties(slot).into_iter().filter(|tie| tie.nodes.is_empty()).find_map(|tie| {
            let text = source_text(&tie.source);
            match tie.cause {
                // A machine that has joined again reports on a path only after this deploy.
                TieCause::Claim(old)
                    if is_path(&old.source) && !self.state.node(old.node).is_some_and(|it| it.has_contact()) =>
                {
                    None
                }
                TieCause::Claim(old) if self.state.is_given_up(old) => None,
                TieCause::Claim(old) => Some(format!("new data, because its {text} on node {} is gone", old.hostname)),
                TieCause::Moved(old) => {
                    Some(format!("new data, because node {} has only an old copy of {text}", name_of(self.state, old)))
                }
                _ => None,
            }
        })?;
        let claims = |choice| self.new_claims(slot, choice, None);
        Some(NewData {
            message,
            cure: None,
            permit: claims(DataChoice::StartEmpty).or_else(|_| claims(DataChoice::UseCopy)),
        })
    }

    /// Returns a claim for each writer of a source that has none, because its node has not reported yet,
    /// or because the feature level has no claims.
    fn expected_claims(&self, source: &str, is_per_slot: bool) -> Vec<DataClaim> {
        let state = self.state;
        let is_unmarked = |node| state.node(node).is_some_and(|node| mark_on(node, source).is_none());
        let is_socket = state.data_holders(source).any(|(node, kind)| kind == DataKind::Shared && is_unmarked(node));
        if is_socket || ["/tmp", "/var/tmp"].contains(&source) {
            return Vec::new();
        }
        let users: Vec<&Service> = if is_per_slot {
            state.services().map(AsRef::as_ref).collect()
        } else {
            state.data_users(source).collect()
        };
        let expected = |other: &Service| {
            let view = DataView::of(state, other, other.current());
            let (_, target) = view.written_targets().find(|(it, _)| view.source_in(it, Slot::Replica(1)) == source)?;
            let claim = view.new_claim(source, target, Slot::Replica(1), DataClaim::ANY_NODE);
            let is_known =
                state.claims().of_service(&claim.service).any(|it| it.source == source && it.rival.is_empty());
            let waits_for_us = state.claims().of_service(&claim.service).any(|it| it.rival == self.spec.name.folded());
            let can_meet =
                state.nodes().any(|it| self.task.placement.allows(it) && other.spec.task.placement.allows(it));
            (!is_known && !waits_for_us && can_meet).then_some(claim)
        };
        users.into_iter().filter(|other| !other.removing).filter_map(expected).collect()
    }

    /// Returns the services that write data which this spec begins to write. `is_declared` says which
    /// services the user deploys together with this one.
    pub(crate) fn other_writers(&self, is_declared: &dyn Fn(&str) -> bool) -> Vec<OtherWriter<'a>> {
        let name = self.spec.name.folded();
        let mut all: Vec<OtherWriter<'a>> = Vec::new();
        for (mount, target) in self.view.written_targets() {
            let source = self.view.source_in(&mount, Slot::Replica(1));
            let claims = || self.state.claims().on_source(&source);
            let is_held = claims().any(|claim| claim.service == name && !claim.rival.is_empty());
            let is_writer = self.live().is_some_and(|live| {
                let view = DataView::of(self.state, live, live.current());
                view.written_targets().any(|(mount, _)| view.source_in(&mount, Slot::Replica(1)) == source)
            });
            if is_writer && !is_held {
                continue;
            }
            let mut seen = BTreeSet::new();
            let all_claims = claims().cloned().chain(self.expected_claims(&source, mount.is_per_slot));
            for claim in all_claims.filter(|claim| claim.service != name && !is_declared(&claim.service)) {
                let is_reachable = |node| self.state.node(node).is_some_and(|node| self.task.placement.allows(node));
                // Both services would wait for data that is missing, and start together when it returns.
                let nodes = self.state.nodes_with_data(&claim);
                let is_same_copy = nodes.is_empty() || nodes.into_iter().any(is_reachable);
                let is_active = |other: &&Service| self.state.may_write(other);
                let other =
                    self.state.claimant(&claim).filter(is_active).filter(|other| !self.view.avoids(&other.spec));
                let Some(service) =
                    other.filter(|_| is_same_copy && claim.rival.is_empty() && seen.insert(claim.service.clone()))
                else {
                    continue;
                };
                let is_twin = claim.image == repository_of(self.spec) && claim.target == target;
                let is_rival = is_twin || stack_of(&self.spec.labels) == Some(&claim.stack);
                all.push(OtherWriter { claim, target, service, is_rival });
            }
        }
        all
    }

    /// Returns the claims that end the waits between services which the user has deployed together.
    pub(crate) fn released_claims(&self, is_declared: &dyn Fn(&str) -> bool) -> Vec<DataClaim> {
        let name = self.spec.name.folded();
        let sources = self.view.written_targets().map(|(mount, _)| self.view.source_in(&mount, Slot::Replica(1)));
        let claims = sources.flat_map(|source| self.state.claims().on_slot(&source, Slot::Replica(1)));
        let is_released = |claim: &&DataClaim| {
            let is_own = claim.service == name && !claim.rival.is_empty() && is_declared(&claim.rival);
            is_own || (claim.rival == name && is_declared(&claim.service))
        };
        claims.filter(is_released).map(|claim| DataClaim { rival: String::new(), ..claim.clone() }).collect()
    }

    /// Returns why the service's own tasks would begin to corrupt its data.
    pub(crate) fn overlap(&self) -> Option<String> {
        new_overlap(self.spec, self.live().map(|live| &live.spec))
    }

    /// Returns why a running service would stop for a task that no node can take, because its new
    /// sources are not where its data is.
    pub(crate) fn split(&self) -> Option<String> {
        let live = self.live().filter(|_| self.task.placement.volume_move_after.is_none())?;
        let task = self.state.tasks_of(live.id).find(|task| task.is_live() && task.holds_resources())?;
        let (home, kept) = self.view.home(task.slot, None).filter(|(home, _)| task.node == Some(*home))?;
        let node = self.state.node(home)?;
        let elsewhere =
            self.view.ties(task.slot).into_iter().find(|tie| !tie.nodes.is_empty() && !tie.nodes.contains(&home));
        let needs = self.view.needs(Some(home));
        let source = elsewhere.map(|tie| tie.source).or_else(|| needs.lacking(node).map(str::to_owned))?;
        let before = DataView::of(self.state, live, live.current());
        let is_new = !live.spec.task.data_mounts().any(|mount| before.source_in(&mount, task.slot) == source);
        let (other, _) = self.state.data_holders(&source).find(|(other, _)| is_new && *other != home)?;
        Some(format!(
            "its {} is on node {}, but {} is on node {}; bring both to one node first, for example with `skep volume move`",
            source_text(&kept),
            node.description.hostname,
            source_text(&source),
            name_of(self.state, other)
        ))
    }
}

/// Checks the spec of a call that creates or updates one service. Returns the changes that belong into
/// the same transaction, and the warnings. `deployed` is set if the call is a part of a deploy.
///
/// # Errors
/// If the service would stop and could not start again, or would corrupt its own data.
pub fn admit(
    state: &State,
    (id, spec): (ServiceId, &ServiceSpec),
    deployed: Option<&pb::DeployedServices>,
) -> Result<(Option<Change>, Vec<String>), ApiError> {
    let story = DataStory::of_spec(state, id, spec);
    let name = &spec.name;
    let action = if story.live().is_some() { "update" } else { "create" };
    if let Some(reason) = story.split().or_else(|| story.overlap()) {
        return Err(ApiError::NotPossible { action, name: name.to_string(), reason });
    }
    // No task can wait for an anonymous volume of another service.
    let is_careful = deployed.is_some() && story.live().is_none() && spec.task.placement.volume_move_after.is_none();
    if is_careful && let Some(old) = former_data(state, spec, &|_| false) {
        let cure =
            "mount a named volume there and copy the data, or start empty with `skep stack deploy --allow-new-data`";
        let reason = format!("it would not get the data of {} in {}; {cure}", old.service, whereabouts(state, old));
        return Err(ApiError::NotPossible { action, name: name.to_string(), reason });
    }
    if is_careful && let Some((message, true)) = story.unclaimed_data(false) {
        let cure = "mount that volume with \"name:\", or start empty with `skep stack deploy --allow-new-data`";
        let reason = format!("it would get {message}; {cure}");
        return Err(ApiError::NotPossible { action, name: name.to_string(), reason });
    }
    let is_declared = |other: &str| deployed.is_some_and(|it| it.names.iter().any(|it| it.eq_ignore_ascii_case(other)));
    let mut claims = story.released_claims(&is_declared);
    let mut warnings = Vec::new();
    for other in story.other_writers(&is_declared) {
        let text = other.text(state);
        if !other.is_rival || deployed.is_none() {
            warnings.push(format!("service {name} writes {text}; most databases lose data with two writers"));
            continue;
        }
        // Without claims, a task cannot wait.
        if state.feature_level() < feature::DATA_IDENTITY {
            let reason = format!("it would write {text}; remove that service first, or use `skep stack deploy`");
            return Err(ApiError::NotPossible { action, name: name.to_string(), reason });
        }
        let old = &other.claim;
        // The wait replaces the claim that a removed service with this name has left on its files.
        let left = state.claims().get(&old.source, Slot::Replica(1), &name.folded());
        let data = left.filter(|left| left.is_filled() && old.mark.id.is_none()).unwrap_or(old);
        let own = story.view.new_claim(&old.source, other.target, Slot::Replica(1), data.node);
        claims.push(DataClaim { mark: data.mark, rival: old.service.clone(), ..own }.with_history_of(data));
        warnings.push(format!("service {name} would write {text}, so it waits unless this deploy has both services"));
    }
    // The tasks of a stack wait for a decision instead, and say so themselves.
    if stack_of(&spec.labels).is_none() {
        let replaced = story.replaced_data(&|_| false, false).into_iter();
        warnings.extend(replaced.take(1).map(|new| format!("service {name} starts with {}", new.message)));
    }
    Ok(((!claims.is_empty()).then_some(Change::SetDataClaims(claims)), warnings))
}
