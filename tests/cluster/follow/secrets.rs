//! The stored variables of a follower reach neither a viewer nor the webhook.

use std::fs;

use super::git::{Repository, URL};
use super::{assert_has, skep};
use crate::problems::{HOOK, Webhook};
use crate::support::swarm::Swarm;
use crate::support::{CommandResult, SOON, can_run, wait_for};

const TOKEN: &str = "Zq8x1LmWvK4j7";

#[test]
fn errors_of_a_file_and_of_a_node_show_the_names_of_variables() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 0);
    let manager = &swarm.machines[0];
    manager.import_busybox("box");
    let (repository, hook) = (Repository::start(&swarm.network), Webhook::start(&swarm, 200));
    skep(manager, &format!("swarm update --notify {HOOK}")).ok();
    let token = skep(manager, "token create -q viewer --role viewer --stack shop").ok();
    let as_viewer = |line: &str| {
        let mut command = manager.skep_command(&Vec::from_iter(line.split(' ')));
        let result = CommandResult::of(command.env("SKEP_TOKEN", token.trim()).output().unwrap());
        result.out + &result.err
    };
    let has_a_name = |line: &str| {
        let shown = wait_for(line, SOON, || Some(as_viewer(line)).filter(|shown| shown.contains("${TOKEN}")));
        assert!(!shown.contains(TOKEN), "{line}: {shown}");
    };
    let variables = manager.scratch("variables");
    fs::write(&variables, format!("TOKEN={TOKEN}\nDEBUG=1\n")).unwrap();
    let push = |keys: &str| {
        let service = format!("image: box, deploy: {{restart_policy: {{condition: none}}}}, {keys}");
        repository.write("compose.yaml", &format!("services:\n  web: {{{service}}}\n"));
        repository.push("main")
    };

    let commit = push("environment: 'TOKEN=${TOKEN}'");
    let follow = format!("stack follow shop {URL}#main --env-file {} {}", variables.display(), repository.secret());
    skep(manager, &follow).refused(1);
    assert_has(&as_viewer("stack follow shop --logs"), "compose.yaml:2: \"environment\" must be");
    wait_for("the notification", SOON * 2, || hook.changes(&format!("commit/shop/{commit}")).pop());
    ["stack follow shop --logs", "problems", "timeline shop", "stack logs shop --grep TOKEN"]
        .into_iter()
        .for_each(has_a_name);

    // The node does not find this program.
    push("command: ['x-${TOKEN}']");
    assert_ne!(skep(manager, "stack follow shop").code, 0);
    ["service ps --no-trunc shop_web", "stack follow shop --logs", "problems"].into_iter().for_each(has_a_name);
    wait_for("the task in the timeline", SOON, || as_viewer("timeline shop").find("shop_web.1 failed"));
    let seen = as_viewer("timeline shop") + &as_viewer("stack history shop --format json") + &hook.text();
    assert!(hook.text().contains("TOKEN=${TOKEN}") && !seen.contains(TOKEN), "{seen}");
}
