//! Finds the data that gets snapshots, and keeps one record for each copy.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use skep_common::kept_volume::{KEPT_PATH, KEPT_SERVICE_ID, KEPT_SLOT};
use skep_manager_swarm::data::DataIdentities;
use skep_manager_swarm::data::GivenUpCopies;
use skep_manager_swarm::data::LastUses;
use skep_proto::model::backup_policy::{BackupPolicy, CaptureMode};
use skep_proto::model::data::{ImageVolumeSource, image_volume_path, is_path, is_shared_filesystem, source_text};
use skep_proto::model::data_mark::{DataContent, DataId, DataMark};
use skep_proto::model::mount::VolumeOptions;
use skep_proto::model::stack::{NAMESPACE_LABEL, stack_of};
use skep_proto::model::{
    DataKind, Moment, MountKind, NodeId, Service, ServiceId, ServiceSpec, Slot, Task, TaskState, UpdateState,
};
use skep_proto::pb;
use skep_proto::pb::backup_record::Record;

use super::config_files::is_config_file;
use super::retention::{self, KeepPlan};
use super::{automatic, host_paths};
use skep_manager_state::store::{Change, DataClaim, State};
use skep_manager_swarm::data::DataView;
use skep_manager_swarm::data::explain::bound_data;
use skep_manager_swarm::data::mark_on;
use skep_manager_swarm::updates::fallback_spec;

/// The name of a repository has at most this many characters of the name of its volume.
const NAME_CHARS_MAX: usize = 100;

/// One copy of a volume with files that existing services write or read.
#[derive(Clone, Debug)]
pub(super) struct CoveredCopy<'a> {
    pub(super) id: DataId,
    /// The claims of the writers.
    pub(super) claims: Vec<&'a DataClaim>,
    /// The services whose labels count, each with the text of its policy.
    pub(super) users: Vec<(&'a Service, &'a str)>,
    /// The claim and the spec of the service whose policy counts. The claim of a reader is not stored.
    pub(super) claim: Cow<'a, DataClaim>,
    pub(super) spec: &'a ServiceSpec,
    pub(super) policy: BackupPolicy,
}

/// Returns the policy of a mount.
pub(super) fn policy_at(spec: &ServiceSpec, path: &str) -> BackupPolicy {
    BackupPolicy { is_for_recovery: spec.settings().recover_after().is_some(), ..spec.settings().policy(path) }
}

fn volume_at<'a>(spec: &'a ServiceSpec, path: &str) -> Option<&'a VolumeOptions> {
    match &spec.task.container.mounts.iter().find(|mount| mount.target == path)?.kind {
        MountKind::Volume(options) => Some(options),
        _ => None,
    }
}

/// Returns whether a mount is a volume whose files are in the data directory of its node.
fn is_plain_volume(spec: &ServiceSpec, source: &str, path: &str) -> bool {
    !is_path(source) && volume_at(spec, path).is_none_or(|options| options.driver_options.is_empty())
}

/// Returns whether a written mount is of a kind that gets snapshots.
pub(super) fn is_coverable(state: &State, spec: &ServiceSpec, source: &str, path: &str) -> bool {
    if is_path(source) {
        return host_paths::is_data(state, spec, source, path);
    }
    is_plain_volume(spec, source, path)
}

/// Returns whether a slot has written to its copy, or has got it from an empty snapshot.
fn has_had_files(state: &State, claim: &DataClaim) -> bool {
    claim.is_filled() || claim.mark.id.and_then(|id| state.backup_of_data(id)).is_some_and(|it| !it.is_replaced)
}

/// Returns the copies that should have snapshots.
pub(super) fn covered(state: &State) -> BTreeMap<DataId, CoveredCopy<'_>> {
    let mut all = BTreeMap::<DataId, CoveredCopy<'_>>::new();
    for copy in written_copies(state).filter(|it| is_coverable(state, it.spec, &it.claim.source, &it.claim.target)) {
        copy.add_to(&mut all);
    }
    for copy in state.services().filter(|it| !it.removing).flat_map(|it| read_copies(state, it)) {
        copy.add_to(&mut all);
    }
    all.retain(|_, copy| copy.policy.mode != CaptureMode::Off);
    all
}

