//! Tests a next image that lacks the `VOLUME` in which a service has its files.

use super::*;
use crate::registry::{REGISTRY, Registry, can_run_registry};

/// Returns replicas with saved files, and their stack with an image that has its `VOLUME` at another path.
fn before_moved_volume(count: usize) -> (Swarm, String) {
    let swarm = with_image();
    let manager = &swarm.machines[0];
    let tar = manager.scratch("busybox.tar");
    for machine in &swarm.machines {
        machine.skep(&["image", "import", "--change", "VOLUME /other", tar.to_str().unwrap(), "moved"]).ok();
    }
    let text = REPLICAS.replace("replicas: 3", &format!("replicas: {count}"));
    deploy_text(manager, &text).ok();
    expect_stops(manager, &vec![0; count]);
    skep(manager, "service update --force s_db").ok();
    (swarm, text.replace("image: store", "image: moved"))
}

#[test]
fn deploy_is_refused_if_the_next_image_lacks_the_written_volume() {
    if !can_run() {
        return;
    }
    for count in [1, 2] {
        let (swarm, moved) = before_moved_volume(count);
        let manager = &swarm.machines[0];
        for line in ["stack ls", "stack rm s"] {
            skep(manager, line).ok();
            let by_skep = deploy_text(manager, &moved);
            for result in [by_skep, docker(manager, "stack deploy -d --resolve-image never -c compose.yaml s")] {
                assert!(result.code == 1 && result.err.contains("no such VOLUME"), "{count}, {line}: {result:?}");
            }
        }
    }
}

#[test]
fn update_to_an_image_without_the_written_volume_is_told_once() {
    if !can_run() {
        return;
    }
    for count in [1, 2] {
        let (swarm, moved) = before_moved_volume(count);
        let manager = &swarm.machines[0];
        let update = skep(manager, "service update --image moved s_db");
        assert!(update.code == 0 && update.err.contains("starts with no volume at /data"), "{update:?}");
        wait_for_value("the problem", true, || skep(manager, "problems").out.contains("has left files"));
        for _ in 0..2 {
            skep(manager, "stack rm s").ok();
            deploy_text(manager, &moved).ok();
        }
    }
}

/// Gives only the workers an image, so that no client can read it.
pub(super) fn import_on_workers(swarm: &Swarm, name: &str, path: &str) {
    let tar = swarm.machines[0].scratch("busybox.tar");
    for worker in &swarm.machines[1..] {
        worker.skep(&["image", "import", "--change", &format!("VOLUME {path}"), tar.to_str().unwrap(), name]).ok();
    }
}

/// Deploys one replica, and leaves it to the nodes to find its image.
pub(super) fn deploy_unresolved(manager: &Machine, image: &str) -> CommandResult {
    let file = manager.scratch("compose.yaml");
    let text = REPLICAS.replace("replicas: 3", "replicas: 1").replace("image: store", &format!("image: {image}"));
    fs::write(&file, text).unwrap();
    skep(manager, &format!("stack deploy --resolve-image never -c {} s", file.display()))
}

#[test]
fn deploy_is_refused_if_only_the_node_sees_that_the_volume_is_gone() {
    if !can_run() {
        return;
    }
    let (swarm, _) = before_moved_volume(1);
    let manager = &swarm.machines[0];
    import_on_workers(&swarm, "hidden", "/other");
    for line in ["stack ls", "stack rm s"] {
        skep(manager, line).ok();
        let refusal = deploy_unresolved(manager, "hidden").refused(1);
        assert!(refusal.contains("no such VOLUME"), "{line}: {refusal}");
    }
}

#[test]
fn image_that_only_the_node_can_read_keeps_the_files() {
    if !can_run() {
        return;
    }
    let (swarm, _) = before_moved_volume(1);
    import_on_workers(&swarm, "hidden", "/data/");
    deploy_unresolved(&swarm.machines[0], "hidden").ok();
    expect_stops(&swarm.machines[0], &[2]);
}

#[test]
fn node_reads_the_next_image_in_a_private_registry() {
    if !can_run_registry() {
        return;
    }
    let swarm = add_image(Swarm::with(1, 2, |it| it.options = vec![format!("--insecure-registry={REGISTRY}")]));
    let _registry = Registry::start_with(&swarm.network, true);
    let manager = &swarm.machines[0];
    deploy_unresolved(manager, "store").ok();
    expect_stops(manager, &[0]);
    skep(manager, "service update --force s_db").ok();
    let refusal = deploy_unresolved(manager, &format!("{REGISTRY}/team/box:1")).refused(1);
    assert!(refusal.contains("cannot be read"), "{refusal}");
    docker(manager, &format!("login -u me -p hunter2 {REGISTRY}")).ok();
    for line in ["stack ls", "stack rm s"] {
        skep(manager, line).ok();
        let result = docker(manager, "stack deploy -d --with-registry-auth --resolve-image never -c compose.yaml s");
        assert!(result.code == 1 && result.err.contains("no such VOLUME"), "{line}: {result:?}");
    }
}

#[test]
fn rollback_names_the_files_only_if_the_earlier_image_lacks_their_volume() {
    if !can_run() {
        return;
    }
    type Client = fn(&Machine, &str) -> CommandResult;
    let table: [(Client, _, _); 4] = [
        (skep, "stack rollback -d s", "/other"),
        (skep, "service rollback -d s_db", "/other"),
        (docker, "service rollback -d s_db", "/other"),
        (skep, "stack rollback -d s", "/data"),
    ];
    for (client, line, path) in table {
        let swarm = with_image();
        let manager = &swarm.machines[0];
        import_on_workers(&swarm, "earlier", path);
        deploy_unresolved(manager, "earlier").ok();
        deploy_unresolved(manager, "store").ok();
        skep(manager, "exec s_db busybox touch /data/rows").ok();
        wait_for_value("the report", true, || deploy_plan_names_files(manager));
        let result = client(manager, line);
        let is_told = format!("{}{}", result.out, result.err).contains("anonymous volume /data");
        assert_eq!((result.code, is_told), (0, path != "/data"), "{line}: {result:?}");
    }
}

