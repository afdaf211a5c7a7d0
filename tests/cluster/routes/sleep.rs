//! Stacks that sleep while they are idle. `SKEP_TEST_CYCLES` sets the length of the long test.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::thread;
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, setns};

use super::assert_has;
use super::site::{deploy, get, skep, swarm_with_app};
use crate::docker_swarm::docker;
use crate::releases::images;
use crate::support::swarm::Swarm;
use crate::support::{CommandResult, Machine, SOON, can_run, wait_for, wait_for_value};

/// Returns a proxy and its backend. The backend has a route, so it is ready only when it listens.
fn file(name: &str, web: &str, db: &str) -> String {
    format!(
        "x-skep: {{sleep: 1s}}
services:
  web: {{<<: *app, environment: [BACKEND=db], depends_on: [db], x-skep: {{http: '{name}.test,tls=off'}}, {web}}}
  db: {{<<: *app, x-skep: {{http: db.{name}.test}}, {db}}}"
    )
}

#[track_caller]
fn until_asleep(manager: &Machine, stack: &str) {
    wait_for("the stack to sleep", SOON, || {
        let replicas = manager.column(&["stack", "services", stack], "{{.Replicas}}");
        let states = manager.column(&["stack", "ps", stack], "{{.CurrentState}}");
        let have_ended = states.iter().all(|state| !state.starts_with("Running"));
        (have_ended && replicas.iter().all(|it| it == "0/0 (asleep)")).then_some(())
    });
}

fn tasks(manager: &Machine, service: &str) -> BTreeSet<String> {
    manager.column(&["service", "ps", service], "{{.ID}}").into_iter().collect()
}

/// Sends a request to a node from outside, and returns its connection.
fn send(swarm: &Swarm, node: usize, line: &str, host: &str) -> TcpStream {
    let namespace = File::open(swarm.network.namespace()).unwrap();
    let address = swarm.machines[node].address.as_str();
    let connect = || {
        setns(&namespace, CloneFlags::CLONE_NEWNET).unwrap();
        TcpStream::connect((address, 80)).unwrap()
    };
    let mut stream = thread::scope(|scope| scope.spawn(connect).join().unwrap());
    stream.set_read_timeout(Some(SOON)).unwrap();
    stream.write_all(format!("{line} HTTP/1.1\r\nhost: {host}\r\ncontent-length: 4\r\n\r\nmilk").as_bytes()).unwrap();
    stream
}

fn status(stream: &TcpStream) -> String {
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line).unwrap();
    line.split(' ').nth(1).unwrap_or_default().to_owned()
}

#[test]
fn idle_stack_sleeps_until_its_next_request() {
    if !can_run() {
        return;
    }
    let swarm = swarm_with_app(1, 2);
    let manager = &swarm.machines[0];
    deploy(manager, "shop", &file("shop", "", "")).ok();
    // The program ignores this signal, so its stop takes the whole grace period.
    deploy(manager, "blog", &file("blog", "", "stop_signal: TERM, stop_grace_period: 2s")).ok();
    until_asleep(manager, "shop");
    sleep_is_shown_and_is_no_problem(manager);
    paused_route_wakes_nothing(&swarm);
    many_requests_cause_one_start_and_an_open_one_prevents_the_stop(&swarm);
    request_during_the_stop_succeeds(&swarm);
}

fn sleep_is_shown_and_is_no_problem(manager: &Machine) {
    until_asleep(manager, "blog");
    assert_eq!(manager.column(&["route", "ls", "shop"], "{{.State}}"), ["asleep"; 2]);
    assert_eq!(manager.column(&["stack", "ls"], "{{.State}}"), ["asleep"; 2]);
    assert_eq!(manager.column(&["stack", "history", "shop"], "{{.State}}"), ["completed"]);
    // Other tests can cause problems of the machine, such as a full disk.
    let problems = skep(manager, "problems --format {{.ID}}").out;
    assert!(!problems.contains("shop") && !problems.contains("blog"), "{problems}");
}

fn paused_route_wakes_nothing(swarm: &Swarm) {
    let manager = &swarm.machines[0];
    let before = tasks(manager, "shop_db");
    skep(manager, "route pause shop").ok();
    assert_eq!([get(swarm, 1, "http://shop.test"), get(swarm, 1, "http://db.shop.test")], ["503", "301"]);
    skep(manager, "route resume shop").ok();
    assert_eq!(get(swarm, 1, "http://blog.test/x"), "/x");
    assert_eq!(tasks(manager, "shop_db"), before);
}

fn many_requests_cause_one_start_and_an_open_one_prevents_the_stop(swarm: &Swarm) {
    let manager = &swarm.machines[0];
    let before = tasks(manager, "shop_db");
    let download = send(swarm, 2, "GET /events", "shop.test");
    let requests: Vec<_> = (0..200).map(|number| send(swarm, number % 3, "POST /order", "shop.test")).collect();
    assert_eq!(requests.iter().map(status).collect::<BTreeSet<_>>(), ["200".to_owned()].into());
    assert_eq!(status(&download), "200");
    // The other stack shows that the idle time has passed.
    assert_eq!(get(swarm, 0, "http://blog.test"), "/");
    until_asleep(manager, "blog");
    assert_eq!(manager.column(&["stack", "services", "shop"], "{{.Replicas}}"), ["1/1"; 2]);
    assert_eq!(tasks(manager, "shop_db").difference(&before).count(), 1);
    drop(download);
    until_asleep(manager, "shop");
}

