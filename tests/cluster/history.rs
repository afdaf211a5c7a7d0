//! Tests that real nodes can tell what has happened, to those who may know it.

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, SystemTime};

use serde_json::Value;

use crate::dashboard::browser::{Browser, ProcessGroup, has_browser};
use crate::dashboard::serve;
use crate::routes::site::{deploy, get};
use crate::support::swarm::Swarm;
use crate::support::{CommandResult, Machine, SOON, TestNetwork, can_run, wait_for, wait_for_value};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

fn skep(machine: &Machine, line: &str) -> CommandResult {
    machine.skep(&line.split(' ').collect::<Vec<_>>())
}

/// Waits until the output of a command has all these parts.
#[track_caller]
fn wait_for_parts(machine: &Machine, line: &str, parts: &[&str]) {
    let missing = || {
        let result = skep(machine, line);
        parts.iter().find(|part| !result.out.contains(**part)).map(|part| format!("{part:?} is not in {result:?}"))
    };
    wait_for_value(line, None::<String>, missing);
}

/// Returns a stack whose site answers `/cgi-bin/cart` with 500 and a traceback, and prints its version at its start.
fn shop(version: u32, extra: &str) -> String {
    let view = r#"#!/bin/sh\necho Traceback >&2; echo "  in cart" >&2; echo KeyError: v$$V >&2; printf "HTTP/1.0 500 X\\r\\n\\r\\n""#;
    let script = format!(
        "mkdir -p /w/cgi-bin; cd /w; echo ok >index.html; printf '{view}' >cgi-bin/cart; chmod +x cgi-bin/cart; echo started v$$V; exec busybox httpd -f -p 80"
    );
    let web = serde_json::json!({
        "image": "box", "command": ["sh", "-c", script], "environment": {"V": version.to_string()}, "stop_signal": "KILL",
        "x-skep": {"http": {"host": "shop.test", "port": 80, "judge": false}},
        "deploy": {"update_config": {"monitor": "100ms"}, "resources": {"limits": {"memory": "64M"}}},
    });
    format!("services:\n  web: {web}\n{extra}")
}

/// Returns a swarm in which revision 2 of the stack `shop` has failed three requests.
fn swarm_after_an_incident(managers: usize) -> Swarm {
    let swarm = Swarm::new(managers, 0);
    swarm.machines.iter().for_each(|machine| machine.import_busybox("box"));
    for version in [1, 2] {
        deploy(&swarm.machines[0], "shop", &shop(version, "")).ok();
    }
    for _ in 0..3 {
        assert_eq!(get(&swarm, 0, "https://shop.test/cgi-bin/cart"), "500");
    }
    swarm
}

#[test]
fn incident_outlives_releases_a_removal_and_the_reboot_of_all_managers() {
    if !can_run() {
        return;
    }
    let mut swarm = swarm_after_an_incident(3);
    let machine = &swarm.machines[0];
    let crash =
        "  job: {<<: *app, image: box, command: [sh, -c, 'exit 7'], deploy: {restart_policy: {condition: none}}}\n";
    deploy(machine, "shop", &shop(3, crash));
    wait_for_parts(machine, "timeline shop", &["shop_job.1 failed", "3 of 3 requests failed"]);
    skep(machine, "stack rm shop").ok();
    wait_for_parts(machine, "timeline shop", &["the stack was removed"]);
    swarm.machines.iter_mut().for_each(Machine::lose_power);
    swarm.machines.iter_mut().for_each(Machine::start);
    let machine = &swarm.machines[1];
    let events = ["shop, revision 2", "shop_web: 3 of 3 requests failed", "non-zero exit (7) (on m", "revision 3)"];
    wait_for_parts(machine, "timeline shop --since 3d", &events);
    wait_for_parts(machine, "timeline shop", &["the daemon of m1 was not running"]);
    assert!(skep(machine, "service logs shop_web").refused(1).contains("`--since 14d`"));
    wait_for_parts(machine, "route logs shop --failed", &[".0/24 GET shop.test/cgi-bin/cart 500", "(revision 2)"]);
    wait_for_value("the lines of one revision", "started v2\n", || {
        skep(machine, "stack logs shop --raw --revision 2").out
    });
    let traceback = || skep(machine, "service logs shop_web --raw -n 1 --grep keyerror -i -B 2").err;
    wait_for_value("the traceback", "Traceback\n  in cart\nKeyError: v2\n", traceback);
}

