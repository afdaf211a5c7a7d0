//! Finds the data that a new spec of a service would leave behind.

use std::collections::BTreeSet;
use std::path::Path;

use skep_common::kept_volume::KEPT_SERVICE_ID;
use skep_common::project_volume::PATH_LABEL;
use skep_proto::model::data::{ImageVolumeSource, image_volume_path, is_path, is_shared_filesystem, source_text};
use skep_proto::model::stack::{NAMESPACE_LABEL, stack_of};
use skep_proto::model::{DataKind, Mode, Mount, MountKind, ServiceSpec, Slot, UpdateState};
use skep_proto::pb::{self, DataChoice};

use super::explain::{cache_cure, name_of, place_of};
use super::overlap::holds_state;
use super::rebind::has_placed_task;
use super::tie::is_same_path;
use super::{DataClaim, DataView, TieCause};
use crate::store::State;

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
                let order = if self.spec.update.start_first { ", for which it stops first once" } else { "" };
                all.extend(match self.can_hand_over(old) && !is_shared(&source) {
                    true => Some(DataLoss::new(
                        format!("a copy of its {} in {}{order}", source_text(&old.source), source_text(&source)),
                        None,
                    )),
                    false => self.empty_source(old, &source, target),
                });
            }
        }
        let mut written = self.last_written();
        // The slots of a scale-down keep their claims, and lose nothing.
        if written.iter().any(|(old, _)| slots.contains(&old.slot)) {
            written.retain(|(old, _)| slots.contains(&old.slot));
        }
        written.retain(|(old, target)| !decided.contains(&(old.slot, Path::new(*target))));
        all.extend(written.into_iter().filter_map(|(old, target)| self.fate(old, target, has_image_volume)));
        all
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
        let is_storage = |it: &Mount| is_on_server(it) || is_path(&it.source) || self.is_filled(&it.source);
        let mounts = &self.task.container.mounts;
        let is_kept = |old: &Mount| mounts.iter().any(|it| is_same_path(&it.target, &old.target) && is_storage(it));
        let is_data = |old: &Mount| is_on_server(old) && !old.read_only && !self.is_cache(&old.target);
        let loss = |old: &Mount| {
            let at = old.target.escape_debug();
            let message = format!("no data at {at}, while it is in {} on a file server", source_text(&old.source));
            DataLoss::new(message, Some(format!("mount it at {at} again")))
        };
        self.live_mounts().filter(|old| is_data(old) && !is_kept(old)).map(loss).collect()
    }

    /// Returns the data that the service has written last, also before its removal, with its paths.
    fn last_written(&self) -> Vec<(&'a DataClaim, &'a str)> {
        let claims = self.state.last_files_of(&self.spec.name.folded()).into_iter().filter(|it| it.is_filled());
        let Some(live) = self.live() else { return claims.map(|old| (old, old.target.as_str())).collect() };
        let before = DataView::of(self.state, live, live.current());
        let with_path = |old: &'a DataClaim| {
            let mount = before.written_targets().find(|(it, _)| before.is_mount_of(it, old));
            (old, mount.map_or(old.target.as_str(), |(_, at)| at))
        };
        // A spec that keeps the new source only continues an update that is under way.
        let is_updating = live.update_status.as_ref().is_some_and(|it| it.state == UpdateState::Updating);
        let is_continued = |old: &DataClaim, target: &str| {
            let source = |view: &DataView<'_>| {
                let mut mounts = view.written_targets().filter(|(_, at)| is_same_path(at, target));
                mounts.next().map(|(mount, _)| view.source_in(&mount, old.slot))
            };
            is_updating && !before.writes_data_of(old) && source(&before) == source(self)
        };
        claims.map(with_path).filter(|(old, at)| !is_continued(old, at)).collect()
    }

    /// Returns the anonymous volumes that a single replica would abandon, because the spec allows several.
    pub(super) fn scale_up(&self) -> Vec<DataLoss> {
        let allows_several = |spec: &ServiceSpec| {
            matches!(spec.mode, Mode::Replicated { replicas: 2.. })
                || spec.autoscale.as_ref().is_some_and(|it| it.max_replicas > 1)
        };
        let state = self.state;
        if !allows_several(self.spec) || self.live().is_some_and(|it| allows_several(&it.spec)) || self.may_leave_data()
        {
            return Vec::new();
        }
        let is_abandoned =
            |(old, at): &(&DataClaim, &str)| state.has_image_volume(old) && !self.covers(at) && !self.is_cache(at);
        let loss = |(old, at): (&DataClaim, &str)| {
            let message = format!("several replicas, which do not keep the data in {}", whereabouts(state, old));
            let cure = format!(
                "first mount a named volume at {} with one replica, which gets a copy of the files, or {}",
                at.escape_debug(),
                cache_cure(state, self.spec)
            );
            DataLoss::new(message, Some(cure))
        };
        self.last_written().into_iter().filter(is_abandoned).map(loss).collect()
    }

    /// Returns a notice if a new image lacks the `VOLUME` in which the service has data. Its node still mounts it.
    pub(super) fn undeclared_volume(&self, image: &pb::VolumePaths) -> Option<DataLoss> {
        let [old, new] =
            [&self.live()?.spec.task.container, &self.task.container].map(|it| (&it.image, &it.image_digest));
        let declared = || image.paths.iter().chain(self.task.container.mounts.iter().map(|it| &it.target));
        let is_dropped = |path: &&str| old != new && !declared().any(|other| is_same_path(other, path));
        let mut volumes = self.image_volumes().into_iter().filter(|_| self.claims_image_volumes());
        let (_, path) = volumes.find(|(_, path)| is_dropped(path))?;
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
        let writer =
            self.state.service_by_name(&old.service).filter(|it| it.spec.mode != Mode::Replicated { replicas: 0 });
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
        let state = self.state;
        let mounts: Vec<_> = self.task.data_targets().chain(self.image_volumes()).collect();
        let places: Vec<&str> = mounts.iter().filter(|(it, _)| self.is_mount_of(it, old)).map(|it| it.1).collect();
        let other = self.task.container.mounts.iter().find(|it| is_same_path(&it.target, target));
        let is_anonymous = image_volume_path(&old.source).is_some();
        let is_cache = matches!(other, Some(Mount { kind: MountKind::Tmpfs(_), .. })) || self.is_cache(target);
        // The client says so itself if files that travel with the stack take the place of a relative path.
        let travels = matches!(other, Some(Mount { kind: MountKind::Image, .. })) && !self.has_named(&old.source);
        if travels
            || places.iter().any(|at| is_same_path(at, target))
            || (is_anonymous && (is_cache || !state.has_image_volume(old)))
        {
            return None;
        }
        let (at, place) = (target.escape_debug(), whereabouts(state, old));
        // A `VOLUME` of the image that the service writes already lies at another path.
        let is_data = !self.may_be_settings(old, target) || (has_image_volume && self.image_volumes().is_empty());
        let again = |cure: &str| is_data.then(|| cure.to_owned());
        if let Some(moved) = places.first() {
            let message = format!("{place} at {}, and not at {at}, where it has written it", moved.escape_debug());
            return Some(DataLoss::new(message, again("mount it at its old path")));
        }
        let next = mounts.iter().find(|(it, at)| is_same_path(at, target) && image_volume_path(&it.source).is_none());
        let Some(source) = next.map(|(mount, _)| self.source_on(mount, old.slot, old.node, &old.hostname)) else {
            // The managers cannot look into a volume on a file server.
            let is_remote = other.is_some_and(|it| matches!(it.kind, MountKind::Volume(_)) && !it.source.is_empty());
            let is_of_image = mounts.iter().any(|(_, at)| is_same_path(at, target));
            let local = if is_of_image { "its anonymous volume" } else { "no volume" };
            let message =
                format!("{} at {at}, while the data is in {place}", if is_remote { "other storage" } else { local });
            let cure = if is_anonymous { self.cure(old, "") } else { format!("mount it at {at} again") };
            return Some(DataLoss::new(message, again(&cure).filter(|_| !is_remote)));
        };
        let text = source_text(&source);
        if let Some(message) = self.return_to(&source, old, target) {
            let cure = match is_anonymous {
                true if self.can_hand_over(old) => {
                    "mount a volume with a new name there, which gets a copy of the present files".to_owned()
                }
                true => "first save the writes that you need".to_owned(),
                false => format!("mount {} again", source_text(&old.source)),
            };
            // The spec has this source already. So the deploy either completes an update, or stops no writer.
            let own = state.claims().on_source(&source).filter(|it| it.service == old.service);
            let mut kept = own.filter(|it| state.claimant(it).is_some());
            let is_decided = kept.any(|it| state.is_in_use(it) || !state.is_in_use(old));
            return Some(DataLoss::new(message, again(&cure).filter(|_| !is_decided)));
        }
        // The user has copied the data, or has chosen a source that the service only reads.
        let cure = again(&self.cure(old, &source)).filter(|_| !self.is_filled(&source));
        Some(DataLoss::new(format!("{text} at {at}, while its earlier data stays in {place}"), cure))
    }

    /// Describes a source that the service has used before the data of `old`, also under another name.
    fn return_to(&self, source: &str, old: &DataClaim, target: &str) -> Option<String> {
        let claims = || self.state.claims().on_source(source);
        let is_unused = self.state.steady_writers(source).next().is_none();
        let is_earlier = |it: &DataClaim| {
            let is_left = (it.stack == old.stack && it.is_left()) || (it.is_abandoned() && is_unused);
            it.is_filled() && (it.service == old.service || (is_left && it.since < old.since))
        };
        let (text, at, place) = (source_text(source), target.escape_debug(), whereabouts(self.state, old));
        // After a rollback, each copy may have writes that the other one lacks. No report shows writes.
        claims().any(is_earlier).then(|| match claims().any(|it| it.since > old.since) {
            true => format!("the data that it has left in {text} at {at}, without any later changes in {place}"),
            false => format!("the older data of {text} at {at}, while the newer data is in {place}"),
        })
    }

    /// Returns the data that no node has any more, if the change starts the service, or `is_allowed` ends its wait.
    pub(super) fn lost_data(&self, is_allowed: bool) -> Vec<DataLoss> {
        let is_stopped = |spec: &ServiceSpec| spec.mode == Mode::Replicated { replicas: 0 };
        let is_due = |slot: &Slot| match self.live() {
            Some(live) if is_allowed => !has_placed_task(self.state, live, *slot),
            Some(live) => is_stopped(&live.spec) && !is_stopped(self.spec),
            None => true,
        };
        let slots = if self.writes_data() && !self.may_leave_data() { self.slots() } else { Vec::new() };
        slots.into_iter().filter(is_due).filter_map(|slot| self.lost_in(slot)).collect()
    }

    fn lost_in(&self, slot: Slot) -> Option<DataLoss> {
        let lost: Vec<_> = self.ties(slot).into_iter().filter(|tie| tie.nodes.is_empty()).collect();
        let message = lost.iter().find_map(|tie| {
            let text = source_text(&tie.source);
            match tie.cause {
                // A machine that has joined again reports on a path only after this deploy.
                TieCause::Claim(old)
                    if is_path(&old.source) && !self.state.node(old.node).is_some_and(|it| it.has_contact()) =>
                {
                    None
                }
                TieCause::Claim(old) if self.state.is_given_up(old) => None,
                TieCause::Claim(old) => {
                    let kind = self.kind(old.node, &old.source).filter(|_| !is_path(&old.source));
                    let fate = if kind == Some(DataKind::Missing) { "was removed" } else { "is gone" };
                    Some(format!("new data, because its {text} on node {} {fate}", old.hostname))
                }
                TieCause::Moved(old) => {
                    Some(format!("new data, because node {} has only an old copy of {text}", name_of(self.state, old)))
                }
                _ => None,
            }
        })?;
        let claims = |choice| self.new_claims(slot, choice, None);
        let restore = lost.iter().find_map(|tie| self.restore_cure(tie));
        Some(DataLoss {
            message,
            cure: restore.or_else(|| Some("mount its disk or restore its files".to_owned())),
            permit: claims(DataChoice::StartEmpty).or_else(|_| claims(DataChoice::UseCopy)),
        })
    }

    /// Returns why a running service would stop for a task that no node can take, because its new
    /// sources are not where its data is.
    pub(super) fn split(&self) -> Option<String> {
        let live = self.live().filter(|_| !self.may_leave_data())?;
        let task = self.state.tasks_of(live.id).find(|task| task.is_live() && task.holds_resources())?;
        let (home, kept) = self.home(task.slot, None).filter(|(home, _)| task.node == Some(*home))?;
        let node = self.state.node(home)?;
        let ties = self.ties(task.slot);
        let elsewhere = ties.iter().find(|tie| !tie.nodes.is_empty() && !tie.nodes.contains(&home));
        let needs = self.needs(Some(home));
        // The slot waits for data that it has used, so a namesake on another node does not matter.
        let is_claimed =
            |source: &str| ties.iter().any(|it| it.source == source && matches!(it.cause, TieCause::Claim(_)));
        let by_name = || needs.lacking(node).filter(|source| !is_claimed(source));
        let source = elsewhere.map(|tie| tie.source.as_str()).or_else(by_name)?.to_owned();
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
