//! Finds the data that a new spec of a service would leave behind.

use std::collections::BTreeSet;
use std::path::Path;

use crate::data::DataIdentities;
use crate::data::DataWriters;
use crate::data::GivenUpCopies;
use crate::data::ImageVolumes;
use crate::data::LastUses;
use skep_common::kept_volume::KEPT_SERVICE_ID;
use skep_common::project_volume::PATH_LABEL;
use skep_proto::model::data::{ImageVolumeSource, image_volume_path, is_path, is_shared_filesystem, source_text};
use skep_proto::model::stack::{NAMESPACE_LABEL, stack_of};
use skep_proto::model::{DataKind, Mode, Mount, MountKind, Node, ServiceSpec, Slot, UpdateState};
use skep_proto::pb::{self, DataChoice};

use super::binding::is_placed;
use super::explain::{cache_cure, name_of, place_of};
use super::overlap::holds_state;
use super::rebind::has_placed_task;
use super::tie::is_same_path;
use super::{DataClaim, DataTie, DataView, TieCause};
use skep_manager_state::store::State;

/// A service would start without data that it, or its stack, has written.
pub(super) struct DataLoss {
    /// The words after "starts with".
    pub(super) message: String,
    /// How to keep the data. `None` if the user has provided for it, so a notice is enough.
    pub(super) cure: Option<String>,
    /// The claims that let the service start, or the reason why it cannot.
    pub(super) permit: Result<Vec<DataClaim>, String>,
}

impl DataLoss {
    pub(super) fn new(message: String, cure: Option<String>) -> Self {
        Self { message, cure, permit: Ok(Vec::new()) }
    }
}

/// Data that a service has written last.
#[derive(Clone, Copy)]
struct WrittenData<'a> {
    claim: &'a DataClaim,
    /// The path in the container.
    target: &'a str,
}

/// Returns whether a spec has no replicas.
pub(super) fn is_stopped(spec: &ServiceSpec) -> bool {
    spec.mode == Mode::Replicated { replicas: 0 }
}

/// Returns whether a spec has several replicas, or lets the autoscaler add some.
fn allows_several_replicas(spec: &ServiceSpec) -> bool {
    let may_grow = spec.autoscale.as_ref().is_some_and(|it| it.max_replicas > 1);
    matches!(spec.mode, Mode::Replicated { replicas: 2.. }) || may_grow
}

/// Returns the place of a claim's data. For an anonymous volume, adds the command that prints its name.
pub(super) fn whereabouts(state: &State, claim: &DataClaim) -> String {
    let place = place_of(state, claim);
    match ImageVolumeSource::parse(&claim.source) {
        Some(it) => format!("{place} (see `skep volume ls --filter label={KEPT_SERVICE_ID}={}` there)", it.service),
        None => place,
    }
}

/// Returns whether a claim is on a path into which a user has put files. It often holds only settings or code.
pub(super) fn is_provided_path(state: &State, claim: &DataClaim) -> bool {
    let kind = state.node(claim.node).and_then(|node| node.description.data.kind(&claim.source));
    is_path(&claim.source) && kind == Some(DataKind::Local)
}

/// Returns whether a mount is a volume with the options of a file server.
pub(super) fn is_on_server(mount: &Mount) -> bool {
    let MountKind::Volume(options) = &mount.kind else { return false };
    options.driver_options.get("type").is_some_and(|it| is_shared_filesystem(it))
}

