//! Scenarios in which nodes, tasks, daemons or kernel objects fail.

use std::collections::BTreeSet;
use std::time::Instant;

use anyhow::{Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::lab::{ALL, HTTP_PORT, Lab, PLAIN, check_balancer, of_service, virtual_address};
use super::probe::{echo_megabyte, eventually};
use crate::support::Machine;

/// Shell commands that break a node's network. `delete KIND` deletes all Skep interfaces of that
/// type.
const DAMAGES: [&str; 9] = [
    "delete vxlan",
    "delete bridge",
    "delete veth",
    "ip link delete skep0-wg",
    "ip link set skep0-gw down && ip link set skep0-in down",
    "ip address flush dev skep0-gw && ip address flush dev skep0-in",
    "ip route flush dev skep0-gw && ip route flush dev skep0-in && ip route flush table 23387",
    "ip rule delete pref 99; ip rule delete pref 100",
    "nft flush ruleset",
];

const DELETE: &str = "delete() { ip -br link show type $1 | grep -o '^sk[^ @]*' | xargs -n 1 ip link delete; }";

fn shell(machine: &Machine, script: &str) -> Result<String> {
    let output = machine.run(&["sh", "-c", script]);
    ensure!(output.status.success(), "{script} on {}: {output:?}", machine.hostname);
    Ok(String::from_utf8(output.stdout)?)
}

/// Runs one of the [`DAMAGES`].
pub(super) fn inflict(machine: &Machine, damage: &str) {
    shell(machine, &format!("{DELETE}; {damage}")).unwrap();
}

/// Disconnects a worker until its task is replaced, and uses up all free addresses with other
/// tasks. In other orchestrators, new tasks then get addresses that are still in use on the worker.
pub(super) fn disconnected_node_causes_no_duplicate_task_or_address(lab: &mut Lab) {
    let worker = &lab.swarm.machines[4];
    let old = lab.containers(4..5);
    assert_eq!(old.len(), 2, "{old:?}");
    lab.swarm.network.cable(worker, false);
    lab.swarm.wait_for_line("m5 Down");
    lab.wait_until_current(0..4);

    lab.create("-d --name filler --replicas 4 --network plain --stop-grace-period 100ms", "exec sleep 10000");
    let addresses = eventually("the network to be full", || {
        let states = lab.manager().column(&["service", "ps", "--no-trunc", "filler"], "{{.CurrentState}} {{.Error}}");
        let is_settled = |state: &String| state.starts_with("Running") || state.contains("addresses");
        ensure!(states.len() == 4 && states.iter().all(is_settled), "{states:?}");
        lab.containers(ALL).iter().map(|task| task.address(PLAIN)).collect::<Result<Vec<_>>>()
    });
    assert_eq!(lab.containers(4..5), old, "the worker must keep its tasks");
    assert_eq!(BTreeSet::from_iter(&addresses).len(), addresses.len(), "{addresses:?}");
    lab.skep("service rm filler");

    lab.swarm.network.cable(worker, true);
    lab.swarm.wait_for_line("m5 Ready");
    lab.wait_until_current(ALL);
}

/// Simulates another program that deletes kernel network objects on two nodes: one with a `web`
/// task and one without. In other orchestrators, a damaged node stays unreachable until its daemon
/// restarts.
pub(super) fn deleted_kernel_objects_are_restored(lab: &mut Lab) {
    let tasks = lab.wait_until_current(ALL);
    for damage in DAMAGES {
        for node in [0, tasks.web[0].node] {
            inflict(&lab.swarm.machines[node], damage);
        }
        let damaged = Instant::now();
        let outage = eventually(&format!("traffic after `{damage}`"), || {
            let outage = damaged.elapsed();
            lab.check_traffic(&tasks).map(|()| outage)
        });
        eprintln!("  `{damage}`: all paths worked in a check from {outage:.2?} to {:.2?}", damaged.elapsed());
    }
    assert_eq!(lab.wait_until_current(ALL), tasks, "no task may restart");
}

/// All daemons hang at once, as if a replicated change had deadlocked each of them. In other
/// orchestrators, this stops all traffic.
pub(super) fn traffic_continues_while_all_daemons_hang(lab: &mut Lab) {
    let tasks = lab.wait_until_current(ALL);
    let address = eventually("the virtual address", || virtual_address(&tasks.clients[0], "web", PLAIN));
    lab.swarm.machines.iter().for_each(|machine| machine.signal(Signal::SIGSTOP));
    eventually("traffic without daemons", || {
        tasks.clients.iter().try_for_each(|client| check_balancer(client, address, &tasks.web))?;
        lab.check_ingress(&lab.addresses(ALL), HTTP_PORT.0, &tasks.web)
    });
    lab.swarm.machines.iter().for_each(|machine| machine.signal(Signal::SIGCONT));
    assert_eq!(lab.wait_until_current(ALL), tasks, "no task may restart");
}

/// Ends tasks by a drain, a kill and a reboot. In other orchestrators, dead tasks stay in DNS and
/// in the load balancer, while running tasks disappear from them.
pub(super) fn records_forget_drained_killed_and_rebooted_tasks(lab: &mut Lab) {
    lab.skep("node update --availability drain m5");
    lab.wait_until_current(0..4);
    lab.skep("node update --availability active m5");

    let killed = lab.wait_until_current(ALL).web.remove(0);
    kill(Pid::from_raw(killed.pid.parse().unwrap()), Signal::SIGKILL).unwrap();
    assert!(!lab.wait_until_current(ALL).web.contains(&killed));

    let rebooted = &mut lab.swarm.machines[3];
    rebooted.lose_power();
    rebooted.start();
    lab.wait_until_current(ALL);
}

/// Simulates a VPN with a small MTU between the nodes. In other orchestrators, small requests then
/// work, but large transfers hang.
pub(super) fn large_transfers_work_with_a_small_mtu(lab: &mut Lab) {
    for (mtu, plain, encrypted) in [(1420, ("a", 4), ("b", 5)), (1280, ("c", 6), ("d", 7))] {
        set_mtu(lab, mtu);
        for ((name, byte), option) in [(plain, ""), (encrypted, " --opt encrypted")] {
            lab.skep(&format!("network create --driver overlay --subnet 10.{byte}.0.0/24{option} {name}"));
        }
        let (service, port) = (format!("echo{mtu}"), mtu);
        let options = format!(
            "--name {service} --replicas 2 --replicas-max-per-node 1 --stop-grace-period 100ms -p {port}:7 \
             --network {} --network {}",
            plain.0, encrypted.0
        );
        lab.create(&options, "exec nc -ll -p 7 -e cat");
        let tasks = of_service(&lab.containers(ALL), &service);
        for network in [plain, encrypted] {
            let target = (tasks[1].address(network).unwrap(), 7);
            eventually("a transfer between tasks", || tasks[0].inside(|| echo_megabyte(target)));
        }
        for node in lab.addresses(ALL) {
            eventually("a transfer through a published port", || lab.outside(|| echo_megabyte((node, port))));
        }
        lab.skep(&format!("service rm {service}"));
    }
}

/// Sets the MTU of the network between the machines, and waits until the daemons have noticed it.
fn set_mtu(lab: &Lab, mtu: u16) {
    for (number, machine) in (1..).zip(&lab.swarm.machines) {
        let port = lab.swarm.network.run(&["sh", "-c", &format!("ip link set p{number} mtu {mtu}")]);
        assert!(port.status.success(), "{port:?}");
        shell(machine, &format!("ip link set eth0 mtu {mtu}")).unwrap();
    }
    for machine in &lab.swarm.machines {
        eventually("the new MTU", || shell(machine, &format!("ip link show skep0-in | grep 'mtu {} '", mtu - 50)));
    }
}
