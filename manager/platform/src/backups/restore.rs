//! Plans a restore: which volumes return together, which data they replace, and on which node.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use skep_common::kept_volume::{KEPT_SERVICE, UNOWNED};
use skep_manager_swarm::data::DataIdentities;
use skep_proto::model::data::{image_volume_path, image_volume_source, is_path, source_text};
use skep_proto::model::stack::NAMESPACE_LABEL;
use skep_proto::model::{Moment, Node, NodeState, Seed};
use skep_proto::pb::{self, BackupJobKind};

use super::choice::{self, moment};
use super::coverage::anonymous_labels;
use super::job_end::JobEnd;
use super::jobs::{job_repository, new_job};
use super::rebind::{arriving_slots, check_arrivals, data_id, is_dispensable, left_behind, other_data, rebound};
use super::restored::{time_notice, utc_time};
use super::{SnapshotError, holders, host_paths, sources};
use skep_manager_state::store::{DataClaim, State};
use skep_manager_swarm::data::explain::old_copy_node;
use skep_manager_swarm::data::mark_on;
use skep_manager_swarm::requests::{FreeDisks, Handover, check_slots, lookup};

/// A request to restore, with the snapshots that the targets have.
pub(super) struct RestoreDraft<'a> {
    pub(super) state: &'a State,
    pub(super) request: &'a pb::RestoreSnapshotRequest,
    pub(super) found: &'a pb::VolumeSnapshots,
    pub(super) now: Moment,
    pub(super) disks: &'a FreeDisks,
    /// The restores that begin together with this one.
    pub(super) planned: &'a [pb::BackupJob],
}

/// Returns the label of a copy with a new name. It belongs to no stack until one declares it.
fn unowned() -> (String, String) {
    (UNOWNED.to_owned(), String::new())
}

/// Returns whether two restores write the same volume, or bring back the same data.
fn overlaps(job: &pb::BackupJob, other: &pb::BackupJob) -> bool {
    let is_same = |own: &pb::BackupJobVolume, theirs: &pb::BackupJobVolume| {
        own.source == theirs.source && (own.backup == theirs.backup || job.node == other.node)
    };
    job.volumes.iter().any(|own| other.volumes.iter().any(|theirs| is_same(own, theirs)))
}

/// Orders the nodes for a restore. The smallest rank is the best, and each field outweighs those after it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RestoreRank<Shortage> {
    lacks_replaced_data: bool,
    lacks_room_for_tasks: bool,
    disk_shortage: Shortage,
    /// A move has left a copy there that is newer than the snapshot.
    has_newer_copy: bool,
    /// Until the next snapshot, the node would have both the volume and its snapshots.
    keeps_snapshots: bool,
    other_restores: usize,
}

