//! Tests the veth pairs that a daemon creates in advance for the next containers.

use crate::support::{Machine, TestNetwork, can_run, wait_for_value};

/// Number of spare pairs when the daemon has created all of them.
pub(crate) const SPARE_PAIRS: usize = 48;

fn skep(machine: &Machine, line: &str) -> String {
    machine.skep(&line.split(' ').collect::<Vec<_>>()).ok()
}

fn shell(machine: &Machine, script: &str) -> String {
    let output = machine.run(&["sh", "-c", script]);
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the interface indexes of the spare pairs' host ends.
fn spares(machine: &Machine) -> Vec<String> {
    shell(machine, "ip -o link | grep skep-spare | cut -d: -f1").lines().map(str::to_owned).collect()
}

fn wait_for_spares(machine: &Machine) -> Vec<String> {
    wait_for_value("the number of spare pairs", SPARE_PAIRS, || spares(machine).len());
    spares(machine)
}

/// Creates a service with one task, and returns the name of its container.
fn start_task(machine: &Machine, name: &str, network: &str) -> String {
    let options = "--no-resolve-image --update-monitor 1ms --stop-grace-period 0s";
    skep(machine, &format!("service create {options} --name {name} --network {network} box sleep 10000"));
    skep(machine, &format!("ps -q --filter name={name}")).trim().to_owned()
}

/// Returns a machine that has all its spare pairs. The service `first` runs on the network `wide`.
fn machine_with_spares(network: &TestNetwork) -> Machine {
    let machine = network.machine();
    machine.init();
    machine.import_busybox("box");
    skep(&machine, "network create -d overlay wide");
    start_task(&machine, "first", "wide");
    wait_for_spares(&machine);
    machine
}

fn ping(machine: &Machine, container: &str, target: &str) {
    skep(machine, &format!("exec {container} busybox ping -c 1 -W 30 {target}"));
}

#[test]
fn spare_pair_gets_the_settings_of_its_network() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = machine_with_spares(&network);
    let before = spares(&machine);
    assert_eq!(shell(&machine, "ip -o address | awk '$2 ~ /^sk[0-9a-f]+$/'"), "", "a host end has no address");

    skep(&machine, "network create -d overlay --opt com.docker.network.driver.mtu=1300 narrow");
    let container = start_task(&machine, "second", "narrow");
    for (interface, mtu) in [("eth0", "1300"), ("eth1", "1500")] {
        let read = |file| skep(&machine, &format!("exec {container} cat /sys/class/net/{interface}/{file}"));
        let index = read("iflink").trim().to_owned();
        assert!(before.contains(&index) && !spares(&machine).contains(&index), "{interface} must be a former spare");
        assert_eq!(read("mtu").trim(), mtu);
        let host_end = shell(&machine, &format!("ip -d -o link | grep ^{index}:"));
        for part in [&format!("mtu {mtu} "), " master sk", "group_fwd_mask 0xfffd"] {
            assert!(host_end.contains(part), "{host_end}");
        }
    }
    // The anti-spoofing rules would drop these packets if a hardware address were wrong.
    start_task(&machine, "third", "narrow");
    ping(&machine, &container, "tasks.third");
    ping(&machine, &container, "172.29.0.1");
}

#[test]
fn task_starts_after_another_program_has_deleted_the_spare_pairs() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = machine_with_spares(&network);
    shell(&machine, "ip -o link | grep skep-spare | grep -o 'sk[0-9a-f]*@' | tr -d @ | xargs -n 1 ip link delete");
    let container = start_task(&machine, "second", "wide");
    assert_eq!(skep(&machine, "service ps -q second").lines().count(), 1, "the first attempt must succeed");
    ping(&machine, &container, "tasks.first");
}

#[test]
fn spare_pairs_end_with_the_daemon_and_with_the_swarm() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let mut machine = machine_with_spares(&network);
    let container = start_task(&machine, "second", "wide");
    machine.kill();
    wait_for_value("the number of spare pairs", 0, || spares(&machine).len());

    machine.start();
    machine.wait_until_ready(&machine);
    start_task(&machine, "third", "wide");
    ping(&machine, &container, "tasks.third");
    wait_for_spares(&machine);
    skep(&machine, "swarm leave --force");
    assert_eq!(spares(&machine), Vec::<String>::new());
}