impl<'a> DataView<'a> {
    /// Returns what the service would lose. `has_image_volume` says that its image has an unmounted `VOLUME`.
    /// `is_shared` says whether another service mounts a source, and so could fill it first.
    pub(super) fn losses(&self, has_image_volume: bool, is_shared: &dyn Fn(&str) -> bool) -> Vec<DataLoss> {
        let has_data = self.state.claims().of_service(&self.spec.name.folded()).any(DataClaim::is_filled);
        if !has_data || self.may_leave_data() {
            return Vec::new();
        }
        let slots: BTreeSet<Slot> = self.slots().into_iter().collect();
        let mut all = Vec::new();
        let mut decided = BTreeSet::new();
        for slot in &slots {
            for (mount, target) in self.written_targets() {
                let source = self.source_in(&mount, *slot);
                let Some(old) = self.replaced_claim(&source, target, *slot) else { continue };
                decided.insert((*slot, Path::new(target)));
                if self.can_hand_over(old) && !is_shared(&source) {
                    all.push(self.hand_over_notice(old, &source));
                } else {
                    all.extend(self.empty_source(old, &source, target));
                }
            }
        }
        let mut written = self.last_written();
        // The slots of a scale-down keep their claims, and lose nothing.
        if written.iter().any(|data| slots.contains(&data.claim.slot)) {
            written.retain(|data| slots.contains(&data.claim.slot));
        }
        for WrittenData { claim, target } in written {
            if !decided.contains(&(claim.slot, Path::new(target))) {
                all.extend(self.fate(claim, target, has_image_volume));
            }
        }
        all
    }

    /// Says that a node copies the volume of the image into a source.
    fn hand_over_notice(&self, old: &DataClaim, source: &str) -> DataLoss {
        let order = if self.spec.update.start_first { ", for which it stops first once" } else { "" };
        DataLoss::new(format!("a copy of its {} in {}{order}", source_text(&old.source), source_text(source)), None)
    }

    /// Returns whether a claim is on a path with files of the user, at a place that is not meant for a program's state.
    fn may_be_settings(&self, old: &DataClaim, target: &str) -> bool {
        is_provided_path(self.state, old) && !holds_state(self.spec, target)
    }

    /// Returns the mounts of the service before the change.
    fn live_mounts(&self) -> impl Iterator<Item = &'a Mount> + use<'a> {
        self.live().into_iter().flat_map(|live| &live.spec.task.container.mounts)
    }

    /// Returns whether the service mounts a source as a volume that does not stand for a relative path.
    fn has_named(&self, source: &str) -> bool {
        let is_named = |it: &Mount| matches!(&it.kind, MountKind::Volume(own) if !own.labels.contains_key(PATH_LABEL));
        self.live_mounts().any(|it| it.source == source && is_named(it))
    }

    /// Returns the volumes on file servers that the service writes, and would lose. They have no claims.
    pub(super) fn left_servers(&self) -> Vec<DataLoss> {
        let mut all = Vec::new();
        for old in self.live_mounts() {
            let is_data = is_on_server(old) && !old.read_only && !self.is_cache(&old.target);
            if is_data && !self.has_storage_at(&old.target) {
                let at = old.target.escape_debug();
                let message = format!("no data at {at}, while it is in {} on a file server", source_text(&old.source));
                all.push(DataLoss::new(message, Some(format!("mount it at {at} again"))));
            }
        }
        all
    }

    /// Returns whether the spec mounts something at a path that may have files already.
    fn has_storage_at(&self, target: &str) -> bool {
        let is_storage = |it: &Mount| is_on_server(it) || is_path(&it.source) || self.is_filled(&it.source);
        self.task.container.mounts.iter().any(|it| is_same_path(&it.target, target) && is_storage(it))
    }

