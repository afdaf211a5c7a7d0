//! Tests many operations at the same time, and operations that are repeated many times.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::thread;

use crate::support::{Machine, SOON, TestNetwork, can_run, repeat_until, wait_for, wait_for_value};

/// Returns the number of containers that have files on the machine's disk.
fn kept_containers(machine: &Machine) -> usize {
    fs::read_dir(machine.data_dir().join("containers")).map(|dir| dir.flatten().count()).unwrap_or_default()
}

/// Simulates a program that keeps crashing right after it starts. In other orchestrators, each
/// crash leaves an old task and a container behind. After some days, the disk is full.
#[test]
fn crash_loop_does_not_fill_the_disk() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.init();
    machine.import_busybox("box");
    let without_backoff = ["--restart-delay", "1ms", "--restart-max-delay", "0"];
    machine
        .skep(&[&["service", "create", "-d", "--name", "crash"], &without_backoff[..], &["box", "false"]].concat())
        .ok();
    let mut seen = BTreeSet::new();
    let tasks = || machine.column(&["service", "ps", "--no-trunc", "crash"], "{{.ID}}");
    repeat_until("the program to crash often", SOON * 2, || {
        seen.extend(tasks());
        (seen.len() >= 40).then_some(())
    });
    // The manager keeps five old tasks and removes the rest. The cleanup may lag behind, but it
    // must make progress while the program keeps crashing.
    wait_for("old tasks and containers to be removed", SOON, || {
        (tasks().len() <= 10 && kept_containers(&machine) <= 10).then_some(())
    });
    machine.skep(&["service", "create", "--name", "web", "skep/hello"]).ok();
    machine.skep(&["service", "rm", "crash"]).ok();
    wait_for("all containers of the service to be removed", SOON, || (kept_containers(&machine) == 1).then_some(()));
}

/// A script creates and removes services without waiting. In other orchestrators, the new services
/// conflict with names and networks of the old ones.
#[test]
fn service_can_be_recreated_immediately_after_removal() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let (manager, worker) = (network.machine(), network.machine());
    manager.init();
    worker.join(&manager);
    for _ in 0..15 {
        for (name, port) in [("web", "8080:80"), ("api", "8081:80")] {
            manager
                .skep(&["service", "create", "-d", "--name", name, "--replicas", "2", "-p", port, "skep/hello"])
                .ok();
        }
        manager.skep(&["service", "rm", "web", "api"]).ok();
    }
    for (name, port) in [("web", "8080:80"), ("api", "8081:80")] {
        manager.skep(&["service", "create", "--name", name, "--replicas", "2", "-p", port, "skep/hello"]).ok();
    }
    wait_for_value("the running containers", 4, || manager.container_pids().len() + worker.container_pids().len());
    wait_for("all other containers to be removed", SOON, || {
        (kept_containers(&manager) + kept_containers(&worker) == 4).then_some(())
    });
}

/// A hundred containers start on one machine at the same time. In other orchestrators, this takes
/// minutes or hangs.
#[test]
fn one_machine_starts_a_hundred_containers_at_once() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.init();
    machine.skep(&["service", "create", "--name", "many", "--replicas", "100", "skep/hello"]).ok();
    let pids: BTreeSet<String> = machine.container_pids().into_iter().map(|(_, pid)| pid).collect();
    assert_eq!(pids.len(), 100);
    machine.skep(&["service", "rm", "many"]).ok();
    wait_for("all containers to be removed", SOON, || (kept_containers(&machine) == 0).then_some(()));
}

/// A client that sends requests without a pause, and the status codes that it has received.
struct Client {
    curl: Child,
    codes: Receiver<String>,
}

impl Client {
    /// Starts the client. If `keeps` is true, the client uses keep-alive. Otherwise, it opens a new
    /// connection for each request.
    fn new(network: &TestNetwork, url: &str, keeps: bool) -> Self {
        let asked = format!("{url}/?[1-1000000]");
        let close = ["-H", "Connection: close"];
        let mut arguments = vec!["curl", "-s", "-o", "/dev/null", "-w", "%{http_code} %{errormsg}\n", "--no-buffer"];
        arguments.extend(if keeps { &[][..] } else { &close[..] });
        arguments.push(&asked);
        let mut curl =
            network.command(&arguments).stdout(Stdio::piped()).stdin(Stdio::null()).spawn().expect("run curl");
        let out = curl.stdout.take().expect("it is piped");
        let (say, codes) = channel();
        thread::spawn(move || BufReader::new(out).lines().map_while(Result::ok).try_for_each(|line| say.send(line)));
        Self { curl, codes }
    }

