//! Applies one log entry to the state. Each transaction is applied completely or not at all.
//!
//! Each change first checks its conditions and then writes, so a refused change has written
//! nothing. If a change is refused, the store undoes the earlier changes of the same transaction.
//! For this purpose, each change saves copies of the old objects. The last change of a transaction
//! saves no copies, because it is never undone. Nearly all transactions have only one change and so
//! copy nothing, even if that change is a batch of 100,000 placements.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_proto::model::{
    ApiToken, ApiTokenId, Cluster, Moment, Node, NodeId, Object, ObjectId, ObjectKind, Service, ServiceId, Task, TaskId,
};

use super::certificates::CertificateTable;
use super::change::{Change, Transaction};
use super::change_log::describe;
use super::changed_objects::{ChangedObjects, unite};
use super::claims::{ClaimKey, DataClaim};
use super::error::Refusal;
use super::index::Footprint;
use super::rule::notify::NotifyRecord;
use super::state::State;
use super::task_table::Handle;

/// An object as it was before a write, or `None` if the object did not exist.
#[derive(Debug)]
enum UndoEntry {
    ApiToken(ApiTokenId, Option<Arc<ApiToken>>),
    LoginRule(ApiTokenId, Option<Arc<skep_proto::pb::StoredLoginRule>>),
    Backup(Box<skep_proto::pb::BackupRecord>),
    Claim(ClaimKey, Option<Arc<DataClaim>>),
    Certificates(Arc<CertificateTable>),
    Cluster(Option<Arc<Cluster>>),
    Node(NodeId, Option<Arc<Node>>),
    Notify(NotifyRecord),
    Pause(Box<skep_proto::pb::RoutePause>),
    Follower(Box<skep_proto::pb::Follower>),
    Release(Box<skep_proto::pb::ReleaseRecord>),
    Former(Box<skep_proto::pb::FormerService>),
    Service(ServiceId, Option<Arc<Service>>),
    Task(TaskId, Option<Box<Task>>),
    Object((ObjectKind, ObjectId), Option<Arc<Object>>),
}

/// The effects of a log entry, other than the new state.
#[derive(Debug, Default)]
pub(super) struct Effects {
    /// Objects that changed.
    pub(super) changed: ChangedObjects,
    /// Tasks that were removed or moved to a later state. The leader's in-memory status of these
    /// tasks may now be stale.
    pub(super) advanced: Vec<TaskId>,
    /// The service and the time of each restart of a task.
    pub(super) restarts: Vec<(ServiceId, Moment)>,
    /// The changes that users can watch.
    pub(super) watched: Vec<skep_proto::pb::ClusterChange>,
}

/// The context in which one transaction is applied.
#[derive(Debug)]
pub(super) struct ApplyContext<'a> {
    pub(super) state: &'a mut State,
    pub(super) at: Moment,
    pub(super) effects: Effects,
    /// Whether the transaction has freed resources on a node. If so, and if any task is still
    /// waiting for a node, the scheduler must run again.
    pub(super) freed: bool,
    /// The services that this stack deployment will update later in the transaction. Other services
    /// may take the ports of these services. This cannot cause a port conflict: if the later update
    /// still uses a port that was taken, that update is refused.
    pub(super) updated_later: BTreeSet<ServiceId>,
    /// The service that was most recently marked as changed. It is cached because a batch often has
    /// many consecutive tasks of one service, and marking the service once is enough.
    last_service: Option<ServiceId>,
    undo_log: Vec<UndoEntry>,
    /// Whether the current change must be recorded for undo. This is needed if another change
    /// follows in the transaction, because that change may be refused.
    needs_undo: bool,
}

impl State {
    /// Applies the transactions of one log entry. Returns one result for each transaction: the
    /// index of the entry, or the reason why the transaction was refused.
    pub fn apply(
        &mut self,
        index: u64,
        transactions: Vec<Transaction>,
        changed: &mut ChangedObjects,
    ) -> Vec<Result<u64, Refusal>> {
        let mut effects = Effects::default();
        let outcomes = self.apply_with(index, transactions, &mut effects);
        changed.merge(effects.changed);
        outcomes
    }

