//! Published ports, the traffic between nodes, and the connections of confined tasks.

use super::{QUICK, problem, shell, skep, stack};
use crate::support::swarm::Swarm;
use crate::support::{CommandResult, Machine, SOON, TestNetwork, can_run, wait_for, wait_for_value};

/// Counts the packets of VXLAN that arrive in clear.
const COUNT_CLEAR: &str = "add table inet test; add chain inet test in { type filter hook prerouting priority -400; }; \
                           add rule inet test in iifname eth0 udp dport 4789 counter";

/// Returns a manager and a worker that advertise public addresses, and also have private ones.
fn public_swarm(prepare: impl Fn(&mut Machine)) -> Swarm {
    let network = TestNetwork::new();
    let script = "ip addr add 203.0.113.1/24 dev br0; ip addr add 2001:db8::1/64 dev br0 nodad";
    CommandResult::of(network.run(&["sh", "-ec", script])).ok();
    let swarm = Swarm::on(network, 1, 1, |machine| {
        let host = machine.address.rsplit('.').next().unwrap().to_owned();
        let script = format!(
            "ip addr add 203.0.113.{host}/24 dev eth0; ip addr add 2001:db8::{host}/64 dev eth0 nodad; nft '{COUNT_CLEAR}'"
        );
        CommandResult::of(machine.run(&["sh", "-ec", &script])).ok();
        machine.address = format!("203.0.113.{host}");
        prepare(machine);
    });
    swarm.machines.iter().for_each(|machine| machine.import_busybox("box"));
    swarm
}

fn clear_packets(machine: &Machine) -> u64 {
    let rules = CommandResult::of(machine.run(&["nft", "list", "table", "inet", "test"])).ok();
    rules.split("packets ").nth(1).unwrap().split(' ').next().unwrap().parse().unwrap()
}

fn curl(url: &str) -> [&str; 7] {
    ["curl", "-sgo", "/dev/null", "--connect-timeout", "1", "--noproxy", url]
}

fn answers(run: impl Fn(&[&str]) -> std::process::Output, target: &str) -> bool {
    run(&[&curl("*")[..], &[&format!("http://{target}/")]].concat()).status.success()
}

/// A database on the worker, and an idle client on the manager.
fn shop(ports: &str) -> String {
    let on = |role| QUICK.replace("deploy: {", &format!("deploy: {{placement: {{constraints: [node.role=={role}]}}, "));
    let servers = "for port in 22 3306 5432 6379; do httpd -p $$port; done; nc -ll -p 7 -e cat";
    format!(
        "services:\n  db: {{image: box, command: [sh, -c, '{servers}'], ports: [{ports}], {}}}\n  \
         app: {{image: box, command: [sleep, 1d], {}}}\n",
        on("worker"),
        on("manager"),
    )
}

#[test]
fn internet_reaches_only_the_ports_that_are_meant_for_it() {
    if !can_run() {
        return;
    }
    let mut swarm = public_swarm(|_| {});
    let file = shop("'5432:5432', '0.0.0.0:3306:3306', '2222:22', {published: 6379, target: 6379, mode: host}");
    let plan = stack(&swarm.machines[0], "plan", &file).out;
    assert!(
        plan.contains("5432:5432/tcp for nodes and private") && plan.contains("2222:22/tcp for everybody"),
        "{plan}"
    );
    stack(&swarm.machines[0], "deploy", &file).ok();
    let check = |swarm: &Swarm| {
        let open =
            ["203.0.113.11:2222", "203.0.113.11:3306", "[2001:db8::12]:3306", "10.99.0.11:5432", "10.99.0.12:6379"];
        for target in open {
            wait_for(target, SOON, || answers(|it| swarm.network.run(it), target).then_some(()));
        }
        for target in ["203.0.113.11:5432", "[2001:db8::12]:5432", "203.0.113.12:6379", "[2001:db8::12]:6379"] {
            assert!(!answers(|it| swarm.network.run(it), target), "{target} is open");
        }
        for target in ["203.0.113.11:5432", "203.0.113.12:5432", "203.0.113.12:6379"] {
            wait_for(target, SOON, || answers(|it| swarm.machines[0].run(it), target).then_some(()));
        }
    };
    check(&swarm);
    swarm.machines[1].stop();
    swarm.machines[1].start();
    check(&swarm);
    let manager = &swarm.machines[0];
    assert_eq!(shell(manager, "shop_app.1", "echo hi | nc db 7").ok(), "hi\n");
    assert_eq!(swarm.machines.iter().map(clear_packets).sum::<u64>(), 0);
    assert_eq!(problem(manager, "port/") + &problem(manager, "swarm/"), "");

    let again = skep(manager, "service update --publish-add 5432:5432 shop_db");
    assert!(again.code == 0 && again.err.contains("admits only the nodes"), "{again:?}");
    assert!(!answers(|it| swarm.network.run(it), "203.0.113.11:5432"));
}

