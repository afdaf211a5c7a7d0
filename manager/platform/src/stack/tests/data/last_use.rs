//! Tests which data counts as the last written one, after rollbacks, failed updates and scale-downs.

use super::*;
use crate::guard::leader_record;
use skep_manager_state::store::{ClaimUpdate, DataClaim, Transaction};
use skep_manager_swarm::data::LastUses;

/// Each combination of two choices.
const CASES: [(bool, bool); 4] = [(false, false), (false, true), (true, false), (true, true)];

#[test]
fn deploy_after_a_rollback_is_compared_with_the_volume_to_which_the_service_has_returned() {
    for (is_spread, is_removed) in CASES {
        let on = |source| match is_spread {
            true => ServiceSpec { mode: replicas(2), ..spread(in_stack("a", "db", source)) },
            false => in_stack("a", "db", source),
        };
        let (mut swarm, _) = Swarm::with_stack(&[on("pg15")]);
        let original = swarm.copies(swarm.named("a_db"));
        swarm.deploy(&[on("pg16")], allowing("db")).unwrap();
        swarm.roll_back("a").unwrap();
        if is_removed {
            swarm.remove_stack("a");
        }
        let case = format!("{is_spread}, {is_removed}");
        for other in ["pg16", "pg17"] {
            let result = swarm.deploy(&[on(other)], pruning());
            assert!(result.as_ref().is_err_and(|it| it.contains(" in volume pg15")), "{case}: {result:?}");
        }
        assert_eq!(swarm.deploy(&[on("pg15")], pruning()).err(), None, "{case}");
        assert_eq!(swarm.copies(swarm.named("a_db")), original, "{case}");
    }
}

#[test]
fn copy_to_which_a_deploy_returns_keeps_its_rank_before_that_of_a_second_replica() {
    for is_renamed in [false, true] {
        let on = |source| spread(in_stack("a", "db", source));
        let (mut swarm, _) = Swarm::with_stack(&[on("pg15")]);
        swarm.deploy(&[on("pg16")], allowing("db")).unwrap();
        let mut service = swarm.named("a_db");
        let original = swarm.copies(service);
        swarm.scale(service, 2);
        swarm.roll_back("a").unwrap();
        swarm.deploy(&[on("pg15")], allowing("db")).unwrap();
        swarm.deploy(&[on("pg16")], allowing("db")).unwrap();
        assert_eq!(swarm.copies(service), original);
        if is_renamed {
            // Another write comes before the leader's next look at the claims.
            for changes in [removal(&swarm.world.state, swarm.world.service(service)), Vec::new()] {
                swarm.world.commit_only(&[Transaction { changes, at: swarm.world.now }]);
            }
            swarm.settle();
            service = swarm.start(spec("pg", replicas(1), "pg16"));
        } else {
            swarm.scale(service, 0);
            swarm.scale(service, 1);
        }
        assert_eq!(swarm.copies(service), original, "{is_renamed}");
    }
}

#[test]
fn deploy_after_a_rollback_does_not_call_the_later_volume_older() {
    let (mut swarm, _) = Swarm::with_stack(&[in_stack("a", "db", "pg15")]);
    swarm.deploy(&[in_stack("a", "db", "pg16")], allowing("db")).unwrap();
    swarm.roll_back("a").unwrap();
    let problem = swarm.deploy(&[in_stack("a", "db", "pg16")], pruning()).unwrap_err();
    assert!(problem.contains("left in volume pg16 at /d, without any later changes in volume pg15"), "{problem}");
}

#[test]
fn waiting_task_names_the_volume_to_which_a_rollback_had_returned() {
    let (mut swarm, _) = Swarm::with_stack(&[in_stack("a", "db", "pg15")]);
    swarm.deploy(&[in_stack("a", "db", "pg16")], allowing("db")).unwrap();
    swarm.roll_back("a").unwrap();
    let service = swarm.named("a_db");
    swarm.world.update(service, |spec| *spec = in_stack("a", "db", "other"));
    swarm.settle();
    assert!(swarm.reason(service).contains("pg15"), "{}", swarm.reason(service));
}

#[test]
fn deploy_may_undo_a_rollback_after_which_no_task_has_run() {
    let mut swarm = with_returned_spec(0);
    let service = swarm.named("a_db");
    let newest = swarm.copies(service);
    swarm.settle();
    let notices = swarm.deploy(&[in_stack("a", "db", "pg16")], pruning());
    assert_eq!((notices, swarm.copies(service)), (Ok(String::new()), newest));
}

