//! Finds the files that several replicas have in the volumes of their image.
//!
//! No claim binds such a replica, because replicas exist to outlive a node. It waits for its files unless their node has
//! failed (`replica_waits.rs`). A deploy that would keep it from them is refused, and `left_files.rs` names them after a failover.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::model::data::{image_volume_path, image_volume_source, is_path, source_text};
use skep_proto::model::data_mark::DataContent;
use skep_proto::model::stack::stack_of;
use skep_proto::model::{Mode, Mount, MountKind, Node, NodeId, Service, ServiceId, Slot, Task, TaskSpec, TaskState};
use skep_proto::pb;

use super::binding::used_node;
use super::explain::DataStory;
use super::losses::{DataLoss, whereabouts};
use super::record::has_run;
use super::replica_waits::causes_failover;
use super::tie::is_same_path;
use super::{DataClaim, DataView, mark_on};
use crate::store::State;

/// A written volume of the image, on which its slot has no claim.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplicaFiles<'a> {
    pub(super) node: &'a Node,
    pub(super) source: &'a str,
    pub(super) path: &'a str,
    /// 0 for the task of a global service.
    pub(super) slot: u32,
    /// Milliseconds since 1970, by the clock of the node.
    pub(super) used_at: u64,
}

impl ReplicaFiles<'_> {
    /// Returns the id of the service that has used the volume last.
    pub(super) fn service_id(&self) -> &str {
        self.source.split(':').nth(1).unwrap_or_default()
    }
}

fn report_on<'a>(node: &'a Node, source: &str) -> Option<&'a pb::ReplicaVolumes> {
    node.description.data.marks.first_writes.as_ref()?.written.get(source)
}

fn number_of(task: &Task) -> u32 {
    if let Slot::Replica(number) = task.slot { number } else { 0 }
}

/// Returns whether a task is old enough for a start at this time of a node's clock, which may differ by a minute.
pub(super) fn may_have_used(task: &Task, used_at: u64) -> bool {
    task.meta.created_at.0 <= used_at.saturating_add(60_000)
}

/// Returns whether a task runs without a volume on its node, for example because its image has lost that `VOLUME`.
fn runs_without(task: &Task, node: &Node, source: &str) -> bool {
    task.is_live()
        && task.status.state == TaskState::Running
        && report_on(node, source).is_some_and(|report| !report.mounted.contains(&number_of(task)))
}

impl State {
    /// Returns whether a replica may have a volume of its image without a claim, with or without files.
    pub(crate) fn has_loose_image_volume(&self, task: &Task) -> bool {
        let Some(node) = used_node(task).and_then(|node| self.node(node)) else { return false };
        let Some(service) = self.service(task.service) else { return false };
        let view = DataView::of(self, service, service.current());
        if view.claims_image_volumes() {
            return self.has_unbound_image_volume(task);
        }
        let marks = &node.description.data.marks;
        let mut unwritten = self.unwritten_paths(node, service.id);
        let is_mounted = |source: &String| {
            let path = image_volume_path(source).filter(|path| *source == image_volume_source(service.id, path));
            path.is_some_and(|path| view.mount_over(path).is_none() && !runs_without(task, node, source))
        };
        view.guards_first_writes()
            && (unwritten.any(|path| view.mount_over(path).is_none()) || marks.sources.keys().any(is_mounted))
    }

    /// Returns the node with the last files of each replica that has no claim on them.
    pub(crate) fn homes_of_replicas(&self, service: &Service) -> BTreeMap<Slot, NodeId> {
        let view = DataView::of(self, service, service.current());
        let mounted = view.replica_files().into_iter().filter(|it| view.mount_over(it.path).is_none());
        mounted.map(|it| (Slot::Replica(it.slot), it.node.id)).collect()
    }