/// Returns one copy for each claim of an existing service on local files.
fn written_copies(state: &State) -> impl Iterator<Item = CoveredCopy<'_>> {
    let claims = state.claims().iter().map(|it| &**it).filter(move |it| has_had_files(state, it) && !it.is_shared);
    claims.filter(|it| !it.is_hold()).filter_map(move |claim| {
        let (service, spec) = writer_of(state, claim)?;
        let copy = CoveredCopy::new(service, spec, Cow::Borrowed(claim))?;
        Some(CoveredCopy { claims: vec![claim], ..copy })
    })
}

/// Returns the service that writes a copy, with its spec. A paused update can leave a task of the earlier spec there.
fn writer_of<'a>(state: &'a State, claim: &DataClaim) -> Option<(&'a Service, &'a ServiceSpec)> {
    if let Some(service) = state.claimant(claim) {
        return Some((service, &service.spec));
    }
    let service = state.service_by_name(&claim.service)?;
    let is_paused = service.update_status.as_ref()?.state == UpdateState::Paused;
    if !is_paused || !state.is_in_use(claim) {
        return None;
    }
    let (_, spec) = fallback_spec(service)?;
    Some((service, spec))
}

/// Returns the plain volumes that a spec mounts read-only, with their paths.
fn read_volumes(spec: &ServiceSpec) -> impl Iterator<Item = (String, &str)> {
    let read = spec.task.data_targets().filter(|(mount, _)| !mount.is_written && !mount.is_per_slot);
    let read = read.filter(|(_, path)| !spec.settings().is_marked_cache(path));
    read.map(|(mount, path)| (mount.source, path)).filter(move |(source, path)| is_plain_volume(spec, source, path))
}

/// Returns whether a service writes a source. The specs in `planned` replace the stored ones.
fn has_writer(state: &State, source: &str, planned: &[&ServiceSpec]) -> bool {
    let stored = state.data_users(source).filter(|it| !it.removing).map(|it| &it.spec);
    let mut users = stored.filter(|it| planned.iter().all(|own| own.name != it.name)).chain(planned.iter().copied());
    users.any(|user| user.task.data_mounts().any(|it| it.is_written && it.source == source))
}

/// Returns the copies that the tasks of a service read, and that no service writes. A copy stays covered
/// after its tasks are gone.
fn read_copies<'a>(state: &'a State, service: &'a Service) -> Vec<CoveredCopy<'a>> {
    let view = DataView::of_spec(state, service.id, &service.spec);
    let mut copies = Vec::new();
    for (source, path) in read_volumes(&service.spec).filter(|(source, _)| !has_writer(state, source, &[])) {
        let holders = state.data_holders(&source).filter(|(_, kind)| kind.is_local());
        for node in holders.filter_map(|(id, _)| state.node(id)) {
            let mark = mark_on(node, &source).unwrap_or_default();
            let record = mark.id.and_then(|id| state.backup_of_data(id));
            let is_known = record.is_some_and(|it| it.is_protected() && !it.is_replaced);
            let is_read = || state.tasks_on(node.id).any(|task| task.service == service.id && task.is_live());
            let is_written = |it: &DataClaim| it.mark.id == mark.id && state.claimant(it).is_some();
            let needs_snapshots = is_known || (mark.content != DataContent::Empty && is_read());
            if needs_snapshots && !state.claims().on_source(&source).any(is_written) {
                let claim = DataClaim { mark, ..view.new_claim(&source, path, Slot::Replica(1), node.id) };
                copies.extend(CoveredCopy::new(service, &service.spec, Cow::Owned(claim)));
            }
        }
    }
    copies
}

/// Returns the written volumes that get no snapshots. Their records tell this after the services are gone.
fn excluded<'a>(state: &'a State, covered: &BTreeMap<DataId, CoveredCopy<'_>>) -> BTreeMap<DataId, CoveredCopy<'a>> {
    let mut all = BTreeMap::new();
    if state.backup_targets().next().is_some() {
        for copy in written_copies(state).filter(|it| !covered.contains_key(&it.id) && !is_path(&it.claim.source)) {
            let policy = BackupPolicy { mode: CaptureMode::Off, ..BackupPolicy::default() };
            CoveredCopy { policy, ..copy }.add_to(&mut all);
        }
    }
    all
}