    /// Does the same as [`State::apply`], but returns all [`Effects`] and not only the changed
    /// objects.
    pub(super) fn apply_with(
        &mut self,
        index: u64,
        transactions: Vec<Transaction>,
        effects: &mut Effects,
    ) -> Vec<Result<u64, Refusal>> {
        self.index = index;
        let apply = |transaction: Transaction| {
            let done = ApplyContext::new(self, transaction.at).run(transaction.changes)?;
            effects.changed.merge(done.changed);
            effects.advanced.extend(done.advanced);
            effects.restarts.extend(done.restarts);
            effects.watched.extend(done.watched);
            Ok(index)
        };
        let results: Vec<_> = transactions.into_iter().map(apply).collect();
        let audience = self.networks.take_nodes_to_notify();
        if results.iter().any(Result::is_ok) {
            unite(&mut effects.changed.traffic, audience);
        }
        results
    }
}

impl<'a> ApplyContext<'a> {
    pub(super) fn new(state: &'a mut State, at: Moment) -> Self {
        let (effects, updated_later, undo_log) = (Effects::default(), BTreeSet::new(), Vec::new());
        Self { state, at, effects, freed: false, updated_later, last_service: None, undo_log, needs_undo: false }
    }

    fn run(mut self, changes: Vec<Change>) -> Result<Effects, Refusal> {
        let count = changes.len();
        self.updated_later = updated_by_stack(&changes);
        for (position, change) in changes.into_iter().enumerate() {
            self.needs_undo = position + 1 < count;
            if let Err(refusal) = self.apply_change(change) {
                self.undo();
                return Err(refusal);
            }
        }
        self.effects.changed.scheduling |= self.freed && !self.state.waiting.is_empty();
        Ok(self.effects)
    }

    /// Applies all changes, and continues even if one is refused. Returns the index and the reason
    /// of each refused change.
    pub(super) fn refusals(mut self, changes: &[Change]) -> Vec<(usize, Refusal)> {
        self.updated_later = updated_by_stack(changes);
        let results = changes.iter().map(|change| self.apply_change(change.clone()));
        results.enumerate().filter_map(|(position, result)| Some((position, result.err()?))).collect()
    }

    #[expect(clippy::too_many_lines, reason = "one table, with an arm for each kind of change")]
    fn apply_change(&mut self, mut change: Change) -> Result<(), Refusal> {
        super::migrate::causes::complete_change(&mut change);
        match change {
            Change::PutCluster(cluster) => self.put_cluster(*cluster),
            Change::UseToken(token) => self.use_token(&token.0),
            Change::SetRegistryLogin { service, login } => self.set_registry_login(service, *login),
            Change::AddObjectVersion { id, if_version, content } => self.add_object_version(id, if_version, content),
            Change::SetAttachment(node, container) => self.set_attachment(node, *container),
            Change::SetBackupRecord(record) => self.set_backup_record(*record),
            Change::SetVolumeMove(next) => self.set_volume_move(*next),
            Change::SetDataClaims(claims) => {
                self.set_data_claims(claims);
                Ok(())
            }
            Change::UpdateClaims(updates) => {
                self.update_claims(updates);
                Ok(())
            }
            Change::CreateApiToken(token) => self.create_api_token(*token),
            Change::SetLoginRule(rule) => self.set_login_rule(*rule),
            Change::AddLogin { rule, token } => self.add_login(rule, *token),
            Change::RemoveApiToken(id) => {
                self.remove_api_token(id);
                Ok(())
            }
            Change::Audit(batch) => {
                self.audit(&batch);
                Ok(())
            }
            Change::SetCertificates(change) => self.set_certificates(*change.0),
            Change::PutNode(node) => self.put_node(*node),
            Change::SetNodeSpec { node, if_version, spec } => self.set_node_spec(node, if_version, spec),
            Change::SetNotify(record) => self.set_notify(record),
            Change::SetRoutePause(pause) => self.set_route_pause(*pause),
            Change::SetFollower(follower) => self.set_follower(*follower),
            Change::SetReleaseRecord(record) => {
                self.write_release_record(*record);
                Ok(())
            }
            Change::SetFormerService(record) => {
                self.write_former_service(*record);
                Ok(())
            }
            Change::SetInspectedVolumes(node, sources) => self.set_inspected_volumes(node, sources),
            Change::SetNodeStatus { node, status, description } => self.set_node_status(node, status, description),
            Change::RemoveNode { node, if_version } => self.remove_node(node, if_version),
            Change::CreateService { service, spec } => self.create_service(service, *spec),
            Change::UpdateService { service, if_version, spec } => self.update_service(service, if_version, *spec),
            Change::RollbackService { service, if_version, to, cause, keeps_replicas } => {
                self.rollback_service(service, if_version, (to, keeps_replicas), cause)
            }
            Change::ScaleService { service, if_version, replicas, reason } => {
                self.scale_service(service, if_version, replicas, reason)
            }
            Change::RemoveService { service, if_version } => self.remove_service(service, if_version),
            Change::SetServicePorts { service, if_version, ports } => {
                self.set_service_ports(service, if_version, ports)
            }
            Change::SetUpdateStatus { service, if_version, status } => {
                self.set_update_status(service, if_version, status)
            }
            Change::SetJobStatus { service, if_version, status } => self.set_job_status(service, if_version, *status),
            Change::SetMoveStatus { service, if_version, status } => self.set_move_status(service, if_version, status),
            Change::PreemptTask { task, if_version } => self.preempt_task(task, if_version),
            Change::CreateTask(task) => self.create_task(*task),
            Change::SetDesired { task, if_version, desired } => self.set_desired(task, if_version, desired),
            Change::Assign(placed) => {
                self.assign(&placed);
                Ok(())
            }
            Change::Report(reported) => {
                self.report(reported);
                Ok(())
            }
            Change::RemoveTask { task, if_version } => self.remove_task(task, if_version),
            Change::RaiseFeatureLevel(level) => self.raise_feature_level(level),
            Change::CreateObject { id, spec } => self.create_object(id, *spec),
            Change::SetObjectLabels { id, if_version, labels } => self.set_object_labels(id, if_version, labels),
            Change::RemoveObject { id, if_version } => self.remove_object(id, if_version),
            Change::ChangeStack { id, if_version, change } => self.change_stack(id, if_version, *change),
        }
    }