    /// Returns the data that the service has written last, also before its removal, with its paths.
    fn last_written(&self) -> Vec<WrittenData<'a>> {
        let claims = self.state.last_files_of(&self.spec.name.folded()).into_iter().filter(|it| it.is_filled());
        let Some(live) = self.live() else {
            return claims.map(|claim| WrittenData { claim, target: &claim.target }).collect();
        };
        let before = DataView::of(self.state, live, live.current());
        let is_updating = live.update_status.as_ref().is_some_and(|it| it.state == UpdateState::Updating);
        let mut written = Vec::new();
        for claim in claims {
            let mount = before.written_targets().find(|(mount, _)| before.is_mount_of(mount, claim));
            if let Some((_, target)) = mount {
                written.push(WrittenData { claim, target });
                continue;
            }
            // A spec that keeps the new source only continues an update that is under way.
            let target = claim.target.as_str();
            let is_continued =
                is_updating && before.source_at(target, claim.slot) == self.source_at(target, claim.slot);
            if !is_continued {
                written.push(WrittenData { claim, target });
            }
        }
        written
    }

    /// Returns the source that a slot writes at a path in its container.
    fn source_at(&self, target: &str, slot: Slot) -> Option<String> {
        let (mount, _) = self.written_targets().find(|(_, at)| is_same_path(at, target))?;
        Some(self.source_in(&mount, slot))
    }

    /// Returns the anonymous volumes that a single replica would abandon, because the spec allows several.
    pub(super) fn scale_up(&self) -> Vec<DataLoss> {
        let state = self.state;
        let is_scale_up =
            allows_several_replicas(self.spec) && self.live().is_none_or(|live| !allows_several_replicas(&live.spec));
        if !is_scale_up || self.may_leave_data() {
            return Vec::new();
        }
        let mut all = Vec::new();
        for WrittenData { claim, target } in self.last_written() {
            let is_abandoned = state.has_image_volume(claim) && !self.covers(target) && !self.is_cache(target);
            if !is_abandoned {
                continue;
            }
            let message = format!("several replicas, which do not keep the data in {}", whereabouts(state, claim));
            let cure = format!(
                "first mount a named volume at {} with one replica, which gets a copy of the files, or {}",
                target.escape_debug(),
                cache_cure(state, self.spec)
            );
            all.push(DataLoss::new(message, Some(cure)));
        }
        all
    }

    /// Returns a notice if a new image lacks the `VOLUME` in which the service has data. Its node still mounts it.
    pub(super) fn undeclared_volume(&self, image: &pb::VolumePaths) -> Option<DataLoss> {
        let (old, new) = (&self.live()?.spec.task.container, &self.task.container);
        let is_same_image = old.image == new.image && old.image_digest == new.image_digest;
        if is_same_image || !self.claims_image_volumes() {
            return None;
        }
        let is_in_image = |path: &str| image.paths.iter().any(|declared| is_same_path(declared, path));
        let is_mounted = |path: &str| self.mount_at(path).is_some();
        let (_, path) = self.image_volumes().into_iter().find(|(_, path)| !is_in_image(path) && !is_mounted(path))?;
        let path = path.escape_debug();
        let message = format!(
            "its anonymous volume at {path}, although the new image has no VOLUME there; if the image keeps its data \
             elsewhere, mount a named volume at {path} and copy the files, or {}",
            cache_cure(self.state, self.spec)
        );
        Some(DataLoss::new(message, None))
    }

    /// Describes a source without files at the path of old data.
    fn empty_source(&self, old: &DataClaim, source: &str, target: &str) -> Option<DataLoss> {
        let (state, text) = (self.state, source_text(source));
        // The nodes report on a path only after a service has begun to mount it.
        let is_unknown = is_path(source) && !state.watched_paths().contains(source);
        // The user may have renamed the directory. If not, the task waits.
        if is_unknown && stack_of(&self.spec.labels).is_some() && state.nodes_with_data(old).is_empty() {
            return None;
        }
        if is_unknown && self.may_be_settings(old, target) {
            let message = format!("{text} at {}, in place of {}", target.escape_debug(), whereabouts(state, old));
            return Some(DataLoss::new(message, None));
        }
        let message = format!(
            "a new, {}empty {text} at {}, while the data is in {}",
            if is_unknown { "perhaps " } else { "" },
            target.escape_debug(),
            whereabouts(state, old)
        );
        let node = if let Slot::Node(node) = old.slot { node } else { DataClaim::ANY_NODE };
        let permit = Ok(vec![self.new_claim(source, target, old.slot, node)]);
        Some(DataLoss { message, cure: Some(self.cure(old, source)), permit })
    }

    /// Says how to keep the data of a claim, whose place a source without files would take.
    pub(super) fn cure(&self, old: &DataClaim, source: &str) -> String {
        if image_volume_path(&old.source).is_some() {
            return format!(
                "first deploy service {} with one replica, and then with a named volume of its own there",
                old.service
            );
        }
        let again = format!(
            "mount that data again {}",
            if is_path(&old.source) { "by its absolute path" } else { "with \"name:\"" }
        );
        // A copy would overwrite the files that the source has.
        if source.is_empty() || is_path(source) || self.is_filled(source) {
            return again;
        }
        let writer = self.state.service_by_name(&old.service).filter(|it| !is_stopped(&it.spec));
        let stop = writer.map(|it| format!("run `skep service scale {}=0` and ", it.spec.name)).unwrap_or_default();
        let label = stack_of(&self.spec.labels).map(|it| format!(",volume-label={NAMESPACE_LABEL}={it}"));
        format!(
            "{again}, or {stop}copy it on that node with `skep run --rm -v {}:/from --mount src={source},dst=/to{} \
             busybox cp -a /from/. /to`",
            old.source.escape_debug(),
            label.unwrap_or_default()
        )
    }

    /// Returns what becomes of old data whose path gets no empty source, or `None` if it stays there.
    fn fate(&self, old: &DataClaim, target: &str, has_image_volume: bool) -> Option<DataLoss> {
        let mounts: Vec<_> = self.task.data_targets().chain(self.image_volumes()).collect();
        let places: Vec<&str> = mounts.iter().filter(|(it, _)| self.is_mount_of(it, old)).map(|(_, at)| *at).collect();
        let stays = places.iter().any(|at| is_same_path(at, target));
        if stays || self.may_drop_silently(old, target) {
            return None;
        }
        let in_place: Vec<_> = mounts.iter().filter(|(_, at)| is_same_path(at, target)).map(|(it, _)| it).collect();
        let next = in_place.iter().find(|mount| image_volume_path(&mount.source).is_none());
        let mut loss = if let Some(moved) = places.first() {
            self.moved_data(old, target, moved)
        } else if let Some(mount) = next {
            self.other_source(old, target, &self.source_on(mount, old.slot, old.node, &old.hostname))
        } else if in_place.is_empty() {
            self.no_source(old, target, "no volume")
        } else {
            self.no_source(old, target, "its anonymous volume")
        };
        // A `VOLUME` of the image that the service writes already lies at another path.
        let is_data = !self.may_be_settings(old, target) || (has_image_volume && self.image_volumes().is_empty());
        if !is_data {
            loss.cure = None;
        }
        Some(loss)
    }

    /// Returns the mount of the spec at a path in the container.
    fn mount_at(&self, target: &str) -> Option<&'a Mount> {
        self.task.container.mounts.iter().find(|it| is_same_path(&it.target, target))
    }

    /// Returns whether the service may leave old data without a word to the user.
    fn may_drop_silently(&self, old: &DataClaim, target: &str) -> bool {
        let kind = self.mount_at(target).map(|mount| &mount.kind);
        // The client says so itself if files that travel with the stack take the place of a relative path.
        let travels = matches!(kind, Some(MountKind::Image)) && !self.has_named(&old.source);
        if travels {
            return true;
        }
        let is_anonymous = image_volume_path(&old.source).is_some();
        let is_cache = matches!(kind, Some(MountKind::Tmpfs(_))) || self.is_cache(target);
        is_anonymous && (is_cache || !self.state.has_image_volume(old))
    }

    /// Describes old data that the spec mounts at another path.
    fn moved_data(&self, old: &DataClaim, target: &str, moved: &str) -> DataLoss {
        let (at, place) = (target.escape_debug(), whereabouts(self.state, old));
        let message = format!("{place} at {}, and not at {at}, where it has written it", moved.escape_debug());
        DataLoss::new(message, Some("mount it at its old path".to_owned()))
    }

    /// Describes the path of old data if it gets no source that the managers know. `local` names what tasks get there
    /// without a volume on a file server.
    fn no_source(&self, old: &DataClaim, target: &str, local: &str) -> DataLoss {
        let (at, place) = (target.escape_debug(), whereabouts(self.state, old));
        // The managers cannot look into a volume on a file server.
        let is_remote =
            self.mount_at(target).is_some_and(|it| matches!(it.kind, MountKind::Volume(_)) && !it.source.is_empty());
        if is_remote {
            return DataLoss::new(format!("other storage at {at}, while the data is in {place}"), None);
        }
        let is_anonymous = image_volume_path(&old.source).is_some();
        let cure = if is_anonymous { self.cure(old, "") } else { format!("mount it at {at} again") };
        DataLoss::new(format!("{local} at {at}, while the data is in {place}"), Some(cure))
    }

    /// Describes another source at the path of old data.
    fn other_source(&self, old: &DataClaim, target: &str, source: &str) -> DataLoss {
        if let Some(message) = self.return_to(source, old, target) {
            let cure = if self.is_return_decided(source, old) { None } else { Some(self.return_cure(old)) };
            return DataLoss::new(message, cure);
        }
        // The user has copied the data, or has chosen a source that the service only reads.
        let cure = if self.is_filled(source) { None } else { Some(self.cure(old, source)) };
        let (text, at, place) = (source_text(source), target.escape_debug(), whereabouts(self.state, old));
        DataLoss::new(format!("{text} at {at}, while its earlier data stays in {place}"), cure)
    }

    /// Returns whether a return from the data of `old` to a source needs no consent.
    fn is_return_decided(&self, source: &str, old: &DataClaim) -> bool {
        let state = self.state;
        // The spec has this source already. So the deploy either completes an update, or stops no writer.
        let own = state.claims().on_source(source).filter(|it| it.service == old.service);
        let mut kept = own.filter(|it| state.claimant(it).is_some());
        kept.any(|it| state.is_in_use(it) || !state.is_in_use(old))
    }

    /// Says how to keep the data of a claim, from which the service would return to an earlier source.
    fn return_cure(&self, old: &DataClaim) -> String {
        if image_volume_path(&old.source).is_none() {
            format!("mount {} again", source_text(&old.source))
        } else if self.can_hand_over(old) {
            "mount a volume with a new name there, which gets a copy of the present files".to_owned()
        } else {
            "first save the writes that you need".to_owned()
        }
    }

    /// Describes a source that the service has used before the data of `old`, also under another name.
    fn return_to(&self, source: &str, old: &DataClaim, target: &str) -> Option<String> {
        let claims = || self.state.claims().on_source(source);
        let is_unused = self.state.steady_writers(source).next().is_none();
        let is_earlier = |it: &DataClaim| {
            let is_left_in_stack = it.stack == old.stack && it.is_left();
            let is_left_to_anyone = it.is_abandoned() && is_unused;
            let is_of_predecessor = (is_left_in_stack || is_left_to_anyone) && it.since < old.since;
            it.is_filled() && (it.service == old.service || is_of_predecessor)
        };
        if !claims().any(is_earlier) {
            return None;
        }
        let (text, at, place) = (source_text(source), target.escape_debug(), whereabouts(self.state, old));
        // After a rollback, each copy may have writes that the other one lacks. No report shows writes.
        let is_newer_copy = claims().any(|it| it.since > old.since);
        if is_newer_copy {
            return Some(format!("the data that it has left in {text} at {at}, without any later changes in {place}"));
        }
        Some(format!("the older data of {text} at {at}, while the newer data is in {place}"))
    }

    /// Returns the data that no node has any more, if the change starts the service, or `is_allowed` ends its wait.
    pub(super) fn lost_data(&self, is_allowed: bool) -> Vec<DataLoss> {
        if !self.writes_data() || self.may_leave_data() {
            return Vec::new();
        }
        let mut all = Vec::new();
        for slot in self.slots() {
            let starts = match self.live() {
                Some(live) if is_allowed => !has_placed_task(self.state, live, slot),
                Some(live) => is_stopped(&live.spec) && !is_stopped(self.spec),
                None => true,
            };
            if starts {
                all.extend(self.lost_in(slot));
            }
        }
        all
    }

    fn lost_in(&self, slot: Slot) -> Option<DataLoss> {
        let lost: Vec<_> = self.ties(slot).into_iter().filter(|tie| tie.nodes.is_empty()).collect();
        let message = lost.iter().find_map(|tie| self.lost_message(tie))?;
        let claims = |choice| self.new_claims(slot, choice, None);
        let restore = lost.iter().find_map(|tie| self.restore_cure(tie));
        Some(DataLoss {
            message,
            cure: restore.or_else(|| Some("mount its disk or restore its files".to_owned())),
            permit: claims(DataChoice::StartEmpty).or_else(|_| claims(DataChoice::UseCopy)),
        })
    }

    /// Describes a tie without a node, if its data is lost.
    fn lost_message(&self, tie: &DataTie<'_>) -> Option<String> {
        let text = source_text(&tie.source);
        if let TieCause::Moved(old) = tie.cause {
            return Some(format!("new data, because node {} has only an old copy of {text}", name_of(self.state, old)));
        }
        let TieCause::Claim(old) = tie.cause else { return None };
        // A machine that has joined again reports on a path only after this deploy.
        let may_reappear = is_path(&old.source) && self.state.node(old.node).is_none_or(|it| !it.has_contact());
        if may_reappear || self.state.is_given_up(old) {
            return None;
        }
        let is_removed_volume = !is_path(&old.source) && self.kind(old.node, &old.source) == Some(DataKind::Missing);
        let fate = if is_removed_volume { "was removed" } else { "is gone" };
        Some(format!("new data, because its {text} on node {} {fate}", old.hostname))
    }

    /// Returns why a running service would stop for a task that no node can take, because its new
    /// sources are not where its data is.
    pub(super) fn split(&self) -> Option<String> {
        let live = self.live()?;
        if self.may_leave_data() {
            return None;
        }
        let task = self.state.tasks_of(live.id).find(|task| is_placed(task))?;
        let (home, kept) = self.home(task.slot, None)?;
        if task.node != Some(home) {
            return None;
        }
        let node = self.state.node(home)?;
        let source = self.source_away_from(node, task.slot)?;
        let before = DataView::of(self.state, live, live.current());
        let was_mounted = live.spec.task.data_mounts().any(|mount| before.source_in(&mount, task.slot) == source);
        if was_mounted {
            return None;
        }
        let (other, _) = self.state.data_holders(&source).find(|(other, _)| *other != home)?;
        Some(format!(
            "its {} is on node {}, but {} is on node {}; bring both to one node first, for example with `skep volume move`",
            source_text(&kept),
            node.description.hostname,
            source_text(&source),
            name_of(self.state, other)
        ))
    }

    /// Returns a source that a slot would find only on other nodes than its home.
    fn source_away_from(&self, home: &Node, slot: Slot) -> Option<String> {
        let ties = self.ties(slot);
        if let Some(elsewhere) = ties.iter().find(|tie| !tie.nodes.is_empty() && !tie.nodes.contains(&home.id)) {
            return Some(elsewhere.source.clone());
        }
        let needs = self.needs(Some(home.id));
        let source = needs.lacking(home)?;
        // The slot waits for data that it has used, so a namesake on another node does not matter.
        let is_claimed = ties.iter().any(|tie| tie.source == source && matches!(tie.cause, TieCause::Claim(_)));
        if is_claimed { None } else { Some(source.to_owned()) }
    }
}
