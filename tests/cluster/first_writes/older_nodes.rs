//! Tests first files on workers of the last release. Without `SKEP_TEST_OLD_BINARY`, they have the current version.

use super::next_images::{deploy_plan_names_files, deploy_unresolved, import_on_workers};
use super::*;
use crate::upgrade::last_release;

fn with_older_workers(level: u32) -> Swarm {
    let mut swarm = add_image(Swarm::with(1, 2, |it| it.options = vec![format!("--feature-level-max={level}")]));
    for (worker, binary) in swarm.machines[1..].iter_mut().zip(last_release().iter().cycle()) {
        worker.stop();
        worker.options.clear();
        worker.binary.clone_from(binary);
        worker.start();
    }
    swarm
}

/// Returns a swarm whose replicas run on older workers, and have saved nothing.
fn with_unsaved_replicas(count: usize, level: u32) -> Swarm {
    let swarm = with_older_workers(level);
    let manager = &swarm.machines[0];
    deploy_text(manager, &REPLICAS.replace("replicas: 3", &format!("replicas: {count}"))).ok();
    expect_stops(manager, &vec![0; count]);
    await_inspection(manager);
    swarm
}

fn await_inspection(manager: &Machine) {
    let file = manager.scratch("renamed.yaml");
    fs::write(&file, STACK.replace("db:", "pg:")).unwrap();
    wait_for_value("the list of unwritten volumes", true, || {
        let plan = skep(manager, &format!("stack plan --prune -c {} s", file.display()));
        format!("{}{}", plan.out, plan.err).contains("no files yet")
    });
}

#[test]
fn drained_replica_waits_for_the_file_that_its_stop_saves() {
    if !can_run() {
        return;
    }
    for (count, level) in [(1, 5), (2, 5), (1, 6), (2, 6)] {
        let swarm = with_unsaved_replicas(count, level);
        let manager = &swarm.machines[0];
        let home = manager.column(&["service", "ps", "s_db"], "{{.Node}}").remove(0);
        docker(manager, &format!("node update --availability drain {home}")).ok();
        wait_for_value("the wait", true, || skep(manager, "problems").out.contains("/data and is drained"));
        docker(manager, &format!("node update --availability active {home}")).ok();
        wait_for_value("the file", true, || skep(manager, "service logs --raw s_db").out.contains("found: 1 1"));
    }
}

#[test]
fn updated_replica_gets_the_file_that_its_stop_saves() {
    if !can_run() {
        return;
    }
    for (count, level) in [(1, 5), (3, 5), (1, 6), (3, 6)] {
        let swarm = with_unsaved_replicas(count, level);
        skep(&swarm.machines[0], "service update --force s_db").ok();
        expect_stops(&swarm.machines[0], &vec![1; count]);
    }
}

#[test]
fn replicas_return_to_their_files_after_a_scale_down() {
    if !can_run() {
        return;
    }
    for (count, level) in [(1, 5), (3, 5), (1, 6), (3, 6)] {
        let swarm = with_unsaved_replicas(count, level);
        for stops in 1..=3 {
            skep(&swarm.machines[0], "service scale s_db=0").ok();
            skep(&swarm.machines[0], &format!("service scale s_db={count}")).ok();
            expect_stops(&swarm.machines[0], &vec![stops; count]);
        }
    }
}

#[test]
fn rename_after_a_removal_is_refused_at_the_level_of_the_last_release() {
    if !can_run() {
        return;
    }
    for count in [1, 2] {
        let swarm = with_unsaved_replicas(count, 5);
        skep(&swarm.machines[0], "stack rm s").ok();
        let refusal = deploy_text(&swarm.machines[0], &REPLICAS.replace("db:", "pg:")).refused(1);
        assert!(refusal.contains("which service s_db leaves"), "{count}: {refusal}");
    }
}

#[test]
fn anonymous_mount_is_not_taken_for_a_volume_of_the_image() {
    if !can_run() {
        return;
    }
    for level in [5, 6] {
        let swarm = with_older_workers(level);
        let manager = &swarm.machines[0];
        let text = REPLICAS.replace("replicas: 3", "replicas: 1") + "    volumes: [/node_modules]\n";
        deploy_text(manager, &text).ok();
        await_inspection(manager);
        import_on_workers(&swarm, "next", "/data");
        let update = skep(manager, "service update --no-resolve-image --image next s_db");
        assert!(update.code == 0 && !update.err.contains("starts without"), "{level}: {update:?}");
    }
}

