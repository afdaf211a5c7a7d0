//! Tests `skep problems`, the notifications, and the other signs of failed backups and routes.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;

use nix::sched::{CloneFlags, setns};
use serde_json::Value;

use crate::metrics::{expect, expect_between};
use crate::routes::site;
use crate::support::disk::Disk;
use crate::support::swarm::Swarm;
use crate::support::{CommandResult, Machine, SKEP, SOON, can_run, wait_for, wait_for_value};

pub(crate) const HOOK: &str = "http://10.99.0.1:8000/hooks/sesame";
const CREATE: &str = "service create -d --no-resolve-image --stop-grace-period 1ms";

fn skep(machine: &Machine, line: &str) -> CommandResult {
    machine.skep(&line.split(' ').collect::<Vec<_>>())
}

#[track_caller]
fn see(machine: &Machine, words: &str) {
    wait_for_value("the problems", words, || {
        let shown = skep(machine, "problems").out;
        if shown.contains(words) { words.to_owned() } else { shown }
    });
}

pub(crate) fn listen(namespace: &Path, port: u16) -> TcpListener {
    let namespace = File::open(namespace).unwrap();
    let binding = thread::spawn(move || {
        setns(namespace, CloneFlags::CLONE_NEWNET).unwrap();
        TcpListener::bind(("0.0.0.0", port)).unwrap()
    });
    binding.join().unwrap()
}

/// A webhook that answers with `status`, and keeps the events that it has accepted. It refuses each
/// message with the word "poison".
pub(crate) struct Webhook {
    status: AtomicU16,
    events: Mutex<Vec<Value>>,
}

impl Webhook {
    pub(crate) fn start(swarm: &Swarm, status: u16) -> Arc<Self> {
        let hook = Arc::new(Self { status: status.into(), events: Mutex::default() });
        let listener = listen(&swarm.network.namespace(), 8000);
        let weak = Arc::downgrade(&hook);
        listener.set_nonblocking(true).unwrap();
        thread::spawn(move || {
            while let Some(hook) = weak.upgrade() {
                hook.answer(&listener);
                thread::sleep(std::time::Duration::from_millis(50));
            }
        });
        hook
    }

    fn answer(&self, listener: &TcpListener) -> Option<()> {
        let mut stream = BufReader::new(listener.accept().ok()?.0);
        let head: Vec<String> = (&mut stream).lines().map_while(Result::ok).take_while(|it| !it.is_empty()).collect();
        let length = head.iter().find_map(|line| line.strip_prefix("content-length: "))?.parse().ok()?;
        let message: Value = serde_json::from_reader((&mut stream).take(length)).ok()?;
        let status = if message.to_string().contains("poison") { 400 } else { self.status.load(Ordering::SeqCst) };
        if status == 200 {
            self.events.lock().unwrap().extend_from_slice(message["events"].as_array()?);
        }
        write!(stream.get_mut(), "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: 0\r\n\r\n").ok()
    }

    /// Returns all accepted events as JSON.
    pub(crate) fn text(&self) -> String {
        self.events.lock().unwrap().iter().map(ToString::to_string).collect()
    }

    /// Returns the changes of the problems whose ids begin with `prefix`.
    pub(crate) fn changes(&self, prefix: &str) -> Vec<Value> {
        let events = self.events.lock().unwrap();
        events
            .iter()
            .filter(|it| it["problem"].as_str().unwrap().starts_with(prefix))
            .map(|it| it["change"].clone())
            .collect()
    }
}

#[test]
fn problem_is_posted_once_despite_a_lost_receiver_and_a_lost_leader() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(3, 0);
    let hook = Webhook::start(&swarm, 200);
    swarm.machines[0].skep_during_election(&["swarm", "update", "--notify", HOOK]).ok();
    hook.status.store(503, Ordering::SeqCst);
    skep(&swarm.machines[0], &format!("{CREATE} --name picky --constraint node.labels.gpu==yes box")).ok();
    see(&swarm.machines[0], "the receiver answered 503");
    let leader = swarm.leader();
    swarm.machines[leader].kill_daemon();
    hook.status.store(200, Ordering::SeqCst);
    // The new leader announces the lost manager no sooner than it would repeat the service.
    wait_for("the lost manager", SOON * 2, || hook.changes("swarm/quorum").pop());
    swarm.machines[(leader + 1) % 3].skep_during_election(&["service", "rm", "picky"]).ok();
    wait_for("the end", SOON * 2, || hook.changes("service/").pop().filter(|it| it == "ended"));
    assert_eq!(hook.changes("service/"), ["began", "ended"]);
    assert!(swarm.machines.iter().all(|machine| !machine.log().contains("sesame")));
}

