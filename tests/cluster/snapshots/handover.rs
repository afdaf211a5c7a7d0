//! Tests that a restore which has replaced one volume also replaces the other, whatever fails in between.

use std::fs;

use super::{add_target, assert_has, deploy, file, read, save_good_rows, skep, wait_for_start};
use crate::support::swarm::Swarm;
use crate::support::{SOON, can_run, wait_for, wait_for_value};

/// Copies the rows of both volumes at each start, and does not stop while the file `hold` exists.
const SCRIPT: &str = "[ -e /d/rows ] || { echo new >/d/rows; echo good >/w/rows; }; cp /w/rows /w/seen; cp /d/rows /d/seen; \
                      trap 'while [ -e /d/hold ]; do sleep 0.1; done; exit' TERM; while :; do sleep 0.1; done";

#[test]
fn half_installed_restore_outlasts_an_obstacle_and_crashes_of_its_node_and_the_leader() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(1, 1);
    let [manager, worker] = &mut swarm.machines[..] else { unreachable!() };
    worker.import_busybox("tools");
    add_target(manager, "safe").ok();
    skep(manager, "node update --availability drain m1").ok();
    deploy(manager, SCRIPT, "'data:/d', 'wal:/w'", "").ok();
    skep(manager, "service update --stop-grace-period 10m shop_db").ok();
    save_good_rows(manager, worker);
    for (volume, name) in [("shop_data", "rows"), ("shop_wal", "rows"), ("shop_data", "hold")] {
        fs::write(file(worker, volume, name), "bad").unwrap();
    }

    // A file takes the name under which the node keeps the second volume.
    skep(manager, "volume snapshot restore -d shop_data").ok();
    let volumes = worker.data_dir().join("volumes");
    let copy = wait_for("a copy", SOON, || fs::read_dir(volumes.join(".restoring")).ok()?.next()?.ok());
    let obstacle = volumes.join(format!("shop_wal-replaced-{:.8}", copy.file_name().to_string_lossy()));
    fs::write(&obstacle, "").unwrap();
    fs::remove_file(file(worker, "shop_data", "hold")).unwrap();
    let waits_for = |manager: &_, reason: &str| {
        wait_for(reason, SOON, || skep(manager, "service ps --no-trunc shop_db").ok().contains(reason).then_some(()));
    };
    waits_for(manager, "on node m2: failed to rename");
    assert_eq!(["shop_data", "shop_wal"].map(|volume| read(worker, volume, "rows")), ["good", "bad"]);
    assert_has(&skep(manager, "volume snapshot restore --cancel shop_data").refused(1), "already replaced");

    worker.kill();
    waits_for(manager, "node m2 is down; start it");
    manager.kill();
    manager.start();
    fs::remove_file(obstacle).unwrap();
    worker.start();
    wait_for_start(worker, "good");
    wait_for_value("the second volume at the start", "good", || read(worker, "shop_wal", "seen"));
    let kept = worker.column(&["volume", "ls", "-f", "name=replaced"], "{{.Name}}");
    assert_eq!(kept.iter().map(|name| read(worker, name, "rows")).collect::<Vec<_>>(), ["bad", "bad"]);
}
