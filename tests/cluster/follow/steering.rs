//! Users who overrule a follower, and change its variables.

use std::io::Write;
use std::process::Stdio;

use super::git::URL;
use super::{assert_has, compose, listed, prepare, skep, starts};
use crate::dashboard::browser::{Browser, has_browser};
use crate::dashboard::{LOCAL, serve};
use crate::support::{CommandResult, Machine, can_run, wait_for_value};

fn variable(machine: &Machine, service: &str, name: &str) -> String {
    machine.skep(&["exec", &format!("{service}.1"), "sh", "-c", &format!("printf %s \"${name}\"")]).ok()
}

#[test]
fn rollback_stays_through_a_new_key_and_unrelated_commits() {
    if !can_run() {
        return;
    }
    let (swarm, repository) = prepare(1);
    let manager = &swarm.machines[0];
    repository.write("compose.yaml", &compose("volumes: [./data:/data]\n    environment: {KEY: '${KEY:-}'}"));
    let good = repository.push("main");
    skep(manager, &format!("stack follow shop {URL}#main {}", repository.secret())).ok();
    repository.write("version", "2");
    repository.push("main");
    skep(manager, "stack follow shop").ok();
    assert_has(&skep(manager, "stack rollback shop").err, "`skep stack follow shop --resume`");
    repository.write("README", "typo");
    let unrelated = repository.push("main");
    assert_has(&skep(manager, "stack follow shop").refused(1), "`skep stack follow shop --resume` deploys it");
    assert_has(&skep(manager, "problems").out, &format!("shop is paused, and commit {unrelated} of main waits"));

    // The manager must find the commit in the past of the branch.
    std::fs::remove_dir_all(manager.data_dir().join("followed/shop/git")).unwrap();
    let (mut command, key) = (manager.skep_command(&["stack", "env", "set", "shop", "KEY"]), "pa$$word \"${X}'\\\n#");
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    writeln!(child.stdin.take().unwrap(), "{key}").unwrap();
    let printed = CommandResult::of(child.wait_with_output().unwrap()).ok();
    assert!(printed.contains("Variables: added KEY") && !printed.contains("COPY"), "{printed}");
    assert_eq!([variable(manager, "shop_web", "KEY"), starts(manager, "shop")], [key, "1211"]);
    assert_eq!(listed(manager, "shop"), format!("{unrelated} paused; {unrelated} waits"));
    assert_eq!(manager.column(&["stack", "ls"], "{{.Runs}}"), [good]);
    let told = ["stack history shop", "audit", "stack env ls shop"].map(|line| skep(manager, line).ok());
    assert!(told.iter().all(|text| text.contains("KEY") && !text.contains("pa$$")), "{told:#?}");

    assert_has(&skep(manager, "stack rollback shop").err, "KEY go back; `skep stack env apply shop`");
    assert_eq!(manager.column(&["stack", "env", "ls", "shop"], "{{.Name}} {{.Released}}"), ["KEY no"]);
    skep(manager, "stack env apply shop").ok();
    assert_eq!(variable(manager, "shop_web", "KEY"), key);

    repository.write("version", "3");
    let correction = repository.push("main");
    skep(manager, "stack follow shop --resume").ok();
    assert_eq!([listed(manager, "shop"), starts(manager, "shop")], [&format!("{correction} deployed"), "1211113"]);
    assert!(!skep(manager, "problems").out.contains("paused"));

    repository.write("Dockerfile", "FROM box\nCOPY version /\nWORKDIR /data\nARG COLOR\nENV BUILT=$COLOR\n");
    let file = compose("volumes: [./data:/data]").replace("build: .", "build: {context: ., args: [COLOR]}");
    repository.write("compose.yaml", &file);
    repository.push("main");
    skep(manager, "stack follow shop").ok();
    skep(manager, "stack env set shop COLOR=red").ok();
    assert_eq!(variable(manager, "shop_web", "BUILT"), "red");
    skep(manager, "service rollback shop_web").ok();
    assert_has(&listed(manager, "shop"), "paused");
}

#[test]
fn cancelled_migration_lets_its_correction_pass() {
    if !can_run() {
        return;
    }
    let (swarm, repository) = prepare(1);
    let manager = &swarm.machines[0];
    let push = |migration: &str| {
        let keys = "depends_on: {migrate: {condition: service_completed_successfully}}";
        let job = format!("  migrate: {{image: box, command: [sh, -c, '{migration}'], stop_grace_period: 10ms}}\n");
        repository.write("compose.yaml", &(compose(keys) + &job));
        repository.push("main")
    };
    push("true");
    skep(manager, &format!("stack follow shop {URL}#main {}", repository.secret())).ok();
    assert_has(&skep(manager, "stack follow shop --cancel").refused(1), "no build or release runs");
    push("sleep 1d");
    skep(manager, "stack follow -d shop").ok();
    wait_for_value("the job", true, || listed(manager, "shop").contains("the job shop_migrate has run for"));
    let correction = push("echo done");
    skep(manager, "stack follow -d shop").ok();
    let way_out = "`skep stack follow shop --cancel` ends it";
    wait_for_value("the wait", true, || skep(manager, "stack follow shop --logs").out.contains(way_out));
    assert_has(&skep(manager, "stack follow shop --cancel").refused(1), "--cancel --force` ends it");
    skep(manager, "stack follow shop --cancel --force").ok();
    wait_for_value("the correction", format!("{correction} deployed"), || listed(manager, "shop"));

    repository.write("Dockerfile", "FROM box\nRUN echo stuck-$((6 * 7)); sleep 1d\n");
    let stuck = repository.push("main");
    skep(manager, "stack follow -d shop").ok();
    wait_for_value("the build", true, || skep(manager, "stack follow shop --logs").out.contains("stuck-42"));
    skep(manager, "stack follow shop --cancel").ok();
    assert_has(&skep(manager, "stack follow shop").refused(1), "has cancelled it");
    assert_eq!(listed(manager, "shop"), format!("{stuck} cancelled"));
    wait_for_value("the end of the build", 1, || manager.container_pids().len());
}