#[test]
fn failing_route_is_posted_although_its_service_has_a_busy_one() {
    if !can_run() {
        return;
    }
    let swarm = site::swarm_with_app(1, 0);
    let hook = Webhook::start(&swarm, 200);
    skep(&swarm.machines[0], &format!("swarm update --notify {HOOK}")).ok();
    let file = "services: {web: {<<: *app, environment: [FAIL=/api], x-skep: {http: [a.test, a.test/api]}}}";
    site::deploy(&swarm.machines[0], "shop", file).ok();
    let busy = ["https://a.test"; 9].join(" ");
    wait_for("the message", SOON * 3, || {
        site::get(&swarm, 0, &busy);
        assert_eq!(site::get(&swarm, 0, "https://a.test/api"), "500");
        thread::sleep(std::time::Duration::from_millis(500));
        hook.changes("route/a.test%2Fapi").pop()
    });
    assert_eq!(hook.changes("route/"), ["began"]);
}

#[test]
fn refused_message_blocks_no_later_one() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 0);
    let machine = &swarm.machines[0];
    let hook = Webhook::start(&swarm, 200);
    skep(machine, &format!("swarm update --notify {HOOK}")).ok();
    for name in ["poison", "web"] {
        skep(machine, &format!("{CREATE} --name {name} --constraint node.labels.gpu==yes box")).ok();
    }
    wait_for("the later event", SOON * 2, || hook.changes("service/web").pop());
    wait_for("the dropped event", SOON, || machine.log().contains("a refused notification is dropped").then_some(()));
}

#[test]
fn node_behind_nat_is_warned_and_is_the_only_unreachable_one() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 1);
    let manager = &swarm.machines[0];
    let router = "ip addr add 10.98.0.1/24 dev br0 && echo 1 >/proc/sys/net/ipv4/ip_forward && nft 'table ip nat { \
                  chain out { type nat hook postrouting priority 100; ip saddr 10.98.0.0/24 masquerade; }; }'";
    CommandResult::of(swarm.network.run(&["sh", "-ec", router])).ok();
    let hidden = swarm.network.machine_with(|machine| {
        let moving = "ip -4 addr flush dev eth0; ip addr add 10.98.0.2/24 dev eth0; ip route add default via 10.98.0.1";
        CommandResult::of(machine.run(&["sh", "-ec", moving])).ok();
    });
    // These nodes answer no test packets either, but work.
    for machine in &swarm.machines {
        CommandResult::of(machine.run(&["sh", "-ec", "echo 1 >/proc/sys/net/ipv4/icmp_echo_ignore_all"])).ok();
    }
    skep(manager, &format!("{CREATE} --name web --replicas 0 -p 8080:80 box")).ok();
    let token = skep(manager, "swarm join-token -q worker").ok();
    let joined = skep(&hidden, &format!("swarm join --token {} {}:2377", token.trim(), manager.address));
    assert!(joined.code == 0 && joined.err.contains("see this machine as 10.99.0.1"), "{joined:?}");
    let shown = wait_for("the problem", SOON * 3, || {
        Some(skep(manager, "problems").out).filter(|shown| shown.contains("cannot reach node m3"))
    });
    assert_eq!(shown.matches("cannot reach node").count(), 1, "{shown}");
}

#[test]
fn lost_quorum_is_posted_and_never_counts_as_healthy() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(2, 0);
    let hook = Webhook::start(&swarm, 200);
    swarm.machines[0].skep_during_election(&["swarm", "update", "--notify", HOOK]).ok();
    swarm.machines[1].kill_daemon();
    skep(&swarm.machines[0], "problems -q -f severity=error").refused(1);
    wait_for("the message", SOON * 2, || hook.changes("leader/m1").pop());
}

#[test]
fn url_is_tested_and_never_shown() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 0);
    let machine = &swarm.machines[0];
    let hook = Webhook::start(&swarm, 404);
    let refusal = skep(machine, &format!("swarm update --notify {HOOK}")).refused(1);
    hook.status.store(200, Ordering::SeqCst);
    machine.skep_with(&["swarm", "update", "--notify", "-"], HOOK.as_bytes()).ok();
    let shown = refusal + &skep(machine, "audit").ok() + &machine.log();
    assert!(shown.contains("404 Not Found") && shown.matches("URL for notifications").count() == 2, "{shown}");
    assert!(!shown.contains("sesame"), "{shown}");
}

