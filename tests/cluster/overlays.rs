//! Tests overlay networks and ingress ports across three nodes.

use std::collections::BTreeSet;

use crate::support::swarm::Swarm;
use crate::support::{Machine, SOON, can_run, wait_for};

/// Answers each connection to port 80 with the name of the node and the address of the client.
const SERVER: &str = "exec nc -ll -p 80 -e sh -c 'echo $SKEP_NODE; busybox netstat -tn'";

/// Creates a service of the image `box` that runs `script`. `options` are separated by spaces.
fn create(manager: &Machine, options: &str, script: &str) {
    let common = "service create --no-resolve-image --update-monitor 100ms --stop-grace-period 1s";
    let words: Vec<&str> = common.split(' ').chain(options.split(' ')).chain(["box", "sh", "-c", script]).collect();
    manager.skep(&words).ok();
}

/// Runs a script in the task of a service on this machine, and returns its output.
fn in_task(machine: &Machine, service: &str, script: &str) -> String {
    let container = machine.skep(&["ps", "-q", "--filter", &format!("name=^{service}[.]")]).ok();
    machine.skep(&["exec", container.trim(), "sh", "-c", script]).out
}

/// Connects from `client` to a DNS name repeatedly, until exactly the expected nodes have answered.
fn expect_answers(client: &Machine, name: &str, nodes: &[&str]) {
    let script = format!("for i in $(seq 12); do nc -w 1 {name} 80 </dev/null | head -n 1; done");
    wait_for(&format!("{name} to lead to {nodes:?}"), SOON, || {
        let output = in_task(client, "client", &script);
        let answers: Vec<&str> = output.lines().collect();
        (answers.len() == 12 && BTreeSet::from_iter(answers) == nodes.iter().copied().collect()).then_some(())
    });
}

/// Resolves a DNS name, and returns its addresses on the network `back`.
fn resolve(machine: &Machine, service: &str, name: &str) -> BTreeSet<String> {
    let output = in_task(machine, service, &format!("busybox nslookup -type=a {name}."));
    output.split_whitespace().filter(|word| word.starts_with("10.1.0.")).map(str::to_owned).collect()
}