impl<'a> CoveredCopy<'a> {
    fn new(service: &'a Service, spec: &'a ServiceSpec, claim: Cow<'a, DataClaim>) -> Option<Self> {
        let users = vec![(service, spec.settings().policy_text(&claim.target))];
        let policy = policy_at(spec, &claim.target);
        Some(Self { id: claim.mark.id?, claims: Vec::new(), users, claim, spec, policy })
    }

    /// Adds this use of a copy to the known ones.
    fn add_to(mut self, all: &mut BTreeMap<DataId, Self>) {
        if let Some(mut known) = all.remove(&self.id) {
            if self.rank() <= known.rank() {
                std::mem::swap(&mut self, &mut known);
            }
            self.claims.append(&mut known.claims);
            self.users.append(&mut known.users);
        }
        all.insert(self.id, self);
    }

    pub(super) fn policy_text(&self) -> &str {
        self.spec.settings().policy_text(&self.claim.target)
    }

    /// Orders the policies of the services that share a volume. One service alone cannot exclude it.
    fn rank(&self) -> (bool, bool, bool) {
        let mode = &self.policy.mode;
        (*mode != CaptureMode::Off, matches!(mode, CaptureMode::Command(_)), !self.policy_text().is_empty())
    }

    /// Returns the node that has the data.
    pub(super) fn node(&self, state: &State) -> Option<NodeId> {
        if state.is_given_up(&self.claim) {
            return None;
        }
        if let Some(node) = state.nodes_with_data(&self.claim).first() {
            return Some(*node);
        }
        // A running program may delete all its files.
        let runs = |task: &Task| task.node == Some(self.claim.node) && task.status.state == TaskState::Running;
        let mut tasks = self.claims.iter().filter_map(|it| state.claimant(it)).flat_map(|it| state.tasks_of(it.id));
        (self.is_emptied(state) && tasks.any(runs)).then_some(self.claim.node)
    }

    /// Returns the node that has the data, or else the last one that had it.
    pub(super) fn last_node(&self, state: &State) -> NodeId {
        self.node(state).unwrap_or(self.claim.node)
    }

    /// Returns whether the node of the claim has the same volume, but without its files.
    pub(super) fn is_emptied(&self, state: &State) -> bool {
        let emptied = DataMark { content: DataContent::Empty, ..self.claim.mark };
        state.node(self.claim.node).and_then(|node| mark_on(node, &self.claim.source)) == Some(emptied)
    }

    /// Returns the record of this copy, which `stored` is an earlier form of.
    fn record(&self, state: &State, stored: Option<&pb::VolumeBackup>, now: Moment) -> pb::VolumeBackup {
        let DataClaim { source, stack, target, hostname, .. } = &*self.claim;
        let mut record = stored.cloned().unwrap_or_default();
        record.volume = volume_name(&self.claim);
        if stored.is_none() {
            record.name = repository_name(state, &record.volume, self.id);
        }
        let node = self.last_node(state);
        let mut wanted: BTreeSet<&String> = self.policy.targets.iter().collect();
        let targets = state.backup_targets().filter(|it| !it.is_copy_of_nodes());
        wanted.extend(targets.map(|it| &it.name).filter(|name| self.policy.uses(name)));
        want(&mut record, &wanted, now);
        super::own_storage::skip_held_targets(state, &mut record);
        retention::store(state, self, &mut record);
        let has_moved = record.node != node.to_bytes();
        for status in &mut record.repositories {
            // The old copy may be the only other one with the last writes, and a restore passes over it.
            if has_moved {
                status.make_due();
            }
            // The snapshots on a removed holder are out of reach.
            if NodeId::from_bytes(&status.holder).is_ok_and(|holder| state.node(holder).is_none()) {
                status.forget_snapshots();
            }
        }
        let is_of_stack = |(user, _): &(&Service, &str)| stack_of(&user.spec.labels).unwrap_or_default() == stack;
        pb::VolumeBackup {
            source: source.clone(),
            data_id: self.id.get(),
            stack: if self.users.iter().all(is_of_stack) { stack.clone() } else { String::new() },
            node: node.to_bytes(),
            node_name: state.node(node).map_or(hostname, |node| &node.description.hostname).clone(),
            labels: volume_at(self.spec, target).map(|options| options.labels.clone()).unwrap_or_default(),
            is_replaced: false,
            lost_copy: None,
            ..record
        }
    }
}