#[test]
fn port_that_is_open_before_an_upgrade_stays_open_until_its_user_decides() {
    if !can_run() {
        return;
    }
    let old = crate::upgrade::running::build_last_release();
    let mut swarm = public_swarm(|machine| machine.binary.clone_from(&old));
    let file = shop("'5432:5432'");
    stack(&swarm.machines[0], "deploy", &file).ok();
    skep(&swarm.machines[0], "service update --publish-add 5432:5432 shop_db").ok();
    for machine in &mut swarm.machines {
        machine.stop();
        machine.binary = crate::support::SKEP.into();
        machine.start();
    }
    let manager = &swarm.machines[0];
    wait_for("the level", SOON, || (crate::feature_levels::feature_level(manager) > 8).then_some(()));
    skep(manager, "service update --label-add a=b shop_db").ok();
    stack(manager, "deploy", &file).ok();
    wait_for("the open port", SOON, || answers(|it| swarm.network.run(it), "203.0.113.11:5432").then_some(()));
    let cure = problem(manager, "port/").split('`').nth(1).expect("a command").to_owned();
    skep(manager, cure.strip_prefix("skep ").unwrap()).ok();
    assert!(!answers(|it| swarm.network.run(it), "203.0.113.11:5432"));
    assert_eq!(problem(manager, "port/"), "");
}

#[test]
fn upgraded_swarm_moves_to_the_tunnel_when_it_works_and_keeps_its_connections() {
    if !can_run() {
        return;
    }
    // Only a swarm from below level 8 has never chosen its encryption.
    let old = crate::upgrade::running::build_last_release();
    let mut swarm = public_swarm(|machine| {
        machine.binary.clone_from(&old);
        machine.options.push("--feature-level-max=7".to_owned());
    });
    stack(&swarm.machines[0], "deploy", &shop("'5432:5432'")).ok();
    let block =
        "add chain inet test wall { type filter hook input priority 0; }; add rule inet test wall udp dport 4790 drop";
    CommandResult::of(swarm.machines[1].run(&["nft", block])).ok();
    for machine in &mut swarm.machines {
        machine.stop();
        machine.options.clear();
        machine.binary = crate::support::SKEP.into();
        machine.start();
    }
    let [manager, worker] = &swarm.machines[..] else { unreachable!() };
    wait_for("the level", SOON, || (crate::feature_levels::feature_level(manager) > 7).then_some(()));
    worker.wait_until_ready(manager);
    // Each line has more bytes than the MTU.
    let talk = "while sleep 0.2; do busybox printf '%3000s\\n' x; done | nc db 7 >/tmp/echo";
    manager.skep(&["exec", "-d", "shop_app.1", "sh", "-c", talk]).ok();
    let lines = || shell(manager, "shop_app.1", "busybox wc -l </tmp/echo").out.trim().parse().unwrap_or(0_u32);
    let goes_on = || {
        let before = lines();
        wait_for("further lines", SOON, || (lines() > before + 3).then_some(()));
    };
    let is_clear = || {
        let before = clear_packets(worker);
        goes_on();
        clear_packets(worker) > before
    };
    wait_for("a failed test", SOON, || skep(manager, "network doctor").out.contains("4790/udp").then_some(()));
    assert!(is_clear());
    assert!(problem(manager, "swarm/encryption").contains("4790/udp"));

    CommandResult::of(worker.run(&["nft", "flush chain inet test wall"])).ok();
    wait_for_value("the end of the problem", "", || problem(manager, "swarm/encryption"));
    wait_for_value("the tunnel", false, is_clear);
    skep(manager, "swarm update --encrypt-data-path=false").ok();
    wait_for_value("clear packets", true, is_clear);
}

#[test]
fn confined_task_passes_no_allow_and_its_refusals_are_a_problem() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 1);
    swarm.machines.iter().for_each(|machine| machine.import_busybox("box"));
    let manager = &swarm.machines[0];
    let file = |reach: &str| {
        let routes = "[{host: admin.test, port: 80, tls: 'off', allow: [10.0.0.0/8, 172.16.0.0/12]}, {host: shop.test, port: 80, tls: 'off'}]";
        format!(
            "x-skep: {{confine: true, reach: [{reach}]}}\nservices:\n  \
             web: {{image: box, command: [httpd, -f, -h, /etc], x-skep: {{http: {routes}}}, {QUICK}}}\n"
        )
    };
    stack(manager, "deploy", &file("")).ok();
    for node in &swarm.machines {
        let url = format!("http://{}/group", node.address);
        let get = |host: &str| shell(manager, "shop_web.1", &format!("wget -qO- --header 'Host: {host}' {url}"));
        wait_for("the route", SOON, || get("shop.test").out.find("root"));
        assert!(get("admin.test").err.contains("403"), "through {}", node.address);
        let outside = || swarm.network.run(&["curl", "-sf", "--noproxy", "*", "-H", "Host: admin.test", &url]);
        wait_for("the private client", SOON, || outside().status.success().then_some(()));
    }
    assert_eq!(problem(manager, "refused/"), "");
    let target = format!("{}:2377", manager.address);
    let call = || shell(manager, "shop_web.1", &format!("echo | nc -w 3 {} >/dev/null", target.replace(':', " "))).code;
    assert_ne!(call(), 0);
    wait_for("the problem", SOON, || problem(manager, "refused/shop_web").find(&target));
    stack(manager, "deploy", &file(&format!("'{target}'"))).ok();
    assert_eq!(call(), 0);
    wait_for_value("the end of the problem", "", || problem(manager, "refused/"));
}