#[test]
fn repository_with_a_procfile_needs_no_compose_file() {
    if !can_run() {
        return;
    }
    let (swarm, repository) = prepare(1);
    let manager = &swarm.machines[0];
    std::fs::remove_file(repository.path("compose.yaml")).unwrap();
    repository.write("Dockerfile", "FROM box\nCOPY version /www/index.html\nSTOPSIGNAL KILL\n");
    let web = "web: exec busybox httpd -f -p $PORT -h /www\n";
    repository.write("Procfile", &format!("{web}worker: exec sleep 1d\nrelease: true\n"));
    repository.push("main");
    let follow = format!("stack follow shop {URL}#main --allow domain=*.shop.test {}", repository.secret());
    assert_has(&skep(manager, &follow).refused(1), "add --http HOST");
    let printed = skep(manager, "stack follow shop --http a.shop.test,tls=off").ok();
    let beside_build = Vec::from_iter(printed.lines().filter(|line| !line.contains(" #")));
    assert!(beside_build.len() <= 20 && printed.contains("shop_release: completed"), "{printed}");

    skep(manager, "service update -d --http-add b.shop.test:80,tls=off shop_web").ok();
    repository.write("Procfile", web);
    repository.push("main");
    assert_has(
        &skep(manager, "stack follow shop").err,
        "undoes changes by hand in service shop_web: route b.shop.test:80",
    );
    wait_for_value("the services", ["shop_web"], || manager.column(&["stack", "services", "shop"], "{{.Name}}"));

    // The hosts of a Compose file change without a restart.
    let keys = "command: [busybox, httpd, -f, -h, /www], x-skep: {http: '${HOSTS:-a.shop.test}:80,tls=off'}";
    repository.write("compose.yaml", &format!("services: {{web: {{build: ., {keys}}}}}"));
    repository.push("main");
    skep(manager, "stack follow shop").ok();
    let before = manager.column(&["service", "ps", "-f", "desired-state=running", "shop_web"], "{{.ID}}");
    assert_has(
        &manager.skep(&["stack", "env", "set", "shop", "HOSTS=a.shop.test b.shop.test"]).ok(),
        "http://b.shop.test",
    );
    assert_eq!(manager.column(&["service", "ps", "-f", "desired-state=running", "shop_web"], "{{.ID}}"), before);
    let state = || manager.column(&["stack", "ls"], "{{.State}}");
    assert_eq!(state(), ["running"]);
    skep(manager, &format!("node update -d --availability drain {}", manager.hostname)).ok();
    wait_for_value("the state without a server", ["degraded"], state);
}

#[test]
fn preview_sleeps_and_runs_no_schedule() {
    if !can_run() {
        return;
    }
    let (swarm, repository) = prepare(1);
    let manager = &swarm.machines[0];
    let file = "x-skep: {sleep: 3s}
services:
  web: {image: box, command: [busybox, httpd, -f, -h, /], stop_grace_period: 10ms, x-skep: {http: 'a.test:80,tls=off'}}
  bill: {image: box, command: ['true'], deploy: {mode: replicated-job}, x-skep: {job: {schedule: '@every 1s'}}}";
    repository.write("compose.yaml", file);
    repository.push("feature/a");
    let flags = format!("--allow domain=a.test --confine=false {}", repository.secret());
    skep(manager, &format!("stack follow shop-* {URL}#feature/* {flags}")).ok();
    wait_for_value("the sleep", ["", "asleep"], || manager.column(&["stack", "ls"], "{{.State}}"));
    assert_eq!(skep(manager, "service ps -q shop-a_bill").ok(), "");
    assert_has(&skep(manager, "stack env set shop-a A=1").refused(1), "write 'shop-*' for shop-a");
}

#[test]
fn browser_pauses_a_follower_and_changes_its_variables() {
    if !can_run() || !has_browser() {
        return;
    }
    let (swarm, repository) = prepare(1);
    let (manager, browser) = (&swarm.machines[0], Browser::start(&swarm.network));
    repository.write("compose.yaml", &compose("env_file: [{path: .env, required: false}]"));
    let commit = repository.push("main");
    skep(manager, &format!("stack follow shop {URL}#main {}", repository.secret())).ok();
    let (_server, link) = serve(&swarm.network, manager);
    browser.open(&link);
    browser.see("Stacks");
    let act = |label: &str, fields: &[(&str, &str)], state: &str| {
        browser.open(&format!("{LOCAL}/ui/stacks/shop"));
        browser.click("main", label);
        fields.iter().for_each(|(name, text)| browser.type_into(&format!("input[@name='{name}']"), text));
        browser.click("dialog", label);
        browser.see("accepted the change");
        wait_for_value(label, format!("{commit} {state}"), || listed(manager, "shop"));
    };
    act("Pause", &[], "paused");
    browser.see("has paused the follower");
    act("Set variable", &[("key", "KEY"), ("value", "a$b&c")], "paused");
    assert_eq!(variable(manager, "shop_web", "KEY"), "a$b&c");
    act("Unset variable", &[], "paused");
    assert_eq!(variable(manager, "shop_web", "KEY"), "");
    act("Resume", &[], "deployed");
}