    /// Restores the old objects in reverse order, so that a task never exists without its service
    /// and its revision.
    fn undo(&mut self) {
        while let Some(before) = self.undo_log.pop() {
            match before {
                UndoEntry::ApiToken(id, Some(token)) => drop(self.state.api_tokens.insert(id, token)),
                UndoEntry::ApiToken(id, None) => drop(self.state.api_tokens.remove(&id)),
                UndoEntry::LoginRule(id, Some(rule)) => drop(self.state.login_rules.insert(id, rule)),
                UndoEntry::LoginRule(id, None) => drop(self.state.login_rules.remove(&id)),
                UndoEntry::Backup(record) => drop(self.state.backups.set(*record)),
                UndoEntry::Claim(key, claim) => drop(self.state.claims.set(key, claim)),
                UndoEntry::Certificates(table) => self.state.certificates = table,
                UndoEntry::Cluster(cluster) => drop(self.state.set_cluster(cluster)),
                UndoEntry::Node(id, node) => drop(self.state.set_node(id, node)),
                UndoEntry::Notify(record) => self.state.notify = record,
                UndoEntry::Pause(pause) => drop(self.state.set_pause(*pause)),
                UndoEntry::Follower(follower) => drop(self.state.set_follower(*follower)),
                UndoEntry::Release(record) => drop(self.state.set_release_record(*record)),
                UndoEntry::Former(record) => drop(self.state.set_former_service(*record)),
                UndoEntry::Service(id, service) => drop(self.state.set_service(id, service)),
                UndoEntry::Task(id, task) => self.undo_task(id, task),
                UndoEntry::Object(key, object) => drop(self.state.objects.set(key, object)),
            }
        }
    }

    fn undo_task(&mut self, id: TaskId, before: Option<Box<Task>>) {
        match (self.state.tasks.find(id), before) {
            (Some(handle), Some(before)) => drop(self.state.edit_task(handle, |task| *task = *before)),
            (Some(handle), None) => drop(self.state.remove_task(handle)),
            (None, Some(before)) => drop(self.state.insert_task(*before)),
            (None, None) => {}
        }
    }

    /// Returns the certificates for a write. Subscribers see it as a change of the cluster.
    pub(super) fn write_certificates(&mut self) -> &mut CertificateTable {
        self.push_undo(UndoEntry::Certificates(Arc::clone(&self.state.certificates)));
        self.effects.changed.cluster = true;
        Arc::make_mut(&mut self.state.certificates)
    }

    /// Writes the cluster object.
    pub(super) fn write_cluster(&mut self, cluster: Cluster) {
        self.effects.watched.extend(describe(self.state.cluster().map(Arc::as_ref), Some(&cluster), self.at));
        let before = self.state.set_cluster(Some(Arc::new(cluster)));
        self.push_undo(UndoEntry::Cluster(before));
        self.effects.changed.cluster = true;
    }

