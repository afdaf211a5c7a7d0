//! Tries the ways in which a deployer could reach the host or another stack.

use super::{IN_SHOP, User, root};
use crate::support::{SOON, TestNetwork, can_run, wait_for};

/// Keys of a service, other keys of the file, and the exception that they need.
const BEYOND: [(&str, &str, &str); 20] = [
    ("privileged: true", "", "privileged"),
    ("security_opt: ['seccomp=unconfined']", "", "privileged"),
    ("post_start: [{command: id, privileged: true}]", "", "privileged"),
    ("pre_start: [{command: id, privileged: true}]", "", "privileged"),
    ("cap_add: [SYS_ADMIN]", "", "capabilities"),
    ("devices: [/dev/null]", "", "devices"),
    ("pid: host", "", "host-namespaces"),
    ("network_mode: host", "", "host-namespaces"),
    ("volumes: ['/var/run/docker.sock:/s']", "", "bind=/var/run/docker.sock"),
    // The leader applies this update only after the job.
    ("ports: ['22:80'], pre_start: [{command: id}]", "", "port=22"),
    ("volumes: ['v:/v']", "volumes: {v: {driver_opts: {type: none, o: bind, device: /}}}", "bind-mounts"),
    ("volumes: ['v:/v']", "volumes: {v: {driver_opts: {type: nfs, o: addr=127.0.0.1, device: ':/'}}}", "volume=shop_v"),
    ("volumes: ['v:/v']", "volumes: {v: {name: bank_data}}", "volume=bank_data"),
    ("volumes: ['eu_data:/v']", "volumes: {eu_data: }", "volume=shop_eu_data"),
    ("volumes: ['v:/v']", "volumes: {v: {name: 'shop_{{.Service.Labels.x}}'}}", "bind-mounts"),
    ("secrets: [key]", "secrets: {key: {external: true}}", "secret=key"),
    ("configs: [shop_settings]", "configs: {shop_settings: {external: true}}", "config=shop_settings"),
    ("networks: [proxy]", "networks: {proxy: {external: true}}", "network=proxy"),
    ("labels: {skep.api-socket: /s}", "", "api-socket"),
    ("logging: {driver: syslog, options: {syslog-address: 'unix:///run/s'}}", "", "log-address"),
];

fn file(service: &str, others: &str) -> String {
    format!("services:\n  web: {{image: skep/hello, deploy: {{replicas: 0}}, {service}}}\n{others}\n")
}

#[test]
fn deployer_stays_within_its_stack_unless_an_admin_allows_more() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.init();
    let key = root(&machine, "secret create key -").trim().to_owned();
    root(&machine, "config create shop_settings -");
    let proxy = root(&machine, "network create -d overlay proxy").trim().to_owned();
    let other = root(&machine, &format!("service create -d --name shop_eu_db {IN_SHOP}_eu --replicas 0 skep/hello"));
    let ci = User::new(&machine, "ci --role deployer --confine=false --stack shop");
    let parts = "volumes: {a: , b: {name: 'shop_b-{{.Task.Slot}}'}}\nconfigs: {c: {content: text}}";
    ci.skep(&ci.deploy("shop", &file("volumes: ['a:/a', 'b:/b', /d], ports: ['80:80'], configs: [c]", parts))).ok();

    for (service, others, needed) in BEYOND {
        ci.lacks(&ci.deploy("shop", &file(service, others)), &format!("--allow {needed}"));
    }
    ci.lacks(&ci.deploy("bank", &file("", "")), "--stack bank");
    for (line, needed) in [
        ("service update -d --mount-add type=bind,src=/,dst=/host shop_web", "--allow bind=/"),
        (&format!("service update -d --network-add {proxy} shop_web"), "proxy"),
        (&format!("service update -d --secret-add {key} shop_web"), "secret"),
        ("service update -d --label-add com.docker.stack.namespace=bank shop_web", "--stack bank"),
        ("service create -d --name loose skep/hello", "com.docker.stack.namespace=shop"),
        (&format!("service create -d --name shop_eu_web {IN_SHOP} skep/hello"), "--stack shop_eu"),
        (&format!("service rm {}", other.trim()), "--stack shop_eu"),
        ("service logs shop_eu_db", "--stack shop_eu"),
        ("service inspect shop_eu_db", "--stack shop_eu"),
        ("stack rm shop_eu", "--stack shop_eu"),
        (&format!("secret rm {key}"), "without `--stack`"),
    ] {
        ci.lacks(line, needed);
    }
    assert_eq!(machine.column(&["audit", "-f", "actor=ci", "-f", "kind=change"], "{{.Object}}"), ["stack shop"]);

    ci.skep("network create -d overlay --label skep.owner=shop lasting").ok();
    let parts = "networks: {lasting: {external: true}}\nconfigs: {shop_c: {external: true}}";
    ci.skep(&ci.deploy("shop", &file("networks: [lasting], configs: [shop_c]", parts))).ok();

    let trusted = User::new(
        &machine,
        "trusted --role deployer --confine=false --stack shop --allow network=proxy,secret=key,bind=/etc",
    );
    let parts = "networks: {proxy: {external: true}}\nsecrets: {key: {external: true}}";
    trusted.skep(&ci.deploy("shop", &file("networks: [proxy], secrets: [key], volumes: ['/etc:/e:ro']", parts))).ok();
    trusted.lacks("service update -d --mount-add type=bind,src=/etc/link,dst=/l shop_web", "--allow bind=/etc/link");
    trusted.lacks("secret rm key", "without `--stack`");
    ci.lacks("service update -d --args other shop_web", "--allow bind=/etc");
    ci.skep("stack rm -d shop").ok();
}

#[test]
fn volumes_of_a_removed_stack_keep_their_owner() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.init();
    let with_volume = |key: &str| file(&format!("volumes: ['{key}:/v']"), &format!("volumes: {{{key}: }}"));
    let ci = User::new(&machine, "ci --role deployer --confine=false --stack shop");
    for (stack, key) in [("shop_eu", "data"), ("shop", "db_data")] {
        root(&machine, &ci.deploy(stack, &with_volume(key)));
        root(&machine, &format!("service scale {stack}_web=1"));
        root(&machine, &format!("stack rm {stack}"));
    }
    wait_for("the node's report", SOON, || {
        root(&machine, "volume ls --cluster").contains("shop_db_data").then_some(())
    });

    ci.lacks(&ci.deploy("shop", &with_volume("eu_data")), "--allow volume=shop_eu_data");
    ci.skep(&ci.deploy("shop", &with_volume("db_data"))).ok();
    let owner = User::new(&machine, "owner --role deployer --confine=false --stack shop_eu");
    owner.skep(&owner.deploy("shop_eu", &with_volume("data"))).ok();
}

#[test]
fn deployer_cannot_change_a_config_that_a_privileged_spec_may_use_again() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.init();
    let ci = User::new(&machine, "ci --role deployer --confine=false --stack shop");
    let script = machine.scratch("script");
    std::fs::write(&script, "other").unwrap();
    let change = format!("config update -d script {}", script.display());
    root(&machine, "config create --label skep.owner=shop script -");
    root(&machine, &format!("service create --name shop_web {IN_SHOP} --cap-add SYS_ADMIN --config script skep/hello"));
    ci.lacks(&change, "--allow capabilities");
    // This update does not end, and its failure would bring the earlier spec back.
    root(&machine, "service update -d --config-rm script --constraint-add node.hostname==absent shop_web");
    ci.lacks(&change, "--allow capabilities");
    root(&machine, "service rm shop_web");
    ci.skep(&change).ok();
}