fn request_during_the_stop_succeeds(swarm: &Swarm) {
    let manager = &swarm.machines[0];
    assert_eq!(get(swarm, 0, "http://blog.test"), "/");
    wait_for_value("the stop of the backend", ["0/0 (asleep)"; 2], || {
        manager.column(&["stack", "services", "blog"], "{{.Replicas}}")
    });
    assert_eq!(status(&send(swarm, 1, "POST /order", "blog.test")), "200");
}

#[test]
fn change_of_a_sleeping_stack_is_judged_like_any_other() {
    if !can_run() {
        return;
    }
    let swarm = swarm_with_app(1, 0);
    let manager = &swarm.machines[0];
    let release = |variable: &str| deploy(manager, "shop", &file("shop", "", &format!("environment: [{variable}]")));
    let page_after_sleep = || {
        until_asleep(manager, "shop");
        let page = get(&swarm, 0, "http://shop.test");
        until_asleep(manager, "shop");
        page
    };
    release("VERSION=1").ok();
    until_asleep(manager, "shop");
    assert_has(&release("FAIL=/").refused(3), "500");
    assert_eq!(page_after_sleep(), "1 /");
    release("VERSION=2").ok();
    assert_eq!(page_after_sleep(), "2 /");
    skep(manager, "stack rollback shop").ok();
    assert_eq!(page_after_sleep(), "1 /");
    let with_port = file("shop", "ports: ['8080:80']", "");
    assert_has(&deploy(manager, "shop", &with_port).refused(1), "publishes a port");
    deploy(manager, "shop", &file("shop", "", "environment: [VERSION=1]").replace("1s}", "''}")).ok();
    assert_eq!(manager.column(&["stack", "services", "shop"], "{{.Replicas}}"), ["1/1"; 2]);
}

#[test]
fn stack_from_docker_sleeps_and_wakes_without_its_leader() {
    if !can_run() {
        return;
    }
    let mut swarm = swarm_with_app(3, 0);
    let leader = swarm.leader();
    let other = (leader + 1) % 3;
    let path = swarm.machines[other].scratch("stack.yaml");
    let deploy = "{labels: {skep.http: shop.test, skep.sleep: 1s}, update_config: {monitor: 100ms}}";
    fs::write(&path, format!("services: {{web: {{image: app, stop_signal: KILL, deploy: {deploy}}}}}")).unwrap();
    docker(&swarm.machines[other], &format!("stack deploy --resolve-image never -c {} shop", path.display())).ok();
    until_asleep(&swarm.machines[other], "shop");
    wait_for_value("the certificate", "/", || get(&swarm, other, "https://shop.test"));
    until_asleep(&swarm.machines[other], "shop");
    swarm.machines[leader].lose_power();
    // An election on a busy machine can take longer than the edge holds a request.
    wait_for_value("the answer", "/", || get(&swarm, other, "https://shop.test"));
    until_asleep(&swarm.machines[other], "shop");
    assert_has(&skep(&swarm.machines[other], "stack history shop").refused(1), "only `skep stack deploy` records one");
}

#[test]
#[ignore = "takes 43 minutes on a busy machine; `tests/run --all` runs it"]
fn two_hundred_cycles_of_sleep_lose_no_request_and_no_row() {
    if !can_run() {
        return;
    }
    images::prepare();
    let swarm = Swarm::new(3, 0);
    images::load(&swarm.machines);
    let manager = &swarm.machines[0];
    let settings = manager.scratch("sleep.yaml");
    fs::write(&settings, "x-skep: {sleep: 1s}\nservices: {nginx: {ports: !reset []}}").unwrap();
    let example = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/examples/notes/compose.yaml");
    let mut command = manager.skep_command(&["stack", "deploy", "--build", "-c", example, "-c"]);
    command.arg(&settings).arg("notes").env("DB_PASSWORD", "password").env("SIGNING_KEY", "key");
    command.env("DOMAIN", "notes.localhost:80");
    CommandResult::of(command.output().unwrap()).ok();

    let cycles: usize = std::env::var("SKEP_TEST_CYCLES").map_or(200, |count| count.parse().unwrap());
    let migrations = tasks(manager, "notes_migrate");
    let (mut proxies, mut databases) = (BTreeSet::new(), BTreeSet::new());
    let mut notes = 0;
    while proxies.len() <= cycles {
        let begun = Instant::now();
        let post = |node| get(&swarm, node, "-d milk https://notes.localhost/notes");
        let answers =
            thread::scope(|scope| [0, 1, 2].map(|node| scope.spawn(move || post(node))).map(|it| it.join().unwrap()));
        assert_eq!(answers, ["201"; 3], "{}", skep(manager, "stack ps --no-trunc notes").out);
        notes += 3;
        let ended = Instant::now();
        proxies.extend(tasks(manager, "notes_nginx"));
        databases.extend(tasks(manager, "notes_db"));
        println!(
            "{notes} notes, {} starts, {} with the database, {:.1?}",
            proxies.len(),
            databases.len(),
            ended - begun
        );
        // The next requests arrive shortly before the stop, during each of its steps, or after it.
        let jitter = Duration::from_millis(notes * 193 % 400);
        if let Some(service) = ["notes_nginx", "notes_web", "notes_db"].get(usize::try_from(notes % 4).unwrap()) {
            let replicas = || manager.column(&["service", "ls", "-f", &format!("name={service}")], "{{.Replicas}}");
            wait_for_value(service, ["0/0 (asleep)"], replicas);
            thread::sleep(jitter);
        } else {
            thread::sleep((Duration::from_millis(800) + jitter).saturating_sub(ended.elapsed()));
        }
    }
    let totals: serde_json::Value = get(&swarm, 0, "https://notes.localhost/notes").parse().unwrap();
    assert_eq!(totals["notes"], notes);
    assert_eq!(tasks(manager, "notes_migrate"), migrations);
}
