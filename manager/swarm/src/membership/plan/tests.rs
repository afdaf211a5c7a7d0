use skep_proto::model::NodeSpec;

use super::*;
use crate::fixture::records::{node, transaction};
use skep_manager_state::group::MemberView;
use skep_manager_state::store::ChangedObjects;

/// Creates a node with the given number and desired role. If a Raft id is given, the node is
/// already a manager.
fn manager(number: u128, wanted: NodeRole, raft_id: Option<u64>) -> Node {
    let role = if raft_id.is_some() { NodeRole::Manager } else { NodeRole::Worker };
    let node = node(number);
    let status = raft_id.map(|raft_id| ManagerStatus { raft_id, address: format!("10.0.0.{number}:2377") });
    Node { spec: NodeSpec { role: wanted, ..node.spec.clone() }, role, manager: status, ..node }
}

fn state(nodes: Vec<Node>) -> State {
    let mut state = State::default();
    let changes = nodes.into_iter().map(|node| Change::PutNode(Box::new(node))).collect();
    state.apply(1, vec![transaction(1, changes)], &mut ChangedObjects::default())[0].clone().unwrap();
    state
}

fn group(members: &[(u64, bool, u64)]) -> Group {
    let view = |&(id, is_voter, matched): &(u64, bool, u64)| MemberView {
        id,
        is_voter,
        matched,
        is_reachable: matched > 0,
        newest_level: None,
    };
    Group { committed: 5_000, members: members.iter().map(view).collect(), ..Group::default() }
}

const FULL: u64 = 5_000;

#[test]
fn new_manager_becomes_a_voter_after_receiving_the_raft_log() {
    use NodeRole::Manager;
    let state = state(vec![manager(1, Manager, Some(10)), manager(2, Manager, Some(20))]);
    let step = |members: &[(u64, bool, u64)]| plan(&state, &group(members), 10).step;
    assert_eq!(step(&[(10, true, FULL)]), MembershipStep::Group(MemberChange::AddLearner(20)));
    assert_eq!(step(&[(10, true, FULL), (20, false, 3)]), MembershipStep::Nothing, "it is far behind");
    assert_eq!(step(&[(10, true, FULL), (20, false, FULL - 10)]), MembershipStep::Group(MemberChange::Promote(20)));
    assert_eq!(step(&[(10, true, FULL), (20, true, FULL)]), MembershipStep::Nothing);
}

#[test]
fn promoted_node_gets_a_manager_certificate_before_joining_raft() {
    let state = state(vec![manager(1, NodeRole::Manager, Some(10)), manager(2, NodeRole::Manager, None)]);
    let MembershipStep::Write(change) = plan(&state, &group(&[(10, true, FULL)]), 10).step else {
        panic!("the step must write a change")
    };
    let Change::PutNode(node) = *change else { panic!("the change must update a node") };
    assert_eq!((node.role, node.manager.is_none(), node.meta.version), (NodeRole::Manager, true, 1));
}

#[test]
fn demoted_manager_leaves_raft_before_becoming_a_worker() {
    use NodeRole::{Manager, Worker};
    let state = state(vec![manager(1, Manager, Some(10)), manager(2, Manager, Some(20)), manager(3, Worker, Some(30))]);
    let all = [(10, true, FULL), (20, true, FULL), (30, true, FULL)];
    assert_eq!(plan(&state, &group(&all), 10).step, MembershipStep::Group(MemberChange::Remove(30)));
    assert_eq!(plan(&state, &group(&all), 30).step, MembershipStep::TransferLeadership, "the demoted manager leads");
    let MembershipStep::Write(change) = plan(&state, &group(&all[..2]), 10).step else {
        panic!("the step must write a change")
    };
    let Change::PutNode(node) = *change else { panic!("the change must update a node") };
    assert_eq!((node.role, node.manager), (Worker, None));
}

#[test]
fn manager_cannot_leave_if_the_quorum_would_be_lost() {
    use NodeRole::{Manager, Worker};
    let state = state(vec![manager(1, Manager, Some(10)), manager(2, Manager, Some(20)), manager(3, Worker, Some(30))]);
    let plan = plan(&state, &group(&[(10, true, FULL), (20, true, 0), (30, true, FULL)]), 10);
    assert_eq!(plan.step, MembershipStep::Nothing);
    assert!(plan.reasons[0].contains("cannot leave yet"), "{:?}", plan.reasons);
}

#[test]
fn old_raft_id_of_a_rejoined_manager_is_removed() {
    use NodeRole::Manager;
    let state =
        state(vec![manager(1, Manager, Some(10)), manager(2, Manager, Some(20)), manager(3, Manager, Some(31))]);
    let step = |members: &[(u64, bool, u64)]| plan(&state, &group(members), 10).step;
    let before = [(10, true, FULL), (20, true, FULL), (30, true, 0)];
    assert_eq!(step(&before), MembershipStep::Group(MemberChange::AddLearner(31)));
    let both = [(10, true, FULL), (20, true, FULL), (30, true, 0), (31, false, 0)];
    assert_eq!(step(&both), MembershipStep::Group(MemberChange::Remove(30)));
}
