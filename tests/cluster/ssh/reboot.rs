//! Tests `node reboot`. The stand-in for systemd ends all processes of Skep, and empties the run directory.

use super::site::SshSite;
use super::{INIT, assert_has};
use crate::support::{ELECTION, SOON, busybox_tar, can_run, wait_for, wait_for_value};

/// Returns a swarm with this many managers, a database on m1, and a service with two replicas.
fn swarm(managers: usize, init_flags: &str) -> SshSite {
    let site = SshSite::new(managers);
    busybox_tar(&site.shared.path().join("box.tar"));
    let start = "ln -s /in/skep /usr/bin; sed s,/local,, /in/skep.service >/etc/systemd/system/skep.service";
    site.servers.iter().for_each(|server| drop(server.sh(&format!("{start}; systemctl start skep.service")).ok()));
    let first = &site.servers[0];
    first
        .sh(&format!(
            "skep {INIT} {init_flags}; skep import /in/box.tar box; skep swarm join-token -q manager >/in/token"
        ))
        .ok();
    let create = "skep service create --init --update-monitor 1ms";
    first
        .sh(&format!("{create} --name db --mount src=data,dst=/data box sh -c 'echo up >>/data/starts; sleep 999'"))
        .ok();
    for server in &site.servers[1..] {
        server.sh("skep swarm join --token $(cat /in/token) 10.99.0.11:2377").ok();
    }
    wait_for("the service", SOON, || {
        first.sh(&format!("{create} --name web --replicas 3 box sleep 999")).ok_unless(ELECTION)
    });
    site
}

fn boots(site: &SshSite) -> Vec<String> {
    site.servers.iter().map(|server| server.sh("cat /tmp/boots 2>/dev/null | wc -l").ok().trim().to_owned()).collect()
}

const REBOOT: &str = "skep -H ssh://10.99.0.11 node reboot";

#[test]
fn reboot_visits_all_locked_managers_and_continues_after_one_has_not_returned() {
    if !can_run() {
        return;
    }
    let site = swarm(3, "--autolock");
    assert_has(
        &site.operator.sh(&format!("{REBOOT} --dry-run")).ok(),
        &["m1: would reboot; away meanwhile: db\n", "m2: would reboot; away meanwhile: nothing\n"],
    );
    assert_has(
        &site.operator.sh(&format!("{REBOOT} --run 'echo no room; exit 9'")).refused(1),
        &["exited with 9: no room"],
    );
    assert_eq!(boots(&site), ["0", "0", "0"]);

    site.servers[2].sh("touch /run/hold").ok();
    let patch = format!("{REBOOT} --run 'echo patched >>/tmp/patches'");
    site.operator.sh(&format!("{patch} >/run/skep.log 2>&1 & echo $! >/run/client.pid")).ok();
    wait_for("the second reboot", SOON * 5, || (boots(&site) == ["0", "1", "1"]).then_some(()));
    site.operator.sh("kill -KILL $(cat /run/client.pid)").ok();
    site.servers[2].sh("rm /run/hold").ok();
    wait_for_value("the locked daemon", 0, || site.servers[2].sh("skep info").code);

    assert_has(&site.operator.sh(&patch).ok(), &["Continuing an earlier run with m3, m1.", "Rebooted 2 of 2 nodes."]);
    assert_eq!(boots(&site), ["1", "1", "1"]);
    site.servers.iter().for_each(|server| assert_eq!(server.sh("cat /tmp/patches").ok(), "patched\n"));
    let state =
        "skep service ls --format {{.Replicas}}; skep service ps web -f desired-state=running --format {{.Node}} | sort
                 skep node inspect m1 m2 m3 --format '{{.Spec.Availability}} {{len .Spec.Labels}}'
                 cat /var/lib/skep/volumes/data/_data/starts";
    assert_eq!(site.servers[0].sh(state).ok(), "1/1\n3/3\nm1\nm2\nm3\nactive 0\nactive 0\nactive 0\nup\nup\n");
}

#[test]
fn only_node_reboots_if_its_system_asks_and_returns_without_its_command() {
    if !can_run() {
        return;
    }
    let site = swarm(1, "");
    let server = &site.servers[0];
    assert_has(
        &site.operator.sh(&format!("{REBOOT} --if-required")).ok(),
        &["m1: needs no reboot", "Rebooted 0 of 1 nodes."],
    );
    let patched = site.operator.sh(&format!("{REBOOT} --if-required --run 'touch /run/reboot-required'")).ok();
    assert_has(&patched, &["Rebooted 1 of 1 nodes."]);

    assert_has(&server.sh("skep node reboot").ok(), &["rebooting this machine"]);
    wait_for_value("the reboot", ["2"], || boots(&site));
    wait_for_value("the services", "1/1\n3/3\n", || server.sh("skep service ls --format {{.Replicas}}").out);
    assert_has(&server.sh("skep node reboot").ok(), &["Continuing", "m1: is back"]);
    assert_eq!(boots(&site), ["2"]);
}

#[test]
fn interrupt_lets_the_command_finish_and_ends_the_drain_at_once() {
    if !can_run() {
        return;
    }
    let site = swarm(1, "");
    let server = &site.servers[0];
    let patch = "echo begun >>/tmp/patch; until [ -e /tmp/go ]; do sleep 0.1; done; echo ended >>/tmp/patch";
    let start = || {
        site.operator
            .sh(&format!("setsid {REBOOT} --run '{patch}' >/run/skep.log 2>&1 & echo $! >/run/client.pid"))
            .ok()
    };
    let wait_for_line = |text| wait_for(text, SOON, || site.operator.sh("cat /run/skep.log").out.find(text));
    // A terminal sends its signal to the ssh processes too.
    let interrupt = || {
        site.operator.sh("kill -INT -$(cat /run/client.pid)").ok();
        wait_for_line("interrupted");
    };
    // This task keeps the drain open.
    server.sh("skep service create --update-monitor 1ms --name deaf --stop-grace-period 1h box sleep 999").ok();
    start();
    wait_for_value("the command", "begun\n", || server.sh("cat /tmp/patch").out);
    interrupt();
    start();
    wait_for_line("waiting for the command of an earlier run");
    server.sh("touch /tmp/go").ok();
    let availability = || server.sh("skep node inspect m1 --format {{.Spec.Availability}}").out;
    wait_for_value("the drain", "drain\n", availability);
    assert_eq!(server.sh("cat /tmp/patch").ok(), "begun\nended\nbegun\nended\n");
    interrupt();
    assert_has(&site.operator.sh("cat /run/skep.log").ok(), &["m1: its drain has ended"]);
    assert_eq!((availability(), boots(&site)), ("active\n".to_owned(), vec!["0".to_owned()]));
}

#[test]
fn reboot_waits_for_no_task_that_a_pause_keeps_out() {
    if !can_run() {
        return;
    }
    let site = swarm(3, "");
    let create = "skep service create --init --update-monitor 1ms --replicas 3 --replicas-max-per-node 1";
    site.servers[0].sh(&format!("{create} --name each box sleep 999; skep node update --availability pause m3")).ok();
    let printed = site.operator.sh(&format!("{REBOOT} --timeout 60s m3")).ok();
    assert_has(&printed, &["m3: is back, and takes no tasks until `skep node update --availability active m3`"]);
}
