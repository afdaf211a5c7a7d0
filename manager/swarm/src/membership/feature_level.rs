//! Decides when the cluster's feature level can be raised (see [`skep_manager_state::feature`]).

use skep_proto::model::{FeatureLevel, NodeState};

use skep_manager_state::feature::OLDEST;
use skep_manager_state::group::Group;
use skep_manager_state::store::State;

/// Returns the newest level that the swarm can honour, if it is higher than the current one.
///
/// Returns `None` while any manager is disconnected, because it may reconnect with an older Skep
/// version. Managers that are still joining or leaving the Raft group count too. A node that is down does not
/// count, because the scheduler gives it only the tasks that it understands.
#[must_use]
pub fn next_level(state: &State, group: &Group) -> Option<FeatureLevel> {
    let current = state.cluster()?.feature_level;
    let connected = || group.members.iter().filter(|member| member.is_reachable).filter_map(|it| it.newest_level);
    // No loop runs below the oldest level, so a lost manager must not hold the swarm there.
    if current < OLDEST {
        return connected().min();
    }
    let has_joined = |raft_id| group.member(raft_id).is_some();
    let all_have_joined = state.managers().filter_map(|node| node.manager.as_ref()).all(|m| has_joined(m.raft_id));
    if connected().count() < group.members.len() || !all_have_joined {
        return None;
    }
    let workers = state.nodes().filter(|node| node.manager.is_none() && node.status.state != NodeState::Down);
    connected().chain(workers.map(|node| node.description.protocol())).min().filter(|common| *common > current)
}

#[cfg(test)]
mod tests {
    use skep_proto::model::{Cluster, ManagerStatus};

    use super::*;
    use crate::fixture::World;
    use skep_manager_state::group::MemberView;
    use skep_manager_state::store::Change;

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
        assert_eq!(next(8, all([9, 9, 9])), Some(9));
        assert_eq!(next(8, all([9, 8, 9])), None, "an old manager is left");
        assert_eq!(next(9, all([9, 9, 9])), None, "the level is already in force");
    }

    #[test]
    fn level_stays_until_each_worker_is_upgraded_or_down() {
        for (protocol, worker, expected) in [
            (8, NodeState::Ready, None),
            (8, NodeState::Unknown, None),
            (0, NodeState::Ready, None),
            (8, NodeState::Down, Some(FeatureLevel(9))),
            (9, NodeState::Ready, Some(FeatureLevel(9))),
        ] {
            let mut world = World { state: state(8, 2), ..World::new(0) };
            world.edit_node(2, |node| {
                (node.manager, node.status.state, node.description.reported_protocol.0) = (None, worker, protocol);
            });
            let group = Group { members: vec![member(1, true, Some(9))], ..Group::default() };
            assert_eq!(next_level(&world.state, &group), expected, "{protocol}, {worker:?}");
        }
    }

    #[test]
    fn disconnected_manager_holds_only_a_level_at_which_the_swarm_works() {
        let two = [member(1, true, Some(9)), member(2, true, Some(9))];
        assert_eq!(next(8, two.to_vec()), None, "the third manager has not joined the group yet");
        for third in [member(3, false, Some(9)), member(3, true, None)] {
            let all: Vec<_> = two.iter().cloned().chain([third]).collect();
            assert_eq!([8, 3].map(|level| next(level, all.clone())), [None, Some(9)]);
        }
    }
}
