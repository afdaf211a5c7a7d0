//! Uses the dashboard in headless Chromium, on a swarm of three managers.

pub(crate) mod browser;

use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::process::Stdio;

use browser::{Browser, ProcessGroup, has_browser};
use serde_json::Value;

use crate::support::swarm::Swarm;
use crate::support::{Machine, SKEP, TestNetwork, can_run, wait_for_value};

pub(crate) const LOCAL: &str = "http://127.0.0.1:7537";
const MARKUP: &str = "<img/src=x>";

fn skep(machine: &Machine, line: &str) -> String {
    machine.skep(&line.split(' ').collect::<Vec<_>>()).ok().trim().to_owned()
}

fn create(machine: &Machine, flags: &str, script: &str) {
    let line = format!("service create --stop-grace-period 1ms {flags} box sh -c");
    machine.skep(&line.split(' ').chain([script]).collect::<Vec<_>>()).ok();
}

fn replicas(machine: &Machine) -> String {
    skep(machine, "service inspect --format {{.Spec.Mode.Replicated.Replicas}} web")
}

/// Starts `skep dashboard`, and returns it with its link.
pub(crate) fn serve(network: &TestNetwork, machine: &Machine) -> (ProcessGroup, String) {
    let socket = machine.run_dir().join("skep.sock").display().to_string();
    let mut command = network.command(&[SKEP, "-H", &socket, "dashboard"]);
    let mut server =
        ProcessGroup(command.process_group(0).stdout(Stdio::piped()).spawn().expect("start the dashboard"));
    let link = BufReader::new(server.0.stdout.as_mut().expect("the output is a pipe")).lines().nth(1);
    (server, link.and_then(Result::ok).expect("read the link").trim().to_owned())
}

#[test]
fn browser_explains_and_changes_a_swarm_within_the_rights_of_its_user() {
    if !can_run() || !has_browser() {
        return;
    }
    let mut swarm = Swarm::with(3, 0, |machine| machine.options.push("--api-addr=0.0.0.0:2376".to_owned()));
    swarm.machines.iter().for_each(|machine| machine.import_busybox("box"));
    let own = (swarm.leader() + 1) % 3;
    let (machine, browser) = (&swarm.machines[own], Browser::start(&swarm.network));
    create(machine, &format!("--name web --env COLOUR=amber --label note={MARKUP}"), "exec sleep 600");
    create(machine, "-d --name once --restart-condition on-failure", "true");
    let (server, link) = serve(&swarm.network, machine);
    link_logs_in_once(&browser, &swarm.network, &link);
    overview_leads_to_the_reason_of_a_failure(&browser, machine);
    buttons_scale_and_roll_back(&browser, machine);
    terminal_runs_a_shell_until_its_page_is_left(&browser, machine);
    failed_deploy_leads_to_its_logs_and_changes(&browser, machine);
    search_finds_a_line_in_a_flood(&browser, machine);
    viewer_is_refused(&browser, machine);

    let remote = log_in(&browser, machine, "admin");
    let leader = Some(swarm.leader()).filter(|leader| *leader != own).unwrap_or((own + 1) % 3);
    let flags =
        format!("--name db --mount src=rows,dst=/data --constraint node.hostname=={}", swarm.machines[leader].hostname);
    create(machine, &flags, "exec sleep 600");
    swarm.machines[leader].kill();
    browser.see("The quorum is at risk");
    browser.see(&format!("Node {} is down", swarm.machines[leader].hostname));
    browser.see("which has volume rows");
    swarm.machines[3 - own - leader].kill();
    browser.see("The managers do not answer. This data is");
    browser.wait_until("no old advice", |text| {
        !["at risk", "Check the machine", "start-empty", "Start empty"].iter().any(|it| text.contains(it))
    });
    browser.open(&format!("{remote}/ui/services"));
    browser.wait_until("old services", |text| text.contains("seconds old") && text.contains("web"));
    swarm.machines[own].kill_daemon();
    browser.see("The dashboard does not answer");
    swarm.machines.iter_mut().for_each(Machine::start);
    browser.wait_until("a new connection", |text| !text.contains("not answer") && text.contains("web"));
    assert_eq!(browser.errors(), [Value::Null; 0]);
    drop(server);
}