fn volume_name(DataClaim { source, service, .. }: &DataClaim) -> String {
    image_volume_path(source).map_or_else(|| source.clone(), |path| format!("{service}:{path}"))
}

/// Returns the first record of data whose service was removed before it got one.
pub(super) fn late_record(state: &State, claim: &DataClaim, id: DataId) -> pb::VolumeBackup {
    let volume = volume_name(claim);
    let owner = Some(claim.stack.clone()).filter(|stack| !stack.is_empty() && !claim.is_external);
    pb::VolumeBackup {
        name: repository_name(state, &volume, id),
        volume,
        source: claim.source.clone(),
        data_id: id.get(),
        stack: claim.stack.clone(),
        labels: owner.map(|stack| (NAMESPACE_LABEL.to_owned(), stack)).into_iter().collect(),
        ..Default::default()
    }
}

/// Returns whether the data of a record is gone with its stack, or at least used by no service.
pub(super) fn is_left_over(state: &State, record: &pb::VolumeBackup) -> bool {
    let has_owner = record.volume.split_once(':').is_some_and(|(name, _)| state.service_by_name(name).is_some());
    let has_stack = !record.stack.is_empty() && state.services_of_stack(&record.stack).any(|it| !it.removing);
    let claimants = state.claims().on_source(&record.source).filter_map(|claim| state.claimant(claim));
    let has_user = state.data_users(&record.source).chain(claimants).any(|it: &Service| !it.removing);
    !(record.is_protected() || has_owner || has_stack || has_user)
}

/// Returns a name that restored managers can derive again from a claim.
fn repository_name(state: &State, volume: &str, id: DataId) -> String {
    let plain = |it: char| if it.is_ascii_alphanumeric() || it == '_' { it } else { '-' };
    // A name that begins with a dash would be a flag in commands.
    let name = format!(
        "{}-{id:016x}",
        volume.trim_start_matches('/').chars().take(NAME_CHARS_MAX).map(plain).collect::<String>()
    );
    // A user can return to a copy whose repository has followed a restore.
    if state.volume_backup(&name).is_some() { format!("{name}-{}", state.index()) } else { name }
}

/// Sets the targets in which a volume gets further snapshots.
pub(super) fn want(record: &mut pb::VolumeBackup, targets: &BTreeSet<&String>, now: Moment) {
    let since = |before: u64, is_wanted: bool| match before {
        _ if !is_wanted => 0,
        0 => now.0,
        _ => before.min(now.0),
    };
    for target in targets {
        if record.status(target).is_none() {
            record.repositories.push(pb::RepositoryStatus { target: (*target).clone(), ..Default::default() });
        }
    }
    for status in &mut record.repositories {
        status.wanted_since = since(status.wanted_since, targets.contains(&status.target));
    }
    record.repositories.retain(|status| status.is_wanted() || status.has_snapshot());
    record.protected_since = since(record.protected_since, !targets.is_empty());
}

/// Returns the changes that make the records match the copies.
pub(super) fn update_records(state: &State, copies: &BTreeMap<DataId, CoveredCopy<'_>>, now: Moment) -> Vec<Change> {
    let mut records: Vec<_> = copies.values().map(|it| it.record(state, state.backup_of_data(it.id), now)).collect();
    let excluded = excluded(state, copies);
    records.extend(excluded.values().map(|it| it.record(state, state.backup_of_data(it.id), now)));
    // A target without a snapshot would lose its status, and with it the result of the job.
    let removals = state.backup_jobs().filter(|it| it.cause() == pb::SnapshotCause::Removal && !it.has_ended());
    let awaited: BTreeSet<&String> = removals.flat_map(|it| &it.volumes).map(|it| &it.backup).collect();
    for stored in state.volume_backups().filter(|it| it.is_protected() && !awaited.contains(&it.name)) {
        if DataId::new(stored.data_id).is_none_or(|id| !copies.contains_key(&id) && !excluded.contains_key(&id)) {
            let mut record = stored.clone();
            want(&mut record, &BTreeSet::new(), now);
            records.push(record);
        }
    }
    records.retain(|record| state.volume_backup(&record.name) != Some(record));
    records.into_iter().map(|record| Change::put_backup(Record::Volume(record))).collect()
}