#[test]
fn lost_node_is_named_and_costs_only_its_own_lines() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(1, 1);
    swarm.machines.iter().for_each(|machine| machine.import_busybox("box"));
    let create = "service create --name web --mode global --stop-signal KILL box sh -c".split(' ');
    swarm.machines[0].skep(&Vec::from_iter(create.chain(["echo on $SKEP_NODE; exec sleep 999"]))).ok();
    let search = "service logs web --raw --since 1h";
    wait_for_parts(&swarm.machines[0], search, &["on m1", "on m2"]);
    swarm.machines[1].lose_power();
    swarm.wait_for_line("m2 Down");
    let result = skep(&swarm.machines[0], search);
    assert_eq!((result.code, &*result.out), (1, "on m1\n"));
    assert!(result.err.starts_with("WARNING: node m2 is down, so its history is missing\n"), "{result:?}");
    assert_eq!(skep(&swarm.machines[0], &format!("{search} --node m1")).ok(), "on m1\n");
    assert!(skep(&swarm.machines[0], "service purge-logs web").refused(1).contains("node m2 is down"));
    wait_for_parts(&swarm.machines[0], "timeline", &["node m2 is down; it has not ended"]);
}

/// Returns the files in which a node has sealed the history of a service.
fn segments(machine: &Machine, service: &str) -> Vec<PathBuf> {
    let folder = fs::read_dir(machine.data_dir().join(format!("history/services/{service}@")));
    folder.into_iter().flatten().map(|entry| entry.unwrap().path()).collect()
}

/// Makes the stored lines of a service older. The time of a segment's file decides when it expires.
fn age_lines(machine: &Machine, service: &str, days: u64) {
    for path in segments(machine, service) {
        File::open(path).unwrap().set_modified(SystemTime::now() - Duration::from_secs(days * 86_400)).unwrap();
    }
}

#[test]
fn worker_keeps_the_lines_of_removed_services_for_14_days() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(1, 1);
    swarm.machines.iter().for_each(|machine| machine.import_busybox("box"));
    let [manager, worker] = &mut swarm.machines[..] else { unreachable!() };
    let search = "service logs job --raw --since 20d";
    skep(manager, "service create --name job --mode replicated-job --constraint node.role==worker box echo a line")
        .ok();
    skep(manager, "service rm job").ok();
    wait_for_value("the tasks to go", "", || skep(worker, "ps -aq").ok());
    wait_for("a segment", SOON, || segments(worker, "job").pop());
    worker.stop();
    age_lines(worker, "job", 13);
    worker.start();
    wait_for_value("the line of 13 days", "a line\n", || skep(manager, search).out);
    // Lines expire only once an hour, so the unit tests of the history check that.
    wait_for_parts(worker, "system df", &["it keeps 14 days"]);
}

#[test]
fn token_sees_the_past_of_its_stack_until_an_admin_purges_it() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.init();
    machine.import_busybox("box");
    for stack in ["shop", "shop_eu"] {
        let flags = format!("--name {stack}_web --label com.docker.stack.namespace={stack} --mode replicated-job");
        skep(&machine, &format!("service create {flags} box echo secret-of-{stack}")).ok();
        wait_for_parts(&machine, "timeline", &[&format!("{stack}_web")]);
        skep(&machine, &format!("service rm {stack}_web")).ok();
    }
    let token = skep(&machine, "token create -q ci --role deployer --stack shop").ok();
    let with_token = |line: &str| {
        let mut command = machine.skep_command(&Vec::from_iter(line.split(' ')));
        CommandResult::of(command.env("SKEP_TOKEN", token.trim()).output().unwrap())
    };
    assert_eq!(with_token("stack logs shop --raw --grep secret").ok(), "secret-of-shop\n");
    assert!(with_token("service logs shop_eu_web --grep secret").refused(1).contains("nothing in the swarm"));
    with_token("stack logs shop_eu --grep secret").refused(1);
    let timeline = with_token("timeline").ok();
    assert!(timeline.contains("shop_web") && !timeline.contains("shop_eu"), "{timeline}");
    with_token("stack purge-logs shop").refused(1);
    skep(&machine, "stack purge-logs shop").ok();
    assert_eq!(skep(&machine, "stack logs shop --raw --grep secret").ok(), "");
    assert_eq!(skep(&machine, "stack logs shop_eu --raw --grep secret").ok(), "secret-of-shop_eu\n");
    wait_for_parts(&machine, "audit --filter kind=change", &["PurgeHistory"]);
}