#[test]
fn token_sees_only_the_problems_of_its_stacks() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 0);
    let machine = &swarm.machines[0];
    let flags = "--name shop_web --label com.docker.stack.namespace=shop --constraint node.labels.gpu==yes";
    skep(machine, &format!("{CREATE} {flags} box")).ok();
    for (stack, expected) in [("shop", (5, true)), ("blog", (0, false))] {
        let token = skep(machine, &format!("token create {stack} --role viewer --stack {stack} -q")).ok();
        let mut command = machine.skep_command(&["problems", "-q", "-f", "severity=error"]);
        let result = CommandResult::of(command.env("SKEP_TOKEN", token.trim()).output().unwrap());
        assert_eq!((result.code, result.out == "service/shop_web\n"), expected, "{result:?}");
    }
}

#[test]
fn lost_backup_target_is_loud_until_a_snapshot_succeeds() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::with(1, 0, Machine::serve_metrics);
    let machine = &swarm.machines[0];
    let folder = machine.scratch("target");
    fs::create_dir(&folder).unwrap();
    machine.import_busybox("box");
    skep(machine, &format!("backup-target add disk {}", folder.display())).ok();
    skep(machine, &format!("{CREATE} --name db --mount src=rows,dst=/data box sh -c echo>/data/a;sleep\t999")).ok();
    expect_between(machine, "skep_snapshot_last_success_timestamp_seconds", &["rows", "disk"], (1e9, 1e10));
    fs::rename(&folder, machine.scratch("away")).unwrap();
    assert_eq!(skep(machine, "volume snapshot create rows").code, 1);
    see(machine, "The snapshot of volume rows on m1 to disk failed");
    expect_between(machine, "skep_snapshot_failures", &["rows"], (1.0, 9.0));
    fs::rename(machine.scratch("away"), &folder).unwrap();
    skep(machine, "volume snapshot create rows").ok();
    assert!(!skep(machine, "problems -q").out.contains("snapshot/"));
}

#[test]
fn taken_and_closed_ports_of_the_edge_are_named() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::with(1, 1, Machine::serve_metrics);
    let [manager, worker] = &swarm.machines[..] else { unreachable!() };
    manager.import_busybox("box");
    let other_program = listen(Path::new(&format!("/proc/{}/ns/net", worker.pid())), 443);
    let check = || CommandResult::of(worker.run(&[SKEP, "system", "check", "--config", "/dev/null"])).out;
    assert!(check().contains("uses the port 443/tcp"), "{}", check());
    let flags = "--name web --constraint node.role==manager --http shop.test:80";
    skep(manager, &format!("{CREATE} {flags} box busybox httpd -f")).ok();
    see(manager, "The edge of node m2 does not work");
    expect(manager, "skep_manager_node_edge_failed", &["m2"], 1.0);
    drop(other_program);
    wait_for_value("the doctor", "", || skep(manager, "network doctor --all").err);

    let target = format!("::{}:", worker.address);
    swarm.network.run(&[
        "curl",
        "-sk",
        "-m",
        "60",
        "--noproxy",
        "*",
        "--connect-to",
        &target,
        "https://shop.test/none",
    ]);
    expect(worker, "skep_edge_requests_total", &["web", "4xx"], 1.0);
    expect(worker, "skep_edge_request_duration_seconds_count", &["web"], 1.0);

    assert!(!check().contains("uses the port 443/tcp"), "{}", check());

    let rules = "table inet own { chain input { type filter hook input priority 0; tcp dport 2374 drop; }; }";
    CommandResult::of(worker.run(&["nft", rules])).ok();
    let faults = skep(manager, "network doctor").err;
    assert!(faults.contains("failed to reach the edge"), "{faults}");
}

#[test]
fn full_disk_below_the_volume_of_a_service_is_a_problem() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 0);
    let machine = &swarm.machines[0];
    machine.import_busybox("busybox");
    let disk = Disk::small(&machine.scratch("pg"), 4);
    disk.fill();
    let options =
        format!("volume-opt=type=none,volume-opt=o=bind,volume-opt=device={}", machine.scratch("pg").display());
    skep(machine, &format!("{CREATE} --name db --mount src=pg,dst=/d,{options} busybox sleep 1000")).ok();
    see(machine, "The disk of db is full");
    see(machine, "/pg on node m1");
}

#[test]
fn task_that_never_becomes_healthy_gets_advice_about_its_start() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 0);
    let machine = &swarm.machines[0];
    machine.import_busybox("busybox");
    let check = "--health-cmd false --health-interval 100ms --health-retries 1 --restart-condition none";
    skep(machine, &format!("{CREATE} --name slow {check} busybox sleep 1000")).ok();
    see(machine, "start_period");
}
