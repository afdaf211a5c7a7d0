use std::assert_matches;

use skep_proto::model::{DownCause, NodeState, NodeStatus};

use super::*;
use crate::fixture::{World, node_id, replicated};

#[test]
fn service_lookup_accepts_a_name_an_id_or_an_id_prefix() {
    let mut world = World::new(1);
    let id = world.create(replicated(1));
    for word in [id.to_string(), "web".into(), "WEB".into(), id.to_string()[..6].to_owned()] {
        assert_eq!(service(&world.state, &word).unwrap().id, id, "{word}");
    }
    assert_matches!(service(&world.state, "nope"), Err(LookupError::None { .. }));
    assert_matches!(service(&world.state, ""), Err(LookupError::Empty { .. }));
}

#[test]
fn short_name_does_not_select_the_object_whose_id_begins_with_it() {
    let mut world = World::with_networks(1);
    let web = world.create(replicated(1)).to_string();
    let back = world.network("back", &[]).to_string();
    for length in 1..=7 {
        let found = [
            service(&world.state, &web[..length]).is_ok(),
            object(&world.state, ObjectKind::Network, &back[..length]).is_ok(),
            node(&world.state, &node_id(1).to_string()[..length]).is_ok(),
        ];
        assert_eq!(found, [length >= 4; 3], "{length} characters");
    }
}

#[test]
fn lookup_does_not_find_removed_services() {
    let mut world = World::new(1);
    let id = world.create(replicated(1));
    world.task(id, skep_proto::model::Slot::Replica(1));
    world.remove(id);
    assert!(service(&world.state, "web").is_err());
    assert!(service(&world.state, &id.to_string()).is_err());
}

/// A machine that rejoins gets a new node id, so two nodes can have the same hostname.
#[test]
fn hostname_lookup_ignores_nodes_that_left_the_cluster() {
    let mut world = World::new(3);
    for number in [1, 2, 3] {
        world.edit_node(number, |node| node.description.hostname = "c".into());
    }
    let leave = |node: &mut Node| {
        node.status = NodeStatus { down_cause: DownCause::Left, ..NodeStatus::new(NodeState::Down, "", "") }
    };
    world.edit_node(1, leave);
    assert!(
        matches!(node(&world.state, "c"), Err(LookupError::Ambiguous { .. })),
        "two nodes with this hostname have not left"
    );
    world.edit_node(2, leave);
    assert_eq!(node(&world.state, "c").unwrap().id, node_id(3));
    world.edit_node(3, leave);
    assert!(
        matches!(node(&world.state, "c"), Err(LookupError::Ambiguous { .. })),
        "all nodes with this hostname have left"
    );
    world.remove_node(1);
    world.remove_node(2);
    assert_eq!(node(&world.state, "c").unwrap().id, node_id(3), "only one node has this hostname");
}

#[test]
fn lookup_of_an_ambiguous_hostname_fails() {
    let mut world = World::new(3);
    assert_eq!(node(&world.state, "n2").unwrap().id, node_id(2));
    world.edit_node(3, |node| node.description.hostname = "N2".into());
    let ambiguous = node(&world.state, "n2").unwrap_err();
    assert!(ambiguous.to_string().contains(&node_id(3).to_string()), "{ambiguous}");
    assert!(matches!(node(&world.state, "000000"), Err(LookupError::Ambiguous { .. })), "all ids have this prefix");
    assert_eq!(node(&world.state, &node_id(3).to_string()).unwrap().id, node_id(3));
}
