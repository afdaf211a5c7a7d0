//! Tests `node add`, `swarm upgrade` and `node rm --uninstall` with a real sshd, sudo and dpkg.

mod laptop;
mod reboot;
pub(crate) mod site;
mod uninstall;

use site::{SshMachine, SshSite};

use crate::support::{ELECTION, SOON, busybox_tar, can_run, wait_for, wait_for_value};
use crate::upgrade::last_release;
use crate::upgrade::running::build_last_release;

/// Founds a swarm in which a pause of the test machine causes no election.
const INIT: &str = "swarm init --raft-election 4s --dispatcher-heartbeat 2s";

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    assert!(parts.iter().all(|part| text.contains(part)), "{parts:?} is not in:\n{text}");
}

fn daemon_pids(site: &SshSite) -> Vec<String> {
    site.servers.iter().map(|server| server.sh("cat /run/skep.pid").ok()).collect()
}

/// Installs a binary that differs from the tested one.
fn install_by_hand(server: &SshMachine, binary: &str) {
    server.sh(&format!("install -D {binary} /usr/local/bin/skep; echo >>/usr/local/bin/skep")).ok();
    server.sh("cp /in/skep.service /etc/systemd/system; systemctl start skep.service").ok();
}

#[test]
fn bare_machines_become_a_swarm_once_their_ports_are_open() {
    if !can_run() {
        return;
    }
    let site = SshSite::new(2);
    let rules = "type filter hook input priority 0; udp dport 4789 drop; tcp dport 7946 reject with icmp type admin-prohibited;";
    site.servers[1].sh(&format!("nft 'table ip wall {{ chain input {{ {rules} }}; }}'")).ok();
    let add = "skep node add ssh://ann@10.99.0.11 ssh://10.99.0.12";
    assert_has(
        &site.operator.sh(add).refused(1),
        &["4789/udp", "10.99.0.12 on 7946/tcp", "for node in 10.99.0.11 10.99.0.12; do ufw allow"],
    );
    assert_eq!(site.servers[0].sh("grep -c Accepted /run/sshd.log").ok(), "1\n");

    let before = daemon_pids(&site);
    site.servers[1].sh("nft delete table ip wall").ok();
    assert_has(&site.operator.sh(add).ok(), &["10.99.0.12: reaches the other nodes"]);
    assert_eq!(daemon_pids(&site), before);
    let state = "skep context show; skep service ls -q; skep node ls --format '{{.Hostname}}:{{.ManagerStatus}}'";
    assert_eq!(site.operator.sh(state).ok(), "m1\nm1:Leader\nm2:\n");
    assert_has(&site.operator.sh("skep node inspect m1").ok(), &["ssh+sudo://ann@10.99.0.11"]);
}

#[test]
fn later_machine_is_admitted_by_the_firewalls_of_the_earlier_ones_on_the_private_network() {
    if !can_run() {
        return;
    }
    let site = SshSite::rented(2);
    assert_has(
        &site.operator.sh("skep node add --firewall 203.0.113.11").ok(),
        &["founded a swarm at 10.99.0.11:2377"],
    );
    assert_has(&site.operator.sh("skep node add --firewall --manager 203.0.113.12").ok(), &["reaches the other nodes"]);
}

#[test]
fn tcp_port_that_a_firewall_rejects_in_one_direction_fails_the_command() {
    if !can_run() {
        return;
    }
    let site = SshSite::new(2);
    site.operator.sh("skep node add --install-only 10.99.0.11").ok();
    site.servers[0].sh(&format!("skep {INIT}")).ok();
    // This answer is the same as that of an open port without a listener.
    let rules = "type filter hook input priority 0; tcp dport 7946 reject with tcp reset;";
    site.servers[1].sh(&format!("nft 'table ip wall {{ chain input {{ {rules} }}; }}'")).ok();
    let refusal = site.operator.sh("skep -H ssh://10.99.0.11 node add 10.99.0.12").refused(1);
    assert_has(&refusal, &["10.99.0.12 on 7946/tcp from 10.99.0.11"]);
    assert!(!refusal.contains("10.99.0.11 on"), "{refusal}");
}

#[test]
fn new_node_whose_firewall_blocks_the_other_edges_fails_the_command() {
    if !can_run() {
        return;
    }
    let site = SshSite::new(2);
    site.operator.sh("skep node add --install-only 10.99.0.11").ok();
    site.servers[0].sh(&format!("skep {INIT}; skep service create -d --replicas 0 --http a.test:80 skep/hello")).ok();
    let rules = "type filter hook input priority 0; tcp dport 2374 reject with tcp reset;";
    site.servers[1].sh(&format!("nft 'table ip wall {{ chain input {{ {rules} }}; }}'")).ok();
    let refusal = site.operator.sh("skep -H ssh://10.99.0.11 node add 10.99.0.12").refused(1);
    assert_has(&refusal, &["the edge of the node 10.99.0.12", "2374"]);
}