    /// Returns a path at which a replica has its last files on a node, without a claim.
    pub(crate) fn loose_path<'a>(&'a self, service: &'a Service, slot: Slot, node: NodeId) -> Option<&'a str> {
        let view = DataView::of(self, service, service.current());
        let is_mounted = |it: &ReplicaFiles<'_>| Slot::Replica(it.slot) == slot && view.mount_over(it.path).is_none();
        view.replica_files().into_iter().rfind(is_mounted).filter(|it| it.node.id == node).map(|it| it.path)
    }

    /// Describes the files on which the replicas of a service run without a claim.
    pub(crate) fn loose_copies(&self, service: &Service) -> Vec<DataClaim> {
        let view = DataView::of(self, service, service.current());
        view.files_in_use().iter().map(|files| view.as_claim(files)).collect()
    }

    /// Returns the files without a claim that a service has in the volumes of its image, also after its removal.
    pub(super) fn unclaimed_files_of(&self, former: &pb::FormerService) -> Vec<DataClaim> {
        let Some(id) = ServiceId::from_bytes(&former.id).ok().filter(|_| former.keeps_data) else { return Vec::new() };
        let named = self.image_sources_of(&former.stack).filter(|(_, name)| name.eq_ignore_ascii_case(&former.name));
        let copy = |source: &str| {
            let path = image_volume_path(source)
                .filter(|path| !former.unused_paths.iter().any(|it| is_same_path(it, path)))?;
            let node = self.node(self.data_holders(source).next()?.0)?;
            let claim = pb::DataClaim {
                source: source.to_owned(),
                service: former.name.clone(),
                stack: former.stack.clone(),
                image: former.image.clone(),
                target: path.to_owned(),
                node: node.id.to_bytes(),
                hostname: node.description.hostname.clone(),
                since: former.index,
                ..Default::default()
            };
            claim.try_into().ok().filter(|_| !self.claims().on_source(source).any(DataClaim::is_filled))
        };
        named
            .map(|(source, _)| source)
            .chain(self.reported_sources(&image_volume_source(id, "")))
            .filter_map(copy)
            .collect()
    }

    /// Returns the written volumes of images that belong to a stack, each with the name of its service.
    pub(super) fn image_sources_of(&self, stack: &str) -> impl Iterator<Item = (&str, &str)> {
        self.reported_sources(":").filter_map(move |source| {
            let report = self.data_holders(source).find_map(|(node, _)| report_on(self.node(node)?, source))?;
            (report.stack == stack).then_some((source, report.service.as_str()))
        })
    }
}