    pub(super) fn write_api_token(&mut self, id: ApiTokenId, token: Option<ApiToken>) {
        let before = self.state.api_tokens.remove(&id);
        self.state.api_tokens.extend(token.map(|token| (id, Arc::new(token))));
        self.push_undo(UndoEntry::ApiToken(id, before));
    }

    pub(super) fn write_login_rule(&mut self, id: ApiTokenId, rule: Option<skep_proto::pb::StoredLoginRule>) {
        let before = self.state.login_rules.remove(&id);
        self.state.login_rules.extend(rule.map(|rule| (id, Arc::new(rule))));
        self.push_undo(UndoEntry::LoginRule(id, before));
    }

    pub(super) fn write_notify(&mut self, record: NotifyRecord) {
        let before = std::mem::replace(&mut self.state.notify, record);
        self.push_undo(UndoEntry::Notify(before));
    }

    pub(super) fn write_pause(&mut self, pause: skep_proto::pb::RoutePause) {
        let before = self.state.set_pause(pause);
        self.push_undo(UndoEntry::Pause(Box::new(before)));
        self.effects.changed.cluster = true;
    }

    fn write_release_record(&mut self, record: skep_proto::pb::ReleaseRecord) {
        let before = self.state.set_release_record(record);
        self.push_undo(UndoEntry::Release(Box::new(before)));
    }

    fn write_former_service(&mut self, record: skep_proto::pb::FormerService) {
        let before = self.state.set_former_service(record);
        self.push_undo(UndoEntry::Former(Box::new(before)));
        self.freed = true;
        if let Some(oldest) = self.state.surplus_former_service() {
            self.write_former_service(oldest);
        }
    }

    /// Writes a follower. Subscribers see it as a change of the cluster.
    pub(super) fn write_follower(&mut self, follower: skep_proto::pb::Follower) {
        let before = self.state.set_follower(follower);
        self.push_undo(UndoEntry::Follower(Box::new(before)));
        self.effects.changed.cluster = true;
    }

    pub(super) fn write_backup_record(&mut self, record: skep_proto::pb::BackupRecord) {
        let before = self.state.backups.set(record);
        self.push_undo(UndoEntry::Backup(Box::new(before)));
    }

    /// Writes a claim, or removes it if `claim` is `None`. Wakes its service, and the nodes that must
    /// know the claim.
    pub(super) fn write_claim(&mut self, key: ClaimKey, claim: Option<DataClaim>) {
        let (source, _, service) = &key;
        let holders = self.state.data_holders(source).filter(|_| claim.as_ref().is_none_or(|claim| claim.is_shared));
        let holders = holders.map(|(node, _)| node);
        self.effects.changed.assignments.extend(holders.chain(claim.as_ref().map(|claim| claim.node)));
        self.effects.changed.services.extend(self.state.service_by_name(service).map(|service| service.id));
        self.freed = true;
        let before = self.state.claims.set(key.clone(), claim.map(Arc::new));
        self.effects.changed.assignments.extend(before.as_ref().map(|claim| claim.node));
        self.push_undo(UndoEntry::Claim(key, before));
    }

    /// Writes a node, or removes it if `node` is `None`.
    pub(super) fn write_node(&mut self, id: NodeId, node: Option<Node>) {
        self.effects.watched.extend(describe(self.state.node(id).map(Arc::as_ref), node.as_ref(), self.at));
        let before = self.state.set_node(id, node.map(Arc::new));
        self.push_undo(UndoEntry::Node(id, before));
        self.effects.changed.nodes.insert(id);
    }

    /// Writes a service, or removes it if `service` is `None`.
    pub(super) fn write_service(&mut self, id: ServiceId, service: Option<Service>) {
        let old = self.state.service(id).map(Arc::as_ref).filter(|it| !it.removing);
        self.effects.watched.extend(describe(old, service.as_ref().filter(|it| !it.removing), self.at));
        let paths = Arc::clone(self.state.watched_paths());
        let before = self.state.set_service(id, service.map(Arc::new));
        if !Arc::ptr_eq(&paths, self.state.watched_paths()) {
            self.notify_all_nodes();
        }
        let after = self.state.service(id).cloned();
        if let Some(after) = after.filter(|it| before.as_ref().is_none_or(|old| old.spec_version != it.spec_version)) {
            self.announce_claims(&after);
        }
        // If an anti-affinity ends, a global service may need more tasks.
        let avoided = before.iter().flat_map(|before| before.spec.task.placement.avoided_services());
        let avoided = avoided.filter_map(|name| self.state.service_by_name(name));
        self.effects.changed.services.extend(avoided.filter(|other| other.spec.mode.is_global()).map(|other| other.id));
        self.push_undo(UndoEntry::Service(id, before));
        self.mark_service_changed(id);
    }