/// Returns older workers with a saved file in the volume of an unpinned image.
fn with_saved_replica() -> Swarm {
    let swarm = with_older_workers(6);
    import_on_workers(&swarm, "hidden", "/data");
    deploy_unresolved(&swarm.machines[0], "hidden").ok();
    skep(&swarm.machines[0], "exec s_db busybox touch /data/rows").ok();
    swarm
}

fn upgrade_workers(swarm: &mut Swarm, reboots: bool) {
    let (manager, workers) = swarm.machines.split_first_mut().unwrap();
    for worker in workers {
        worker.stop();
        if reboots {
            // The stop has written the task list, as some idle seconds would.
            worker.start();
            worker.lose_power();
        }
        worker.binary.clone_from(&manager.binary);
        worker.start();
    }
}

#[test]
fn removed_stack_returns_to_the_replica_that_has_stayed_after_a_scale_down() {
    if !can_run() {
        return;
    }
    let mut swarm = with_unsaved_replicas(2, 6);
    let manager = &swarm.machines[0];
    skep(manager, "service scale s_db=1").ok();
    let node = running(manager, "s", "{{.Node}}");
    skep(manager, "stack rm s").ok();
    wait_for_value("both claims", true, || deploy_plan_names_files(manager));
    upgrade_workers(&mut swarm, false);
    let manager = &swarm.machines[0];
    let text = REPLICAS.replace("replicas: 3", "replicas: 1");
    wait_for("the reports of the workers", SOON, || deploy_text(manager, &text).ok_unless(&["upgrade the nodes"]));
    assert_eq!((running(manager, "s", "{{.Node}}"), found(manager, "s")), (node, "1 1".to_owned()));
}

#[test]
fn tag_that_has_moved_before_the_upgrade_holds_the_next_task() {
    if !can_run() {
        return;
    }
    for (replicas, reboots) in [(0, false), (1, false), (1, true)] {
        let mut swarm = with_saved_replica();
        skep(&swarm.machines[0], &format!("service scale s_db={replicas}")).ok();
        import_on_workers(&swarm, "hidden", "/other");
        upgrade_workers(&mut swarm, reboots);
        let manager = &swarm.machines[0];
        skep(manager, "service update -d --force --replicas 1 s_db").ok();
        wait_for_value("the problem", true, || skep(manager, "problems").out.contains("no such VOLUME any more"));
    }
}

#[test]
fn volume_that_was_left_before_the_upgrade_holds_no_task() {
    if !can_run() {
        return;
    }
    for reboots in [false, true] {
        let mut swarm = with_saved_replica();
        import_on_workers(&swarm, "moved", "/other");
        skep(&swarm.machines[0], "service update --no-resolve-image --image moved s_db").ok();
        upgrade_workers(&mut swarm, reboots);
        skep(&swarm.machines[0], "service update --force s_db").ok();
    }
}

#[test]
fn service_without_tasks_gets_another_image_after_the_upgrade() {
    if !can_run() {
        return;
    }
    let mut swarm = with_saved_replica();
    skep(&swarm.machines[0], "service scale s_db=0").ok();
    wait_for_value("the claim", true, || deploy_plan_names_files(&swarm.machines[0]));
    upgrade_workers(&mut swarm, true);
    import_on_workers(&swarm, "moved", "/other");
    let update = skep(&swarm.machines[0], "service update --no-resolve-image --image moved --replicas 1 s_db");
    assert!(update.code == 0 && update.err.contains("starts with no volume at /data"), "{update:?}");
}

#[test]
fn other_anonymous_volume_does_not_replace_the_data_after_a_reboot() {
    if !can_run() {
        return;
    }
    let mut swarm = with_older_workers(6);
    let manager = &swarm.machines[0];
    deploy_text(manager, &(REPLICAS.replace("replicas: 3", "replicas: 1") + "    volumes: [/data, /scratch]")).ok();
    expect_stops(manager, &[0]);
    await_inspection(manager);
    for line in ["service scale s_db=0", "service scale s_db=1", "exec s_db busybox touch /data/rows /scratch/junk"] {
        skep(manager, line).ok();
    }
    upgrade_workers(&mut swarm, true);
    wait_for_value("the files", "dump\nrows\n", || skep(&swarm.machines[0], "exec s_db busybox ls /data").out);
}
