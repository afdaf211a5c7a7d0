//! Opens a swarm of a release in the middle of an outage. The decisions of its users must still hold.

use super::machine::{open_outage, skep, wait_for_rows};
use super::{SINCE_0_5, fixture_text};
use crate::follow::git::Repository;
use crate::support::{CommandResult, Machine, SOON, TestNetwork, can_run, wait_for, wait_for_value};

/// Runs a check on the first manager of each such swarm, once its database runs.
fn on_each_outage(check: impl Fn(&TestNetwork, &Machine, &str)) {
    if !can_run() {
        return;
    }
    for release in SINCE_0_5 {
        let network = TestNetwork::new();
        let Some(managers) = open_outage(&network, release) else { return };
        wait_for_rows(&managers[0], "shop_db", "/data", "the rows of shop");
        check(&network, &managers[0], release);
    }
}

#[test]
fn cancelled_recovery_waits_for_a_user_who_gets_the_default_snapshot() {
    on_each_outage(|_, manager, release| {
        wait_for("the cancelled recovery", SOON, || {
            skep(manager, "problems").out.contains("a user has cancelled its recovery").then_some(())
        });
        let listed = ["volume", "snapshot", "ls", "shop_data"];
        let listed = manager.column(&listed, "{{.ID}} {{.Volume}} {{.Node}} {{.Files}} {{.Size}}");
        for old in fixture_text(release, "outage/snapshots.txt").lines() {
            assert!(listed.iter().any(|line| line == old), "{old} is not in {listed:#?}");
        }
        skep(manager, "node recover --timeout 2m m3").ok();
        wait_for_rows(manager, "vault_db", "/data", "the rows of vault");
    });
}

#[test]
fn paused_followers_wait_until_they_are_resumed() {
    on_each_outage(|network, manager, release| {
        let repository = Repository::start(network);
        repository.write("compose.yaml", &fixture_text(release, "outage/followed.yml").replace("=2", "=3"));
        let commit = repository.push("main");
        for stack in ["paused", "undone"] {
            let inspect = ["service", "inspect", &format!("{stack}_web")];
            let variables = || manager.column(&inspect, "{{json .Spec.TaskTemplate.ContainerSpec.Env}}");
            let asked = skep(manager, &format!("stack follow --timeout 2m {stack}"));
            let answer = format!("{}{}", asked.out, asked.err);
            assert!(answer.contains("--resume") && answer.contains(&commit[..7]), "{asked:?}");
            assert_eq!(variables(), [r#"["VERSION=1"]"#]);
            skep(manager, &format!("stack follow --resume --timeout 2m {stack}")).ok();
            wait_for_value("the new version", [r#"["VERSION=3"]"#], variables);
        }
    });
}

#[test]
fn private_port_stays_closed_to_the_internet() {
    on_each_outage(|network, manager, _| {
        CommandResult::of(network.run(&["ip", "addr", "add", "203.0.113.1/24", "dev", "br0"])).ok();
        CommandResult::of(manager.run(&["ip", "addr", "add", "203.0.113.11/24", "dev", "eth0"])).ok();
        let page = |target: &str| {
            let curl = ["curl", "-s", "--connect-timeout", "1", "--noproxy", "*", "-H", "Host: shop.example.com"];
            CommandResult::of(network.run(&[&curl[..], &[target]].concat())).out
        };
        for open in ["10.99.0.11:8080", "203.0.113.11:80"] {
            wait_for_value(open, "the rows of shop\n", || page(open));
        }
        assert_eq!(page("203.0.113.11:8080"), "");
    });
}
