//! Tests that a context survives its machines, with a real sshd and with a token.

use crate::ssh::site::{SshMachine, SshSite};
use crate::support::swarm::Swarm;
use crate::support::{CommandResult, SKEP, SOON, busybox_tar, can_run, wait_for, wait_for_value};

/// The file of the contexts, as the release 0.2.0 writes it.
const OLD_FILE: &str =
    r#"{"current":"prod","contexts":{"prod":{"host":"ssh://10.99.0.11","description":"","token":null}}}"#;

const MANAGERS: &str = "context inspect -f {{.Managers}}";

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    assert!(parts.iter().all(|part| text.contains(part)), "{parts:?} is not in:\n{text}");
}

/// Returns a swarm of managers, and an operator whose context knows only the first one.
fn site(managers: usize) -> SshSite {
    let site = SshSite::new(managers);
    for server in &site.servers {
        server.sh("mkdir -p /usr/local/bin; ln -s /in/skep /usr/local/bin/skep").ok();
        server.sh("cp /in/skep.service /etc/systemd/system; systemctl start skep.service").ok();
    }
    site.servers[0].sh("skep swarm init --raft-election 4s --dispatcher-heartbeat 2s").ok();
    let token = site.servers[0].sh("skep swarm join-token -q manager").ok();
    for server in &site.servers[1..] {
        server.sh(&format!("skep swarm join --token {} 10.99.0.11:2377", token.trim())).ok();
    }
    site.operator.sh(&format!("mkdir ~/.skep; echo '{OLD_FILE}' >~/.skep/contexts.json")).ok();
    wait_for("the context to know all managers", SOON, || {
        let known = site.operator.sh(&format!("skep node ls -q; skep {MANAGERS}")).out;
        (known.matches("ssh://").count() == managers).then_some(())
    });
    site
}

/// Waits until commands reach a leader through a machine that `is_wanted`. An election can delay that.
fn wait_for_machine(operator: &SshMachine, is_wanted: impl Fn(&str) -> bool) {
    wait_for("a manager that works", SOON, || {
        let result = operator.sh("skep service ls -q; skep info -f {{.Name}}");
        (result.code == 0 && is_wanted(result.out.trim())).then_some(())
    });
}

#[test]
fn context_uses_another_manager_while_its_machine_is_silent() {
    if !can_run() {
        return;
    }
    let site = site(3);
    let build = |tag: &str, lines: &str| {
        site.operator.sh(&format!("mkdir -p ~/app; printf '{lines}' | skep build -f - -t {tag} ~/app 2>&1")).ok()
    };
    build("app", r"FROM scratch\nENV AGE=old");
    site.servers[0].sh("nft 'table ip wall { chain input { type filter hook input priority 0; drop; }; }'").ok();
    wait_for_machine(&site.operator, |name| name != "m1");
    build("app", r"FROM scratch\nENV AGE=new");
    site.servers[0].sh("nft delete table ip wall").ok();
    wait_for_machine(&site.operator, |name| name == "m1");
    wait_for("a note on the older base", SOON, || {
        build("child", "FROM app").contains("a deploy would use").then_some(())
    });
}

