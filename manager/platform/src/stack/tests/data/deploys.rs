//! Tests what deploys and rollbacks refuse and announce.

use std::collections::BTreeSet;

use super::*;

/// Returns the specs that would no longer have volume `data` at `/d`, with the words of their refusals.
fn losing_specs() -> [(ServiceSpec, &'static str); 5] {
    let db = || in_stack("a", "db", "data");
    let other_image = |spec: &mut ServiceSpec| spec.task.container.image = "mysql".into();
    [
        (in_stack("a", "db", "other"), "empty volume other at /d, while the data is in volume data on node"),
        (
            edited(in_stack("a", "pg", "other"), other_image),
            "empty volume other at /d, while the data is in volume data",
        ),
        (edited(db(), |spec| spec.task.container.mounts.clear()), "no volume at /d, while the data is in volume data"),
        (edited(db(), |spec| spec.task.container.mounts[0].target = "/e".into()), "at /e, and not at /d"),
        (edited(db(), |spec| spec.task.container.mounts[0].source = "d{{.Task.Slot}}".into()), "empty volume d1"),
    ]
}

#[test]
fn deploy_refuses_to_leave_data_until_it_is_allowed_for_that_service() {
    for is_removed in [false, true] {
        for (next, words) in losing_specs() {
            let (mut swarm, _) = Swarm::with_stack(&[in_stack("a", "db", "data"), stateless("a", "web")]);
            if is_removed {
                swarm.remove_stack("a");
            }
            let name = next.name.to_string();
            let specs = [next, stateless("a", "web")];
            let problem = swarm.deploy(&specs, allowing("web")).unwrap_err();
            let flag = format!("--allow-new-data={}", &name[2..]);
            assert!(problem.contains(words) && problem.ends_with(&flag), "{problem}");
            assert!(swarm.deploy(&specs, allowing(&name[2..])).unwrap().contains(words));
            assert_eq!(swarm.copies(swarm.named(&name)).len(), 1);
            swarm.deploy(&specs, pruning()).expect("the permission is needed once");
            swarm.remove_stack("a");
            swarm.deploy(&specs, pruning()).expect("the stack has left that data before its removal");
        }
    }
}

#[test]
fn docker_deploy_gets_the_refusals_of_a_deploy() {
    for (next, words) in losing_specs().into_iter().filter(|(spec, _)| spec.name.as_str() == "a_db") {
        let (swarm, service, _) = Swarm::with(in_stack("a", "db", "data"));
        let refusal = admit(&swarm.world.state, (service, &next), Some(&pb::DeployedServices::default())).unwrap_err();
        assert!(refusal.to_string().contains(words), "{refusal}");
    }
}

#[test]
fn service_update_says_which_data_it_leaves() {
    for (next, words) in losing_specs().into_iter().filter(|(spec, _)| spec.name.as_str() == "a_db") {
        let (swarm, service, _) = Swarm::with(in_stack("a", "db", "data"));
        let (_, warnings) = admit(&swarm.world.state, (service, &next), None).unwrap();
        assert!(warnings.concat().contains(words), "{warnings:?}");
    }
}

#[test]
fn flag_for_an_unknown_service_is_refused() {
    let problem = Swarm::new().deploy(&[in_stack("a", "db", "data")], allowing("bd")).unwrap_err();
    assert!(problem.contains("for bd: the stack has no such service"), "{problem}");
}

#[test]
fn old_file_does_not_return_a_stack_to_the_data_that_it_has_left() {
    for (name, is_removed) in [("db", false), ("db", true), ("pg", false), ("pg", true)] {
        let (mut swarm, _) = Swarm::with_stack(&[in_stack("a", "db", "pg15")]);
        swarm.deploy(&[in_stack("a", name, "pg16")], allowing(name)).unwrap();
        if is_removed {
            swarm.remove_stack("a");
        }
        let problem = swarm.deploy(&[in_stack("a", "db", "pg15")], pruning()).unwrap_err();
        assert!(
            problem.contains("the older data of volume pg15") && problem.contains("is in volume pg16"),
            "{problem}"
        );
    }
}

#[test]
fn old_file_does_not_return_a_renamed_stack_to_the_data_that_it_has_left() {
    let (mut swarm, _) = Swarm::with_stack(&[in_stack("a", "db", "pg15")]);
    swarm.deploy(&[in_stack("a", "db", "pg16")], allowing("db")).unwrap();
    swarm.remove_stack("a");
    swarm.deploy(&[in_stack("b", "db", "pg16")], pruning()).unwrap();
    let problem = swarm.deploy(&[in_stack("b", "db", "pg15")], pruning()).unwrap_err();
    assert!(problem.contains("the older data of volume pg15") && problem.contains("is in volume pg16"), "{problem}");
}

#[test]
fn stack_whose_volume_was_deleted_is_not_sent_back_to_an_abandoned_one() {
    let (mut swarm, _) = Swarm::with_stack(&[in_stack("a", "db", "pg15")]);
    swarm.deploy(&[in_stack("a", "db", "pg16")], allowing("db")).unwrap();
    let (node, id) = swarm.copies(swarm.named("a_db"))[0];
    swarm.remove_stack("a");
    swarm.disk(node).remove("pg16");
    swarm.deleted.extend(DataId::new(id));
    swarm.settle();
    swarm.deploy(&[in_stack("a", "db", "pg16")], pruning()).unwrap();
    assert_eq!(swarm.copies(swarm.named("a_db")).len(), 1);
}

#[test]
fn replicas_of_a_new_service_share_the_only_filled_copy() {
    let mut swarm = Swarm::new();
    let copy = (2, swarm.put(2, "media", DataContent::Filled));
    swarm.settle();
    let notice = swarm.deploy(&[ServiceSpec { mode: replicas(3), ..in_stack("a", "web", "media") }], pruning());
    assert_eq!(swarm.copies(swarm.named("a_web")), [copy; 3], "{notice:?}");
}

#[test]
fn rollback_says_in_a_step_of_its_own_which_volume_is_newer() {
    let (mut swarm, copy) = Swarm::with_stack(&[in_stack("a", "db", "pg15")]);
    swarm.deploy(&[in_stack("a", "db", "pg16")], allowing("db")).unwrap();
    let request = pb::RollbackStackRequest { name: "a".into(), revision: 1 };
    let planned = rollback(&swarm.world.state, &request, swarm.world.now, swarm.world.seed).unwrap();
    let warning = &planned.plan.steps.iter().find(|step| step.kind == "data").unwrap().notice;
    assert!(warning.contains("while the newer data is in volume pg16"), "{warning}");
    swarm.apply_plan(planned).unwrap();
    assert_eq!(swarm.copies(swarm.named("a_db")), [copy]);
}

#[test]
fn deploy_needs_its_flag_to_start_a_service_whose_volume_was_removed() {
    for is_stopped in [true, false] {
        let specs = [in_stack("a", "db", "data")];
        let (mut swarm, (home, id)) = Swarm::with_stack(&specs);
        let service = swarm.named("a_db");
        swarm.scale(service, 0);
        swarm.disk(home).clear();
        swarm.scale(service, u32::from(!is_stopped));
        let result = swarm.deploy(&specs, pruning());
        assert_eq!(result.as_ref().is_err_and(|it| it.contains("was removed")), is_stopped, "{result:?}");
        assert_eq!(swarm.copies(service), []);
        swarm.deploy(&specs, allowing("db")).unwrap();
        assert!(matches!(swarm.copies(service)[..], [(_, new)] if new != id), "{is_stopped}");
    }
}

#[test]
fn replicas_of_a_new_service_of_a_deploy_share_one_copy_if_they_fit() {
    type Edit = fn(&mut ServiceSpec, u64);
    let table: [(Edit, usize, &str); 3] = [
        (|_, _| (), 1, "so they run on one node"),
        (|spec, cpus| spec.task.reservations.nano_cpus = cpus, 3, "each node has its own copy"),
        (|spec, _| spec.task.placement.max_replicas_per_node = Some(1), 3, "each node has its own copy"),
    ];
    for (edit, nodes, words) in table {
        let mut swarm = Swarm::new();
        let mut spec = ServiceSpec { mode: replicas(3), ..in_stack("a", "web", "media") };
        edit(&mut spec, swarm.world.state.node(node_id(1)).unwrap().description.resources.nano_cpus);
        let notices = swarm.deploy(&[spec], pruning()).unwrap();
        let copies = swarm.copies(swarm.named("a_web"));
        assert_eq!((copies.len(), BTreeSet::from_iter(&copies).len()), (3, nodes), "{notices}");
        assert!(notices.contains(words), "{notices}");
    }
}

#[test]
fn lasting_notice_appears_once_and_again_when_it_returns() {
    let mut swarm = Swarm::new();
    let steps = [(2, "a", true), (2, "a", false), (2, "b", false), (1, "b", false), (2, "b", true)];
    for (row, (count, image, is_told)) in steps.into_iter().enumerate() {
        let mut spec = ServiceSpec { mode: replicas(count), ..in_stack("a", "web", "media") };
        spec.task.container.image = image.into();
        let request = pb::DeployStackRequest { seen_notices: Some(pb::SeenNotices::default()), ..pruning() };
        let planned = swarm.plan_deploy(&[spec], request);
        let ids = planned.plan.lasting_notices.clone();
        let notices = swarm.apply_plan(planned).unwrap();
        swarm.world.apply(Vec::from_iter(crate::stack::notices::remember(&swarm.world.state, "a", &ids)));
        assert_eq!(notices.contains("share volume media"), is_told, "row {row}: {notices}");
    }
}

#[test]
fn docker_may_send_a_service_whose_volume_has_stayed_empty_before_its_twin() {
    let spare = in_stack("a", "spare", "a_spare");
    let specs = [in_stack("a", "db", "a_data"), ServiceSpec { mode: replicas(0), ..spare.clone() }];
    let (mut swarm, _) = Swarm::with_stack(&specs[..1]);
    swarm.remove_stack("a");
    let sent = |swarm: &Swarm| {
        admit(&swarm.world.state, (ServiceId::new(99), &spare), Some(&pb::DeployedServices::default())).map(|it| it.1)
    };
    assert!(sent(&swarm).is_err(), "it may be renamed");
    swarm.deploy(&specs, pruning()).unwrap();
    swarm.remove_stack("a");
    assert_eq!(sent(&swarm).unwrap(), Vec::<String>::new());
}

#[test]
fn harmless_deploy_is_not_refused() {
    let db = || in_stack("a", "db", "data");
    let cache = || edited(in_stack("a", "cache", "cache"), |spec| spec.task.container.image = "redis".into());
    let table = [
        ("the same files", vec![db()], false),
        ("a further service with a volume", vec![db(), cache()], true),
        ("a second database", vec![db(), in_stack("a", "db2", "data2")], true),
        ("a new name for the service", vec![in_stack("a", "pg", "data")], true),
        ("a database that only reads", vec![edited(db(), |it| it.task.container.mounts[0].read_only = true)], true),
        ("a pruned database", vec![stateless("a", "web")], true),
    ];
    for (what, specs, prune) in table {
        for is_removed in [false, true] {
            let (mut swarm, _) = Swarm::with_stack(&[db()]);
            if is_removed {
                swarm.remove_stack("a");
            }
            let result = swarm.deploy(&specs, pb::DeployStackRequest { prune, ..Default::default() });
            assert!(result.as_ref().is_ok_and(|notice| !notice.contains("starts with")), "{what}: {result:?}");
        }
    }
    let (mut swarm, _) = Swarm::with_stack(&[db()]);
    swarm.deploy(&[cache()], pb::DeployStackRequest::default()).expect("a part of the files drops no service");
}

#[test]
fn deploy_accepts_a_volume_into_which_the_user_has_copied_the_data() {
    let (mut swarm, (home, _)) = Swarm::with_stack(&[in_stack("a", "db", "data")]);
    let copy = (home, swarm.put(home, "other", DataContent::Filled));
    swarm.settle();
    let notice = swarm.deploy(&[in_stack("a", "db", "other")], pruning()).unwrap();
    assert!(notice.contains("its earlier data stays in volume data"), "{notice}");
    assert_eq!(swarm.copies(swarm.named("a_db")), [copy]);
}

#[test]
fn path_with_files_of_the_user_may_be_unmounted_unless_it_holds_a_database() {
    for (target, is_refused) in [("/etc/app", false), ("/var/lib/postgresql/data", true), ("/var/lib/mysql", true)] {
        let mut swarm = Swarm::new();
        swarm.put(1, "/srv/db", DataContent::Filled);
        swarm.disk(1).get_mut("/srv/db").unwrap().0 = DataKind::Local;
        let spec = edited(in_stack("a", "db", "/srv/db"), |spec| spec.task.container.mounts[0].target = target.into());
        swarm.deploy(&[spec], pruning()).unwrap();
        let result = swarm.deploy(&[unmounted(replicas(1))], pruning());
        let (Ok(text) | Err(text)) = &result;
        assert!(result.is_err() == is_refused && text.contains("the data is in path /srv/db"), "{result:?}");
    }
}

#[test]
fn path_with_settings_may_be_swapped_for_another_one() {
    let mut swarm = Swarm::new();
    swarm.put(1, "/srv/db", DataContent::Filled);
    swarm.disk(1).get_mut("/srv/db").unwrap().0 = DataKind::Local;
    swarm.deploy(&[in_stack("a", "db", "/srv/db")], pruning()).unwrap();
    let notice = swarm.deploy(&[in_stack("a", "db", "/srv/other")], pruning()).unwrap();
    assert!(notice.contains("in place of path /srv/db"), "{notice}");
}

#[test]
fn deploy_refuses_to_drop_a_volume_on_a_file_server() {
    let on_server = |source| {
        edited(in_stack("a", "db", source), |spec| {
            let MountKind::Volume(options) = &mut spec.task.container.mounts[0].kind else { return };
            options.driver_options = [("type", "nfs"), ("device", ":/x")].map(|(k, v)| (k.into(), v.into())).into();
        })
    };
    let table = [(stateless("a", "db"), true), (in_stack("a", "db", "local"), true), (on_server("renamed"), false)];
    for (next, is_refused) in table {
        let (mut swarm, _) = Swarm::with_stack(&[on_server("data")]);
        let result = swarm.deploy(&[next], pruning());
        assert_eq!(result.as_ref().is_err_and(|it| it.contains("on a file server")), is_refused, "{result:?}");
    }
}

#[test]
fn deploy_refuses_sent_files_in_place_of_a_named_volume() {
    let (mut swarm, _) = Swarm::with_stack(&[in_stack("a", "db", "data")]);
    let next = edited(in_stack("a", "db", "a/files"), |spec| {
        spec.task.container.mounts[0].kind = MountKind::Image;
        spec.task.container.mounts[0].read_only = true;
    });
    let problem = swarm.deploy(&[next], pruning()).unwrap_err();
    assert!(problem.contains("while the data is in volume data"), "{problem}");
}

#[test]
fn other_stack_causes_a_notice_only_if_it_was_removed_and_has_the_same_services_and_volumes() {
    let hiding = pb::DeployStackRequest { hides_other_stacks: true, ..pruning() };
    let table = [
        (["db", "b_data", "web"], true, pruning(), true),
        (["db", "b_data", "web"], false, pruning(), false),
        (["db", "b_data", "web"], true, hiding, false),
        (["db", "b_files", "web"], true, pruning(), false),
        (["pg", "b_data", "web"], true, pruning(), false),
    ];
    for ([db, volume, web], is_removed, flags, is_noticed) in table {
        let (mut swarm, (home, _)) = Swarm::with_stack(&[in_stack("a", "db", "a_data"), stateless("a", "web")]);
        if is_removed {
            swarm.remove_stack("a");
        }
        let notices = swarm.deploy(&[in_stack("b", db, volume), stateless("b", web)], flags).unwrap();
        let notice = format!("stack b starts empty; the removed stack a has left volume a_data on node n{home}");
        assert_eq!(notices, if is_noticed { &notice } else { "" });
        assert_eq!(swarm.copies(swarm.named(&format!("b_{db}"))).len(), 1);
    }
}

#[test]
fn task_of_an_unreviewed_spec_waits_if_its_new_source_is_empty() {
    let (mut swarm, service, _) = Swarm::with(in_stack("a", "db", "data"));
    swarm.world.update(service, |spec| *spec = in_stack("a", "db", "other"));
    swarm.scale(service, 2);
    assert!(swarm.reason(service).contains("volume other is new and empty"), "{}", swarm.reason(service));
    assert_eq!(swarm.copies(service), []);
    swarm.scale(service, 1);
    swarm.choose("a_db", DataChoice::StartEmpty, "").unwrap();
    assert_eq!(swarm.copies(service).len(), 1);
}

#[test]
fn plan_says_whether_replicas_share_their_files() {
    let web = |count| ServiceSpec { mode: replicas(count), ..in_stack("a", "web", "media") };
    let routed = |spec| {
        let route = pb::HttpRoute { host: "shop.test".into(), port: 80, ..Default::default() };
        ServiceSpec { routes: vec![route], ..spec }
    };
    for (next, words) in [
        (web(2), "all replicas of service a_web share volume media, so they run on one node"),
        (routed(spread(web(2))), "visitors of service a_web will see different files"),
    ] {
        let (swarm, _) = Swarm::with_stack(&[web(1)]);
        let warnings =
            skep_manager_swarm::data::warnings::data_warnings(&swarm.world.state, (swarm.named("a_web"), &next), &[]);
        assert!(warnings.concat().contains(words), "{warnings:?}");
    }
}

#[test]
fn update_that_needs_volumes_of_two_nodes_is_refused() {
    let (mut swarm, service, (home, _)) = Swarm::with(db("data"));
    swarm.put(home % 3 + 1, "uploads", DataContent::Filled);
    swarm.settle();
    let mut next = db("data");
    next.task.container.mounts.push(Mount { source: "uploads".into(), target: "/u".into(), ..Mount::default() });
    let refusal = admit(&swarm.world.state, (service, &next), None).unwrap_err().to_string();
    assert!(refusal.contains(&format!("volume uploads is on node n{}", home % 3 + 1)), "{refusal}");
}

#[test]
fn service_may_mount_its_data_again_while_the_disk_is_missing() {
    for source in SOURCES {
        let (mut swarm, service, (home, _)) = Swarm::with(db(source));
        (1..=3).filter(|node| *node != home).for_each(|node| swarm.world.set_availability(node, Availability::Pause));
        swarm.world.update(service, |spec| spec.task = stateless("a", "db").task);
        swarm.settle();
        swarm.put(home % 3 + 1, source, DataContent::Filled);
        swarm.disk(home).clear();
        swarm.settle();
        assert_eq!(swarm.world.running(service).len(), 1);
        admit(&swarm.world.state, (service, &db(source)), None).unwrap();
    }
}

#[test]
fn docker_may_not_replace_the_pruned_database_of_a_running_stack_with_an_empty_one() {
    for before in [&[][..], &["a_web"]] {
        let (mut swarm, _) = Swarm::with_stack(&[in_stack("a", "db", "a_data"), stateless("a", "web")]);
        swarm.remove(swarm.named("a_db"));
        if !before.is_empty() {
            swarm.send(stateless("a", "web"), &[]);
        }
        let deployed = pb::DeployedServices {
            names: before.iter().map(|name| (*name).to_owned()).collect(),
            pruned: vec!["a_db".into()],
            ..Default::default()
        };
        let next = (ServiceId::new(99), &in_stack("a", "pg", "a_pg"));
        let refusal = admit(&swarm.world.state, next, Some(&deployed)).unwrap_err().to_string();
        assert!(refusal.contains("which service a_db leaves"), "{refusal}");
    }
}

#[test]
fn plan_does_not_say_that_replicas_on_several_nodes_share_the_only_filled_copy() {
    let web = |count| ServiceSpec { mode: replicas(count), ..in_stack("a", "web", "media") };
    let mut swarm = Swarm::new();
    let service = swarm.world.create(web(2));
    for _ in 0..3 {
        swarm.plan();
        swarm.world.run_agents();
    }
    let [(first, _), (second, _)] = swarm.uses(service)[..] else { panic!("two tasks must run") };
    assert_ne!(first, second);
    swarm.put(first, "media", DataContent::Filled);
    swarm.put(second, "media", DataContent::Empty);
    swarm.report();
    let warnings =
        skep_manager_swarm::data::warnings::data_warnings(&swarm.world.state, (service, &web(3)), &[]).concat();
    assert!(warnings.contains("volume media") && !warnings.contains("so they run there"), "{warnings}");
}
