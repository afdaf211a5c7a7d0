//! Decides whether and when a node may fetch an image from another node, and chooses the source
//! nodes.

use std::collections::BTreeSet;

use skep_proto::model::{Moment, NodeId, Task, TaskId};
use skep_proto::pb;

use super::AccessError;
use super::rules::OwnTask;
use crate::spare_images::SpareImages;
use crate::spare_images::uses_digest;
use skep_manager_state::limits::{
    IMAGE_COPIES_MAX, IMAGE_COPIES_PER_NODE_MAX, IMAGE_REQUEST_PRICE, IMAGE_SEARCH_MAX, IMAGE_SOURCES_MAX,
};
use skep_manager_state::rate_limit::RateLimit;
use skep_manager_state::store::State;

/// Maximum number of nodes that are listed as image sources because they have run the image. The
/// rest of the list is filled with managers and other nodes, because an operator may have pulled
/// the image there.
const USERS_MAX: usize = 4;

/// Checks that the node may fetch the image for the given task. Returns that task.
///
/// # Errors
/// If the task should not run on this node, or does not use the image.
pub fn permit<'a>(state: &'a State, node: NodeId, image: &pb::TaskImage) -> Result<&'a Task, AccessError> {
    let id = TaskId::from_bytes(&image.task)?;
    OwnTask::find(state, node, id)?;
    let names_image = |task: &&Task| state.container_spec_of(task).is_some_and(|spec| uses_digest(spec, &image.digest));
    state.task(id).filter(names_image).ok_or(AccessError::OtherImage { task: id })
}

/// Returns the task in whose name a node may fetch its spare copy of an image, as if it ran on that node.
pub(super) fn permit_spare(state: &State, node: NodeId, image: &pb::TaskImage) -> Option<Task> {
    let id = TaskId::from_bytes(&image.task).ok()?;
    let is_meant = |name: &str| name.rsplit_once('@').is_some_and(|(_, digest)| digest == image.digest);
    let (task, _) = state.spare_images(node).into_iter().find(|(task, name)| task.id == id && is_meant(name))?;
    Some(Task { node: Some(node), ..task.clone() })
}

/// Returns the nodes that may have a task's image, most likely first. This is a guess, because the
/// managers do not know which images a node has. Nodes that have run the service with this image
/// come first, then managers, then other nodes.
#[must_use]
pub fn sources(state: &State, task: &Task, digest: &str) -> Vec<NodeId> {
    let platform = task.node.and_then(|id| state.node(id)).map(|node| &node.description.platform);
    let can_send = |id: &NodeId| {
        let is_similar =
            state.node(*id).is_some_and(|it| it.has_contact() && Some(&it.description.platform) == platform);
        is_similar && Some(*id) != task.node
    };
    let users = state.tasks_that_ran(task.service, digest).into_iter().filter_map(|other| other.node);
    let mut users: Vec<NodeId> = users.filter(can_send).collect();
    // Each task uses a different order, so that the nodes do not all ask the same sender.
    users.sort_unstable_by_key(|id| id.bits() ^ task.id.bits());
    users.dedup();
    let others = state.managers().chain(state.nodes().take(IMAGE_SEARCH_MAX)).map(|node| node.id).filter(can_send);
    let mut seen = BTreeSet::new();
    users.into_iter().take(USERS_MAX).chain(others).filter(|id| seen.insert(*id)).take(IMAGE_SOURCES_MAX).collect()
}

/// Limits how many images are copied at the same time, and how often a node may ask for an image.
#[derive(Debug, Default)]
pub struct CopyLimits {
    /// The receiving node of each running image transfer.
    running: Vec<NodeId>,
    calls: RateLimit<NodeId>,
}

impl CopyLimits {
    /// Counts a node's call against its rate limit.
    ///
    /// # Errors
    /// If the node has made too many calls.
    pub fn admit(&mut self, node: NodeId, now: Moment) -> Result<(), AccessError> {
        self.calls.admit(node, now, IMAGE_REQUEST_PRICE).then_some(()).ok_or(AccessError::TooManyCopies)
    }

    /// Records that `node` is receiving an image, until [`Self::end`] is called.
    ///
    /// # Errors
    /// If the per-node or cluster-wide limit on concurrent image copies is reached.
    pub fn begin(&mut self, node: NodeId) -> Result<(), AccessError> {
        let own = self.running.iter().filter(|other| **other == node).count();
        if own >= IMAGE_COPIES_PER_NODE_MAX || self.running.len() >= IMAGE_COPIES_MAX {
            return Err(AccessError::TooManyCopies);
        }
        self.running.push(node);
        Ok(())
    }

