//! Tests the attempts after failures and outages.

use skep_proto::model::Moment;
use skep_proto::model::backup::NODES;

use super::automatic::unattended;
use super::*;
use crate::backups::{holders, retry};

const SECOND: Duration = Duration::from_secs(1);

/// The cost of a failed attempt.
#[derive(Clone, Copy, Debug, Default)]
struct AttemptCost {
    reading_s: u32,
    pause_ms: u64,
    needed_pause_ms: u64,
}

const DECLINED: AttemptCost = AttemptCost { reading_s: 40, pause_ms: 3, needed_pause_ms: 13_400 };

fn fail(world: &mut World, job: pb::BackupJob, cost: AttemptCost) {
    let AttemptCost { reading_s, pause_ms, needed_pause_ms } = cost;
    world.wait(SECOND * reading_s);
    let (node, id, phase) = (job.node_id(), job.id.clone(), job.phase);
    let result = Some(pb::BackupJob { error: "failed".to_owned(), pause_ms, needed_pause_ms, ..job });
    let report = pb::BackupJobReport { id, phase, result, done_bytes: reading_s.into(), ..Default::default() };
    let changes = jobs::after_report(&world.state, node, &report, world.now);
    world.apply(changes);
}

/// Waits for the next job, and returns it with the seconds of the wait.
fn next_job(world: &mut World) -> (pb::BackupJob, u32) {
    for seconds in (0..=6 * 3_600).step_by(15) {
        if let Some(job) = lead(world).pop() {
            return (job, seconds);
        }
        world.wait(SECOND * 15);
    }
    panic!("no job is due within six hours");
}

fn status(world: &World) -> pb::RepositoryStatus {
    world.state.volume_backup(NAMES[0]).unwrap().repositories[0].clone()
}

/// Returns the error that users see.
fn shown_error(world: &World) -> String {
    let (copies, mut status) = (coverage::covered(&world.state), status(world));
    retry::show_outage(&world.state, copies.values().next().unwrap(), &mut status, world.now);
    holders::show_outage(&world.state, node_id(1), &mut status);
    status.error
}

#[test]
fn delay_after_a_failure_follows_from_its_cost() {
    let free = AttemptCost::default();
    for (policy, cost, expected) in [
        ("schedule=@yearly", free, [15, 60, 240, 300, 300]),
        ("schedule=@yearly", AttemptCost { reading_s: 600, ..free }, [15, 60, 240, 960, 3_600]),
        ("schedule=@yearly", AttemptCost { pause_ms: 5_000, ..free }, [15, 60, 240, 960, 1_500]),
        ("schedule=@yearly; max_pause=27s", DECLINED, [15, 60, 240, 960, 1_200]),
    ] {
        let mut world = database(policy);
        let mut job = next_job(&mut world).0;
        let mut delays = Vec::new();
        for _ in expected {
            fail(&mut world, job, cost);
            let (next, seconds) = next_job(&mut world);
            delays.push(seconds);
            job = next;
        }
        assert_eq!(delays, expected, "{policy} {cost:?}");
    }
}

#[test]
fn declined_snapshot_is_tried_ever_more_rarely_and_never_before_a_written_schedule() {
    const DAY: u64 = 86_400;
    let tried_at = Moment(1_000 * DAY * 1_000);
    for (settings, work_ms, expected) in [
        ("", 1_000, [300, 1_200, 4_800, 19_200, 76_800, DAY]),
        ("", 40_000, [1_200, 4_800, 19_200, 76_800, DAY, DAY]),
        ("schedule=@daily", 1_000, [DAY; 6]),
    ] {
        let world = database(settings);
        let policy = coverage::covered(&world.state).values().next().unwrap().policy.clone();
        for (failures, seconds) in (1..).zip(expected) {
            let declined = pb::RepositoryStatus { needed_pause_ms: 13_400, tried_at: tried_at.0, ..Default::default() };
            let status = pb::RepositoryStatus { failures, work_ms, ..declined };
            let is_due = |seconds| retry::is_due(&status, &policy, tried_at + Duration::from_secs(seconds));
            assert_eq!([seconds - 1, seconds].map(is_due), [false, true], "{settings}: failure {failures}");
        }
    }
}

#[test]
fn node_of_the_data_or_holder_that_returns_causes_a_snapshot_at_once() {
    for (absent, reason) in [(1, "node n1 is down"), (2, "node n2, which keeps the snapshots, is down")] {
        let mut world = unattended("");
        work(&mut world, "");
        world.wait(HOUR);
        let job = lead(&mut world).remove(0);
        world.set_node_state(absent, NodeState::Down);
        fail(&mut world, job, AttemptCost::default());
        for _ in 0..100 {
            assert_eq!(lead(&mut world), []);
            world.wait(SECOND * 60);
        }
        assert_eq!(shown_error(&world), reason);
        world.set_node_state(absent, NodeState::Ready);
        assert_eq!(shown_error(&world), "");
        assert_eq!(next_job(&mut world).1, 0);
    }
}

#[test]
fn failure_just_before_the_outage_of_the_holder_does_not_grow_during_it() {
    let mut world = unattended("");
    work(&mut world, "failed");
    world.set_node_state(2, NodeState::Down);
    world.wait(HOUR);
    lead(&mut world);
    assert_eq!(status(&world).failures, 1);
    world.set_node_state(2, NodeState::Ready);
    assert_eq!(next_job(&mut world).1, 0);
}

#[test]
fn first_snapshot_that_waits_for_a_holder_is_shown_as_failing() {
    let mut world = unattended("");
    world.set_node_state(2, NodeState::Down);
    assert_eq!(lead(&mut world), []);
    assert_eq!(shown_error(&world), "no other node can keep a copy while node n2 is down");
}

#[test]
fn declined_pause_keeps_the_holder_and_the_last_pause_that_has_fitted() {
    let mut world = World::new(3);
    add_database(&mut world, &format!("to={NODES}"));
    let [seed, secret] = [world.seed(), world.seed()];
    let target = crate::backups::automatic::plan(&world.state, world.now, seed, secret);
    world.apply(target);
    let first = next_job(&mut world).0;
    let holder = first.volumes[0].repositories[0].holder.clone();
    finish(&mut world, pb::BackupJob { pause_ms: 6_000, ..first });
    let overrun = AttemptCost { pause_ms: 10_000, ..DECLINED };
    for (cost, fitting_ms) in [(AttemptCost::default(), 6_000), (DECLINED, 6_000), (DECLINED, 6_000), (overrun, 0)] {
        let job = next_job(&mut world).0;
        assert_eq!(job.volumes[0].repositories[0].holder, holder);
        fail(&mut world, job, cost);
        assert_eq!(status(&world).fitting_pause_ms, fitting_ms);
    }
}

#[test]
fn advice_for_a_long_pause_keeps_the_other_settings() {
    let mut world = database("max_pause=5s; keep=daily:7");
    let job = next_job(&mut world).0;
    fail(&mut world, job, DECLINED);
    let copies = coverage::covered(&world.state);
    let advice = retry::pause_advice(copies.values().next().unwrap(), "db", &status(&world)).unwrap();
    assert!(advice.contains("--label-add 'skep.backup./db=keep=daily:7; max_pause=27s' "), "{advice}");
}
