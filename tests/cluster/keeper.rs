//! Tests that containers do not notice the absence of their daemon.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::support::swarm::Swarm;
use crate::support::{Machine, SOON, TestNetwork, can_run, wait_for, wait_for_value};

/// Runs a busybox command in the network namespace of a process, and returns its output.
fn beside(pid: &str, command: &str) -> String {
    let mut nsenter = Command::new("nsenter");
    let output = nsenter.args(["-t", pid, "-n", "busybox"]).args(command.split(' ')).output().unwrap();
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn resolves(pid: &str, name: &str, address: &str) -> bool {
    beside(pid, &format!("nslookup -type=a {name}. 127.0.0.11")).contains(address)
}

fn run(machine: &Machine, line: &str) -> String {
    machine.skep(&line.split(' ').collect::<Vec<_>>()).ok()
}

fn wait_for_status(swarm: &Swarm, index: usize, status: &str) {
    let start = format!("{} {status}", swarm.machines[index].hostname);
    swarm.wait_until(&start, |lines| lines.iter().any(|line| line.starts_with(&start)));
}

#[test]
fn tasks_and_names_outlast_the_daemon_of_the_leader() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(3, 1);
    run(&swarm.machines[0], "network create --driver overlay --subnet 10.1.0.0/24 back");
    run(
        &swarm.machines[0],
        "service create --name web --network back --replicas 3 --constraint node.role==manager skep/hello",
    );
    let pids = |swarm: &Swarm| swarm.machines[..3].iter().map(Machine::container_pids).collect::<Vec<_>>();
    let before = pids(&swarm);
    for signal in [Signal::SIGTERM, Signal::SIGKILL, Signal::SIGSTOP] {
        let leader = swarm.leader();
        match signal {
            Signal::SIGTERM => swarm.machines[leader].stop(),
            Signal::SIGKILL => swarm.machines[leader].kill_daemon(),
            _ => swarm.machines[leader].signal(signal),
        }
        swarm.hanging = Some(leader);
        wait_for_status(&swarm, leader, "Disconnected");
        // The worker is the clock: it is lost later than the daemon, so it would be down later.
        swarm.machines[3].kill();
        wait_for_status(&swarm, 3, "Down");
        wait_for_status(&swarm, leader, "Disconnected");
        assert!(resolves(&before[leader][0].1, "web", "10.1.0.2"), "{signal}");

        if signal == Signal::SIGSTOP {
            swarm.machines[leader].signal(Signal::SIGCONT)
        } else {
            swarm.machines[leader].start()
        }
        swarm.hanging = None;
        swarm.machines[3].start();
        swarm.wait_until("all nodes to be ready", |lines| lines.iter().all(|line| line.contains(" Ready")));
        assert_eq!(pids(&swarm), before, "{signal}");
        wait_for_value("the number of keepers", 1, || swarm.machines[leader].keepers().len());
    }
}

#[test]
fn ended_task_is_replaced_at_once_and_the_others_after_the_grace_period() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(1, 1);
    run(&swarm.machines[0], "swarm update --daemon-grace-period 1h");
    run(&swarm.machines[0], "service create --name web --replicas 4 --restart-delay 10ms skep/hello");
    let victim = swarm.machines[1].container_pids().remove(0).1;
    swarm.machines[1].kill_daemon();
    wait_for_status(&swarm, 1, "Disconnected");
    let manager = &swarm.machines[0];
    assert!(run(manager, "node inspect --pretty m2").contains("its daemon is away"));

    kill(Pid::from_raw(victim.parse().unwrap()), Signal::SIGKILL).unwrap();
    wait_for_value("the tasks of the manager", 3, || manager.container_pids().len());
    assert!(run(manager, "service ps --no-trunc web").contains("non-zero exit (137)"));
    wait_for_status(&swarm, 1, "Disconnected");

    run(manager, "swarm update --daemon-grace-period 1s");
    wait_for_value("the tasks of the manager", 4, || manager.container_pids().len());
    assert!(run(manager, "node inspect --pretty m2").contains("its daemon has been away for more than 1.0 s"));
}

#[test]
fn mounted_socket_and_names_outlast_the_daemon_and_the_keeper() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut machine = network.machine();
    run(&machine, "network create --subnet 10.1.0.0/24 back");
    let socket = machine.run_dir().join("docker.sock");
    run(&machine, &format!("run -d --name app --network back -v {}:/api.sock skep/hello", socket.display()));
    run(&machine, "run -d --name db --network back --ip 10.1.0.9 skep/hello");
    let [(_, a), (_, b)] = &machine.container_pids()[..] else { panic!("two containers") };
    let ping = || {
        let (mut stream, mut answer) =
            (UnixStream::connect(format!("/proc/{a}/root/api.sock")).unwrap(), String::new());
        stream.set_read_timeout(Some(SOON)).unwrap();
        stream.write_all(b"GET /_ping HTTP/1.1\r\nHost: d\r\nConnection: close\r\n\r\n").unwrap();
        stream.read_to_string(&mut answer).unwrap();
        answer
    };

    let first = machine.keepers();
    assert_eq!(machine.signal_keepers(Signal::SIGKILL), 1);
    wait_for("another keeper", SOON, || (machine.keepers() != first && resolves(a, "db", "10.1.0.9")).then_some(()));
    machine.stop();
    assert!(resolves(a, "db", "10.1.0.9") && ping().starts_with("HTTP/1.1 503"));
    assert!(machine.skep(&["ps"]).refused(1).contains("is the daemon running?"));

    kill(Pid::from_raw(b.parse().unwrap()), Signal::SIGKILL).unwrap();
    machine.start();
    assert!(ping().starts_with("HTTP/1.1 200"));
    wait_for("the name of the ended container to go", SOON, || (!resolves(a, "db", "10.1.0.9")).then_some(()));
    assert!(resolves(a, "app", "10.1.0."));

    machine.kill_daemon();
    kill(Pid::from_raw(a.parse().unwrap()), Signal::SIGKILL).unwrap();
    wait_for_value("the number of keepers without containers", 0, || machine.keepers().len());
}

/// The keeper reports the task of the worker. The agent reports the task of the only manager.
#[test]
fn halted_task_gets_a_successor_although_it_must_not_restart() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(1, 1);
    let create = "service create --mode global --restart-condition none --update-monitor 1ms --name web skep/hello";
    run(&swarm.machines[0], create);
    let count = |manager: &Machine, state: &str, error: &str| {
        let tasks = manager.column(&["service", "ps", "--no-trunc", "web"], "{{.CurrentState}} {{.Error}}");
        tasks.iter().filter(|task| task.starts_with(state) && task.contains(error)).count()
    };
    for (index, halted) in [(1, 1), (0, 2)] {
        let machine = &mut swarm.machines[index];
        let halt =
            format!("halt --data-dir {} --run-dir {}", machine.data_dir().display(), machine.run_dir().display());
        assert!(machine.skep(&halt.split(' ').collect::<Vec<_>>()).refused(1).contains("stop it first"));
        machine.stop();
        assert_eq!(run(machine, &halt), "Stopped containers: 1\n");
        if index == 0 {
            machine.start();
        }
        wait_for_value("halted tasks", halted, || count(&swarm.machines[0], "Shutdown", "shutdown of the machine"));
        if index == 1 {
            swarm.machines[1].start();
        }
        wait_for_value("running tasks", 2, || count(&swarm.machines[0], "Running", ""));
    }
}