#[test]
fn context_follows_its_swarm_and_changes_no_other_machine() {
    if !can_run() {
        return;
    }
    let site = site(2);
    let (first, second, operator) = (&site.servers[0], &site.servers[1], &site.operator);
    busybox_tar(&site.shared.path().join("box.tar"));
    second.sh("skep volume create rows; skep network create lan; skep import /in/box.tar box").ok();
    first.sh("skep node demote m1").ok();
    wait_for_machine(operator, |name| name == "m2");
    assert_eq!(operator.sh(&format!("skep {MANAGERS}")).ok().trim(), "[ssh://10.99.0.12]");

    wait_for("the worker to leave", SOON, || (operator.sh("skep swarm leave").code == 0).then_some(()));
    first.sh("skep swarm init").ok();
    assert_eq!(operator.sh("skep node ls -f role=manager --format {{.Hostname}}").ok(), "m2\n");
    for line in ["volume rm rows", "inspect rows", "network rm -f lan", "tag box other", "service create -d box true"] {
        operator.sh(&format!("skep {line}")).refused(1);
    }
    let build = |base: &str, tag: &str| {
        operator.sh(&format!("printf 'FROM {base}\\nADD box.tar /\\n' | skep build -f - -t {tag} ~/app"))
    };
    operator.sh("mkdir ~/app; cp /in/box.tar ~/app").ok();
    assert_has(&build("box", "app").refused(1), &["may have a newer one"]);
    build("scratch", "base").ok();
    build("base", "app").ok();
    operator.sh("skep service create -d app true").ok();
    operator.sh("skep network create -d overlay wide; skep network rm wide").ok();
    assert_eq!(second.sh("skep volume ls -q; skep network inspect -f {{.Name}} lan").ok(), "rows\nlan\n");

    second.sh("systemctl stop skep.service").ok();
    let refusal = operator.sh("skep service ls").refused(1);
    assert_has(&refusal, &["ssh://10.99.0.11: it belongs to another swarm", "ssh://10.99.0.12", "context prod"]);
    operator.sh("skep context update prod --host ssh://10.99.0.11").ok();
    assert_eq!(operator.sh("skep node ls --format {{.Hostname}}").ok(), "m1\n");
}

#[test]
fn one_login_serves_a_command_whatever_the_configuration_runs() {
    if !can_run() {
        return;
    }
    let site = site(1);
    busybox_tar(&site.shared.path().join("box.tar"));
    site.servers[0].sh("skep import /in/box.tar box").ok();
    let settings = r"RemoteCommand false\nRequestTTY force\nSessionType none\nLocalForward 127.0.0.1:22 127.0.0.1:22\n";
    site.operator.sh(&format!(r"printf '{settings}ExitOnForwardFailure yes\n' >>~/.ssh/config")).ok();
    let logins = || site.servers[0].sh("grep -c Accepted /run/sshd.log").ok().trim().parse::<usize>().unwrap();
    for flags in ["", "-H ssh+sudo://ann@10.99.0.11"] {
        let before = logins();
        assert_eq!(site.operator.sh(&format!("echo far | skep {flags} run --rm -i box cat")).ok(), "far\n");
        assert_eq!(logins(), before + 1);
    }
    // The stream of events stays silent, so only the cleaner can end its `ssh`.
    site.operator.sh("skep events --since 1h >/run/events 2>&1 & echo $! >/run/events.pid").ok();
    wait_for("an event", SOON, || site.operator.sh("grep -q container /run/events").code.eq(&0).then_some(()));
    site.operator.sh("kill -9 $(cat /run/events.pid)").ok();
    let left = "ls /tmp | grep skep-ssh || true; grep -ls '(ssh) [^Z]' /proc/[0-9]*/stat || true";
    wait_for_value("the files and processes of ssh", "", || site.operator.sh(left).ok());
}

#[test]
fn context_with_a_token_learns_of_a_new_manager() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::with(1, 1, |machine| machine.options.push("--api-addr=0.0.0.0:2378".to_owned()));
    let token = swarm.machines[0].skep(&["token", "create", "-q", "ann", "--role", "admin"]).ok();
    let (network, dir) = (&swarm.network, swarm.machines[0].scratch(""));
    let remote = |line: &str| {
        let mut command = network.command(&[SKEP]);
        command.args(line.split(' ')).env("SKEP_CONFIG", &dir).env("SKEP_TOKEN", token.trim());
        CommandResult::of(command.env("SKEP_CONTEXT", "prod").output().unwrap())
    };
    remote(&format!("context create prod --host tcp://{}:2378", swarm.machines[0].address)).ok();
    remote("node promote m2").ok();
    swarm.machines[0].skep(&["node", "demote", "m1"]).ok();
    swarm.machines[0].stop();
    wait_for("the second manager", SOON, || (remote("node ls").code == 0).then_some(()));
    assert_eq!(remote(MANAGERS).ok().trim(), format!("[tcp://{}:2378]", swarm.machines[1].address));
}
