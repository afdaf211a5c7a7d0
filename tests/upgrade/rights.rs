//! Checks that the rules for logins and the confined stacks of a release keep their limits.

use std::os::unix::process::CommandExt;

use super::machine::{on_each, open, unlock, wait_for_rows};
use super::{SINCE_0_4, fixture, fixture_text};
use crate::confine::id_on_node;
use crate::dashboard::browser::ProcessGroup;
use crate::support::{CommandResult, SKEP, TestNetwork, can_run, wait_for_value};

#[test]
fn rule_of_a_release_admits_only_its_pipeline_to_its_stack() {
    if !can_run() {
        return;
    }
    for release in SINCE_0_4 {
        let network = TestNetwork::new();
        let Some(mut machine) = open(&network, release) else { return };
        machine.stop();
        machine.options.push("--api-addr=10.99.0.11:2378".to_owned());
        machine.start();
        unlock(&machine, release);
        let mut issuer = network.command(&["openssl", "s_server", "-quiet", "-WWW", "-accept", "10.99.0.1:8443"]);
        let _issuer = ProcessGroup(issuer.current_dir(fixture(release, "issuer")).process_group(0).spawn().unwrap());
        let list_as = |identity: &str| {
            let mut list = network.command(&[SKEP, "-H", "tcp://10.99.0.11:2378", "service", "ls"]);
            list.args(["--format", "{{.Name}}"]).env("SKEP_TOKEN", fixture_text(release, "rule").trim());
            CommandResult::of(list.env("SKEP_ID_TOKEN", fixture_text(release, identity).trim()).output().unwrap())
        };
        wait_for_value("the services of the stack", "shop_db\n", || {
            let result = list_as("identity-123");
            format!("{}{}", result.out, result.err)
        });
        let refusal = list_as("identity-456").refused(1);
        assert!(refusal.contains(r#"has repository_id "456""#), "{refusal}");
    }
}

#[test]
fn confined_stack_of_a_release_stays_confined() {
    if !can_run() {
        return;
    }
    on_each(SINCE_0_4, |machine, _| {
        wait_for_rows(machine, "confined_web", "/pages", "the rows of the confined stack");
        assert_ne!(id_on_node(machine, "confined_web"), 0);
    });
}
