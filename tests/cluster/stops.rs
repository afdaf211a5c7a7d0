//! Tests the end of a task whose clients keep their connections open.

use crate::support::swarm::Swarm;
use crate::support::{Machine, SOON, TestNetwork, can_run, wait_for};

/// Accepts connections, and never answers.
const SERVER: &str = "nc -ll -p 7 -e sleep 999";

/// Sends a request, and waits for the answer, like a queue worker.
const WORKER: &str = "until (echo pop; sleep 999) | { nc db 7; echo ended; }; do sleep 1; done";

fn create(manager: &Machine, name: &str, flags: &str, script: &str) {
    let line = format!("service create --name {name} --network back --update-monitor 1ms {flags} tools sh -c");
    manager.skep(&line.split(' ').chain([script]).collect::<Vec<_>>()).ok();
}

fn wait_for_request(manager: &Machine) {
    let connections = || manager.skep(&["exec", "db", "cat", "/proc/net/tcp", "/proc/net/tcp6"]).out;
    wait_for("the unread request", SOON, || connections().find(" 01 00000000:00000004"));
}

fn single(network: &TestNetwork) -> Machine {
    let machine = network.machine();
    machine.init();
    machine.import_busybox("tools");
    machine.skep(&["network", "create", "-d", "overlay", "back"]).ok();
    machine
}

#[test]
fn blocked_client_does_not_hold_the_only_task() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = &single(&network);
    create(machine, "db", "--init --stop-grace-period 1h", SERVER);
    create(machine, "worker", "--stop-signal KILL", WORKER);
    wait_for_request(machine);
    machine.skep(&["service", "scale", "--timeout", "60s", "db=0"]).ok();
}

#[test]
fn command_and_task_name_a_kill_at_the_end_of_the_grace_period() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = &single(&network);
    create(machine, "db", "--stop-grace-period 1s", "exec sleep 999");
    let warning = machine.skep(&["service", "restart", "db"]).err;
    assert!(warning.contains("raise `stop_grace_period`"), "{warning}");
    let tasks = machine.skep(&["service", "ps", "--no-trunc", "db"]).ok();
    assert!(tasks.contains("killed, because it still ran"), "{tasks}");
}

#[test]
fn program_that_installs_its_handler_after_the_stop_signal_gets_the_signal_again() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = &single(&network);
    // The hook ends the start of the program. Its handler comes later than the signal, unless the machine stalls.
    let late = "sleep 2; trap exit TERM; sleep 999 & wait";
    // Node.js starts with a handler like the second one.
    let starts =
        [("db", "until [ -e /go ]; do sleep 0.1; done"), ("node", "trap 'trap - TERM' TERM; sleep 999 & wait")];
    let line = |(name, start): (&str, &str)| {
        format!(
            "  {name}: {{image: tools, command: [sh, -c, \"{start}; {late}\"], stop_grace_period: 1h, \
             pre_stop: [{{command: [sh, -c, ': >/go']}}], deploy: {{update_config: {{monitor: 1ms}}}}}}\n"
        )
    };
    let file = format!("services:\n{}", starts.map(line).concat());
    machine.skep_with(&["stack", "deploy", "--resolve-image", "never", "-c", "-", "shop"], file.as_bytes()).ok();
    machine.skep(&["service", "scale", "--timeout", "60s", "shop_db=0", "shop_node=0"]).ok();
}

#[test]
fn connection_to_a_lost_node_ends_when_the_replacement_is_ready() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(1, 1);
    let [manager, worker] = &mut swarm.machines[..] else { unreachable!() };
    [&manager, &worker].iter().for_each(|machine| machine.import_busybox("tools"));
    manager.skep(&["network", "create", "-d", "overlay", "back"]).ok();
    create(manager, "db", "--stop-signal KILL --constraint-pref node.role==worker", SERVER);
    create(manager, "worker", "--stop-signal KILL --constraint node.role==manager", WORKER);
    wait_for_request(manager);
    swarm.network.cable(worker, false);
    wait_for("the end of the connection", SOON, || manager.skep(&["service", "logs", "worker"]).out.find("ended"));
}

#[test]
fn program_of_a_stack_gets_more_time_only_if_it_handles_its_signal() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = &single(&network);
    let file = machine.scratch("compose.yaml");
    let working = r#"command: [sh, -c, 'trap "sleep 13; echo finished; exit" TERM; echo ready; sleep 999 & wait']"#;
    let services = [
        ("slow", working),
        ("init", &format!("{working}, init: true")),
        ("deaf", "command: [sleep, '999']"),
        ("written", &format!("{working}, stop_grace_period: 10s")),
    ];
    let line = |(name, keys): (&str, &str)| {
        format!("  {name}: {{image: tools, {keys}, deploy: {{update_config: {{monitor: 1ms}}}}}}\n")
    };
    std::fs::write(&file, format!("services:\n{}", services.map(line).concat())).unwrap();
    machine.skep(&["stack", "deploy", "-c", &file.display().to_string(), "a"]).ok();
    let count = |word: &str| machine.skep(&["stack", "logs", "--grep", word, "a"]).out.matches(word).count();
    wait_for("the handlers", SOON, || (count("ready") == 3).then_some(()));
    machine.skep(&["service", "scale", "a_slow=0", "a_init=0", "a_deaf=0", "a_written=0"]).ok();
    wait_for("the end of two shutdowns", SOON, || (count("finished") == 2).then_some(()));
    let kills = || {
        let timeline = machine.skep(&["timeline", "a"]).out;
        services.map(|(name, _)| timeline.contains(&format!("a_{name}.1 was killed, because it still ran 10s")))
    };
    wait_for("the kills in the timeline", SOON, || (kills() == [false, false, true, true]).then_some(()));
}