#[test]
fn browser_narrows_the_timeline_and_finds_a_traceback() {
    if !can_run() || !has_browser() {
        return;
    }
    let swarm = swarm_after_an_incident(1);
    let browser = Browser::start(&swarm.network);
    let (_server, link) = serve(&swarm.network, &swarm.machines[0]);
    browser.open(&link);
    browser.see("Overview");
    let count = |selector: &str| browser.eval(&format!("document.querySelectorAll('{selector}').length"));
    wait_for("the line of the limit", SOON, || {
        browser.open("http://127.0.0.1:7537/ui/timeline?of=shop&since=1h");
        (count("path.limit") == 1).then_some(())
    });
    ["shop, revision 2", "3 of 3 requests failed", "GET shop.test/cgi-bin/cart", "started v1"]
        .into_iter()
        .for_each(|text| browser.see(text));
    assert_eq!(count(".chart:first-child path.release"), 4);
    let with_cookie = browser.eval("fetch(location.href).then((answer) => answer.text())").to_string();
    assert!(
        with_cookie.contains("revision 2") && !with_cookie.contains("started v1") && !with_cookie.contains("cgi-bin")
    );
    browser.type_into("input[@name='grep']", "keyerror");
    browser.click("main", "Search");
    browser.wait_until("only the matches", |text| text.contains("KeyError: v2") && !text.contains("started v1"));
    browser.eval("document.querySelector('.chart a').dispatchEvent(new MouseEvent('click', {bubbles: true}))");
    browser.wait_until("an earlier range", |text| text.matches("There are none").count() == 3);
    browser.open("http://127.0.0.1:7537/ui/nodes/m1");
    browser.wait_until("the charts of the node", |text| text.contains("Disk of the node") && text.contains("peak"));
    assert_eq!(browser.errors(), [Value::Null; 0]);
}

#[test]
fn example_collector_sends_lines_with_their_stack_and_service() {
    if !can_run() {
        return;
    }
    assert!(Command::new(format!("{ROOT}/tests/cluster/history/prepare")).status().unwrap().success());
    let network = TestNetwork::new();
    let options = ["--log-driver=json-file", "--log-opt=labels-regex=^com.docker.(stack|swarm)"];
    let machine = network.machine_with(|machine| machine.options.extend(options.map(str::to_owned)));
    machine.init();
    machine.import_busybox("box");
    skep(&machine, &format!("import {ROOT}/target/collector/image.tar log-collector")).ok();
    let received = machine.scratch("received");
    let mut server = network.command(&["sh", "-c", "sleep 999 | busybox nc -l -p 5140"]);
    let _server = ProcessGroup(server.stdout(File::create(&received).unwrap()).process_group(0).spawn().unwrap());
    let file = format!("{ROOT}/deploy/examples/collector/compose.yaml");
    let mut command = machine.skep_command(&["stack", "deploy", "--resolve-image", "never", "-c", &file, "collector"]);
    CommandResult::of(command.envs([("LOG_HOST", "10.99.0.1"), ("LOG_PORT", "5140")]).output().unwrap()).ok();
    deploy(&machine, "shop", "services: {web: {<<: *app, image: box, command: [sh, -c, 'echo sold; exec sleep 999']}}")
        .ok();
    let line = wait_for("the line at the server", SOON, || {
        let text = fs::read_to_string(&received).unwrap();
        text.lines().find_map(|line| serde_json::from_str::<Value>(&line[line.find('{')?..]).ok())
    });
    let label = |name: &str| line["attrs"][format!("com.docker.{name}")].clone();
    assert_eq!(
        [line["log"].clone(), label("stack.namespace"), label("swarm.service.name")],
        ["sold\n", "shop", "shop_web"]
    );
}
