//! Plays the table of verdicts with a Flask application, directly and behind nginx, in both orders.
//!
//! `SKEP_TEST_VERDICTS` selects the cases whose names contain one of its parts, such as `hang, Crowds|Polls`.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use nix::sched::{CloneFlags, setns};
use serde_json::json;

use super::images;
use super::verdict_table::{TABLE, Visitor, VisitorRound};
use crate::support::swarm::Swarm;
use crate::support::{CommandResult, SOON, can_run, wait_for};

const APP: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/releases/shop.py");

/// It keeps its connections, so an old backend answers until it ends.
const NGINX: &str =
    "upstream web { server web:8000; keepalive 4; } server { listen 80; location / { proxy_pass http://web;
    proxy_http_version 1.1; proxy_set_header Connection ''; proxy_set_header Host $$host; } }";

/// So many releases run at once.
const LANES: usize = 8;

struct Shop<'a> {
    swarm: &'a Swarm,
    name: String,
    has_proxy: bool,
    order: &'static str,
    /// The old task ignores its stop signal, and serves for ten more seconds.
    lingers: bool,
    /// The index of the node of all tasks, if it is fixed. The visitors enter at the first node.
    node: Option<usize>,
}

impl Shop<'_> {
    fn deploy(&self, version: u32, bug: &str) -> CommandResult {
        let route = |port: u16| json!({"http": {"host": format!("{}.test", self.name), "port": port, "tls": "off"}});
        let constraints = self.node.map(|index| format!("node.hostname=={}", self.swarm.machines[index].hostname));
        let placement = json!({"constraints": Vec::from_iter(constraints)});
        let mut services = json!({"web": {
            "image": "python:3.13-alpine",
            "command": "gunicorn --bind :8000 --threads 32 --keep-alive 60 --graceful-timeout 1 --chdir / shop:app",
            "environment": {"VERSION": version.to_string(), "BUG": bug},
            "configs": [{"source": "app", "target": "/shop.py"}],
            "healthcheck": {"test": "wget -qO- http://127.0.0.1:8000/health"},
            "stop_signal": if self.lingers { "WINCH" } else { "TERM" },
            "deploy": {"update_config": {"order": self.order}, "placement": placement},
        }});
        if self.has_proxy {
            let configs = json!([{"source": "site", "target": "/etc/nginx/conf.d/site.conf"}]);
            services["proxy"] =
                json!({"image": "nginx:1.28-alpine", "configs": configs, "depends_on": ["web"], "x-skep": route(80)});
            services["proxy"]["deploy"] = json!({"placement": placement});
        } else {
            services["web"]["x-skep"] = route(8000);
        }
        let manager = &self.swarm.machines[0];
        let file = manager.scratch(&format!("{}.yaml", self.name));
        let configs = json!({"app": {"file": APP}, "site": {"content": NGINX}});
        fs::write(&file, json!({"services": services, "configs": configs}).to_string()).unwrap();
        manager.skep(&["stack", "deploy", "--resolve-image", "never", "-c", file.to_str().unwrap(), &self.name])
    }

    /// Returns the whole response. Gives up after `patience`.
    fn request(&self, line: &str, patience: Duration) -> String {
        let mut response = String::new();
        let _ = TcpStream::connect((self.swarm.machines[0].address.as_str(), 80)).and_then(|mut stream| {
            stream.set_read_timeout(Some(patience))?;
            write!(stream, "{line} HTTP/1.0\r\nHost: {}.test\r\nContent-Length: 0\r\n\r\n", self.name)?;
            stream.read_to_string(&mut response)
        });
        response
    }

    fn running_tasks(&self) -> Vec<String> {
        let service = format!("{}_web", self.name);
        let lines = self.swarm.machines[0].column(&["service", "ps", &service], "{{.ID}} {{.CurrentState}}");
        lines.iter().filter_map(|line| Some(line.split_once(" Running")?.0.to_owned())).collect()
    }

    /// Plays one client until `is_over`, and counts the rounds that it has begun.
    fn visit(&self, visitor: Visitor, old_task: &str, rounds: &AtomicUsize, is_over: &AtomicBool) {
        setns(File::open(self.swarm.network.namespace()).unwrap(), CloneFlags::CLONE_NEWNET).unwrap();
        let mut first_new = None;
        while !is_over.load(Relaxed) {
            let number = rounds.fetch_add(1, Relaxed);
            match visitor.round(number, first_new) {
                VisitorRound::Ask(line, pause) => {
                    if self.request(&line, visitor.patience()).ends_with("\n2 1") {
                        first_new.get_or_insert(number);
                    }
                    thread::sleep(pause);
                }
                VisitorRound::AwaitNewTask => {
                    let has_new_task = || self.running_tasks().iter().any(|task| task != old_task);
                    wait_for("the new task", 2 * SOON, || has_new_task().then_some(()));
                }
                VisitorRound::Leave => return,
            }
        }
    }

    /// Returns the results of a release. One that is rolled back is tried again.
    fn release(&self, bug: &str, visitor: Visitor) -> Vec<CommandResult> {
        self.deploy(1, "none").ok();
        if visitor.follows_release() {
            let earlier = Shop { name: self.name.clone(), order: "start-first", ..*self };
            earlier.deploy(0, "none").ok();
            earlier.deploy(1, "none").ok();
        }
        let old_task = self.running_tasks().remove(0);
        let clients = Vec::from_iter((0..visitor.clients()).map(|_| AtomicUsize::new(0)));
        let is_over = AtomicBool::new(false);
        let results = thread::scope(|scope| {
            for rounds in &clients {
                scope.spawn(|| self.visit(visitor, &old_task, rounds, &is_over));
            }
            let has_visited = |rounds: &AtomicUsize| rounds.load(Relaxed) > visitor.round_of_release();
            wait_for("some visits", 2 * SOON, || clients.iter().all(has_visited).then_some(()));
            let mut results = vec![self.deploy(2, bug)];
            results.extend((results[0].code == 3).then(|| self.deploy(2, bug)));
            is_over.store(true, Relaxed);
            results
        });
        self.swarm.machines[0].skep(&["stack", "rm", &self.name]).ok();
        results
    }
}