#[test]
fn browser_finds_what_its_lists_show_and_warns_of_a_second_writer() {
    if !can_run() || !has_browser() {
        return;
    }
    let swarm = Swarm::new(1, 0);
    let (machine, browser) = (&swarm.machines[0], Browser::start(&swarm.network));
    machine.import_busybox("box");
    machine.skep_with(&["secret", "create", "mailkey", "-"], b"x").ok();
    let flags = "--name notes --secret mailkey -p 8123:80 --mount src=rows,dst=/data --http *.shop.test:80,tls=off";
    create(machine, flags, "exec httpd -f");
    let (_server, link) = serve(&swarm.network, machine);
    browser.open(&link);
    browser.see("Stacks");
    for (page, found) in [
        ("services?q=8123", "notes"),
        ("secrets?q=notes", "mailkey"),
        ("routes?q=http://a.shop.test/cart", "*.shop.test"),
    ] {
        browser.open(&format!("{LOCAL}/ui/{page}"));
        browser.see(found);
    }
    browser.open(&format!("{LOCAL}/ui/services/notes"));
    browser.click("header", "Scale");
    browser.see("A second replica writes the same files");
}

/// Ends the warning of a swarm with one manager and snapshots.
fn fetch_recovery_key(manager: &Machine) {
    wait_for_value("the recovery key", 0, || manager.skep(&["backup-target", "key", "nodes"]).code);
}

#[test]
fn browser_starts_a_task_without_the_data_for_which_it_waits() {
    if !can_run() || !has_browser() {
        return;
    }
    let swarm = Swarm::with(1, 1, |_| {});
    swarm.machines.iter().for_each(|machine| machine.import_busybox("box"));
    let (machine, browser) = (&swarm.machines[0], Browser::start(&swarm.network));
    let (own, other) = (&machine.hostname, &swarm.machines[1].hostname);
    skep(machine, &format!("node update --availability pause {own}"));
    create(machine, "--name db --mount src=rows,dst=/data", "touch /data/row; exec sleep 600");
    skep(machine, &format!("node update --availability active {own}"));
    fetch_recovery_key(machine);
    let (_server, link) = serve(&swarm.network, machine);
    browser.open(&link);
    browser.see("No problems");
    browser.open(&format!("{LOCAL}/ui/nodes/{other}"));
    browser.click("header", "Drain");
    browser.see("Only this node has volume rows of service db");
    browser.click("dialog", "Drain");
    browser.see("accepted the change");
    browser.open(&format!("{LOCAL}/ui/services/db"));
    browser.click("main", "Start empty");
    browser.type_into("select[@name='node']", own);
    browser.see(&format!("skep service start-empty db --node {own}"));
    browser.click("dialog", "Start empty");
    browser.see("1 of 1 running");
}

#[test]
fn browser_takes_the_volumes_along_in_a_drain() {
    if !can_run() || !has_browser() {
        return;
    }
    let swarm = Swarm::new(1, 1);
    swarm.machines.iter().for_each(|machine| machine.import_busybox("box"));
    let machine = &swarm.machines[0];
    let browser = Browser::start(&swarm.network);
    create(machine, "--name db --mount src=rows,dst=/data", "echo $SKEP_NODE >>/data/nodes; exec sleep 600");
    let first = skep(machine, "service ps --format {{.Node}} db");
    fetch_recovery_key(machine);
    let (_server, link) = serve(&swarm.network, machine);
    browser.open(&link);
    browser.see("No problems");
    browser.open(&format!("{LOCAL}/ui/nodes/{first}"));
    browser.see("% of ");
    browser.click("header", "Drain");
    browser.see("Tasks of db stop here");
    browser.type_into("input[@name='move_volumes']", " ");
    browser.see(&format!("drain {first} --move-volumes"));
    browser.click("dialog", "Drain");
    browser.see("drained when they have arrived");
    browser.see("Activate");
    wait_for_value("both lines", 2, || machine.skep(&["exec", "db", "cat", "/data/nodes"]).out.lines().count());
}