#[test]
fn failed_check_leaves_all_machines_untouched() {
    if !can_run() {
        return;
    }
    let site = SshSite::new(3);
    site.servers[1].sh("echo 'mtus: 1400' >>/etc/skep/daemon.yaml").ok();
    site.servers[2].sh("printf '#!/bin/sh\necho riscv64\n' | install /dev/stdin /usr/local/sbin/uname").ok();
    let files =
        |server: &SshMachine| server.sh("find /usr/local /etc/skep /etc/systemd /var/lib/skep | sort | cksum").out;
    let before: Vec<String> = site.servers.iter().map(files).collect();
    for (machines, reasons) in [
        ("10.99.0.12 bob@10.99.0.11 10.99.0.11:23", &["sudo needs a password", "refused"][..]),
        ("10.99.0.11 10.99.0.13", &["for riscv64"]),
        ("10.99.0.11 ann@10.99.0.12", &["\"mtus\" is unknown"]),
    ] {
        let refusal = site.operator.sh(&format!("skep node add {machines}")).refused(1);
        assert_has(&refusal, &[reasons, &["no machine was changed"]].concat());
    }
    wait_for_value("the files", before, || site.servers.iter().map(files).collect::<Vec<_>>());
    assert_eq!(site.operator.sh("skep context show").ok(), "default\n");
}

