//! Checks which nodes get secrets and configs, and which versions they get.

use skep_manager::store::{Change, State};
use skep_proto::model::{FileReference, NodeId, Object, ObjectKind, OnChange, Service, TaskId, TaskSpec};
use skep_proto::pb;

use super::super::agent::SimAgent;
use super::super::executor::Phase;
use super::super::secrets::content;
use super::super::stacks::KEY_VARIABLE;
use super::{Verdict, violated};

/// A node may receive only the secrets and configs of its own live tasks. Otherwise the node could
/// read secrets that it does not need. A task is live if it should run and has not ended.
pub(crate) fn invariant_files_reach_only_the_node_of_a_living_task(state: &State, node: NodeId, id: TaskId) -> Verdict {
    match state.task(id) {
        Some(task) if task.node == Some(node) && task.holds_resources() && task.is_live() => Ok(()),
        other => violated("files_reach_only_the_node_of_a_living_task", format!("{node} got the files of {other:?}")),
    }
}

/// A task must get the pinned version of each secret or config, or the newest version if none is
/// pinned. In a stack, a task must get the secret from the Compose file that defined the task, even
/// after a rollback.
pub(crate) fn invariant_task_gets_the_version_that_its_spec_names(
    state: &State,
    task: TaskId,
    files: &[pb::TaskFile],
) -> Verdict {
    let revision = state.task(task).and_then(|task| state.service(task.service)?.revision_of(task));
    let Some(spec) = revision.map(|revision| &revision.task) else { return Ok(()) };
    for file in files {
        let reference = usize::try_from(file.position).ok().and_then(|position| spec.container.files().nth(position));
        if reference.and_then(|reference| expected(state, spec, reference)).as_ref() != Some(&file.data) {
            let details = format!("task {task} has {:?} for {reference:?}", String::from_utf8_lossy(&file.data));
            return violated("task_gets_the_version_that_its_spec_names", details);
        }
    }
    Ok(())
}

fn expected(state: &State, spec: &TaskSpec, (kind, file): (ObjectKind, &FileReference)) -> Option<Vec<u8>> {
    if let Some(key) = spec.container.env.iter().find_map(|variable| variable.strip_prefix(KEY_VARIABLE)) {
        return Some(key.into());
    }
    let newest = state.object(kind, file.id?)?.versions.newest();
    Some(content(&file.name, file.version.unwrap_or(newest)))
}

/// A task with `OnChange::Signal` must eventually get the newest version of its secret or config.
pub(super) fn invariant_following_task_gets_the_newest_version(agent: &SimAgent, state: &State) -> Verdict {
    for (id, container) in agent.executor.containers.iter().filter(|(_, it)| it.phase == Phase::Running) {
        let revision = state.task(*id).and_then(|task| state.service(task.service)?.revision_of(task));
        let Some(spec) = revision.map(|revision| &revision.task) else { continue };
        for (reference, file) in spec.container.files().zip(&container.files) {
            let follows = matches!(reference.1.on_change, OnChange::Signal(_));
            if follows && expected(state, spec, reference).as_ref() != Some(&file.data) {
                let details = format!("task {id} still has {:?}", String::from_utf8_lossy(&file.data));
                return violated("following_task_gets_the_newest_version", details);
            }
        }
    }
    Ok(())
}

/// A new version of a secret or config must update all services that use it with `OnChange::Roll`,
/// and no other services. One transaction must contain both the new version and the service
/// updates. With two transactions, a leader change between them could lose the service updates.
pub(crate) fn invariant_new_version_rolls_the_services_that_ask_for_it(
    state: &State,
    object: &Object,
    changes: &[Change],
) -> Verdict {
    let rolls = |file: &FileReference| file.id == Some(object.id) && file.on_change == OnChange::Roll;
    let new = Some(object.versions.newest() + 1);
    for service in state.services().filter(|service| !service.removing) {
        let mut expected = service.spec.clone();
        expected.task.container.files_mut().filter(|(_, file)| rolls(file)).for_each(|(_, file)| file.version = new);
        let updated = changes.iter().find_map(|change| match change {
            Change::UpdateService { service: id, spec, .. } if *id == service.id => Some(&**spec),
            _ => None,
        });
        if updated != Some(&expected).filter(|expected| **expected != service.spec) {
            let details = format!("{} gets {updated:?} with version {new:?} of {}", service.id, object.id);
            return violated("new_version_rolls_the_services_that_ask_for_it", details);
        }
    }
    Ok(())
}

/// A secret or config must exist as long as a service refers to it. Otherwise no new task of this
/// service could start.
pub(super) fn invariant_used_file_is_never_removed(state: &State, service: &Service) -> Verdict {
    let exists = |(kind, file): &(ObjectKind, &FileReference)| {
        file.id.and_then(|id| state.object(*kind, id)).is_some_and(|object| object.data_of(file.version).is_some())
    };
    match service.spec.task.container.files().find(|file| !service.removing && !exists(file)) {
        Some(file) => violated("used_file_is_never_removed", format!("{} needs {file:?}", service.id)),
        None => Ok(()),
    }
}
