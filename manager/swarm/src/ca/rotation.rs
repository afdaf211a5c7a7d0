//! Plans the replacement (rotation) of the root certificate. Decides which nodes must renew their
//! certificates, which nodes delay the rotation, and when the rotation is complete.
//!
//! The order of the steps makes the rotation safe:
//!
//! 1. From the start of the rotation, the new root signs all certificates. The old root cross-signs
//!    the new root, and this cross-signed certificate is appended to each new certificate. So nodes
//!    that trust only the old root accept the new certificates.
//! 2. Each node is told to trust both roots. When a node trusts both roots, it is told to renew its
//!    certificate. The number of nodes that renew at the same time is limited.
//! 3. When all nodes have new certificates, the old root and its join tokens are removed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_proto::model::{Cluster, Moment, NodeId, NodeState, PAST_ROOTS_MAX};

use skep_manager_state::store::{LeaderState, RotationProgress, State};

/// Maximum number of nodes that renew their certificates at the same time. This limits the load on
/// the leader. For each renewal, the leader needs a few milliseconds to sign a certificate and
/// write a Raft log entry.
pub(crate) const RENEWALS_MAX: usize = 30;

/// Time after which an unfinished renewal no longer counts towards [`RENEWALS_MAX`]. This lets
/// another node start its renewal while the slow node keeps retrying.
pub(crate) const RENEWAL_TIME_MAX: Duration = Duration::from_secs(10);

/// The progress of one node in the rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RotationNode {
    /// The node.
    pub id: NodeId,
    /// Whether the node is down.
    pub is_down: bool,
    /// Whether the node trusts both the old and the new root.
    pub trusts: bool,
    /// Whether the new root signed the node's certificate.
    pub is_certified: bool,
    /// Whether the rotation no longer waits for the node.
    pub is_abandoned: bool,
}

/// What the caller must do next to advance the root rotation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RotationPlan {
    /// The nodes that must renew their certificates now, each with the time at which it was told to
    /// renew.
    pub renewing: BTreeMap<NodeId, Moment>,
    /// Whether the rotation is complete: every node has a certificate from the new root, except for
    /// nodes that the rotation has skipped (abandoned).
    pub is_done: bool,
    /// The progress of the rotation, which administrators can watch.
    pub progress: RotationProgress,
    /// Time at which the caller must plan again, even if nothing has changed by then.
    pub wake_at: Option<Moment>,
}

/// The root certificate digests that every node must report before the rotation can end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RotationGoal {
    /// Digest of the new root.
    pub root: Vec<u8>,
    /// Digest of both roots.
    pub trust: Vec<u8>,
}

/// Returns the progress of each node, or an empty list if no rotation is running.
#[must_use]
pub(crate) fn rotation_nodes(state: &State, leader_state: &LeaderState, goal: &RotationGoal) -> Vec<RotationNode> {
    let Some(rotation) = state.cluster().and_then(|cluster| cluster.rotation.as_ref()) else { return Vec::new() };
    let rotation_node = |node: &skep_proto::model::Node| {
        let credentials = leader_state.credentials(node.id);
        let trusts = credentials.is_some_and(|credentials| credentials.trust == goal.trust);
        RotationNode {
            id: node.id,
            is_down: node.status.state == NodeState::Down,
            trusts,
            is_certified: trusts && credentials.is_some_and(|credentials| credentials.root == goal.root),
            is_abandoned: rotation.abandoned.contains(&node.id),
        }
    };
    state.nodes().map(|node| rotation_node(node)).collect()
}

/// Plans the next step of the root rotation. The argument `renewing` is [`RotationPlan::renewing`]
/// from the previous plan.
#[must_use]
pub fn plan(nodes: &[RotationNode], renewing: &BTreeMap<NodeId, Moment>, now: Moment) -> RotationPlan {
    let ready = |node: &&RotationNode| node.trusts && !node.is_certified && !node.is_down;
    let mut plan = RotationPlan { progress: progress(nodes), ..RotationPlan::default() };
    plan.is_done = plan.progress.certified == plan.progress.nodes && !nodes.is_empty();
    let waits = |at: &Moment| *at + RENEWAL_TIME_MAX > now;
    plan.renewing = nodes.iter().filter(ready).filter_map(|node| Some((node.id, *renewing.get(&node.id)?))).collect();
    let mut room = RENEWALS_MAX.saturating_sub(plan.renewing.values().filter(|at| waits(at)).count());
    for node in nodes.iter().filter(ready) {
        if room > 0 && !plan.renewing.contains_key(&node.id) {
            plan.renewing.insert(node.id, now);
            room -= 1;
        }
    }
    plan.wake_at = plan.renewing.values().filter(|at| waits(at)).map(|at| *at + RENEWAL_TIME_MAX).min();
    plan
}

fn progress(nodes: &[RotationNode]) -> RotationProgress {
    let counted: Vec<&RotationNode> = nodes.iter().filter(|node| !node.is_abandoned || node.is_certified).collect();
    let count = |has: fn(&RotationNode) -> bool| counted.iter().filter(|node| has(node)).count();
    RotationProgress {
        nodes: counted.len(),
        trusting: count(|node| node.trusts),
        certified: count(|node| node.is_certified),
        waiting: counted.iter().filter(|m| !m.is_certified).map(|m| (m.id, m.is_down)).collect(),
    }
}

