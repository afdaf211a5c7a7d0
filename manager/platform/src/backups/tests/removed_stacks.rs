//! Tests the end of the snapshots that a removed stack has in the automatic target.

use skep_proto::model::backup::NODES;
use skep_proto::model::stack::NAMESPACE_LABEL;

use super::automatic::unattended;
use super::*;

const DAY: Duration = Duration::from_secs(24 * 3_600);

/// Returns a swarm with the snapshots of a removed database of this stack.
fn removed(stack: &str) -> World {
    let mut world = unattended("");
    work(&mut world, "");
    let service = world.state.services().next().unwrap().id;
    world.remove(service);
    lead(&mut world);
    for name in NAMES {
        let record = pb::VolumeBackup { stack: stack.to_owned(), ..world.state.volume_backup(name).unwrap().clone() };
        world.apply(vec![Change::put_backup(Record::Volume(record))]);
    }
    lead(&mut world);
    world
}

/// Returns after how many days a removal begins, if it does within `days`.
fn days_until_removal(world: &mut World, days: u32) -> Option<u32> {
    (1..=days).find(|_| {
        world.wait(DAY);
        lead(world).iter().any(|job| job.kind() == Kind::Remove)
    })
}

fn deploy_again(world: &mut World) -> ServiceId {
    let mut spec = replicated(0);
    spec.name = ServiceName::new("again").unwrap();
    spec.labels.insert(NAMESPACE_LABEL.to_owned(), "shop".to_owned());
    world.create(spec)
}

#[test]
fn snapshots_of_a_removed_stack_go_after_thirty_days_and_a_failure_is_repeated_daily() {
    let mut world = removed("shop");
    assert_eq!(days_until_removal(&mut world, 40), Some(30));
    let jobs = work(&mut world, "the holder is down");
    let place = &jobs[0].volumes[0].repositories[0];
    assert_eq!((place.target_name(), place.removes_all, lead(&mut world).len()), (NODES, true, 0));
    assert_eq!(days_until_removal(&mut world, 40), Some(1));
}

#[test]
fn snapshots_of_a_service_without_a_stack_stay() {
    assert_eq!(days_until_removal(&mut removed(""), 40), None);
}

#[test]
fn stack_that_comes_back_ends_the_removal_and_the_count() {
    let mut world = removed("shop");
    days_until_removal(&mut world, 30).unwrap();
    let service = deploy_again(&mut world);
    assert_eq!(lead(&mut world), []);
    assert_eq!(days_until_removal(&mut world, 40), None);
    world.remove(service);
    lead(&mut world);
    assert_eq!(days_until_removal(&mut world, 40), Some(30));
}

#[test]
fn wrong_clocks_do_not_shorten_the_time() {
    let mut world = removed("shop");
    let now = world.now;
    for _ in 0..40 {
        for time in [now + 365 * DAY, now] {
            world.now = time;
            assert_eq!(lead(&mut world), []);
        }
    }
    assert_eq!(days_until_removal(&mut world, 40), Some(30));
}
