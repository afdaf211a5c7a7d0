//! Secrets and configs in tasks: the user's requests, and the calls in which agents get the files.
//!
//! The leader answers these calls with the production code. A call takes no time, but it fails if
//! the agent cannot reach a leader.

use skep_manager::access::rules::{OwnTask, file_changes};
use skep_manager::store::{ChangedObjects, State};
use skep_proto::model::{FileReference, NodeId, Object, ObjectId, ObjectKind, OnChange, ServiceSpec, TaskId};
use skep_proto::pb;

use super::check;
use super::context::SimContext;
use super::executor::Phase;
use super::queue::{Side, SimEvent};
use super::requests::{self, SimRequest};
use super::rng::SimRng;
use super::simulation::Simulation;
use super::time::{MS, Micros};
use super::user::{random_creation, random_object};

/// Maximum number of versions that the user creates for one secret or config. The managers retain
/// this many versions, so a rollback always finds the version that it needs.
const VERSIONS_MAX: u32 = 5;

/// Delay before an agent asks again for the new versions of a task's files.
const RETRY_DELAY: Micros = 500 * MS;

/// Returns the content of a secret or config version. The content includes the version number, so a
/// check can tell which version a task got.
pub(crate) fn content(name: &str, version: u32) -> Vec<u8> {
    format!("{name}@{version}").into_bytes()
}

/// Returns a random request. The first requests create a secret or config, and services that use
/// it. Later requests sometimes add a version.
pub(crate) fn random_request(rng: &mut SimRng, state: &State, number: u64) -> Option<SimRequest> {
    let Some(object) = random_stored_object(rng, state) else {
        return Some(SimRequest::CreateObject(ObjectId::new(rng.bits()), Box::new(random_object(rng, number))));
    };
    if requests::services(state).count() < 2 {
        return rng.chance(500).then(|| random_creation(rng, state, number));
    }
    let version = object.versions.newest() + 1;
    (version <= VERSIONS_MAX && rng.chance(250)).then_some(SimRequest::AddVersion(object.id, version))
}

fn random_stored_object<'a>(rng: &mut SimRng, state: &'a State) -> Option<&'a Object> {
    rng.pick(&requests::objects(state).map(|object| &**object).collect::<Vec<_>>())
}

/// Adds a secret or config to a service spec, with a random `OnChange` policy.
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

    /// Fetches the secrets and configs that an executor step needs. Also tests access control in
    /// two ways: by requesting the files of other tasks in the slot, and by impersonating another
    /// node.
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

    /// Notifies the tasks that subscribe to a secret or config when it changes.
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

    /// Updates the secrets and configs that a running task subscribes to. Retries until the current
    /// leader answers, because a real agent repeats its request to every new leader.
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
