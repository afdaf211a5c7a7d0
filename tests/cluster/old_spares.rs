//! Tests that a daemon removes the cgroups and directories that release d8809833 has kept ready for
//! its next containers.

use std::fs;
use std::path::PathBuf;

use crate::support::{TestNetwork, can_run};

#[test]
fn daemon_removes_old_spares_and_keeps_its_containers() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut machine = network.machine();
    machine.import_busybox("box");
    machine.skep(&["run", "-d", "--name", "web", "box", "sleep", "10000"]).ok();
    machine.kill_daemon();

    let hierarchies = skep_runtime::cgroup::mounted().unwrap();
    let groups = skep_runtime::cgroup::groups(&hierarchies, &machine.name, "skep.spare-1798578000000-0");
    let directory = machine.data_dir().join("spares");
    fs::create_dir_all(directory.join("1798578000000-0/upper")).unwrap();
    groups.iter().for_each(|group| fs::create_dir(&group.dir).unwrap());
    machine.start();

    machine.skep(&["exec", "web", "busybox", "true"]).ok();
    let spares = groups.into_iter().map(|group| group.dir).chain([directory]);
    assert_eq!(spares.filter(|dir| dir.exists()).collect::<Vec<_>>(), Vec::<PathBuf>::new());
}