/// Finishes the rotation and returns the updated cluster, or `None` if no rotation is running. The
/// new root replaces the old root. This invalidates all join tokens, because they contain the old
/// root's digest. So `worker_token` and `manager_token` become the standard tokens, and all
/// additional tokens are removed.
#[must_use]
pub fn finished(cluster: &Cluster, worker_token: String, manager_token: String) -> Option<Cluster> {
    let mut after = cluster.clone();
    let next = after.rotation.take()?;
    let replaced = std::mem::replace(&mut after.root_certificate, next.certificate);
    // `past_roots` must not contain the current root. It could be there if an administrator has
    // rotated back to an earlier root.
    after.past_roots.retain(|root| *root != after.root_certificate && *root != replaced);
    after.past_roots.insert(0, replaced);
    after.past_roots.truncate(PAST_ROOTS_MAX);
    after.root_key = next.key;
    (after.worker_token, after.manager_token) = (worker_token, manager_token);
    after.grants.clear();
    Some(after)
}

/// Returns the nodes that have no new certificate at the end of the rotation.
#[must_use]
pub(crate) fn left_behind(nodes: &[RotationNode]) -> BTreeSet<NodeId> {
    nodes.iter().filter(|node| !node.is_certified).map(|node| node.id).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use skep_proto::model::Rotation;

    use super::*;

    const NOW: Moment = Moment(1_000_000);

    fn node(id: u128) -> RotationNode {
        RotationNode { id: NodeId::new(id), is_down: false, trusts: false, is_certified: false, is_abandoned: false }
    }

    fn trusting(id: u128) -> RotationNode {
        RotationNode { trusts: true, ..node(id) }
    }

    fn certified(id: u128) -> RotationNode {
        RotationNode { is_certified: true, ..trusting(id) }
    }

    #[test]
    fn node_trusts_the_new_root_before_renewing_its_certificate() {
        let plan = plan(&[node(1), trusting(2), certified(3)], &BTreeMap::new(), NOW);
        assert_eq!(plan.renewing, BTreeMap::from([(NodeId::new(2), NOW)]));
        assert!(!plan.is_done);
        assert_eq!((plan.progress.trusting, plan.progress.certified, plan.progress.nodes), (2, 1, 3));
    }

    #[test]
    fn root_rotation_waits_for_a_down_node() {
        let down = RotationNode { is_down: true, ..node(2) };
        let waiting = plan(&[certified(1), down], &BTreeMap::new(), NOW);
        assert_eq!((waiting.is_done, waiting.progress.waiting), (false, vec![(NodeId::new(2), true)]));
        let left = RotationNode { is_abandoned: true, ..down };
        let done = plan(&[certified(1), left], &BTreeMap::new(), NOW);
        assert!(done.is_done && done.progress.waiting.is_empty());
        assert_eq!(left_behind(&[certified(1), left]), BTreeSet::from([NodeId::new(2)]));
    }

    #[test]
    fn concurrent_certificate_renewals_are_limited() {
        let all: Vec<RotationNode> = (1..=100).map(trusting).collect();
        let first = plan(&all, &BTreeMap::new(), NOW);
        assert_eq!((first.renewing.len(), first.wake_at), (RENEWALS_MAX, Some(NOW + RENEWAL_TIME_MAX)));
        assert_eq!(
            plan(&all, &first.renewing, NOW).renewing,
            first.renewing,
            "no further node renews before others are done"
        );
        let mut some = all.clone();
        (0..10).for_each(|i| some[i] = certified(all[i].id.bits()));
        let next = plan(&some, &first.renewing, NOW);
        assert_eq!(next.renewing.len(), RENEWALS_MAX, "ten nodes are done and ten more renew");
        assert_eq!(plan(&all, &first.renewing, NOW + RENEWAL_TIME_MAX).renewing.len(), RENEWALS_MAX * 2);
    }

    #[test]
    fn current_root_certificate_is_not_listed_as_a_past_root() {
        let state = crate::fixture::manager_state(&[(1, "a:1")]);
        let mut world = crate::fixture::World { state, ..crate::fixture::World::new(0) };
        world.create_cluster(5);
        let mut cluster = Cluster { root_certificate: "a".into(), ..Cluster::clone(world.state.cluster().unwrap()) };
        for (next, past) in [("b", vec!["a"]), ("c", vec!["b", "a"]), ("a", vec!["c", "b"])] {
            let (started_at, abandoned) = (NOW, BTreeSet::new());
            let (key, cross_signed) = (String::new(), String::new());
            let next = Rotation { certificate: next.into(), key, cross_signed, started_at, abandoned };
            cluster.rotation = Some(Box::new(next));
            cluster = finished(&cluster, String::new(), String::new()).unwrap();
            assert_eq!(cluster.past_roots, past);
        }
    }

    proptest! {
        #[test]
        fn root_rotation_ends_when_all_certificates_are_renewed(count in 1usize..200, down in 0usize..3) {
            let mut nodes: Vec<RotationNode> = (1..=count).map(|id| node(u128::try_from(id).unwrap())).collect();
            (0..down.min(count - 1)).for_each(|i| (nodes[i].is_down, nodes[i].is_abandoned) = (true, true));
            let (mut renewing, mut now, mut turns) = (BTreeMap::new(), NOW, 0);
            loop {
                let plan = plan(&nodes, &renewing, now);
                prop_assert_eq!(plan.is_done, nodes.iter().all(|m| m.is_certified || m.is_abandoned));
                if plan.is_done {
                    break;
                }
                let fresh = plan.renewing.values().filter(|at| **at + RENEWAL_TIME_MAX > now).count();
                prop_assert!(fresh <= RENEWALS_MAX);
                for node in nodes.iter_mut().filter(|node| !node.is_down) {
                    node.is_certified |= plan.renewing.contains_key(&node.id);
                    node.trusts = true;
                }
                (renewing, now, turns) = (plan.renewing, now + Duration::from_millis(50), turns + 1);
                prop_assert!(turns < 20, "the rotation must make progress");
            }
        }
    }
}