fn curl(network: &TestNetwork, arguments: &[&str]) -> String {
    let output = network.run(&[&["curl", "-si", "-m", "30", "--noproxy", "*"], arguments].concat());
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Asks for seven replicas without a button. Returns the status and the text of the response.
fn post_scale(browser: &Browser<'_>, key: &str) -> String {
    let options =
        format!("{{method: 'POST', headers: {{'dashboard-key': {key}}}, body: new URLSearchParams('replicas=7')}}");
    browser
        .eval(&format!("fetch('/ui/actions/scale/web', {options}).then(async r => r.status + await r.text())"))
        .to_string()
}

fn link_logs_in_once(browser: &Browser<'_>, network: &TestNetwork, link: &str) {
    browser.open(LOCAL);
    browser.see("Login code");
    browser.open(link);
    browser.see("No problems");
    let again = curl(network, &[link]);
    assert!(again.contains("already used") && again.contains("default-src 'none'"), "{again}");
    for (kind, path) in [("-XPOST", "actions/restart/web"), ("-HUpgrade: websocket", "sockets/terminal/web.1")] {
        let foreign = curl(network, &[kind, "-HOrigin: http://127.0.0.1:8080", &format!("{LOCAL}/ui/{path}")]);
        assert!(foreign.starts_with("HTTP/1.1 403"), "{foreign}");
    }
    assert!(post_scale(browser, "''").contains("401"), "the cookie alone permits no change");
}

fn overview_leads_to_the_reason_of_a_failure(browser: &Browser<'_>, machine: &Machine) {
    create(
        machine,
        "-d --name broken --restart-delay 10m",
        &format!("echo -e '{MARKUP}\\033[31m no database'; exit 3"),
    );
    create(machine, "-d --name picky --constraint node.labels.gpu==yes", "true");
    for words in ["broken runs 0 of 1 replicas", "non-zero exit (3)", "picky.1: no suitable node"] {
        browser.see(words);
    }
    browser.click("main", "Last logs");
    browser.see(&format!("{MARKUP} no database"));
    skep(machine, "service rm broken picky");
    create(machine, "-d --name brief --restart-delay 10m", "echo went to the background");
    browser.open(LOCAL);
    browser.see("with exit code 0, and is restarted");
    browser.click("main", "Last logs");
    browser.see("went to the background");
    skep(machine, "service rm brief");
}

fn buttons_scale_and_roll_back(browser: &Browser<'_>, machine: &Machine) {
    browser.open(&format!("{LOCAL}/ui/services/web"));
    browser.see(&format!("note={MARKUP}"));
    browser.click("header", "Scale");
    browser.type_into("input[@name='replicas']", "3");
    browser.see("skep service scale web=3");
    browser.click("dialog", "Scale");
    browser.see("3 of 3 running");
    browser.click("main", "History");
    browser.see("+ Mode.Replicated.Replicas: 3");
    browser.click("section", "Roll back");
    browser.see("skep service rollback --to 1 web");
    assert_eq!(replicas(machine), "3", "a rollback asks first");
    browser.click("dialog", "Roll back");
    browser.see("restores version 1");
    assert_eq!(replicas(machine), "1");
}

fn terminal_runs_a_shell_until_its_page_is_left(browser: &Browser<'_>, machine: &Machine) {
    browser.click("main", "Status");
    browser.wait_until("one task", |text| text.matches("Terminal").count() == 1);
    browser.click("main", "Terminal");
    browser.see("Connected.");
    browser.type_into("textarea", "seq 100000; echo $COLOUR-$((6*7)); exit 5\n");
    browser.see("amber-42");
    browser.see("exit code 5");
    browser.click("main", "Reconnect");
    browser.see("Connected.");
    browser.type_into("textarea", "sleep 777\n");
    let task = browser.eval("location.pathname.split('/')[3]");
    let sleeps =
        || skep(machine, &format!("exec {} busybox ps", task.as_str().unwrap_or_default())).contains("sleep 777");
    wait_for_value("the program", true, sleeps);
    browser.click("aside", "Audit log");
    browser.see("ScaleService");
    wait_for_value("the end of the program", false, sleeps);
}

fn failed_deploy_leads_to_its_logs_and_changes(browser: &Browser<'_>, machine: &Machine) {
    let file = machine.run_dir().join("shop.yaml").display().to_string();
    for fields in ["command: sleep 600", "command: sh -c 'echo sold-$$((6*7)); exit 3', tmpfs: /cache"] {
        let text = format!("services: {{api: {{image: box, stop_grace_period: 1ms, {fields}}}}}");
        std::fs::write(&file, text).expect("write the stack file");
        drop(machine.skep(&["stack", "deploy", "-c", &file, "shop"]));
    }
    browser.open(LOCAL);
    browser.click("li[contains(., 'shop was rolled back')]", "Last logs");
    browser.see("sold-42");
    browser.open(&format!("{LOCAL}/ui/stacks/shop/history"));
    browser.see("Target=/cache");
    std::fs::write(&file, "services: {api: {image: box, stop_grace_period: 1ms, command: sleep 700}}").unwrap();
    machine.skep(&["stack", "deploy", "-d", "-c", &file, "shop"]).ok();
    browser.see("Revision 4");
    browser.click("header", "Roll back");
    browser.see("Roll back shop to revision 3?");
    browser.see("It changes service shop_api");
    skep(machine, "stack rm shop");
}

fn search_finds_a_line_in_a_flood(browser: &Browser<'_>, machine: &Machine) {
    create(machine, "--name noisy", "echo waiting; until [ -e /go ]; do sleep 0.1; done; seq 50000; exec sleep 600");
    browser.open(&format!("{LOCAL}/ui/services/noisy/logs"));
    browser.see("waiting");
    skep(machine, "exec noisy.1 busybox touch /go");
    browser.wait_until("the end of the flood", |text| text.contains(" 50000") && text.lines().count() < 3_100);
    browser.type_into("input[@name='q']", "12345");
    browser.wait_until("one line", |text| text.contains(" 12345") && !text.contains(" 50000"));
}

/// Logs in on `--api-addr` with a new token, and returns the address.
fn log_in(browser: &Browser<'_>, machine: &Machine, role: &str) -> String {
    let token = skep(machine, &format!("token create {role} --role {role} -q"));
    let remote = format!("https://{}:2376", machine.address);
    browser.open(&remote);
    browser.type_into("input", &format!("{token}\n"));
    browser.see(&format!("token:{role}"));
    remote
}

fn viewer_is_refused(browser: &Browser<'_>, machine: &Machine) {
    skep(machine, "service update --env-add COLOUR=violet web");
    skep(machine, "service create -d --name site --replicas 0 --http web.test:80 box true");
    let remote = log_in(browser, machine, "viewer");
    for (page, words) in [
        ("nodes", "Leader"),
        ("images", "box"),
        ("routes", "https://web.test"),
        ("routes", "internal CA"),
        ("backups", "Swarm saved"),
        ("events", "picky"),
        ("audit", "Not allowed"),
        ("actions/restart/web", "needs the role operator"),
        ("services/noisy/logs", "50000"),
        ("services/web/history", "Version 4"),
        ("services/web", "Memory"),
        ("services/web", "sh '<hidden>' '<hidden>'"),
        ("services/web", "COLOUR · the values need the role deployer"),
        ("services/web", "Ended tasks"),
    ] {
        browser.open(&format!("{remote}/ui/{page}"));
        browser.wait_until(page, |text| {
            text.contains(words) && !["Scale", "Terminal", "violet"].iter().any(|word| text.contains(word))
        });
    }
    let refusal = post_scale(browser, "localStorage.sessionKey");
    assert!(refusal.contains("403") && refusal.contains("operator"), "{refusal}");
    assert_eq!(replicas(machine), "1");
    let refusal = browser.eval(
        "new Promise(done => {
            const socket = new WebSocket(`wss://${location.host}/ui/sockets/terminal/noisy.1`, ['skep', localStorage.sessionKey]);
            socket.onopen = () => socket.send(JSON.stringify({start: {size: {rows: 9, columns: 9}, command: ''}}));
            socket.onmessage = message => done(String(message.data));
        })",
    );
    assert!(refusal.to_string().contains("--allow-exec"), "{refusal}");
    skep(machine, "token rm viewer");
    browser.see("skep token create");
}