    /// Waits for `count` further answers. All of them must be successful.
    fn expect_successes(&self, count: usize) {
        for _ in 0..count {
            let code = self.codes.recv_timeout(SOON).expect("an answer in time");
            assert!(code.starts_with("200"), "{code}");
        }
    }

    /// Checks all answers that have arrived since the last check, and returns their number. All of
    /// them must be successful.
    fn count_successes(&self) -> usize {
        let codes: Vec<String> = self.codes.try_iter().collect();
        let bad: Vec<&String> = codes.iter().filter(|code| !code.starts_with("200")).collect();
        assert!(bad.is_empty(), "{} of {} requests failed: {bad:?}", bad.len(), codes.len());
        codes.len()
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        drop(self.curl.kill());
        drop(self.curl.wait());
    }
}

/// A service is updated while clients use it. Docker Swarm still routes some requests to tasks that
/// have already stopped.
#[test]
fn no_request_fails_while_a_service_is_updated() {
    if !can_run() {
        return;
    }
    // Run this test alone, because its clients use all CPUs. A stopping task waits only a limited
    // time for open connections, and extra load could delay a request beyond that limit.
    let network = TestNetwork::alone();
    let machine = network.machine();
    machine.init();
    let first =
        ["service", "create", "--name", "web", "--replicas", "2", "-p", "8080:80", "--update-order", "start-first"];
    machine.skep(&[&first[..], &["skep/hello"]].concat()).ok();
    let url = format!("http://{}:8080", machine.address);
    let clients = [true, false].map(|keeps| Client::new(&network, &url, keeps));
    clients.iter().for_each(|client| client.expect_successes(20));
    let before = machine.container_pids();
    for round in 0..3 {
        machine.skep(&["service", "update", "--env-add", &format!("ROUND={round}"), "web"]).ok();
    }
    clients.iter().for_each(|client| client.expect_successes(20));
    let asked: usize = clients.iter().map(Client::count_successes).sum();
    assert!(machine.container_pids().iter().all(|pid| !before.contains(pid)), "every task must be replaced");
    eprintln!("{asked} requests during three updates, none failed");
}

/// Script of a container that answers each request after three seconds. After SIGTERM, it finishes
/// the running requests and ends.
const SLOW_ANSWERS: &str = "trap 'wait; exit 0' TERM; while true; do \
    nc -l -p 80 -e sh -c 'while read line; do [ ${#line} -gt 1 ] || break; done; : >/asked; sleep 3; echo HTTP/1.0 200 OK; echo; echo $SKEP_TASK' \
    & wait $!; done";

/// A long request runs while its task is replaced. In other orchestrators, this interrupts the
/// request.
#[test]
fn update_does_not_interrupt_a_long_request() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.init();
    machine.import_busybox("box");
    let options = ["-p", "8080:80", "--update-order", "start-first", "--stop-grace-period", "60s"];
    let create = [&["service", "create", "--name", "slow"], &options[..], &["box", "sh", "-c", SLOW_ANSWERS]].concat();
    machine.skep(&create).ok();
    let old = machine.container_pids();
    let url = format!("http://{}:8080", machine.address);
    // The task can be RUNNING before its program listens on the port. So `curl` retries refused
    // connections.
    let curl = ["curl", "-s", "--retry", "100", "--retry-connrefused", "--retry-delay", "0", url.as_str()];
    let asking = network.command(&curl).stdout(Stdio::piped()).stdin(Stdio::null()).spawn().expect("run curl");
    let asked = format!("/proc/{}/root/asked", old[0].1);
    repeat_until("the request to be under way", SOON, || fs::metadata(&asked).ok());
    machine.skep(&["service", "update", "--force", "slow"]).ok();
    let answer = asking.wait_with_output().expect("an answer");
    let name = old[0].0.trim_start_matches('/');
    assert_eq!(String::from_utf8_lossy(&answer.stdout).trim(), name, "the old task has answered: {answer:?}");
    assert!(machine.container_pids().iter().all(|pid| !old.contains(pid)), "the task must be replaced");
}