#[test]
#[ignore = "takes about 25 minutes"]
fn bad_releases_are_rolled_back_or_named_and_good_ones_stay() {
    if !can_run() {
        return;
    }
    images::prepare();
    let swarm = Swarm::new(1, 1);
    images::load(&swarm.machines);
    let shapes = [(false, "start-first"), (false, "stop-first"), (true, "start-first"), (true, "stop-first")];
    let mut cases = Vec::new();
    for row in TABLE {
        // An edge does not know the task of a request that hangs on another node.
        let nodes: &[_] = if row.0 == "hang" { &[Some(0), Some(1)] } else { &[None] };
        cases.extend(nodes.iter().flat_map(|node| shapes.map(|shape| (row, shape, *node))));
    }
    let wanted = std::env::var("SKEP_TEST_VERDICTS").unwrap_or_default();
    let cases = Mutex::new(cases.into_iter().enumerate());
    let next = || cases.lock().unwrap().next();
    let wrong = Mutex::new(Vec::new());
    let lane = || {
        while let Some((number, ((bug, visitor, code, text), (has_proxy, order), node))) = next() {
            let case = format!("{bug}, {visitor:?}, proxy {has_proxy}, {order}, node {node:?}");
            if !wanted.split('|').any(|part| case.contains(part)) {
                continue;
            }
            let name = format!("shop{number}");
            let shop = Shop { swarm: &swarm, name, has_proxy, order, lingers: bug == "all", node };
            for result in shop.release(bug, visitor) {
                let case = format!("{case}: {}", result.code);
                let output = result.out + &result.err;
                let verdict = Vec::from_iter(output.lines().filter(|it| it.contains(".test") && !it.contains("http:")));
                println!("{case}: {}", verdict.join(" | "));
                if result.code != code || !output.contains(text) {
                    wrong.lock().unwrap().push(case);
                }
            }
        }
    };
    thread::scope(|scope| (0..LANES).for_each(|_| drop(scope.spawn(lane))));
    assert_eq!(wrong.into_inner().unwrap(), [""; 0]);
}
