//! Secrets and configs in tasks: the user's requests, and the calls in which agents get the files.
//!
//! The leader answers these calls with the real rules. A call takes no time, but it fails if the
//! agent cannot reach a leader.

use skep_manager::access::rules::{OwnTask, file_changes};
use skep_manager::store::{ChangedObjects, State};
use skep_proto::model::{FileReference, NodeId, Object, ObjectId, ObjectKind, OnChange, ServiceSpec, TaskId};
use skep_proto::pb;

use super::check;
use super::context::SimContext;
use super::executor::Phase;
use super::queue::{Side, SimEvent};
use super::requests::{self, ApiRequest};
use super::rng::SimRng;
use super::simulation::Simulation;
use super::time::{MS, Micros};
use super::user::{random_creation, random_object};

/// Maximum number of versions of one object. The managers keep so many versions, so a slot can
/// always return to an earlier spec.
const VERSIONS_MAX: u32 = 5;

/// Delay before an agent asks again for the new versions of a task's files.
const RETRY_DELAY: Micros = 500 * MS;

/// Returns the content of a version. A check can tell from the content which version a task got.
pub(crate) fn content(name: &str, version: u32) -> Vec<u8> {
    format!("{name}@{version}").into_bytes()
}

/// Creates an object and services that use it. After that, sometimes adds a version.
pub(crate) fn random_request(rng: &mut SimRng, state: &State, number: u64) -> Option<ApiRequest> {
    let Some(object) = random_stored_object(rng, state) else {
        return Some(ApiRequest::CreateObject(ObjectId::new(rng.bits()), Box::new(random_object(rng, number))));
    };
    if requests::services(state).count() < 2 {
        return rng.chance(500).then(|| random_creation(rng, state, number));
    }
    let version = object.versions.newest() + 1;
    (version <= VERSIONS_MAX && rng.chance(250)).then_some(ApiRequest::AddVersion(object.id, version))
}

fn random_stored_object<'a>(rng: &mut SimRng, state: &'a State) -> Option<&'a Object> {
    rng.pick(&requests::objects(state).map(|object| &**object).collect::<Vec<_>>())
}

/// Lets a service use a secret or config, with a random reaction to new versions.
pub(crate) fn add_reference(rng: &mut SimRng, state: &State, spec: &mut ServiceSpec) {
    let Some(object) = random_stored_object(rng, state) else { return };
    let newest = Some(object.versions.newest());
    let (version, on_change) = match rng.below(6) {
        0 => (None, OnChange::Nothing),
        1 => (newest, OnChange::Nothing),
        2 | 3 => (None, OnChange::Signal("SIGHUP".to_owned())),
        _ => (newest, OnChange::Roll),
    };
    let files =
        vec![FileReference { id: Some(object.id), version, on_change, ..FileReference::named(&object.spec.name) }];
    match object.kind() {
        ObjectKind::Secret => spec.task.container.secrets = files,
        _ => spec.task.container.configs = files,
    }
}

/// Answers a node's request for the files of a task, and checks the answer. Returns `None` if the
/// request is refused.
fn answer(
    ctx: &mut SimContext,
    state: &State,
    (node, task): (NodeId, TaskId),
    only_followed: bool,
) -> Option<Vec<pb::TaskFile>> {
    let files = OwnTask::find(state, node, task).and_then(|own| own.files(state, only_followed)?.collect());
    let files: Option<Vec<pb::TaskFile>> = files.ok();
    ctx.scenarios.count(if files.is_some() { "files delivered" } else { "files refused" });
    let files = files?;
    ctx.record_verdict(check::invariant_files_reach_only_the_node_of_a_living_task(state, node, task));
    ctx.record_verdict(check::invariant_task_gets_the_version_that_its_spec_names(state, task, &files));
    Some(files)
}

impl Simulation {
    /// Returns the manager that answers the calls of an agent now. It may be a deposed leader.
    fn reachable_leader(&self, agent: usize) -> Option<usize> {
        let conn = self.agents[agent].daemon.as_ref()?.conn?;
        let index = self.ctx.net.conn(conn)?.manager;
        let manager = &self.managers[index];
        let cuts = [Side::Agent, Side::Manager].map(|side| self.ctx.net.cut_until(conn, side));
        let is_reachable = cuts.into_iter().chain([manager.frozen_until]).all(|until| until <= self.ctx.now);
        (is_reachable && manager.daemon.as_ref()?.term.is_some()).then_some(index)
    }

    /// Gets the files that this step of an executor needs. Also tries to get files without the
    /// right to do so: for the other tasks of the slot, and as another node.
    pub(super) fn fetch_files(&mut self, agent: usize, step: u64) -> Option<Vec<pb::TaskFile>> {
        let task = self.agents[agent].executor.task_that_needs_files(step)?;
        let store = self.managers[self.reachable_leader(agent)?].daemon.as_ref()?.store.clone();
        let (state, node) = (store.read(), self.agents[agent].node);
        let stranger = self.agents[(agent + 1) % self.agents.len()].node;
        let slot = state.task(task).into_iter().flat_map(|task| state.slot(task.service, task.slot));
        let others = slot.filter(|other| other.id != task).map(|other| (other.node.unwrap_or(node), other.id));
        for request in others.chain([(stranger, task)]) {
            answer(&mut self.ctx, &state, request, false);
        }
        answer(&mut self.ctx, &state, (node, task), false)
    }

    /// Tells the tasks that follow a changed secret or config about the change.
    pub(super) fn announce_files(&mut self, changes: &ChangedObjects) {
        let Some(notice) = file_changes(changes) else { return };
        let is_changed = |source: &Vec<u8>| notice.objects.is_empty() || notice.objects.contains(source);
        for agent in &self.agents {
            for (task, container) in &agent.executor.containers {
                if container.files.iter().flat_map(|file| &file.sources).any(is_changed) {
                    self.ctx.schedule_in(MS, SimEvent::FollowFiles(agent.index, *task));
                }
            }
        }
    }

    /// Replaces the files that a running task follows. An agent asks every new leader again, so
    /// only the answer of the current leader ends the attempts.
    pub(super) fn follow_files(&mut self, agent: usize, task: TaskId) {
        let own = &self.agents[agent];
        let container = own.executor.containers.get(&task).filter(|it| it.phase == Phase::Running);
        if own.has_left || container.is_none_or(|it| it.files.iter().all(|file| file.signal.is_empty())) {
            return;
        }
        let daemon = self.reachable_leader(agent).and_then(|manager| self.managers[manager].daemon.as_ref());
        let Some(daemon) = daemon.filter(|daemon| daemon.raft.applied() == self.newest_applied) else {
            return self.ctx.schedule_in(RETRY_DELAY, SimEvent::FollowFiles(agent, task));
        };
        let files = answer(&mut self.ctx, &daemon.store.read(), (own.node, task), true);
        let Some(container) = self.agents[agent].executor.containers.get_mut(&task) else { return };
        for new in files.into_iter().flatten() {
            if let Some(old) = container.files.iter_mut().find(|old| old.position == new.position) {
                self.ctx.scenarios.count_if(old.data != new.data, "files replaced in a running task");
                *old = new;
            }
        }
    }
}
