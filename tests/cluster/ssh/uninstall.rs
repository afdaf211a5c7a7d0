//! Tests `node rm --uninstall`.

use super::site::SshSite;
use super::{INIT, assert_has};
use crate::support::{SOON, busybox_tar, can_run, wait_for, wait_for_value};

#[test]
fn node_with_data_is_uninstalled_only_with_force_and_keeps_its_files() {
    if !can_run() {
        return;
    }
    let site = SshSite::new(2);
    busybox_tar(&site.shared.path().join("box.tar"));
    site.operator.sh("skep node add --install-only 10.99.0.11").ok();
    site.servers[0].sh(&format!("skep {INIT}")).ok();
    site.operator.sh("skep node add 10.99.0.11 ann@10.99.0.12").ok();
    let worker = &site.servers[1];
    site.servers.iter().for_each(|server| drop(server.sh("skep import /in/box.tar box").ok()));
    let create =
        "skep service create --no-resolve-image --update-monitor 1ms --name db --init --constraint node.role==worker";
    site.operator.sh(&format!("{create} --mount src=rows,dst=/v box sh -c 'echo row >/v/file; exec sleep 1000'")).ok();
    let rows = "find /var/lib/skep/volumes/rows -name file -exec cat {} +";
    wait_for_value("the file", "row\n", || worker.sh(rows).out);

    assert_has(
        &site.operator.sh("skep node rm --uninstall m2").refused(1),
        &["rows of service db", "no machine was changed"],
    );
    let on_manager = "--name notes --init --constraint node.role==manager --mount src=shared,dst=/v";
    let writer = "box sh -c 'echo note >/v/file; exec sleep 1000'";
    site.operator
        .sh(&format!("skep service create --no-resolve-image --update-monitor 1ms {on_manager} {writer}"))
        .ok();
    site.operator.sh("skep backup-target rm --force nodes; skep backup-target add peers nodes").ok();
    let early = ["once a service has files in it", "no service has files", "try again"];
    wait_for("a snapshot", SOON, || site.operator.sh("skep volume snapshot create shared").ok_unless(&early));
    assert_has(&site.operator.sh("skep node rm --uninstall --force m2").refused(1), &["snapshots of shared"]);
    site.operator.sh("skep backup-target rm --force peers; skep node rm --uninstall --force m2").ok();
    assert_eq!(site.operator.sh("skep node ls --format '{{.Hostname}}'").ok(), "m1\n");
    assert_eq!(worker.sh("find /usr/local /etc/systemd/system -name '*skep*'").ok(), "");
    assert_eq!(worker.sh(rows).ok(), "row\n");
}

#[test]
fn last_manager_is_uninstalled_only_after_it_has_left() {
    if !can_run() {
        return;
    }
    let site = super::site_with_package();
    assert_has(&site.operator.sh("skep node rm --uninstall --force m1").refused(1), &["the last manager"]);
    site.operator.sh("skep swarm leave --force; skep node rm --uninstall ssh://ann@10.99.0.11").ok();
    site.servers[0].sh("test ! -e /usr/bin/skep").ok();
}