#[test]
fn task_that_has_outlived_a_failed_update_keeps_its_data_guarded() {
    let on = |source| {
        edited(in_stack("a", "db", source), |spec| {
            spec.update.start_first = true;
            spec.update.monitor = Duration::from_secs(5);
        })
    };
    for is_removed in [false, true] {
        let (mut swarm, (home, _)) = Swarm::with_stack(&[on("old")]);
        let service = swarm.named("a_db");
        let survivor = swarm.world.running(service)[0].id;
        swarm.put(home, "new", DataContent::Filled);
        swarm.world.update(service, |spec| *spec = on("new"));
        for _ in 0..6 {
            swarm.plan();
            swarm.world.run_agents();
        }
        let failing = swarm.world.running(service).into_iter().find(|task| task.id != survivor).unwrap().id;
        swarm.world.report(failing, TaskState::Failed);
        swarm.world.apply(vec![swarm.service_rollback(service)]);
        swarm.settle();
        assert_eq!(swarm.world.running(service)[0].id, survivor);
        if is_removed {
            swarm.remove_stack("a");
        }
        let refusal = swarm.deploy(&[on("new")], pruning()).unwrap_err();
        assert!(refusal.contains("later changes in volume old"), "{refusal}");
    }
}

/// Returns a stack whose update to the filled volume `new` has failed and paused, so that it runs on `old` again.
fn with_paused_update(start_first: bool) -> Swarm {
    let on = |source| {
        edited(in_stack("a", "db", source), |spec| {
            spec.update.start_first = start_first;
            spec.update.monitor = Duration::from_secs(5);
        })
    };
    let (mut swarm, (home, _)) = Swarm::with_stack(&[on("old")]);
    let service = swarm.named("a_db");
    swarm.put(home, "new", DataContent::Filled);
    swarm.world.update(service, |spec| *spec = on("new"));
    for _ in 0..6 {
        swarm.plan();
        swarm.world.run_agents();
    }
    let failing = swarm.world.running(service).into_iter().find(|task| task.spec_version == 2).unwrap().id;
    swarm.world.report(failing, TaskState::Failed);
    swarm.settle();
    assert_eq!(swarm.uses(service), [(home, "old".to_owned())]);
    swarm
}

#[test]
fn deploy_after_a_paused_update_is_compared_with_the_volume_on_which_the_service_runs() {
    for (start_first, is_removed) in CASES {
        let mut swarm = with_paused_update(start_first);
        if is_removed {
            swarm.remove_stack("a");
        }
        let case = format!("{start_first}, {is_removed}");
        let result = swarm.deploy(&[in_stack("a", "db", "new")], pruning());
        assert!(result.as_ref().is_err_and(|it| it.contains(" in volume old")), "{case}: {result:?}");
        let notices = swarm.deploy(&[in_stack("a", "db", "old")], pruning());
        assert_eq!(notices, Ok(String::new()), "{case}");
    }
}

#[test]
fn rename_after_a_paused_update_is_compared_with_the_volume_on_which_the_service_runs() {
    for (start_first, is_pruned_first) in CASES {
        let mut swarm = with_paused_update(start_first);
        // A service that returns after a prune is compared with itself.
        let name = if is_pruned_first { "db" } else { "pg" };
        if is_pruned_first {
            swarm.deploy(&[stateless("a", "web")], pruning()).unwrap();
        }
        let case = format!("{start_first}, {is_pruned_first}");
        let result = swarm.deploy(&[in_stack("a", name, "new")], pruning());
        assert!(result.as_ref().is_err_and(|it| it.contains(" in volume old")), "{case}: {result:?}");
        assert_eq!(swarm.deploy(&[in_stack("a", name, "old")], pruning()).err(), None, "{case}");
    }
}

#[test]
fn deploy_after_a_paused_update_and_a_drain_is_compared_with_the_volume_of_the_last_task() {
    let mut swarm = with_paused_update(false);
    let (home, _) = swarm.copies(swarm.named("a_db"))[0];
    swarm.world.set_availability(home, Availability::Drain);
    swarm.settle();
    assert_eq!(swarm.deploy(&[in_stack("a", "db", "old")], pruning()).err(), None);
}

#[test]
fn audit_record_of_a_removal_names_no_choice_of_data() {
    let swarm = with_paused_update(false);
    let changes = removal(&swarm.world.state, swarm.world.service(swarm.named("a_db")));
    let transaction = Transaction { at: swarm.world.now, changes };
    let Change::Audit(batch) = leader_record(&swarm.world.state, "", &transaction) else { unreachable!() };
    assert_eq!(batch.records[0].detail, "removed");
}

/// Returns a stack whose task runs on `old`, while its successor on the filled volume `new` is about to start.
fn with_slow_update() -> (Swarm, ServiceSpec) {
    let on = |source| edited(in_stack("a", "db", source), |spec| spec.update.start_first = true);
    let (mut swarm, (home, _)) = Swarm::with_stack(&[on("old")]);
    swarm.put(home, "new", DataContent::Filled);
    swarm.world.update(swarm.named("a_db"), |spec| *spec = on("new"));
    (0..6).for_each(|_| drop(swarm.plan()));
    (swarm, on("new"))
}

