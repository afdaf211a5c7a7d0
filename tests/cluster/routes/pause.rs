//! Pauses, lists of passwords and the settings for proxies, on one swarm.

use std::fs;

use super::site::{deploy, get, skep, swarm_with_app};
use super::{USERS, assert_has};
use crate::support::swarm::Swarm;
use crate::support::{CommandResult, can_run};

fn file(hosts: &str) -> String {
    format!("services: {{web: {{<<: *app, x-skep: {{http: [{hosts}]}}}}}}")
}

/// Returns the body of a response, whatever its status is.
fn body(swarm: &Swarm, node: usize, url: &str) -> String {
    let target = format!("::{}:", swarm.machines[node].address);
    let curl = ["curl", "-sk", "-m", "60", "--noproxy", "*", "--connect-to", &target, url];
    CommandResult::of(swarm.network.command(&curl).output().unwrap()).ok()
}

#[test]
fn operator_controls_pauses_passwords_and_proxies() {
    if !can_run() {
        return;
    }
    let swarm = swarm_with_app(1, 1);
    deploy(&swarm.machines[0], "shop", &file("a.test")).ok();
    deploy(&swarm.machines[0], "bank", &file("bank.test")).ok();
    pause_outlasts_a_deploy(&swarm);
    token_pauses_only_its_own_stack(&swarm);
    user_who_appears_twice_is_refused(&swarm);
    first_trusted_proxy_is_believed_only_for_the_client(&swarm);
}

fn pause_outlasts_a_deploy(swarm: &Swarm) {
    let manager = &swarm.machines[0];
    assert_has(&skep(manager, "route pause shop --message Soon").ok(), "Paused a.test;");
    assert_has(&body(swarm, 1, "https://a.test"), "Soon");
    let deployed = deploy(manager, "shop", &file("a.test, b.test"));
    assert_has(&deployed.err, "skep route resume shop");
    deployed.ok();
    assert_eq!(["a", "b", "bank"].map(|name| get(swarm, 1, &format!("https://{name}.test"))), ["503", "503", "/"]);
    assert_eq!(manager.column(&["route", "ls", "shop"], "{{.State}}"), ["paused"; 2]);
    assert_has(&skep(manager, "route resume a.test").refused(1), "its whole stack is paused");
    assert_has(&skep(manager, "route resume shop").ok(), "Resumed a.test, b.test");
    assert_eq!([get(swarm, 0, "https://a.test"), get(swarm, 1, "https://b.test")], ["/", "/"]);
}

fn token_pauses_only_its_own_stack(swarm: &Swarm) {
    let manager = &swarm.machines[0];
    let token = skep(manager, "token create -q --role operator --stack shop night").ok();
    let user = |line: &str| {
        let mut command = manager.skep_command(&line.split(' ').collect::<Vec<_>>());
        CommandResult::of(command.env("SKEP_TOKEN", token.trim()).output().unwrap())
    };
    for line in ["route pause bank", "route pause bank.test", "route resume bank.test"] {
        assert_has(&user(line).refused(1), "shop");
    }
    let page = manager.scratch("page.html");
    fs::write(&page, "<h1>Soon</h1>").unwrap();
    user(&format!("route pause https://b.test/ --page {}", page.display())).ok();
    assert_eq!([body(swarm, 0, "https://b.test"), get(swarm, 0, "https://a.test")], ["<h1>Soon</h1>", "/"]);
    user("route resume b.test").ok();
    let audit = skep(manager, "audit").ok();
    assert!(
        audit.lines().any(|line| ["night", "host b.test", "routes paused"].iter().all(|it| line.contains(it))),
        "{audit}"
    );
}

fn user_who_appears_twice_is_refused(swarm: &Swarm) {
    let manager = &swarm.machines[0];
    let path = manager.scratch("users");
    let store = |verb: &str, text: String| {
        fs::write(&path, text).unwrap();
        skep(manager, &format!("secret {verb} users {}", path.display()))
    };
    store("create", format!("\u{feff}# staff\n\u{feff}{}\n", USERS[0])).ok();
    skep(manager, "service update --http-add c.test,basic-auth=users,hide-password shop_web").ok();
    assert_has(&store("update", USERS.join("\n")).refused(1), "line 2 repeats the user");
    assert_eq!(get(swarm, 1, "-u ann:one https://c.test"), "/");
}

fn first_trusted_proxy_is_believed_only_for_the_client(swarm: &Swarm) {
    let manager = &swarm.machines[0];
    skep(manager, "swarm update --edge-trusted-proxy 192.0.2.1").ok();
    assert_eq!(skep(manager, "route inspect --format {{.Edge.TrustedHeaders}} a.test").ok().trim(), "client");
    skep(manager, "swarm update --edge-proxy-sender 0.0.0.0/0").ok();
    let answers = ["https://a.test", "--haproxy-protocol https://a.test"].map(|line| get(swarm, 1, line));
    assert_eq!(answers, ["000", "/"]);
}