#[test]
fn services_are_reachable_from_other_nodes() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(1, 2);
    swarm.machines.iter().for_each(|machine| machine.import_busybox("box"));
    let [first, second, third] = &swarm.machines[..] else { panic!("three machines") };
    first.skep(&["network", "create", "--driver", "overlay", "--subnet", "10.1.0.0/24", "back"]).ok();
    first.skep(&["network", "create", "--driver", "overlay", "other"]).ok();
    first.skep(&["network", "rm", "ingress"]).ok();
    first.skep(&["network", "create", "--driver", "overlay", "--ingress", "--subnet", "10.11.0.0/24", "mesh"]).ok();
    let web = "--name web --network name=back,alias=www -p 8080:80 --mode global --constraint node.hostname!=m3";
    create(first, web, SERVER);
    create(first, "--name client --network back --constraint node.hostname==m3", "exec sleep 1000");
    create(first, "--name stranger --network other --constraint node.hostname==m2", "exec sleep 1000");

    expect_answers(third, "web", &["m1", "m2"]);
    let (tasks, own) = (resolve(third, "client", "tasks.web"), resolve(third, "client", "www"));
    assert_eq!((tasks.len(), own), (2, ["10.1.0.2".to_owned()].into()), "{tasks:?}");

    assert_eq!(third.column(&["network", "ls", "--filter", "driver=overlay"], "{{.Name}}"), ["back"]);
    assert!(third.skep(&["network", "inspect", "back"]).ok().contains("client.1."));
    assert!(third.skep(&["network", "rm", "back"]).refused(1).contains("not a swarm manager"));

    assert!(resolve(second, "stranger", "tasks.web").is_empty());
    for task in &tasks {
        assert_eq!(in_task(second, "stranger", &format!("nc -w 1 {task} 80 </dev/null")), "", "networks are isolated");
    }

    let expect_port = |swarm: &Swarm, index: usize| {
        let script = format!("sleep 0.2 | busybox nc -w 2 {} 8080", swarm.machines[index].address);
        wait_for("a task to see the address of the client", SOON, || {
            let answer = swarm.network.run(&["sh", "-c", &script]);
            String::from_utf8_lossy(&answer.stdout).contains("10.99.0.1:").then_some(())
        });
    };
    (0..3).for_each(|index| expect_port(&swarm, index));
    assert!(first.skep(&["network", "rm", "back"]).refused(1).contains("client, web"));
    assert!(first.skep(&["network", "rm", "mesh"]).refused(1).contains("service web publishes a port"));
    assert!(String::from_utf8_lossy(&third.run(&["ip", "address"]).stdout).contains("inet 10.11.0."));

    wait_for("reports without faults from all nodes", SOON, || {
        let doctor = first.skep(&["network", "doctor", "--all", "--format", "{{.Node}} {{.Complete}}"]);
        (doctor.code == 0 && doctor.out == "m1 true\nm2 true\nm3 true\n").then_some(())
    });

    let delete = "ip -o link show type vxlan | cut -d: -f2 | xargs -n 1 ip link delete";
    assert!(third.run(&["sh", "-c", delete]).status.success());
    expect_answers(third, "web", &["m1", "m2"]);
    expect_port(&swarm, 2);

    first.skep(&["service", "update", "--constraint-add", "node.hostname!=m2", "web"]).ok();
    expect_answers(third, "web", &["m1"]);
    wait_for("one address for tasks.web", SOON, || (resolve(third, "client", "tasks.web").len() == 1).then_some(()));

    // Even without a leader, a restarted daemon restores the networks that the previous daemon has
    // stored.
    swarm.machines[0].kill();
    swarm.machines[2].stop();
    swarm.machines[2].start();
    expect_answers(&swarm.machines[2], "web", &["m1"]);
    expect_port(&swarm, 2);
}

/// The replicas of `db` are not healthy until the test creates a file. The service `other` belongs to
/// another stack, and has the same alias.
#[test]
fn starting_tasks_reach_themselves_and_their_peers() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 1);
    swarm.machines.iter().for_each(|machine| machine.import_busybox("box"));
    let [first, second] = &swarm.machines[..] else { panic!("two machines") };
    first.skep(&["network", "create", "--driver", "overlay", "--subnet", "10.1.0.0/24", "back"]).ok();
    let stack =
        |name| format!("--label com.docker.stack.namespace={name} --container-label com.docker.stack.namespace={name}");
    let on_first = "--constraint node.hostname==m1";
    create(first, &format!("--name other --network name=back,alias=api {on_first} {}", stack("blog")), SERVER);
    create(first, &format!("--name client --network back {on_first} {}", stack("shop")), "exec sleep 1000");
    let health =
        "--health-cmd cat</healthy --health-interval 100ms --health-start-period 1h --health-start-interval 100ms";
    let db = format!("--detach --name db --network name=back,alias=api --mode global {health} {}", stack("shop"));
    create(first, &db, SERVER);

    let ask =
        |machine, service, name: &str| in_task(machine, service, &format!("nc -w 1 {name} 80 </dev/null | head -n 1"));
    for (machine, peer, node) in [(first, second, "m1\n"), (second, first, "m2\n")] {
        wait_for("a task to reach itself", SOON, || (ask(machine, "db", "db") == node).then_some(()));
        assert_eq!(ask(machine, "db", "api"), node);
        let hostname = in_task(machine, "db", "cat /etc/hostname");
        wait_for("a task to reach its peer", SOON, || (ask(peer, "db", hostname.trim()) == node).then_some(()));
        let container = machine.skep(&["ps", "-q", "--filter", "name=^db[.]"]).ok();
        let format = "{{json .NetworkSettings.Networks.back.DNSNames}}";
        assert!(machine.skep(&["inspect", "--format", format, container.trim()]).ok().contains(&hostname[..12]));
    }
    assert_eq!(resolve(second, "db", "tasks.db").len(), 2);
    assert_eq!((ask(first, "client", "api"), resolve(first, "client", "tasks.api")), Default::default());

    in_task(second, "db", "echo >/healthy");
    expect_answers(first, "api", &["m2"]);
    assert_eq!((ask(first, "db", "db").as_str(), resolve(first, "client", "tasks.api").len()), ("m1\n", 1));
}

