//! Decides which data a node may get, and resolves the task names that users give.

use std::collections::BTreeSet;

use std::sync::Arc;

use skep_proto::model::danger::DangerousOption;
use skep_proto::model::template::TaskValues;
use skep_proto::model::{
    ContainerSpec, Node, NodeId, ObjectKind, OnChange, Revision, Service, Slot, Task, TaskId, TaskState,
};
use skep_proto::pb;

use super::AccessError;
use skep_manager_state::store::{ChangedObjects, OneOff, ResolvedFiles, State};

/// Maximum number of ids in a notice about changed files. A larger change is sent without ids, and
/// the nodes then check all their files.
const CHANGED_FILES_MAX: usize = 1_000;

/// A task that should run on the calling node. This struct can be used without the state lock.
#[derive(Debug)]
pub struct OwnTask {
    id: TaskId,
    slot: Slot,
    node: Arc<Node>,
    service: Arc<Service>,
    revision: Arc<Revision>,
}

impl OwnTask {
    /// Finds a task of a node.
    ///
    /// # Errors
    /// If the task belongs to another node, should not run, or has ended.
    pub fn find(state: &State, node: NodeId, id: TaskId) -> Result<Self, AccessError> {
        let is_living = |task: &&Task| {
            let is_placed = task.node == Some(node) && task.status.state >= TaskState::Assigned;
            is_placed && task.desired.is_live() && !task.status.state.is_terminal()
        };
        let found = state.task(id).filter(is_living).and_then(|task| {
            let service = Arc::clone(state.service(task.service)?);
            let revision = Arc::clone(service.revision_of(task)?);
            Some(Self { id, slot: task.slot, node: Arc::clone(state.node(node)?), service, revision })
        });
        found.ok_or(AccessError::NotOnNode { task: id })
    }

    /// Returns a one-off container in the form of a task.
    pub(super) fn of_one_off(state: &State, one_off: OneOff) -> Result<Self, AccessError> {
        let OneOff { id, service, slot, node, .. } = one_off;
        let node = Arc::clone(state.node(node).ok_or(AccessError::NotOnNode { task: id })?);
        Ok(Self { id, slot, node, revision: Arc::clone(service.current()), service })
    }

    /// Returns the login that the task's service has stored for `registry`.
    #[must_use]
    pub fn login(&self, registry: &str) -> Option<pb::RegistryLogin> {
        self.service.logins.get(registry).map(Into::into)
    }

    /// Returns the secrets and configs of the task. The iterator copies one file at a time.
    ///
    /// # Errors
    /// If an object does not exist any more.
    pub fn files(
        self,
        state: &State,
        only_followed: bool,
    ) -> Result<impl Iterator<Item = Result<pb::TaskFile, AccessError>> + Send + use<>, AccessError> {
        let files = state.files_of(&self.revision.task.container)?;
        let signals = files.references().map(|file| match &file.on_change {
            OnChange::Signal(name) => name.clone(),
            OnChange::Nothing | OnChange::Roll => String::new(),
        });
        let wanted: Vec<_> = (0..).zip(signals).filter(|(_, signal)| !only_followed || !signal.is_empty()).collect();
        Ok(wanted.into_iter().map(move |(position, signal)| self.file(&files, position, signal)))
    }

    fn file(&self, files: &ResolvedFiles, position: u32, signal: String) -> Result<pb::TaskFile, AccessError> {
        let values = TaskValues {
            service: self.service.id,
            service_name: self.service.spec.name.as_str(),
            service_labels: &self.service.spec.labels,
            node: self.node.id,
            hostname: &self.node.description.hostname,
            architecture: &self.node.description.platform.architecture,
            task: self.id,
            slot: if let Slot::Replica(number) = self.slot { number } else { 0 },
        };
        let mut data = files.content(position as usize, &values)?;
        let sources = if signal.is_empty() { Vec::new() } else { files.sources(position as usize) };
        let sources = sources.into_iter().map(|id| id.to_bytes()).collect();
        Ok(pb::TaskFile { position, data: std::mem::take(&mut *data), signal, sources })
    }
}

/// Returns a notice that tells nodes which secrets and configs have changed, or `None` if none
/// have.
#[must_use]
pub fn file_changes(changed: &ChangedObjects) -> Option<pb::FileChanges> {
    let files = changed.objects.iter().filter(|(kind, _)| matches!(kind, ObjectKind::Secret | ObjectKind::Config));
    let objects: Vec<Vec<u8>> = files.map(|(_, id)| id.to_bytes()).collect();
    if changed.all || objects.len() > CHANGED_FILES_MAX {
        return Some(pb::FileChanges::default());
    }
    (!objects.is_empty()).then_some(pb::FileChanges { objects })
}

/// Returns the nodes of the tasks that get new versions of their secrets and configs.
pub(super) fn file_followers(state: &State) -> BTreeSet<NodeId> {
    let follows = |spec: &ContainerSpec| spec.files().any(|(_, file)| matches!(file.on_change, OnChange::Signal(_)));
    let services =
        state.services().filter(|it| it.revisions.values().any(|revision| follows(&revision.task.container)));
    services.flat_map(|service| state.tasks_of(service.id)).filter_map(|task| task.node).collect()
}

