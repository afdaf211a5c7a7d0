//! Releases a site and disturbs its daemons, while clients use it through all nodes.

use std::fs;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use super::clients::Clients;
use super::site::{CREATE, deploy, edges, get, skep, swarm_with_app};
use crate::support::swarm::{Swarm, voters};
use crate::support::{ELECTION, SOON, can_run, wait_for};

#[derive(Clone, Copy, Debug)]
enum Release {
    StartFirst,
    StopFirst,
    OtherPort,
    Rollback,
    Rename,
    Drain,
}

const RELEASES: [Release; 6] =
    [Release::StartFirst, Release::OtherPort, Release::Rollback, Release::StopFirst, Release::Rename, Release::Drain];

#[derive(Clone, Copy, Debug)]
enum Restart {
    Kill,
    Upgrade,
    Freeze,
    NoQuorum,
}

const RESTARTS: [Restart; 4] = [Restart::Kill, Restart::Upgrade, Restart::Freeze, Restart::NoQuorum];

/// Returns the index of the node that runs the only task.
fn node_of_task(swarm: &Swarm) -> usize {
    let nodes = swarm.machines[0].column(&["stack", "ps", "-f", "desired-state=running", "shop"], "{{.Node}}");
    swarm.machines.iter().position(|machine| nodes.contains(&machine.hostname)).unwrap()
}

/// Makes a release, and checks that its version answers.
fn release(swarm: &Swarm, kind: Release, number: usize) {
    let manager = &swarm.machines[0];
    let file = |name: &str, port: u16, order: &str| {
        format!(
            "services: {{{name}: {{<<: *app, environment: [VERSION={number}, PORT={port}], x-skep: {{http: \
             'shop.test:{port}'}}, deploy: {{update_config: {{order: {order}, monitor: 100ms}}}}}}}}"
        )
    };
    let (result, version) = match kind {
        Release::StartFirst => (deploy(manager, "shop", &file("web", 80, "start-first")), number),
        Release::StopFirst => (deploy(manager, "shop", &file("web", 80, "stop-first")), number),
        Release::OtherPort => (deploy(manager, "shop", &file("web", 81, "start-first")), number),
        Release::Rename => (deploy(manager, "shop", &file("front", 80, "start-first")), number),
        Release::Rollback => (skep(manager, "stack rollback shop"), number - 2),
        Release::Drain => {
            let node = &swarm.machines[node_of_task(swarm)].hostname;
            skep(manager, &format!("node update --availability drain {node}")).ok();
            (skep(manager, &format!("node update --availability active {node}")), number - 1)
        }
    };
    result.ok();
    assert_eq!(get(swarm, number % 3, "https://shop.test"), format!("{version} /"), "{kind:?}");
}

/// Disturbs the daemon on the node of the task, which all requests pass.
fn restart(swarm: &mut Swarm, kind: Restart, clients: &Clients) {
    let node = node_of_task(swarm);
    let machine = &mut swarm.machines[node];
    match kind {
        Restart::Kill => machine.kill_daemon(),
        Restart::Upgrade => {
            let old = edges(machine);
            let copy = machine.scratch(&format!("skep-{}", machine.pid()));
            fs::copy(&machine.binary, &copy).unwrap();
            machine.binary = copy;
            machine.stop();
            machine.start();
            wait_for("a new edge", SOON, || edges(machine).iter().all(|pid| !old.contains(pid)).then_some(()));
        }
        Restart::Freeze => {
            machine.signal(Signal::SIGSTOP);
            clients.check("a frozen daemon");
            machine.signal(Signal::SIGCONT);
            machine.stop();
        }
        Restart::NoQuorum => {
            swarm.machines.iter_mut().for_each(|machine| machine.kill_daemon());
            swarm.machines[node].start();
        }
    }
    clients.check(&format!("{kind:?}"));
    swarm.machines.iter_mut().filter(|machine| !machine.runs()).for_each(|machine| machine.start());
    swarm.wait_until("all nodes", |lines| voters(lines) == 3 && lines.iter().all(|line| line.contains(" Ready")));
    let state = || skep(&swarm.machines[0], "route ls --format {{.State}}").ok_unless(ELECTION);
    wait_for("all edges to report", SOON, || state().filter(|state| state.trim() == "ready"));
    clients.check(&format!("the end of {kind:?}"));
}

/// Spreads the restarts and at least so many requests over the releases.
fn serve_through(releases: usize, restarts: usize, requests: u64, pause: Duration) {
    let mut swarm = swarm_with_app(3, 0);
    release(&swarm, Release::StartFirst, 0);
    let clients = Clients::start(&swarm, pause);
    let mut restarted = 0;
    for (number, kind) in (1..=releases).zip(RELEASES.into_iter().cycle()) {
        release(&swarm, kind, number);
        if restarted < number * restarts / releases {
            restart(&mut swarm, RESTARTS[restarted % RESTARTS.len()], &clients);
            restarted += 1;
        }
        clients.check(&format!("{kind:?}"));
        while clients.answers() < requests * number as u64 / releases as u64 {
            clients.check("no change");
        }
        println!("release {number}: {kind:?}; {restarted} restarts and {} requests so far", clients.answers());
    }
}

#[test]
fn no_request_fails_in_any_kind_of_release_or_restart() {
    if can_run() {
        serve_through(RELEASES.len(), RESTARTS.len(), 1_000, Duration::from_millis(20));
    }
}

#[test]
#[ignore = "takes about 20 minutes"]
fn million_requests_pass_through_hundred_releases_and_ten_restarts() {
    if can_run() {
        serve_through(100, 10, 1_000_000, Duration::ZERO);
    }
}

#[test]
#[ignore = "prints a measurement with --nocapture"]
fn new_route_works_on_five_nodes_when_its_command_returns() {
    if !can_run() {
        return;
    }
    let swarm = swarm_with_app(3, 2);
    skep(&swarm.machines[0], &format!("{CREATE} --name web --http shop.test app")).ok();
    let mut times = Vec::new();
    for number in 0..21 {
        let begun = Instant::now();
        skep(&swarm.machines[0], &format!("service update --http-add n{number}.test web")).ok();
        times.push(begun.elapsed());
        (0..5).for_each(|node| assert_eq!(get(&swarm, node, &format!("https://n{number}.test")), "/"));
    }
    times.sort();
    println!("a new route with its certificate: median {:.1?}, longest {:.1?}", times[10], times[20]);
}