impl<'a> DataView<'a> {
    /// Returns the mount that takes the place of an anonymous volume.
    pub(crate) fn mount_over(&self, path: &str) -> Option<&'a Mount> {
        let is_anonymous = |it: &Mount| matches!(it.kind, MountKind::Volume(_)) && it.source.is_empty();
        self.task.container.mounts.iter().find(|it| is_same_path(&it.target, path) && !is_anonymous(it))
    }

    /// Returns the paths at which the tasks have no volume of their image, although a node may keep an earlier one.
    pub(super) fn paths_without_image_volume(&self) -> Vec<String> {
        let targets = self.task.container.mounts.iter().map(|it| it.target.clone());
        let mut paths = self.abandoned_paths();
        paths.extend(targets.filter(|path| self.mount_over(path).is_some()));
        Vec::from_iter(paths)
    }

    /// Returns the paths of the written volumes that the service has gone on without.
    pub(crate) fn abandoned_paths(&self) -> BTreeSet<String> {
        let sources: Vec<&str> = self.image_sources().collect();
        let is_unused_at = |path: &&str| {
            sources.iter().filter(|it| image_volume_path(it) == Some(*path)).all(|it| self.has_run_without(it))
        };
        sources.iter().filter_map(|source| image_volume_path(source)).filter(is_unused_at).map(str::to_owned).collect()
    }

    /// Returns whether no task mounts a written volume of the image, and a later task has started without it.
    fn has_run_without(&self, source: &str) -> bool {
        let reports = self.state.data_holders(source).map(|(node, _)| report_on(self.state.node(node)?, source));
        let Some(reports) = reports.collect::<Option<Vec<_>>>() else { return false };
        let used_at = reports.iter().flat_map(|it| it.used_at.values()).max().copied().unwrap_or_default();
        let is_later = |task: &Task| has_run(task) && !may_have_used(task, used_at);
        let is_left = reports.iter().any(|it| it.left_at > used_at)
            || self.state.tasks_of(self.id).any(|task| is_later(task) || self.skipped_volume(task, source).is_some());
        is_left && reports.iter().all(|it| it.mounted.is_empty())
    }

    /// Returns the written volume of its slot that a running task does not mount, although its node has it.
    pub(super) fn skipped_volume(&self, task: &Task, source: &'a str) -> Option<ReplicaFiles<'a>> {
        let node = self.state.node(task.node?).filter(|node| runs_without(task, node, source))?;
        let slot = number_of(task);
        let used_at = *report_on(node, source)?.used_at.get(&slot)?;
        Some(ReplicaFiles { node, source, path: image_volume_path(source)?, slot, used_at })
    }

    /// Returns the written volumes of the image, also from before a removal of the stack.
    fn image_sources(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        let Self { state, spec, .. } = *self;
        let prefix = image_volume_source(self.id, "");
        let own = state.reported_sources(&prefix);
        let of_stack = stack_of(&spec.labels).into_iter().flat_map(|stack| state.image_sources_of(stack));
        let former = of_stack.filter(move |(source, name)| *name == spec.name.as_str() && !source.starts_with(&prefix));
        former.map(|(source, _)| source).chain(own)
    }

    /// Returns the content of the volumes that one of several replicas has got from its image.
    pub(super) fn loose_content(&self, task: &Task, node: &Node) -> Option<DataContent> {
        let prefix = self.state.has_loose_image_volume(task).then(|| image_volume_source(self.id, ""))?;
        let mut own = node.description.data.marks.sources.keys().filter(|source| source.starts_with(&prefix));
        let has_files = own.any(|source| self.has_files_for(task.slot, node.id, source));
        Some(if has_files { DataContent::Filled } else { DataContent::Empty })
    }

    /// Returns whether this service has written files on a node, and now has a single replica, which never fails over.
    pub(super) fn is_only_replica_of(&self, home: &Node) -> bool {
        let prefix = image_volume_source(self.id, "");
        self.claims_image_volumes() && home.description.data.marks.sources.keys().any(|it| it.starts_with(&prefix))
    }

    /// Returns whether several replicas of a removed stack get claims on their files. A node of version 0.2 does not
    /// report whose they are, so only a claim tells the next deploy.
    pub(super) fn claims_at_removal(&self, node: NodeId) -> bool {
        matches!(self.spec.mode, Mode::Replicated { .. })
            && self.state.service(self.id).is_some_and(|it| it.removing)
            && self.state.node(node).is_some_and(|it| !it.description.data.marks.hands_over)
    }

    pub(super) fn has_node_rules_of(&self, other: &TaskSpec) -> bool {
        let own = &self.task.placement;
        own.constraints == other.placement.constraints && own.platforms == other.placement.platforms
    }

    fn live_tasks(&self, slot: u32) -> impl Iterator<Item = &'a Task> {
        self.state.slot(self.id, Slot::Replica(slot)).filter(|task| task.is_live())
    }

    /// Returns whether a slot would find files in a source. Each replica has its own volume of the image.
    pub(super) fn has_files_for(&self, slot: Slot, node: NodeId, source: &str) -> bool {
        let is_of_others = match (slot, self.state.node(node).filter(|_| image_volume_path(source).is_some())) {
            (Slot::Replica(number), Some(holder)) => {
                // A node of version 0.2 names no slots, and its tasks may be forgotten.
                let id =
                    mark_on(holder, source).filter(|_| report_on(holder, source).is_none()).and_then(|mark| mark.id);
                let is_claimed = |it: &DataClaim| id.is_some() && [it.mark.id, it.replaces].contains(&id);
                !self.slots_on(holder, source).contains_key(&number)
                    && !self.state.claims().on_slot(source, slot).any(is_claimed)
            }
            _ => false,
        };
        self.has_files(node, source) && !is_of_others
    }

    /// Returns whether the spec mounts a tmpfs at a path.
    pub(super) fn is_cache(&self, path: &str) -> bool {
        self.mount_over(path).is_some_and(|it| matches!(it.kind, MountKind::Tmpfs(_)))
    }

    /// Returns the files of the replicas, also from before a removal of the stack. The last used ones come last.
    pub(super) fn replica_files(&self) -> Vec<ReplicaFiles<'a>> {
        let state = self.state;
        let is_careless = self.spec.mode.is_job() || self.task.placement.volume_move_after.is_some();
        if is_careless || state.reported_sources(":").next().is_none() {
            return Vec::new();
        }
        let mut all = Vec::new();
        for source in self.image_sources() {
            let Some(path) = image_volume_path(source).filter(|path| !self.is_cache(path)) else { continue };
            for node in state.data_holders(source).filter_map(|(node, _)| state.node(node)) {
                let slots = self.slots_on(node, source).into_iter();
                all.extend(slots.map(|(slot, used_at)| ReplicaFiles { node, source, path, slot, used_at }));
            }
        }
        all.retain(|files| !self.is_decided(files));
        all.sort_by_key(|files| files.used_at);
        all
    }

    /// Returns the slots that have files in a source, with the times of their use.
    fn slots_on(&self, node: &Node, source: &str) -> BTreeMap<u32, u64> {
        if let Some(report) = report_on(node, source) {
            return report.used_at.clone();
        }
        // A node of version 0.2 names no slots, so each one counts that has run there.
        let has_run = |task: &&Task| task.service == self.id && task.status.running_since.is_some();
        self.state.tasks_on(node.id).filter(has_run).map(|task| (number_of(task), task.meta.created_at.0)).collect()
    }

    /// Returns whether a slot has a claim on these files, or a user has given them up.
    fn is_decided(&self, files: &ReplicaFiles<'_>) -> bool {
        let Some(id) = mark_on(files.node, files.source).and_then(|mark| mark.id) else { return true };
        let mut claims = self.state.claims().on_slot(files.source, Slot::Replica(files.slot));
        let is_given_up = files.node.description.data.marks.given_up.contains_key(&id);
        is_given_up || claims.any(|claim| [claim.mark.id, claim.replaces].contains(&Some(id)))
    }

    /// Returns whether the slot of a task gets its first claim on a volume of the image. One of several replicas
    /// gets none while a scale-down may remove it, because it must still fail over when it returns.
    pub(super) fn may_claim(&self, seen: &DataClaim, task: Option<&Task>) -> bool {
        let stays = self.spec.mode == (Mode::Replicated { replicas: 1 })
            && task.is_some_and(Task::is_live)
            && self.state.tasks_of(self.id).all(|it| it.slot == seen.slot || !it.is_live());
        let is_sibling = |it: &ReplicaFiles<'_>| it.source == seen.source && Slot::Replica(it.slot) != seen.slot;
        // Another replica may still write its first file.
        let is_alone = || {
            self.state.tasks_of(self.id).all(|it| it.slot == seen.slot) && !self.replica_files().iter().any(is_sibling)
        };
        match self.claims_at_removal(seen.node) {
            true => !self.is_scaled_away(seen.slot),
            false => self.claims_image_volumes() && (stays || is_alone()),
        }
    }

    /// Returns whether lower slots have all the replicas of the service.
    fn is_scaled_away(&self, slot: Slot) -> bool {
        let Mode::Replicated { replicas: replicas @ 1.. } = self.spec.mode else { return false };
        self.state.slots(self.id).filter(|(other, _)| *other < slot).count() >= replicas as usize
    }

    /// Returns whether a task that should run mounts these files.
    pub(super) fn is_in_use(&self, files: &ReplicaFiles<'_>) -> bool {
        let mounts = |task: &Task| {
            task.is_live() && task.node == Some(files.node.id) && !runs_without(task, files.node, files.source)
        };
        let slot = if files.slot == 0 { Slot::Node(files.node.id) } else { Slot::Replica(files.slot) };
        self.mount_over(files.path).is_none() && self.state.slot(self.id, slot).any(mounts)
    }

    fn files_in_use(&self) -> Vec<ReplicaFiles<'a>> {
        let mut all = self.replica_files();
        all.retain(|files| !self.claims_image_volumes() && self.is_in_use(files));
        all
    }

    /// Returns the last files of each replica, from the last time at which the service ran.
    fn files_of_last_run(&self) -> Vec<ReplicaFiles<'a>> {
        let all = self.replica_files();
        let last = all.last().map(ReplicaFiles::service_id);
        let has_claim = |files: &ReplicaFiles<'_>| {
            let claims = self.state.claims().of_service(&self.spec.name.folded());
            let mut at_path = claims.filter(|it| !it.is_abandoned() && is_same_path(&it.target, files.path));
            at_path.any(|it| it.source != files.source || it.slot == Slot::Replica(files.slot))
        };
        let of_run = all.iter().filter(|it| Some(it.service_id()) == last && !has_claim(it));
        of_run.map(|it| ((it.slot, it.path), *it)).collect::<BTreeMap<_, _>>().into_values().collect()
    }

    /// Returns the files of the slots that wait for a node, or that get a task in the next mode.
    fn files_of_idle_slots(&self, next: Mode) -> Vec<ReplicaFiles<'a>> {
        let added = match (self.spec.mode, next) {
            (Mode::Replicated { replicas: 0 }, _) => u32::MAX,
            (Mode::Replicated { replicas: before }, Mode::Replicated { replicas }) => replicas.saturating_sub(before),
            _ => 0,
        };
        let is_vacant = |slot: &u32| self.live_tasks(*slot).next().is_none();
        let mut all = self.files_of_last_run();
        all.retain(|files| match is_vacant(&files.slot) {
            true => added > 0 && files.slot > 0 && (1..files.slot).filter(is_vacant).count() < added as usize,
            false => self.live_tasks(files.slot).all(|task| task.node.is_none()),
        });
        all
    }

    /// Returns the claim that a single replica would have on these files. It is never stored.
    pub(super) fn as_claim(&self, files: &ReplicaFiles<'_>) -> DataClaim {
        let mark = mark_on(files.node, files.source).unwrap_or_default();
        DataClaim { mark, ..self.new_claim(files.source, files.path, Slot::Replica(files.slot), files.node.id) }
    }
}

