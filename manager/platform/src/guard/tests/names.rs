//! The audit log remembers the names of removed services.

use std::assert_matches;

use skep_manager_state::store::{Change, Transaction};
use skep_manager_swarm::requests::lookup::{LookupError, service};
use skep_proto::model::{ServiceName, ServiceSpec};

use crate::fixture::{World, replicated};
use crate::guard::leader_record;

#[test]
fn word_that_is_or_was_a_name_selects_no_other_service() {
    let mut world = World::new(1);
    world.create_cluster(5);
    let word = world.create(replicated(1)).to_string()[..4].to_owned();
    let namesake = world.create(ServiceSpec { name: ServiceName::new(&word).unwrap(), ..replicated(0) });
    assert_eq!(service(&world.state, &word).unwrap().id, namesake);
    let removal = Change::RemoveService { service: namesake, if_version: world.service(namesake).meta.version };
    let mut transaction = Transaction { changes: vec![removal], at: world.now };
    transaction.changes.push(leader_record(&world.state, "RemoveService", &transaction));
    world.commit(&[transaction]);
    assert_matches!(service(&world.state, &word), Err(LookupError::None { .. }));
}