impl RestoreDraft<'_> {
    /// Returns whether the request is a part of `skep restore --from`, which places the tasks later.
    pub(super) fn is_of_whole_swarm(&self) -> bool {
        self.request.ignores_placement
    }

    /// Returns whether the request replaces the volume of the snapshot, and names no other one.
    pub(super) fn is_in_place(&self) -> bool {
        self.request.name.is_empty()
    }

    /// Returns a new job, or the same one if it is under way. `names` are the records that the request means.
    pub(super) fn plan(&self, names: &[String], mut seed: Seed) -> Result<pb::BackupJob, SnapshotError> {
        let selector = self.request.snapshot.clone().unwrap_or_default();
        let refused = |reason: String| SnapshotError::Refused(format!("restore volume {}: {reason}", selector.volume));
        let first = choice::snapshot(self.state, &selector, names, self.found, self.is_in_place())?;
        let mut job = self.best_job(first, &mut seed).map_err(refused)?;
        // The restore of a whole swarm has asked about such a target itself.
        if !self.is_of_whole_swarm()
            && let Some(name) = self.unread_targets(&job).first()
        {
            return Err(refused(format!(
                "target {name} does not list its snapshots, and one of them may be closer to the given time; try \
                 again, or add `--target {}` for the one of {}",
                first.target,
                utc_time(first.created_at)
            )));
        }
        job.notices.extend(self.consequences(&job));
        let mut open = self.state.backup_jobs().filter(|it| it.kind() == BackupJobKind::Restore && !it.has_ended());
        let Some(other) = open.find(|other| overlaps(&job, other)) else { return Ok(job) };
        let is_same = other.volumes.iter().flat_map(|it| &it.repositories).any(|it| it.snapshot == first.id);
        if is_same && (self.request.to.is_empty() || other.node == job.node) {
            return Ok(other.clone());
        }
        let advice = Handover::Restore(other).obstacle(self.state).unwrap_or_else(|| "wait for its end".to_owned());
        Err(refused(format!("another restore of it runs on node {}; {advice}", other.node_name)))
    }

    /// Returns the job on the node whose data it replaces, or else on the best one with room for the tasks and files.
    fn best_job(&self, first: &pb::VolumeSnapshot, seed: &mut Seed) -> Result<pb::BackupJob, String> {
        let results = self.nodes(first)?.into_iter().map(|node| self.job_on(node, first, seed));
        let (jobs, refusals): (Vec<_>, Vec<_>) = results.partition(Result::is_ok);
        let rank = |job: &pb::BackupJob| {
            let node = job.node_id();
            let is_here = |it: &DataClaim| it.node == node || self.state.nodes_with_data(it).contains(&node);
            let claims = || job.volumes.iter().flat_map(|it| rebound(self.state, node, it));
            let beside = || self.planned.iter().filter(|it| it.node == job.node);
            let bytes = beside().chain([job]).map(|it| it.total_bytes).fold(0, u64::saturating_add);
            let mut records = job.volumes.iter().filter_map(|it| self.state.volume_backup(&it.backup));
            RestoreRank {
                lacks_replaced_data: !claims().any(is_here),
                lacks_room_for_tasks: self.check_fit(job).is_err(),
                disk_shortage: self.disks.shortage(node, bytes),
                has_newer_copy: claims().any(|it| old_copy_node(self.state, it).is_some_and(|old| old.id == node)),
                keeps_snapshots: self.is_in_place() && records.any(|it| holders::is_holder(it, node)),
                other_restores: beside().count(),
            }
        };
        let reason = refusals.into_iter().find_map(Result::err);
        jobs.into_iter()
            .flatten()
            .min_by_key(rank)
            .ok_or(reason.unwrap_or("no node is ready; see `skep node ls`".into()))
    }

    /// Checks that the slots which follow a job can run on its node, beside those of the planned jobs.
    pub(super) fn check_fit(&self, job: &pb::BackupJob) -> Result<(), String> {
        let Some(node) = self.state.node(job.node_id()) else { return Ok(()) };
        let jobs = self.planned.iter().filter(|it| it.node == job.node).chain([job]);
        let slots: BTreeSet<_> = jobs.flat_map(|it| arriving_slots(self.state, it)).collect();
        check_slots(self.state, node, &slots, &slots.iter().map(|(service, _)| *service).collect())
    }

    /// Returns the nodes that may get the data, the best one first.
    fn nodes(&self, first: &pb::VolumeSnapshot) -> Result<Vec<&Node>, String> {
        let state = self.state;
        if !self.request.to.is_empty() {
            let node = lookup::node(state, &self.request.to).map_err(|error| format!("cannot {error}"))?;
            if node.status.state != NodeState::Ready {
                return Err(format!("node {} is not ready; choose another one", node.description.hostname));
            }
            return Ok(vec![node]);
        }
        let record = self.replaced_record(first)?.map_or_else(|| self.record(first).map(Cow::Borrowed), Ok)?;
        let claims = self.current_claims(&record);
        let is_home =
            |node: &Node| claims.iter().any(|it| it.node == node.id || state.nodes_with_data(it).contains(&node.id));
        let mut nodes: Vec<&Node> = state.nodes().map(AsRef::as_ref).collect();
        nodes.retain(|node| node.status.state == NodeState::Ready);
        nodes.sort_by_cached_key(|it| {
            (!is_home(it), it.id.to_bytes() != record.node, !it.accepts_tasks(), state.usage(it.id).active)
        });
        Ok(nodes)
    }

    fn record(&self, snapshot: &pb::VolumeSnapshot) -> Result<&pb::VolumeBackup, String> {
        self.state.volume_backup(&snapshot.backup).ok_or_else(|| "the managers no longer know it".to_owned())
    }

    /// Describes the volume that the request replaces, or returns `None` if it creates a new one.
    fn replaced_record(&self, snapshot: &pb::VolumeSnapshot) -> Result<Option<Cow<'_, pb::VolumeBackup>>, String> {
        let (state, name) = (self.state, &self.request.name);
        let record = self.record(snapshot)?;
        if name.is_empty() {
            return Ok(Some(Cow::Borrowed(record)));
        }
        if is_path(name) {
            return Err(format!("{name:?} is a path; --as takes the name of a volume"));
        }
        let claim = state.claims().on_source(name).max_by_key(|it| (state.claimant(it).is_some(), it.is_filled()));
        let mut holders = state.data_holders(name).filter_map(|(id, _)| state.node(id));
        let reported = holders.find_map(|node| Some((node.id, mark_on(node, name)?.id?)));
        let copy = claim.and_then(|it| Some((it.node, it.mark.id?))).or(reported);
        let (Some((node, id)), true) = (copy, self.request.replaces) else { return Ok(None) };
        if *name == record.source {
            return Err(format!("the snapshot is of volume {name} itself; leave out --as and --replace"));
        }
        let owner = claim.filter(|it| !it.is_external && !it.stack.is_empty()).map(|it| it.stack.clone());
        let label = owner.map_or_else(unowned, |stack| (NAMESPACE_LABEL.to_owned(), stack));
        Ok(Some(Cow::Owned(pb::VolumeBackup {
            volume: name.clone(),
            source: name.clone(),
            data_id: id.get(),
            node: node.to_bytes(),
            labels: state.backup_of_data(id).map_or_else(|| [label].into(), |it| it.labels.clone()),
            ..Default::default()
        })))
    }

    /// Returns the source that a volume has now. A service that was created again has another id.
    fn source(&self, record: &pb::VolumeBackup) -> String {
        let current =
            record.volume.split_once(':').and_then(|(name, path)| Some((self.state.service_by_name(name)?, path)));
        current.map_or_else(|| record.source.clone(), |(service, path)| image_volume_source(service.id, path))
    }

    /// Returns the claims on the data of a record, or else those on the copies that have taken its name.
    fn current_claims(&self, record: &pb::VolumeBackup) -> Vec<&DataClaim> {
        let mut claims: Vec<&DataClaim> = self.state.claims().on_source(&self.source(record)).collect();
        if claims.iter().any(|it| self.state.claimant(it).is_some()) {
            claims.retain(|it| self.state.claimant(it).is_some());
        }
        if claims.iter().any(|it| data_id(it) == record.data_id) {
            claims.retain(|it| data_id(it) == record.data_id);
        }
        claims
    }

    fn job_on(&self, node: &Node, first: &pb::VolumeSnapshot, seed: &mut Seed) -> Result<pb::BackupJob, String> {
        let mut job = new_job(self.state, BackupJobKind::Restore, node.id, self.now, seed);
        if self.is_in_place() {
            self.add_moment(&mut job, first)?;
            self.add_lost_data(&mut job)?;
        } else {
            self.add(&mut job, first)?;
        }
        self.with_users(job, node)
    }

    /// Adds the services that follow a job to its node, if they can run there.
    pub(super) fn with_users(&self, mut job: pb::BackupJob, node: &Node) -> Result<pb::BackupJob, String> {
        let (state, host) = (self.state, &node.description.hostname);
        if job.volumes.iter().all(|it| it.replaced_ids.is_empty()) {
            return Ok(job);
        }
        let stays = |it: &&DataClaim| it.is_filled() && state.nodes_with_data(it).contains(&node.id);
        let staying: BTreeSet<String> =
            other_data(state, &job).into_iter().filter(stays).map(|it| source_text(&it.source)).collect();
        job.notices
            .extend(staying.iter().map(|it| format!("{it} is not in this snapshot, and keeps its present files")));
        let claims = job.volumes.iter().flat_map(|volume| rebound(state, node.id, volume));
        let mut names = BTreeSet::new();
        for service in claims.filter_map(|claim| state.claimant(claim)) {
            let name = &service.spec.name;
            let can_run = node.accepts_tasks() && service.spec.task.placement.allows(node);
            if !can_run && !self.is_of_whole_swarm() {
                return Err(format!(
                    "node {host} takes no task of service {name}; see `skep node ls` and its constraints"
                ));
            }
            names.insert(name.to_string());
        }
        job.services = names.into_iter().collect();
        if !self.is_of_whole_swarm() {
            check_arrivals(state, &job, node)?;
        }
        match JobEnd::of_move(state, &job) {
            Some(obstacle) => Err(obstacle.to_string()),
            None => Ok(job),
        }
    }

    fn add_moment(&self, job: &mut pb::BackupJob, first: &pb::VolumeSnapshot) -> Result<(), String> {
        let missing = "another volume of its task has no readable snapshot of the same moment; choose another \
                       snapshot, or restore this one alone with --as NAME";
        moment(self.found, first).ok_or(missing)?.into_iter().try_for_each(|snapshot| self.add(job, snapshot))
    }

    /// Adds the other data without which the users cannot start on the node of the job.
    pub(super) fn add_lost_data(&self, job: &mut pb::BackupJob) -> Result<(), String> {
        let state = self.state;
        let mut seen = BTreeSet::new();
        while let Some(claim) =
            left_behind(state, job).into_iter().find(|it| it.is_filled() && seen.insert(data_id(it)))
        {
            let DataClaim { service, hostname, .. } = claim;
            let source = source_text(&claim.source);
            if state.nodes_with_data(claim).iter().filter_map(|id| state.node(*id)).any(|node| node.has_contact()) {
                return Err(format!(
                    "service {service} also has data in {source} on node {hostname}; restore there, and use `skep \
                     volume move` afterwards"
                ));
            }
            if is_dispensable(state, claim) {
                job.notices.push(format!("{source} starts empty, because its backup is turned off"));
                continue;
            }
            // The restore of a whole swarm chooses the time and the target of each moment itself.
            if self.is_of_whole_swarm() {
                continue;
            }
            let record = claim.mark.id.and_then(|id| state.backup_of_data(id));
            let before = self.request.snapshot.as_ref().map_or(0, |it| it.before);
            let selector = pb::SnapshotSelector { volume: claim.source.clone(), before, ..Default::default() };
            let names = Vec::from_iter(record.map(|it| it.name.clone()));
            match choice::snapshot(state, &selector, &names, self.found, true) {
                Ok(snapshot) => self.add_moment(job, snapshot)?,
                Err(_) => {
                    job.notices.push(format!("service {service} still lacks {source}, which has no usable snapshot"))
                }
            }
        }
        Ok(())
    }

    fn add(&self, job: &mut pb::BackupJob, snapshot: &pb::VolumeSnapshot) -> Result<(), String> {
        if job.volumes.iter().any(|it| it.backup == snapshot.backup) {
            return Ok(());
        }
        let record = self.record(snapshot)?;
        // The restore of a whole swarm names a target only to choose the moment.
        let uses_others = self.is_of_whole_swarm() || self.request.snapshot.iter().all(|it| it.target.is_empty());
        let places =
            sources::places(self.state, snapshot, self.found, uses_others).or(Err("its target was removed"))?;
        let volume = match self.replaced_record(snapshot)? {
            Some(_) if self.is_in_place() => self.in_place(job, record)?,
            Some(replaced) => self.replacement(job, &replaced)?,
            None => self.new_volume()?,
        };
        let mut notice = time_notice(&volume.volume, snapshot, self.now);
        if let Some(copy) = record.lost_copy.as_ref().filter(|it| it.lost_at < snapshot.created_at) {
            notice += &format!(", but has the files of a node that was lost at {}", utc_time(copy.lost_at));
        }
        job.notices.push(notice);
        job.total_bytes = job.total_bytes.saturating_add(snapshot.size_bytes);
        let repository = |(target, id)| pb::JobRepository {
            snapshot: id,
            size_bytes: snapshot.size_bytes,
            saved_at: snapshot.created_at,
            ..job_repository(&target, record)
        };
        let repositories = places.into_iter().map(repository).collect();
        job.volumes.push(pb::BackupJobVolume { backup: record.name.clone(), repositories, ..volume });
        Ok(())
    }

    /// Returns the part of a job that replaces the data of a record, without its source.
    pub(super) fn in_place(
        &self,
        job: &pb::BackupJob,
        record: &pb::VolumeBackup,
    ) -> Result<pb::BackupJobVolume, String> {
        let mut volume = self.replacement(job, record)?;
        if !record.stack.is_empty() && record.volume.contains(':') {
            volume.labels.insert(NAMESPACE_LABEL.to_owned(), record.stack.clone());
        }
        Ok(volume)
    }

    fn new_volume(&self) -> Result<pb::BackupJobVolume, String> {
        let name = &self.request.name;
        if !name.chars().all(|it| it.is_ascii_alphanumeric() || "_.-".contains(it)) {
            return Err(format!("{name:?} is no name of a volume; use letters, digits, '_', '.' and '-'"));
        }
        let is_claimed = self.state.claims().on_source(name).any(DataClaim::is_filled);
        if is_claimed || self.state.data_holders(name).next().is_some() {
            return Err(format!(
                "volume {name} exists; choose another name, or add --replace to give it the files of the snapshot"
            ));
        }
        Ok(pb::BackupJobVolume {
            volume: name.clone(),
            source: name.clone(),
            labels: [unowned()].into(),
            ..Default::default()
        })
    }

    fn replacement(&self, job: &pb::BackupJob, record: &pb::VolumeBackup) -> Result<pb::BackupJobVolume, String> {
        let source = self.source(record);
        let mut claims = self.current_claims(record);
        if claims.iter().any(|it| data_id(it) != data_id(claims[0])) {
            if self.request.to.is_empty() {
                return Err(
                    "services use several other copies with this name; name the node of one with --to".to_owned()
                );
            }
            claims.retain(|it| it.node == job.node_id());
        }
        let ids: BTreeSet<u64> = claims.iter().map(|it| data_id(it)).chain([record.data_id]).collect();
        let mut others = self.state.claims().on_node(job.node_id()).filter(|it| it.source == source && it.is_filled());
        if let Some(other) = others.find(|it| !ids.contains(&data_id(it)) && self.state.claimant(it).is_some()) {
            return Err(format!(
                "service {} has other data with this name on node {}; choose another node with --to, or a name with --as",
                other.service, job.node_name
            ));
        }
        if is_path(&source) && !claims.iter().any(|it| self.state.claimant(it).is_some()) {
            return Err("no service writes to this path; deploy the stack, or give a name with --as".to_owned());
        }
        let inner_paths = host_paths::inner_paths(self.state, &source, None);
        let mut labels: BTreeMap<String, String> = record.labels.clone();
        if image_volume_path(&source).is_some() {
            let user = claims.iter().find(|it| self.state.claimant(it).is_some());
            let user =
                user.ok_or("no service uses this volume of an image; start the service, or give a name with --as")?;
            labels.extend(anonymous_labels(user));
            labels.insert(KEPT_SERVICE.to_owned(), user.service.clone());
        }
        let replaced_ids = ids.into_iter().collect();
        let (volume, is_refresh) = (record.volume.clone(), self.request.replaces);
        Ok(pb::BackupJobVolume { volume, source, labels, replaced_ids, is_refresh, inner_paths, ..Default::default() })
    }
}