impl DataStory<'_> {
    /// Returns the files of several replicas that the new spec would not get.
    pub(super) fn left_replica_files(&self) -> Vec<DataLoss> {
        let before = self.live().map(|live| DataView::of(self.state, live, live.current()));
        let mut all = match before {
            _ if self.task.placement.volume_move_after.is_some() => Vec::new(),
            Some(before) => [before.files_in_use(), before.files_of_idle_slots(self.spec.mode)].concat(),
            None => self.view.files_of_last_run(),
        };
        // The service may have given these files up before its removal.
        if before.is_none() {
            let mut unused = self.view.abandoned_paths();
            unused.extend(self.former().iter().flat_map(|it| it.unused_paths.clone()));
            let is_unused = |path| unused.iter().any(|other| is_same_path(other, path));
            all.retain(|files| !is_unused(files.path) || self.view.mount_over(files.path).is_none());
        }
        all.retain(|it| !self.view.is_cache(it.path) && before.is_none_or(|view| view.mount_over(it.path).is_none()));
        // The numbers can have gaps, and a scale-down keeps the lowest.
        let mut slots: BTreeSet<u32> = all.iter().map(|files| files.slot).collect();
        let claims = self.state.claims().of_service(&self.spec.name.folded());
        let claimed = claims.filter(|it| !it.is_abandoned() && self.state.has_image_volume(it));
        slots.extend(claimed.filter_map(|it| if let Slot::Replica(number) = it.slot { Some(number) } else { None }));
        if let Mode::Replicated { replicas } = self.spec.mode {
            slots = slots.into_iter().take(replicas.max(1) as usize).collect();
        }
        all.iter().filter(|it| slots.contains(&it.slot)).filter_map(|files| self.fate_of_replica(files)).collect()
    }

    /// Returns the loss if the service returns before a node of version 0.2 has reported the last files of its tasks.
    pub(super) fn unreported_files(&self, has_image_volume: bool) -> Option<DataLoss> {
        let (former, copy) =
            self.state.unreported_namesake(self.spec.name.as_str()).filter(|_| self.live().is_none())?;
        let host = &self.state.node(copy.node)?.description.hostname;
        let was_mounted = |path| former.spec.task.data_targets().any(|(_, target)| is_same_path(target, path));
        let may_lack_files = has_image_volume || self.view.written_targets().any(|(_, path)| !was_mounted(path));
        let message = format!("none of the files that its former tasks may still save on node {host}");
        may_lack_files.then(|| DataLoss::new(message, Some("try again when they have ended".to_owned())))
    }

    fn fate_of_replica(&self, files: &ReplicaFiles<'_>) -> Option<DataLoss> {
        let place = whereabouts(self.state, &self.view.as_claim(files));
        let is_removed = self.live().is_none();
        if let Some((mount, _)) = self.task.data_targets().find(|(_, target)| is_same_path(target, files.path)) {
            let source = self.view.source_in(&mount, Slot::Replica(files.slot));
            let is_empty = !is_path(&source) && !self.view.is_filled(&source);
            let cure = match is_removed {
                _ if files.slot == 0 => "copy the files into it on each node",
                true => "first deploy one replica without that mount, so that it can get a copy",
                false => "scale it to one replica first, which gets a copy",
            };
            let message = format!("{} in place of {place}", source_text(&source));
            return Some(DataLoss::new(message, is_empty.then(|| cure.to_owned())));
        }
        let before = self.live().map(|live| &*live.spec.task);
        let before = before.filter(|_| self.view.live_tasks(files.slot).next().is_some());
        let keeps_rules = before.is_some_and(|task| self.view.has_node_rules_of(task));
        // The change does not cause a failover that is under way, or that waits for the next stop.
        let is_leaving = before.is_some_and(|task| task == self.task || files.node.must_evict_tasks());
        let fails_over = causes_failover(files.node) && !is_leaving && !self.view.is_only_replica_of(files.node);
        let is_tied_elsewhere =
            || self.view.home(Slot::Replica(files.slot), None).is_some_and(|(node, _)| node != files.node.id);
        let cure = match self.spec.mode {
            _ if self.view.mount_over(files.path).is_some() => None,
            Mode::Global if files.slot == 0 => return None,
            _ if files.slot == 0 => Some("keep its mode"),
            Mode::Replicated { replicas: 0 } => return None,
            Mode::Replicated { replicas } if is_removed && files.slot > replicas => Some("deploy that many replicas"),
            Mode::Replicated { .. } if !keeps_rules && !self.task.placement.allows(files.node) => {
                Some("allow that node in its constraints")
            }
            Mode::Replicated { .. } if fails_over => Some("make that node ready"),
            Mode::Replicated { .. } if !is_leaving && is_tied_elsewhere() => {
                Some("move its other volumes to that node")
            }
            Mode::Replicated { .. } => return None,
            _ => Some("keep its mode"),
        };
        let owner = if files.slot == 0 { "it".to_owned() } else { format!("replica {}", files.slot) };
        let message = format!("none of the files that {owner} has in {place}");
        Some(DataLoss::new(message, cure.map(str::to_owned)))
    }
}
