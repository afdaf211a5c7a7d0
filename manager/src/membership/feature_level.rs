//! Decides when the cluster's feature level can be raised (see [`crate::feature`]).

use skep_proto::model::{FeatureLevel, NodeState};

use crate::feature::OLDEST;
use crate::group::Group;
use crate::store::{LeaderState, State};

/// Returns the newest level that every manager supports, if it is higher than the current one.
///
/// Returns `None` while any manager is disconnected, because it may reconnect with an older Skep
/// version. Managers that are still joining or leaving the Raft group count too.
#[must_use]
pub fn next_level(state: &State, group: &Group) -> Option<FeatureLevel> {
    let newest = group.members.iter().map(|member| member.newest_level.filter(|_| member.is_reachable));
    let common = newest.min().flatten()?;
    let has_joined = |raft_id| group.member(raft_id).is_some();
    let all_have_joined = || state.managers().filter_map(|node| node.manager.as_ref()).all(|m| has_joined(m.raft_id));
    (common > state.cluster()?.feature_level && all_have_joined()).then_some(common)
}

/// Returns whether a worker may still run the first release. The level must not rise then, because
/// that release would ignore the volumes, secrets and networks of a task, and start it without them.
pub(super) fn waits_for_workers(state: &State, leader_state: &LeaderState) -> bool {
    let mut workers = state.nodes().filter(|node| node.manager.is_none() && node.status.state != NodeState::Down);
    state.feature_level() == OLDEST && workers.any(|node| !leader_state.upgraded_agents.contains(&node.id))
}

#[cfg(test)]
mod tests {
    use skep_proto::model::{Cluster, ManagerStatus};

    use super::*;
    use crate::fixture::World;
    use crate::group::MemberView;
    use crate::store::Change;

    fn member(id: u64, is_reachable: bool, newest: Option<u32>) -> MemberView {
        MemberView { id, is_voter: true, matched: 0, is_reachable, newest_level: newest.map(FeatureLevel) }
    }

    fn state(level: u32, managers: u32) -> State {
        let mut world = World::new(managers);
        world.create_cluster(5);
        for number in 1..=managers {
            let status = ManagerStatus { raft_id: number.into(), address: format!("m{number}:2377") };
            world.edit_node(number, |node| node.manager = Some(status));
        }
        let cluster = Cluster::clone(world.state.cluster().unwrap());
        let cluster = Cluster { feature_level: FeatureLevel(level), ..cluster };
        world.apply(vec![Change::PutCluster(Box::new(cluster))]);
        world.state
    }

    fn next(level: u32, members: Vec<MemberView>) -> Option<u32> {
        next_level(&state(level, 3), &Group { members, ..Group::default() }).map(|level| level.0)
    }

    #[test]
    fn feature_level_is_raised_when_all_managers_support_it() {
        let all = |newest: [u32; 3]| (1..).zip(newest).map(|(id, newest)| member(id, true, Some(newest))).collect();
        assert_eq!(next(1, all([2, 2, 2])), Some(2));
        assert_eq!(next(1, all([2, 1, 2])), None, "an old manager is left");
        assert_eq!(next(2, all([2, 2, 2])), None, "the level is already in force");
        assert_eq!(next(1, all([3, 4, 3])), Some(3), "levels can be skipped");
    }

    #[test]
    fn first_level_stays_until_each_worker_is_upgraded_or_down() {
        let waits = |level, worker, is_upgraded: bool| {
            let mut world = World { state: state(level, 2), ..World::new(0) };
            world.edit_node(2, |node| (node.manager, node.status.state) = (None, worker));
            let mut leader_state = LeaderState::default();
            leader_state.upgraded_agents.extend(is_upgraded.then(|| crate::fixture::node_id(2)));
            waits_for_workers(&world.state, &leader_state)
        };
        assert!(waits(1, NodeState::Ready, false));
        assert!(!waits(1, NodeState::Ready, true));
        assert!(!waits(1, NodeState::Down, false));
        assert!(!waits(3, NodeState::Ready, false), "later releases do not wait for workers");
    }

    #[test]
    fn feature_level_is_not_raised_while_a_manager_is_disconnected() {
        let two = [member(1, true, Some(2)), member(2, true, Some(2))];
        assert_eq!(next(1, two.to_vec()), None, "the third manager has not joined the group yet");
        for third in [member(3, false, Some(2)), member(3, true, None)] {
            assert_eq!(next(1, two.iter().cloned().chain([third]).collect()), None);
        }
    }
}