/// Returns whether the cluster forbids users to run privileged programs in tasks. This is the case
/// if the cluster denies the option `Privileged` or `Capabilities`.
#[must_use]
pub fn denies_privileges(state: &State) -> bool {
    let denied = state.cluster().map(|cluster| cluster.spec.denied).unwrap_or_default();
    denied.iter().any(|option| matches!(option, DangerousOption::Privileged | DangerousOption::Capabilities))
}

/// Returns the task with this id or name. A name such as `SERVICE.SLOT` or `SERVICE.NODE` selects
/// the newest running task in that slot or on that node. If none is running, it selects the newest
/// task that was assigned to a node. `SERVICE` alone selects its first running task.
///
/// # Errors
/// If there is no such task.
pub fn target(state: &State, word: &str) -> Result<TaskId, AccessError> {
    if let Some(task) = state.task_by_name(word).or_else(|| state.first_running_task(state.service_by_name(word)?)) {
        return Ok(task.id);
    }
    Err(match word.split('.').next().and_then(|name| state.service_by_name(name)) {
        Some(service) => AccessError::NoContainer { word: word.to_owned(), service: service.spec.name.to_string() },
        None => AccessError::NoTask { word: word.to_owned() },
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use skep_proto::model::{DesiredState, FileContent, FileReference, ObjectContent, ObjectId, ObjectSpec};

    use super::*;
    use crate::fixture::{World, node_id, replicated};
    use skep_manager_state::store::Change;

    /// Returns a cluster with two nodes and one assigned task. The secret of the task is a
    /// template.
    fn world() -> (World, Task) {
        let mut world = World::new(2);
        world.create_cluster(5);
        let file = FileContent { data: b"key of slot {{.Task.Slot}}".to_vec().into(), is_template: true };
        let secret = ObjectSpec { name: "key".into(), labels: [].into(), content: ObjectContent::Secret(file) };
        world.apply(vec![Change::CreateObject { id: ObjectId::new(1), spec: Box::new(secret) }]);
        let mut spec = replicated(1);
        spec.task.container.secrets = vec![FileReference::named("key")];
        let service = world.create(spec);
        let id = world.task(service, Slot::Replica(1));
        world.place();
        let task = world.state.task(id).unwrap().clone();
        (world, task)
    }

    fn files(world: &World, node: NodeId, task: TaskId) -> Result<Vec<Vec<u8>>, AccessError> {
        OwnTask::find(&world.state, node, task)?.files(&world.state, false)?.map(|file| Ok(file?.data)).collect()
    }

    #[test]
    fn node_gets_secrets_only_for_its_own_active_tasks() {
        let (mut world, task) = world();
        let own = task.node.unwrap();
        let other = (0..3).map(node_id).find(|id| *id != own && world.state.node(*id).is_some()).unwrap();
        let refused = Err(AccessError::NotOnNode { task: task.id });
        assert_eq!(files(&world, own, task.id), Ok(vec![b"key of slot 1".to_vec()]));
        assert_eq!(files(&world, other, task.id), refused);
        world.set_desired(task.id, DesiredState::Shutdown);
        assert_eq!(files(&world, own, task.id), refused);
    }

    #[test]
    fn node_gets_no_secret_for_an_ended_task() {
        let (mut world, task) = world();
        world.report(task.id, TaskState::Failed);
        assert_eq!(files(&world, task.node.unwrap(), task.id), Err(AccessError::NotOnNode { task: task.id }));
    }

    #[test]
    fn task_can_be_looked_up_by_slot_by_node_or_by_id() {
        let (world, task) = world();
        let name = &world.service(task.service).spec.name;
        let node = task.node.unwrap();
        for word in
            [format!("{name}.1"), format!("{name}.{node}"), format!("{name}.1.{}", task.id), task.id.to_string()]
        {
            assert_eq!(target(&world.state, &word), Ok(task.id), "{word}");
        }
        assert_matches!(target(&world.state, &format!("{name}.2")), Err(AccessError::NoContainer { .. }));
        assert_matches!(target(&world.state, "other.1"), Err(AccessError::NoTask { .. }));
    }

    #[test]
    fn service_name_alone_means_a_task_that_has_not_ended() {
        let (mut world, task) = world();
        let name = world.service(task.service).spec.name.to_string();
        assert_eq!(target(&world.state, &name), Ok(task.id));
        world.report(task.id, TaskState::Failed);
        assert_matches!(target(&world.state, &name), Err(AccessError::NoContainer { .. }));
    }

    #[test]
    fn notifications_are_sent_only_for_changes_to_secrets_and_configs() {
        let id = ObjectId::new(1);
        let notice = |kind, all| {
            let changed = ChangedObjects { objects: [(kind, id)].into(), all, ..ChangedObjects::default() };
            file_changes(&changed).map(|notice| notice.objects)
        };
        assert_eq!(notice(ObjectKind::Secret, false), Some(vec![id.to_bytes()]));
        assert_eq!(notice(ObjectKind::Network, false), None);
        assert_eq!(notice(ObjectKind::Secret, true), Some(Vec::new()));
    }
}