    /// Records that one image transfer to `node` has ended.
    pub fn end(&mut self, node: NodeId) {
        if let Some(position) = self.running.iter().position(|other| *other == node) {
            self.running.swap_remove(position);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use skep_proto::model::login::RegistryLogin;
    use skep_proto::model::{DesiredState, Mode, NodeState, Slot, TaskState};

    use super::*;
    use crate::fixture::{World, node_id, spec};
    use skep_manager_state::store::Change;

    const DIGEST: &str = "sha256:aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa";

    /// Returns a cluster with twelve nodes, and a task on each of the nodes 1, 9 and 10.
    fn world() -> (World, [TaskId; 3]) {
        let (mut world, mut spec) = (World::new(12), spec(Mode::Global));
        world.create_cluster(5);
        spec.task.container.image_digest = format!("reg.io/web@{DIGEST}");
        let service = world.create(spec);
        let tasks = [1, 9, 10].map(|number| world.task(service, Slot::Node(node_id(number))));
        world.place();
        (world, tasks)
    }

    #[test]
    fn node_can_fetch_images_only_for_its_own_active_tasks() {
        let (mut world, [task, ..]) = world();
        let ask = |world: &World, node, digest: &str| {
            let image = pb::TaskImage { task: task.to_bytes(), digest: digest.to_owned() };
            permit(&world.state, node_id(node), &image).map(|task| task.id)
        };
        assert_eq!(ask(&world, 1, DIGEST), Ok(task));
        for other in ["sha256:bb", "aa", ""] {
            assert_eq!(ask(&world, 1, other), Err(AccessError::OtherImage { task }));
        }
        assert_eq!(ask(&world, 9, DIGEST), Err(AccessError::NotOnNode { task }));
        world.set_desired(task, DesiredState::Shutdown);
        assert_eq!(ask(&world, 1, DIGEST), Err(AccessError::NotOnNode { task }));
    }

    #[test]
    fn image_is_preferably_copied_from_a_node_that_runs_it() {
        let (mut world, [task, _, running]) = world();
        world.report(running, TaskState::Running);
        world.set_node_state(2, NodeState::Down);
        world.edit_node(3, |node| node.description.platform.architecture = "aarch64".into());
        let found = sources(&world.state, world.state.task(task).unwrap(), DIGEST);
        assert_eq!((found[0], found.len()), (node_id(10), IMAGE_SOURCES_MAX));
        assert!([1, 2, 3].iter().all(|number| !found.contains(&node_id(*number))), "{found:?}");
    }

    #[test]
    fn second_node_keeps_a_private_image_that_only_one_node_runs() {
        let (mut world, [first, second, _]) = world();
        let holders = |world: &World| {
            let image = pb::TaskImage { task: first.to_bytes(), digest: DIGEST.to_owned() };
            Vec::from_iter((1..=12).filter(|node| permit_spare(&world.state, node_id(*node), &image).is_some()))
        };
        world.report(first, TaskState::Running);
        assert_eq!(holders(&world), [0; 0], "the image is public");
        let (registry, username) = ("reg.io".to_owned(), "ci".to_owned());
        let login =
            RegistryLogin { registry, username, password: "old".to_owned().into(), identity_token: Default::default() };
        let service = world.state.task(first).unwrap().service;
        world.apply(vec![Change::SetRegistryLogin { service, login: Box::new(login) }]);
        assert_matches!(holders(&world)[..], [holder] if holder != 1);
        world.report(second, TaskState::Running);
        assert_eq!(holders(&world), [0; 0], "two nodes run it");
    }

    #[test]
    fn concurrent_image_copies_are_limited_per_node() {
        let mut limits = CopyLimits::default();
        let begun = |limits: &mut CopyLimits, node| (0..9).filter(|_| limits.begin(node_id(node)).is_ok()).count();
        assert_eq!(begun(&mut limits, 1), IMAGE_COPIES_PER_NODE_MAX);
        let others: usize = (2..100).map(|node| begun(&mut limits, node)).sum();
        assert_eq!(others, IMAGE_COPIES_MAX - IMAGE_COPIES_PER_NODE_MAX);
        limits.end(node_id(1));
        assert_eq!(begun(&mut limits, 200), 1);
        let mut admitted = |node| (0..1_000).filter(|_| limits.admit(node_id(node), Moment(5_000)).is_ok()).count();
        assert_eq!((admitted(1), admitted(2)), (100, 100));
    }
}