#[test]
fn refused_login_shows_the_answer_of_the_machine() {
    if !can_run() {
        return;
    }
    let site = SshSite::new(1);
    site.servers[0].sh(r#"sed -i 's/^/command="echo Please login as the user ann.; exit 142" /' /etc/ssh/keys"#).ok();
    assert_has(&site.operator.sh("skep node add 10.99.0.11").refused(1), &["Please login as the user ann."]);
}

#[test]
fn rule_that_spares_the_password_of_sudo_exists_only_by_consent() {
    if !can_run() {
        return;
    }
    let site = SshSite::new(1);
    site.servers[0].sh(r#"sed -i "s|^bob:\*|bob:$(openssl passwd -6 "it's \$x")|" /etc/shadow"#).ok();
    let skep = |line: &str| site.operator.sh(&format!(r#"SKEP_SUDO_PASSWORD="it's \$x" skep {line}"#));
    let rules = || site.servers[0].sh("find /etc/sudoers.d -name 'skep*'").ok();
    assert_has(&skep("node add bob@10.99.0.11").refused(1), &["--sudo-rule", "no machine was changed"]);
    assert_eq!(rules(), "");
    skep("node add --sudo-rule bob@10.99.0.11").ok();
    assert_eq!(site.operator.sh("skep ps -q; skep node ls --format '{{.Hostname}}'").ok(), "m1\n");
    site.operator.sh("ssh bob@10.99.0.11 sudo -n true").refused(1);
    skep("swarm leave --force").ok();
    skep("node rm --uninstall ssh://bob@10.99.0.11").ok();
    assert_eq!(rules(), "");
}

#[test]
fn machine_with_a_read_only_usr_gets_the_binary_in_opt() {
    if !can_run() {
        return;
    }
    let site = SshSite::new(1);
    site.servers[0].sh("mount -o remount,ro /usr/local").ok();
    site.operator.sh("skep node add ann@10.99.0.11").ok();
    assert_eq!(site.servers[0].sh("readlink /proc/$(cat /run/skep.pid)/exe").ok(), "/opt/bin/skep\n");
    site.operator.sh("skep node ls; skep ps").ok();
}

#[test]
fn machine_of_another_swarm_must_leave_it_first() {
    if !can_run() {
        return;
    }
    let site = SshSite::new(2);
    site.operator.sh("skep node add --install-only 10.99.0.11 10.99.0.12").ok();
    site.servers.iter().for_each(|server| drop(server.sh(&format!("skep {INIT}")).ok()));
    let add = "skep node add --manager 10.99.0.11 10.99.0.12";
    assert_has(&site.operator.sh(add).refused(1), &["10.99.0.12: it is in another swarm"]);
    site.servers[1].sh("skep swarm leave --force").ok();
    assert_has(&site.operator.sh(add).ok(), &["ready as the manager m2"]);
}

#[test]
fn copy_of_a_nodes_disk_is_refused_with_both_addresses() {
    if !can_run() {
        return;
    }
    let site = SshSite::new(3);
    site.operator.sh("skep node add --install-only 10.99.0.11 10.99.0.13").ok();
    site.servers[0].sh(&format!("skep {INIT}")).ok();
    site.operator.sh("skep node add 10.99.0.11 10.99.0.12").ok();
    let files = site.servers[1].sh("tar -cC /var/lib/skep swarm.json certificates | base64 -w0").ok();
    let restore = format!("echo {files} | base64 -d | tar -xC /var/lib/skep");
    site.servers[2].sh(&format!("{restore}; systemctl restart skep.service")).ok();
    let refusal = site.operator.sh("skep node add 10.99.0.13").refused(1);
    assert_has(&refusal, &["at 10.99.0.13 has a copy of the disk of the node at 10.99.0.12", "swarm leave --force"]);
    assert_has(&site.operator.sh("skep node inspect m2").ok(), &["ssh://10.99.0.12"]);
}

/// `SKEP_TEST_OLD_BINARY` is the binary before the upgrade.
#[test]
fn upgrade_keeps_all_tasks_and_answers_all_requests() {
    if !can_run() {
        return;
    }
    let site = SshSite::new(3);
    let copied = last_release().map(|path| std::fs::copy(path, site.shared.path().join("old")).unwrap());
    busybox_tar(&site.shared.path().join("box.tar"));
    let first = &site.servers[0];
    for server in &site.servers {
        install_by_hand(server, if copied.is_some() { "/in/old" } else { "/in/skep" });
        server.sh("skep import /in/box.tar box").ok();
    }
    first.sh(&format!("skep {INIT} --autolock; skep swarm join-token -q manager >/in/token")).ok();
    for server in &site.servers[1..] {
        server.sh("skep swarm join --token $(cat /in/token) 10.99.0.11:2377").ok();
    }
    first.sh("skep service create --no-resolve-image --update-monitor 1ms --name web --mode global -p 8080:80 box httpd -f -h /etc").ok();
    let tasks = || {
        wait_for("a leader", SOON, || {
            first.sh("skep service ps web --format '{{.ID}} {{.DesiredState}}'").ok_unless(ELECTION)
        })
    };
    wait_for_value("the tasks", 3, || tasks().lines().count());
    let before = tasks();
    let ask = "curl -fsS --fail-early -m 30 'http://10.99.0.[11-13]:8080/group' >/dev/null";
    wait_for_value("the port", 0, || site.operator.sh(ask).code);

    let upgrade = "skep -H ssh+sudo://ann@10.99.0.11 swarm upgrade --monitor 1s";
    let clients = format!("for n in $(seq 3000); do {ask}; [ ! -e /tmp/end ] || exit 0; sleep 0.2; done");
    let script = format!("({clients}) & code=0; {upgrade} || code=$?; touch /tmp/end; wait $!; exit $code");
    assert_has(&site.operator.sh(&script).ok(), &["Upgraded 3 of 3 nodes."]);
    assert_eq!(tasks(), before);
    site.servers.iter().for_each(|server| drop(server.sh("cmp /in/skep /proc/$(cat /run/skep.pid)/exe").ok()));
    assert_has(&site.operator.sh(upgrade).ok(), &["Upgraded 0 of 3 nodes."]);
}

#[test]
#[ignore = "builds the last release"]
fn machine_joins_a_swarm_of_the_last_release_which_is_then_upgraded() {
    if !can_run() {
        return;
    }
    let site = SshSite::new(2);
    std::fs::copy(build_last_release(), site.shared.path().join("old")).unwrap();
    install_by_hand(&site.servers[0], "/in/old");
    site.servers[0].sh(&format!("skep {INIT}")).ok();
    let add = "skep -H ssh://10.99.0.11 node add 10.99.0.12 2>&1";
    assert_has(&site.operator.sh(add).ok(), &["ready as the worker m2", "are not tested"]);
    let upgraded = site.operator.sh("skep -H ssh://10.99.0.11 swarm upgrade --monitor 1s").ok();
    assert_has(&upgraded, &["m2: already runs", "Upgraded 1 of 2 nodes."]);
    assert_has(&site.operator.sh(add).ok(), &["reaches the other nodes"]);
}

#[test]
fn upgrade_stops_at_a_daemon_that_does_not_start_and_restores_it() {
    if !can_run() {
        return;
    }
    let site = SshSite::new(2);
    site.servers.iter().for_each(|server| install_by_hand(server, "/in/skep"));
    site.servers[0].sh(&format!("skep {INIT}")).ok();
    site.operator.sh("skep node add 10.99.0.11 ann@10.99.0.12").ok();
    let before = daemon_pids(&site);
    site.servers[1].sh("touch /run/fail-once").ok();
    assert_has(&site.operator.sh("skep swarm upgrade").refused(1), &["m2: ", "the previous one runs again"]);
    assert_eq!(daemon_pids(&site)[0], before[0]);
    site.servers[1].sh("{ cat /in/skep; echo; } | cmp - /proc/$(cat /run/skep.pid)/exe").ok();
}

#[test]
fn manager_is_unlocked_although_the_upgrade_is_killed_during_its_restart() {
    if !can_run() {
        return;
    }
    let site = SshSite::new(1);
    let server = &site.servers[0];
    install_by_hand(server, "/in/skep");
    let old = server.sh(&format!("skep {INIT} --autolock >/dev/null; touch /run/hold; cat /run/skep.pid")).ok();
    site.operator.sh("skep -H ssh://10.99.0.11 swarm upgrade >/run/skep.log 2>&1 & echo $! >/run/client.pid").ok();
    wait_for("the end of the daemon", SOON * 5, || {
        (server.sh(&format!("test -d /proc/{old}")).code == 1).then_some(())
    });
    site.operator.sh("kill -KILL $(cat /run/client.pid)").ok();
    server.sh("rm /run/hold").ok();
    wait_for_value("the manager", 0, || server.sh("skep node ls").code);
    assert_has(&site.operator.sh("skep -H ssh://10.99.0.11 swarm upgrade").ok(), &["m1: already runs"]);
}

#[test]
fn upgrade_unlocks_the_manager_that_it_is_sent_to() {
    if !can_run() {
        return;
    }
    let site = SshSite::new(3);
    let start = "ln -s /in/skep /usr/bin; sed s,/local,, /in/skep.service >/etc/systemd/system/skep.service";
    site.servers.iter().for_each(|server| drop(server.sh(&format!("{start}; systemctl start skep.service")).ok()));
    site.servers[0].sh(&format!("skep {INIT} --autolock; skep swarm join-token -q manager >/in/token")).ok();
    for server in &site.servers[1..] {
        server.sh("skep swarm join --token $(cat /in/token) 10.99.0.11:2377").ok();
    }
    site.servers[2].sh("systemctl restart skep.service").ok();
    let output = site.operator.sh("skep -H ssh://10.99.0.13 swarm upgrade").ok();
    assert_has(&output, &["m3: is locked; unlocking", "m3: already runs"]);
}

/// Returns one machine with the package /in/1.deb. /in/2.deb is its successor.
fn site_with_package() -> SshSite {
    let site = SshSite::new(1);
    let build = r"cd /tmp; install -D /in/skep p/usr/bin/skep; mkdir -p p/DEBIAN p/etc/systemd/system
        sed s,/local,, /in/skep.service >p/etc/systemd/system/skep.service
        for version in 1 2; do
          printf 'Package: skep\nVersion: %s\nArchitecture: all\nMaintainer: none\nDescription: test\n' $version >p/DEBIAN/control
          echo >>p/usr/bin/skep; dpkg-deb -Znone --build p /in/$version.deb
        done";
    site.operator.sh(build).ok();
    site.operator.sh("skep node add --package /in/1.deb ann@10.99.0.11").ok();
    site
}

#[test]
fn package_whose_daemon_does_not_start_is_replaced_by_the_previous_one() {
    if !can_run() {
        return;
    }
    let site = site_with_package();
    let server = &site.servers[0];
    server.sh("touch /run/fail-once").ok();
    assert_has(&server.sh("skep swarm upgrade --package /in/2.deb").refused(1), &["the previous one runs again"]);
    assert_eq!(server.sh("cmp /usr/bin/skep /proc/$(cat /run/skep.pid)/exe; dpkg-query -W skep").ok(), "skep\t1\n");
}

#[test]
fn only_a_package_upgrades_a_package() {
    if !can_run() {
        return;
    }
    let site = site_with_package();
    assert_has(&site.operator.sh("skep swarm upgrade").refused(1), &["add --package", "no node was upgraded"]);
    // On the node itself, the command needs no SSH.
    let server = &site.servers[0];
    server.sh("rm /root/.ssh/id_ed25519; skep swarm upgrade --monitor 0s --package /in/2.deb").ok();
    assert_eq!(server.sh("cmp /usr/bin/skep /proc/$(cat /run/skep.pid)/exe; dpkg-query -W skep").ok(), "skep\t2\n");
}