    /// Writes a named object, or removes it if `object` is `None`.
    pub(super) fn write_object(&mut self, key: (ObjectKind, ObjectId), object: Option<Object>) {
        let old = self.state.object(key.0, key.1).map(Arc::as_ref);
        self.effects.watched.extend(describe(old, object.as_ref(), self.at));
        let ingress = self.state.objects.ingress;
        let before = self.state.objects.set(key, object.map(Arc::new));
        if ingress != self.state.objects.ingress {
            self.state.networks.record_data_path();
        }
        self.push_undo(UndoEntry::Object(key, before));
        self.effects.changed.objects.insert(key);
    }

    /// Changes a named object without notifying the subscribers. Use this only for changes that
    /// users cannot see. The name and the size of the object must stay the same.
    pub(super) fn edit_object_quietly(&mut self, key: (ObjectKind, ObjectId), edit: impl FnOnce(&mut Object)) {
        let Some(object) = self.state.objects.get_mut(key) else { return };
        if self.needs_undo {
            self.undo_log.push(UndoEntry::Object(key, Some(Arc::clone(object))));
        }
        edit(Arc::make_mut(object));
    }

    /// Adds a new task.
    pub(super) fn write_task(&mut self, task: Task) -> Handle {
        self.push_undo(UndoEntry::Task(task.id, None));
        self.mark_service_changed(task.service);
        let handle = self.state.insert_task(task);
        self.effects.changed.scheduling |= super::index::waits(self.state.tasks.get(handle));
        handle
    }

    /// Changes a task, sets the task's version to the index of this log entry, and marks the task's
    /// service as changed.
    pub(super) fn edit_task(&mut self, handle: Handle, edit: impl FnOnce(&mut Task)) {
        let (index, at) = (self.state.index, self.at);
        if self.needs_undo {
            let task = self.state.tasks.get(handle);
            self.undo_log.push(UndoEntry::Task(task.id, Some(Box::new(task.clone()))));
        }
        let (before, after) = self.state.edit_task(handle, |task| {
            edit(task);
            task.meta.version = index;
            task.meta.updated_at = at;
        });
        self.mark_service_changed(self.state.tasks.get(handle).service);
        self.effects.changed.scheduling |= after.waits && !before.waits;
        self.freed |= (before.holds && !after.holds) || (before.active && !after.active);
    }

    /// Removes a task and returns its service.
    pub(super) fn delete_task(&mut self, handle: Handle) -> ServiceId {
        let held = Footprint::of(self.state.tasks.get(handle)).holds;
        let task = self.state.remove_task(handle);
        let service = task.service;
        self.freed |= held;
        self.effects.advanced.push(task.id);
        self.mark_service_changed(service);
        self.push_undo(UndoEntry::Task(task.id, Some(Box::new(task))));
        service
    }

    /// Wakes the sessions of all nodes.
    pub(super) fn notify_all_nodes(&mut self) {
        self.effects.changed.assignments.extend(self.state.nodes().map(|node| node.id));
    }

    fn mark_service_changed(&mut self, service: ServiceId) {
        if self.last_service != Some(service) {
            self.last_service = Some(service);
            self.effects.changed.services.insert(service);
        }
    }

    fn push_undo(&mut self, before: UndoEntry) {
        if self.needs_undo {
            self.undo_log.push(before);
        }
    }
}

/// If these changes deploy or roll back a stack, returns the services that are updated. Otherwise
/// returns an empty set.
fn updated_by_stack(changes: &[Change]) -> BTreeSet<ServiceId> {
    let ([others @ .., Change::ChangeStack { .. }] | [others @ .., Change::ChangeStack { .. }, Change::Audit(_)]) =
        changes
    else {
        return BTreeSet::new();
    };
    let updated = |change: &Change| match change {
        Change::UpdateService { service, .. } | Change::RollbackService { service, cause: None, .. } => Some(*service),
        _ => None,
    };
    others.iter().filter_map(updated).collect()
}