#[test]
fn host_mtu_limits_the_overlay_mtu() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 0);
    let manager = &swarm.machines[0];
    manager.import_busybox("box");
    for chosen in [1400, 1500, 9000] {
        let (option, name) = (format!("com.docker.network.driver.mtu={chosen}"), format!("net{chosen}"));
        manager.skep(&["network", "create", "--driver", "overlay", "--opt", &option, &name]).ok();
    }
    for (chosen, used) in [(1400, "1400"), (1500, "1450")] {
        create(manager, &format!("--name s{chosen} --network net{chosen}"), "exec sleep 1000");
        assert_eq!(in_task(manager, &format!("s{chosen}"), "cat /sys/class/net/eth0/mtu").trim(), used);
    }
    manager.skep(&["service", "update", "--detach", "--network-add", "net1500", "s1400"]).ok();
    let diff = manager.skep(&["service", "diff", "s1400"]).ok();
    assert!(diff.contains("Target=net1500") && !diff.contains("null"), "{diff}");

    let words = ["service", "create", "--no-resolve-image", "--network", "net9000", "box", "sleep", "1000"];
    let refused = manager.skep(&words);
    let reason = "its MTU is 9000, but the interface to the other nodes has an MTU of 1500";
    assert!(refused.err.contains(reason), "{}", refused.err);
}

#[test]
fn changing_the_node_mtu_updates_the_task_mtu() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 0);
    let manager = &swarm.machines[0];
    manager.import_busybox("box");
    let limit = "com.docker.network.driver.mtu=1400";
    manager.skep(&["network", "create", "--driver", "overlay", "free"]).ok();
    manager.skep(&["network", "create", "--driver", "overlay", "--opt", limit, "limited"]).ok();
    create(manager, "--name web --network free --network limited", "exec sleep 1000");
    for (mtu, expected) in [(1400, "1350\n1350"), (9000, "8950\n1400")] {
        let changed = manager.run(&["ip", "link", "set", "eth0", "mtu", &mtu.to_string()]);
        assert!(changed.status.success(), "{changed:?}");
        wait_for(&format!("the task to follow the MTU {mtu}"), SOON, || {
            (in_task(manager, "web", "cat /sys/class/net/eth0/mtu /sys/class/net/eth1/mtu").trim() == expected)
                .then_some(())
        });
    }
}

#[test]
fn task_that_was_stopped_before_its_start_frees_its_address() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 0);
    let manager = &swarm.machines[0];
    manager.import_busybox("box");
    manager.skep(&["network", "create", "--driver", "overlay", "back"]).ok();
    create(manager, "--name app --network back --restart-delay 1h", "exec sleep 1000");
    manager.skep(&["kill", manager.skep(&["ps", "-q"]).ok().trim()]).ok();
    let states = || manager.column(&["service", "ps", "app"], "{{.CurrentState}}").concat();
    wait_for("the next task to wait for its start", SOON, || states().contains("Ready").then_some(()));
    for _ in 0..3 {
        manager.skep(&["service", "update", "--force", "app"]).ok();
    }
    assert!(!states().contains("Rejected"), "{}", states());
    assert_eq!(manager.skep(&["ps", "-aq", "--filter", "status=created"]).ok(), "");
}