/// Returns the groups of copies that one task writes, or that are linked through several tasks. With
/// `of_one_moment`, a copy that needs no pause is a group of its own.
pub(super) fn groups<'c, 'a>(
    state: &State,
    copies: &'c BTreeMap<DataId, CoveredCopy<'a>>,
    of_one_moment: bool,
) -> Vec<Vec<&'c CoveredCopy<'a>>> {
    let joins = |copy: &CoveredCopy<'_>| !of_one_moment || copy.policy.mode == CaptureMode::Pause;
    let mut seen = BTreeSet::new();
    let mut all = Vec::new();
    for first in copies.values() {
        let mut open = vec![first];
        let mut group = Vec::new();
        while let Some(copy) = open.pop() {
            if !seen.insert(copy.id) {
                continue;
            }
            group.push(copy);
            let claims = copy.claims.iter().flat_map(|it| state.claims().of_slot(&it.service, it.slot));
            let others = claims.filter(|it| writer_of(state, it).is_some()).filter_map(|it| copies.get(&it.mark.id?));
            open.extend(others.filter(|other| joins(copy) && joins(other) && other.claim.node == copy.claim.node));
        }
        if !group.is_empty() {
            all.push(group);
        }
    }
    all
}

/// Returns the labels by which a node knows the anonymous volume of a claim. They are empty for a
/// named volume.
pub(super) fn anonymous_labels(claim: &DataClaim) -> BTreeMap<String, String> {
    let (Some(source), Slot::Replica(slot)) = (ImageVolumeSource::parse(&claim.source), claim.slot) else {
        return BTreeMap::new();
    };
    let labels = [
        (KEPT_SERVICE_ID, source.service.to_string()),
        (KEPT_SLOT, slot.to_string()),
        (KEPT_PATH, source.path.to_owned()),
    ];
    labels.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
}

/// Why a mount with data gets no snapshots.
#[derive(Clone, Copy, Debug, thiserror::Error)]
enum Uncovered {
    #[error("it is a configuration file on the host (add `:ro` to its mount)")]
    ConfigFile,
    #[error("it is a host path (add `:ro` if it is only read, or put the data into a named volume)")]
    HostPath,
    #[error("it has mount options, or is on shared storage")]
    OtherStorage,
    #[error("it holds the files of its target")]
    HoldsTarget,
    #[error("it has no target (see `skep backup-target add --help`)")]
    NoTarget,
    #[error("its targets are read-only (see `skep backup-target resume --help`)")]
    ReadOnlyTargets,
}

impl Uncovered {
    fn of(state: &State, spec: &ServiceSpec, source: &str, path: &str) -> Option<Self> {
        if is_path(source) && !host_paths::is_data(state, spec, source, path) {
            return Some(if is_config_file(source, path) { Self::ConfigFile } else { Self::HostPath });
        }
        let is_shared = state.data_holders(source).any(|(_, kind)| kind == DataKind::Shared);
        if is_shared || !is_coverable(state, spec, source, path) {
            return Some(Self::OtherStorage);
        }
        let policy = policy_at(spec, path);
        let chosen = state.backup_targets().filter(|it| policy.uses(&it.name) && !it.is_copy_of_nodes());
        let (held, usable): (Vec<_>, Vec<_>) =
            chosen.partition(|it| super::own_storage::holds(state, source, &it.name));
        if usable.is_empty() {
            Some(if held.is_empty() { Self::NoTarget } else { Self::HoldsTarget })
        } else if usable.iter().any(|it| it.is_active()) {
            None
        } else {
            Some(Self::ReadOnlyTargets)
        }
    }
}

/// Returns the mounts of a spec that write to a file server, with their paths.
fn mounts_on_servers(spec: &ServiceSpec) -> impl Iterator<Item = (String, &str)> {
    let filesystem = |path: &str| volume_at(spec, path).and_then(|it| it.driver_options.get("type"));
    let written = spec.task.container.mounts.iter().filter(|it| !it.read_only && !spec.settings().is_cache(&it.target));
    let on_servers = written.filter(move |it| filesystem(&it.target).is_some_and(|kind| is_shared_filesystem(kind)));
    on_servers.map(|it| (it.source.clone(), it.target.as_str()))
}

/// Returns whether a volume exists nowhere, although an earlier one with its name has snapshots.
fn has_only_snapshots(state: &State, source: &str) -> bool {
    let is_new = state.data_holders(source).next().is_none() && state.claims().on_source(source).next().is_none();
    is_new && !is_path(source) && state.volume_backups().any(|it| it.source == source && it.has_snapshot())
}