#[test]
fn deploy_may_be_repeated_while_its_task_is_prepared() {
    let (mut swarm, spec) = with_slow_update();
    let result = swarm.deploy(&[spec], pruning());
    assert!(result.as_ref().is_ok_and(|it| !it.contains("volume old")), "{result:?}");
}

#[test]
fn deploy_names_the_volume_of_a_task_whose_successor_has_never_started() {
    let on = |source| edited(in_stack("a", "db", source), |spec| spec.update.start_first = true);
    let (mut swarm, (home, _)) = Swarm::with_stack(&[on("old")]);
    let service = swarm.named("a_db");
    swarm.put(home, "new", DataContent::Filled);
    swarm.world.update(service, |spec| *spec = edited(on("new"), |it| it.task.reservations.nano_cpus = u64::MAX / 2));
    (0..4).for_each(|_| swarm.settle());
    let (Ok(told) | Err(told)) = swarm.deploy(&[on("new")], pruning());
    assert!(told.contains("in volume old"), "{told}");
}

/// Returns a stack that was scaled to zero after [`with_paused_update`].
fn with_stop_in_pause(start_first: bool) -> Swarm {
    let mut swarm = with_paused_update(start_first);
    let service = swarm.named("a_db");
    let if_version = swarm.world.service(service).meta.version;
    swarm.world.apply(vec![Change::ScaleService { service, if_version, replicas: 0, reason: String::new() }]);
    swarm.settle();
    assert_eq!(swarm.world.state.tasks_of(service).count(), 0);
    swarm
}

#[test]
fn deploy_after_a_paused_update_and_a_stop_names_the_volume_of_the_last_writes() {
    for start_first in [false, true] {
        let mut swarm = with_stop_in_pause(start_first);
        let notices = swarm.deploy(&[in_stack("a", "db", "new")], pruning()).unwrap();
        assert!(notices.contains("in volume old"), "{start_first}: {notices}");
    }
}

#[test]
fn deploy_after_a_paused_update_and_a_stop_may_return_to_the_volume_of_the_last_writes() {
    for start_first in [false, true] {
        let mut swarm = with_stop_in_pause(start_first);
        let notices = swarm.deploy(&[in_stack("a", "db", "old")], pruning());
        assert_eq!(notices, Ok(String::new()), "{start_first}");
    }
}

#[test]
fn stop_does_not_say_that_the_service_starts() {
    let swarm = with_paused_update(false);
    let stopped = ServiceSpec { mode: replicas(0), ..in_stack("a", "db", "new") };
    let notices = admit(&swarm.world.state, (swarm.named("a_db"), &stopped), None).unwrap().1;
    assert!(notices[0].contains("would start with"), "{notices:?}");
}

#[test]
fn stop_after_a_paused_update_names_the_volume_of_the_last_writes() {
    let swarm = with_paused_update(false);
    let stopped = ServiceSpec { mode: replicas(0), ..in_stack("a", "db", "new") };
    let notices = admit(&swarm.world.state, (swarm.named("a_db"), &stopped), None).unwrap().1;
    assert!(notices.concat().contains("later changes in volume old"), "{notices:?}");
}

#[test]
fn update_whose_task_finds_no_node_leaves_the_volume_of_the_old_task_guarded() {
    let on = |source| edited(in_stack("a", "db", source), |spec| spec.update.start_first = true);
    for (is_copied, is_removed) in CASES {
        let (mut swarm, (home, _)) = Swarm::with_stack(&[on("old")]);
        let service = swarm.named("a_db");
        let unplaced = edited(on("new"), |spec| spec.task.reservations.nano_cpus = u64::MAX / 2);
        if is_copied {
            swarm.put(home, "new", DataContent::Filled);
        } else {
            let view = DataView::of_spec(&swarm.world.state, service, &unplaced);
            let permit = view.new_claim("new", "/d", Slot::Replica(1), DataClaim::ANY_NODE);
            let update = Change::UpdateService {
                service,
                if_version: swarm.world.service(service).meta.version,
                spec: Box::new(unplaced.clone()),
            };
            swarm.world.apply(vec![update, Change::SetDataClaims(vec![permit])]);
        }
        swarm.world.update(service, |spec| *spec = unplaced);
        swarm.settle();
        assert_eq!(swarm.uses(service), [(home, "old".to_owned())]);
        if is_removed {
            swarm.remove_stack("a");
        }
        let result = swarm.deploy(&[stateless("a", "db")], pruning());
        let is_refused = result.as_ref().is_err_and(|it| it.contains("the data is in volume old"));
        assert!(is_refused, "{is_copied}, {is_removed}: {result:?}");
    }
}