/// Returns whether the managers know of files that a rename would leave.
pub(super) fn deploy_plan_names_files(manager: &Machine) -> bool {
    let file = manager.scratch("renamed.yaml");
    fs::write(&file, STACK.replace("db:", "pg:")).unwrap();
    skep(manager, &format!("stack plan --prune -c {} s", file.display())).err.contains("the data is in")
}

#[test]
fn task_does_not_start_while_the_name_of_its_image_means_one_without_its_volume() {
    if !can_run() {
        return;
    }
    let swarm = with_image();
    let manager = &swarm.machines[0];
    import_on_workers(&swarm, "hidden", "/data");
    deploy_unresolved(manager, "hidden").ok();
    expect_stops(manager, &[0]);
    skep(manager, "service scale s_db=0").ok();
    import_on_workers(&swarm, "hidden", "/other");
    skep(manager, "service scale -d s_db=1").ok();
    wait_for_value("the problem", true, || skep(manager, "problems").out.contains("no such VOLUME any more"));
    import_on_workers(&swarm, "hidden", "/data");
    expect_stops(manager, &[1]);
}

#[test]
fn volume_that_was_given_up_needs_no_second_consent() {
    if !can_run() {
        return;
    }
    for count in [1, 2] {
        let (swarm, moved) = before_moved_volume(count);
        let manager = &swarm.machines[0];
        import_on_workers(&swarm, "hidden", "/other");
        skep(manager, "service update --image moved s_db").ok();
        skep(manager, "service scale s_db=0").ok();
        deploy_unresolved(manager, "hidden").ok();
        deploy_text(manager, "services: {web: {image: skep/hello, scale: 0}}").ok();
        deploy_text(manager, &moved).ok();
    }
}

#[test]
fn volume_is_guarded_again_after_a_return_to_it() {
    if !can_run() {
        return;
    }
    let (swarm, moved) = before_moved_volume(2);
    let manager = &swarm.machines[0];
    for line in ["update --image moved s_db", "scale s_db=1", "update --image store s_db", "scale s_db=0"] {
        skep(manager, &format!("service {line}")).ok();
    }
    wait_for_value("the tasks", "", || skep(manager, "service ps -q s_db").ok());
    let refusal = deploy_text(manager, &moved).refused(1);
    assert!(refusal.contains("no such VOLUME"), "{refusal}");
}

#[test]
fn deploy_is_refused_if_the_image_lacks_the_volume_on_any_node_with_files() {
    if !can_run() {
        return;
    }
    let (swarm, _) = before_moved_volume(2);
    let tar = swarm.machines[0].scratch("busybox.tar");
    for worker in &swarm.machines[1..] {
        import_on_workers(&swarm, "hidden", "/data");
        worker.skep(&["image", "import", tar.to_str().unwrap(), "hidden"]).ok();
        let refusal = deploy_unresolved(&swarm.machines[0], "hidden").refused(1);
        assert!(refusal.contains("no such VOLUME"), "{}: {refusal}", worker.hostname);
    }
}

#[test]
fn unreadable_image_gets_a_notice_about_the_unsaved_volume() {
    if !can_run() {
        return;
    }
    let swarm = with_image();
    let manager = &swarm.machines[0];
    deploy_unresolved(manager, "store").ok();
    let update = skep(manager, "service update -d --no-resolve-image --image 127.0.0.1:9/store s_db");
    assert!(update.code == 0 && update.err.contains("may start without the anonymous volume"), "{update:?}");
}

#[test]
fn job_runs_although_its_tag_has_moved_to_an_image_without_its_volume() {
    if !can_run() {
        return;
    }
    let swarm = with_image();
    let manager = &swarm.machines[0];
    import_on_workers(&swarm, "hidden", "/data");
    let flags = "--name job --mode global-job --constraint node.role==worker --restart-condition none";
    skep(manager, &format!("service create {flags} --no-resolve-image hidden sh -c echo>/data/file;true")).ok();
    import_on_workers(&swarm, "hidden", "/other");
    skep(manager, "service update --force job").ok();
}

#[test]
fn returned_service_starts_on_a_moved_tag_only_with_consent() {
    if !can_run() {
        return;
    }
    let swarm = with_image();
    let manager = &swarm.machines[0];
    let file = manager.scratch("compose.yaml");
    let deploy = format!("stack deploy --resolve-image never -c {} s", file.display());
    import_on_workers(&swarm, "hidden", "/data");
    deploy_unresolved(manager, "hidden").ok();
    expect_stops(manager, &[0]);
    skep(manager, "stack rm s").ok();
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("replicas: 1", "replicas: 0")).unwrap();
    skep(manager, &deploy).ok();
    import_on_workers(&swarm, "hidden", "/other");
    skep(manager, "service scale -d s_db=1").ok();
    wait_for_value("the problem", true, || skep(manager, "problems").out.contains("no such VOLUME any more"));
    skep(manager, "stack rm s").ok();
    deploy_unresolved(manager, "hidden").refused(1);
    skep(manager, &format!("{deploy} --allow-new-data=db")).ok();
}
