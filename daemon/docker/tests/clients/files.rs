//! Tests the files of containers, and images that are created from containers.

use crate::Test;
use crate::support::TestEnv;

pub(crate) const TESTS: &[Test] = &[
    ("cp_copies_files_into_and_out_of_a_container", cp_copies_files_into_and_out_of_a_container),
    ("cp_finds_the_working_directory_before_the_start", cp_finds_the_working_directory_before_the_start),
    ("commit_creates_an_image_from_a_container", commit_creates_an_image_from_a_container),
    ("committed_device_exists_but_cannot_be_opened", committed_device_exists_but_cannot_be_opened),
    ("container_prune_removes_stopped_containers", container_prune_removes_stopped_containers),
];

const IMAGE: &str = "busybox";

fn cp_copies_files_into_and_out_of_a_container(env: &TestEnv) {
    env.import(IMAGE);
    env.run(&["create", "--name", "c1", IMAGE, "cat", "/in"]);
    std::fs::write(env.path().join("in"), "hello").unwrap();
    env.run(&["cp", "in", "c1:/in"]);
    assert_eq!(env.run(&["start", "--attach", "c1"]), "hello");
    env.run(&["cp", "c1:/in", "out"]);
    assert_eq!(std::fs::read_to_string(env.path().join("out")).unwrap(), "hello");
    assert!(env.run(&["diff", "c1"]).lines().any(|line| line == "A /in"));
    env.run(&["export", "--output", "root.tar", "c1"]);
    let mut archive = tar::Archive::new(std::fs::File::open(env.path().join("root.tar")).unwrap());
    let names: Vec<_> = archive.entries().unwrap().map(|entry| entry.unwrap().path().unwrap().into_owned()).collect();
    assert!(names.iter().any(|name| name.ends_with("in")), "{names:?}");
    let missing = env.fail(&["cp", "c1:/none", "out"]);
    assert!(missing.contains("Could not find the file /none in container c1"), "{missing}");
}

fn cp_finds_the_working_directory_before_the_start(env: &TestEnv) {
    env.import(IMAGE);
    env.run(&["create", "--name", "c1", "--workdir", "/new/dir", IMAGE, "cat", "in"]);
    std::fs::write(env.path().join("in"), "hello").unwrap();
    env.run(&["cp", "in", "c1:/new/dir/"]);
    assert_eq!(env.run(&["start", "--attach", "c1"]), "hello");
}

fn commit_creates_an_image_from_a_container(env: &TestEnv) {
    env.import(IMAGE);
    env.run(&["run", "--name", "c1", "--env", "A=b", IMAGE, "sh", "-c", "echo hi > /file"]);
    let id = env.run(&["commit", "--change", "CMD [\"cat\", \"/file\"]", "c1", "new:1"]);
    assert_eq!(env.run(&["images", "--quiet", "--no-trunc", "new:1"]), id);
    assert_eq!(env.run(&["run", "--rm", "new:1"]), "hi");
    assert_eq!(env.run(&["run", "--rm", "new:1", "sh", "-c", "echo $A"]), "b");
}

fn committed_device_exists_but_cannot_be_opened(env: &TestEnv) {
    env.import(IMAGE);
    env.run(&["run", "--name", "c1", IMAGE, "busybox", "mknod", "/loop0", "b", "7", "0"]);
    env.run(&["commit", "c1", "new:1"]);
    env.run(&["run", "--rm", "new:1", "test", "-b", "/loop0"]);
    let denied = env.fail(&["run", "--rm", "new:1", "cat", "/loop0"]);
    assert!(denied.contains("Operation not permitted"), "{denied}");
}

fn container_prune_removes_stopped_containers(env: &TestEnv) {
    env.import(IMAGE);
    env.run(&["run", "--detach", "--name", "up", IMAGE, "sleep", "1000"]);
    let down = env.run(&["create", IMAGE]);
    assert!(env.run(&["ps", "--all", "--size", "--format", "{{.Size}}"]).contains("virtual"));
    let pruned = env.run(&["container", "prune", "--force"]);
    assert!(pruned.contains(&down), "{pruned}");
    assert_eq!(env.run(&["ps", "--all", "--format", "{{.Names}}"]), "up");
}