/// Names the mounts with data that get no snapshots, or fewer. Unless a user has added a target, a mount must
/// ask for them to count.
pub(crate) fn plan_notices(state: &State, (id, spec): (ServiceId, &ServiceSpec), plan: KeepPlan<'_>) -> Vec<String> {
    let mut notices = Vec::new();
    let written = DataView::of_spec(state, id, spec).written_targets().map(|(mount, path)| (mount.source, path));
    let read = read_volumes(spec).filter(|(source, _)| !has_writer(state, source, plan.specs));
    for (source, path) in written.chain(read).chain(mounts_on_servers(spec)) {
        let policy = policy_at(spec, path);
        let is_asked = !spec.settings().policy_text(path).is_empty();
        let has_any_target = state.backup_targets().next().is_some();
        if policy.mode == CaptureMode::Off || !(is_asked || has_any_target) {
            continue;
        }
        let subject = source_text(&source);
        match Uncovered::of(state, spec, &source, path) {
            Some(reason)
                if is_asked || (automatic::has_chosen_target(state) && !host_paths::is_of_machine(&source)) =>
            {
                notices.push(format!("{subject} gets NO snapshots, because {reason}"));
            }
            Some(_) => {}
            None => notices.extend(plan.shortening(state, &source, path, spec)),
        }
        if has_only_snapshots(state, &source) {
            notices.push(format!(
                "{subject} starts empty; `skep volume snapshot restore {source}` brings its earlier data back"
            ));
        }
        let unknown = policy.targets.iter().filter(|name| state.backup_target(name).is_none());
        notices.extend(unknown.map(|name| format!("there is no backup target {name:?}")));
    }
    notices
}

/// Returns the claims on files that cannot get snapshots, and that no user has excluded.
fn uncovered(state: &State) -> Vec<&DataClaim> {
    let lacks = |claim: &&DataClaim| {
        let Some(Service { spec, .. }) = state.claimant(claim) else { return false };
        let needs_snapshots = claim.is_filled() && policy_at(spec, &claim.target).mode != CaptureMode::Off;
        needs_snapshots && (claim.is_shared || !is_coverable(state, spec, &claim.source, &claim.target))
    };
    let is_data = |it: &&DataClaim| !is_config_file(&it.source, &it.target) && !host_paths::is_of_machine(&it.source);
    let mut claims = Vec::from_iter(state.claims().iter().map(|it| &**it).filter(is_data).filter(lacks));
    // Another service may bring the same files their snapshots.
    claims.retain(|it| it.mark.id.and_then(|id| state.backup_of_data(id)).is_none_or(|it| !it.is_protected()));
    claims
}

/// Returns a warning that names the data without snapshots.
pub(super) fn uncovered_warning(state: &State) -> Option<String> {
    let names = bound_data(uncovered(state)).join(", ");
    (!names.is_empty()).then(|| format!("these host paths and volumes with mount options get NO snapshots: {names}"))
}

/// Returns a record without a name for each source on the disk of a node that cannot get snapshots.
/// Without a target, these are the volumes that ask for them.
pub(super) fn uncovered_records(state: &State) -> Vec<pb::VolumeBackup> {
    let claims: Vec<Cow<'_, DataClaim>> = if automatic::has_chosen_target(state) {
        uncovered(state).into_iter().map(Cow::Borrowed).collect()
    } else if state.backup_targets().any(pb::BackupTarget::is_active) {
        // The task of a global service is on its node anyway, and its files usually describe that node.
        let is_tied = |claim: &&DataClaim| state.claimant(claim).is_some_and(|it| !it.spec.mode.is_global());
        uncovered(state).into_iter().filter(is_tied).map(Cow::Borrowed).collect()
    } else {
        covered(state).into_values().filter(|it| !it.policy_text().is_empty()).map(|it| it.claim).collect()
    };
    let sources: BTreeSet<_> =
        claims.iter().filter(|it| !it.is_shared).map(|it| (it.source.clone(), it.stack.clone())).collect();
    sources
        .into_iter()
        .map(|(source, stack)| pb::VolumeBackup { volume: source.clone(), source, stack, ..Default::default() })
        .collect()
}