#[test]
fn deploy_may_be_repeated_while_its_replicas_change_their_volume() {
    let on = |source| {
        edited(in_stack("a", "db", source), |spec| {
            spec.mode = replicas(2);
            spec.update.delay = Duration::from_secs(3600);
        })
    };
    let (mut swarm, _) = Swarm::with_stack(&[on("old")]);
    let service = swarm.named("a_db");
    for node in 1..=3 {
        swarm.put(node, "new", DataContent::Filled);
    }
    swarm.world.update(service, |spec| *spec = on("new"));
    swarm.settle();
    assert_eq!(swarm.uses(service).iter().filter(|(_, source)| source == "old").count(), 1);
    let notices = swarm.deploy(&[on("new")], pruning()).unwrap();
    assert!(!notices.contains("volume old"), "{notices}");
}

/// Returns a stack that has gone from volume `pg15` to `pg16`, and whose spec has just returned to `pg15`.
fn with_returned_spec(count: u32) -> Swarm {
    let (mut swarm, _) = Swarm::with_stack(&[in_stack("a", "db", "pg15")]);
    swarm.deploy(&[in_stack("a", "db", "pg16")], allowing("db")).unwrap();
    let returned = ServiceSpec { mode: replicas(count), ..in_stack("a", "db", "pg15") };
    swarm.world.update(swarm.named("a_db"), |spec| *spec = returned);
    swarm
}

#[test]
fn task_that_is_not_healthy_yet_counts_as_a_writer_of_its_volume() {
    let mut swarm = with_returned_spec(1);
    let service = swarm.named("a_db");
    let old = swarm.world.running(service)[0].id;
    (0..3).for_each(|_| drop(swarm.plan()));
    swarm.world.report(old, TaskState::Shutdown);
    (0..3).for_each(|_| drop(swarm.plan()));
    let new = swarm.world.state.tasks_of(service).find(|task| task.is_live()).unwrap().id;
    assert!(swarm.world.state.has_choice_of_data(swarm.world.state.task(new).unwrap()), "else STARTING is not stored");
    swarm.world.report(new, TaskState::Starting);
    swarm.plan();
    let refusal = swarm.deploy(&[in_stack("a", "db", "pg16")], pruning()).unwrap_err();
    assert!(refusal.contains("later changes in volume pg15"), "{refusal}");
}

#[test]
fn stack_that_is_removed_before_a_task_has_run_on_its_volume_keeps_its_guard() {
    let mut swarm = with_returned_spec(0);
    swarm.settle();
    swarm.remove_stack("a");
    let refusal = swarm.deploy(&[stateless("a", "db")], pruning()).unwrap_err();
    assert!(refusal.contains("the data is in volume pg16"), "{refusal}");
}

#[test]
fn update_to_an_empty_volume_does_not_say_that_the_service_starts() {
    let (swarm, service, _) = Swarm::with(in_stack("a", "db", "data"));
    let notices = admit(&swarm.world.state, (service, &in_stack("a", "db", "other")), None).unwrap().1;
    assert!(notices[0].contains("would start with a new, empty volume other"), "{notices:?}");
}

#[test]
fn rollbacks_from_another_volume_leave_the_original_copy_first() {
    let db = || spread(in_stack("a", "db", "pg15"));
    let (mut swarm, original) = Swarm::with_stack(&[db()]);
    let service = swarm.named("a_db");
    swarm.scale(service, 2);
    swarm.scale(service, 1);
    for _ in 0..2 {
        swarm.deploy(&[spread(in_stack("a", "db", "pg16"))], allowing("db")).unwrap();
        swarm.roll_back("a").unwrap();
    }
    swarm.scale(service, 0);
    swarm.scale(service, 1);
    assert_eq!(swarm.copies(service), [original]);
}

#[test]
fn scale_down_names_the_node_on_which_the_service_stays() {
    let db = |count| ServiceSpec { mode: replicas(count), ..spread(in_stack("a", "db", "data")) };
    let (mut swarm, _) = Swarm::with_stack(&[db(2)]);
    let service = swarm.named("a_db");
    let before = DataClaim::clone(swarm.world.state.claims().get("data", Slot::Replica(2), "a_db").unwrap());
    let after = Some(DataClaim { since: 1, ..before.clone() });
    swarm.world.apply(vec![Change::UpdateClaims(vec![ClaimUpdate { before: Some(before), after }])]);
    let notices = swarm.deploy(&[db(1)], pruning()).unwrap();
    assert!(notices.contains(&format!("uses volume data on node n{}", swarm.copies(service)[0].0)), "{notices}");
}
