//! Tests IPv6 clients of published ports, and outbound IPv6 traffic from tasks.

use crate::support::swarm::Swarm;
use crate::support::{Machine, SOON, can_run, wait_for};

/// Creates a service with one task on m1 that runs `script`. `options` are separated by spaces.
fn create(manager: &Machine, options: &str, script: &str) {
    let common = "service create -d --no-resolve-image --stop-grace-period 1s --constraint node.hostname==m1";
    let words: Vec<&str> = common.split(' ').chain(options.split(' ')).chain(["box", "sh", "-c", script]).collect();
    manager.skep(&words).ok();
}

#[test]
fn task_sees_the_address_of_an_ipv6_client() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::with(1, 1, |machine| {
        let address = format!("fd99::1{}/64", machine.hostname.trim_start_matches('m'));
        assert!(machine.run(&["ip", "address", "add", &address, "dev", "eth0", "nodad"]).status.success());
    });
    assert!(swarm.network.run(&["ip", "address", "add", "fd99::1/64", "dev", "br0", "nodad"]).status.success());
    let manager = &swarm.machines[0];
    manager.import_busybox("box");
    manager.skep(&["network", "rm", "ingress"]).ok();
    manager.skep(&["network", "create", "--driver", "overlay", "--ingress", "--opt", "encrypted", "ingress"]).ok();
    manager.skep(&["network", "create", "--driver", "overlay", "--ipv6", "back"]).ok();
    create(manager, "--name dual -p 8080:80", "exec nc -ll -p 80 -e busybox netstat -tn");
    create(manager, "--name plain -p 8081:80", "exec httpd -f -p 0.0.0.0:80");
    create(manager, "--name host -p published=8082,target=80,mode=host", "exec nc -ll -p 80 -e busybox netstat -tn");
    create(manager, "--name client --network back", "exec sleep 1000");

    // The service `plain` listens only on IPv4, so IPv6 clients reach it through a relay.
    for (port, input, expected) in [(8080, "", " fd99::1:"), (8081, r"GET / HTTP/1.0\r\n\r\n", "404 Not Found")] {
        for node in ["fd99::11", "fd99::12"] {
            let script = format!("(printf '{input}'; sleep 0.2) | busybox nc -w 2 {node} {port}");
            wait_for(&format!("{expected:?} from [{node}]:{port}"), SOON, || {
                let answer = swarm.network.run(&["sh", "-c", &script]);
                String::from_utf8_lossy(&answer.stdout).contains(expected).then_some(())
            });
        }
    }
    wait_for("the client's address from the port with mode=host", SOON, || {
        let answer = swarm.network.run(&["sh", "-c", "sleep 0.2 | busybox nc -w 2 fd99::11 8082"]);
        String::from_utf8_lossy(&answer.stdout).contains(" fd99::1:").then_some(())
    });
    let device = manager.run(&["ip", "-details", "link", "show", "skep0-in"]);
    assert!(String::from_utf8_lossy(&device.stdout).contains("dev skep0-wg"), "{device:?}");

    wait_for("a task on an overlay network to reach the outside over IPv6", SOON, || {
        let task = manager.skep(&["ps", "-q", "--filter", "name=^client[.]"]).ok();
        (manager.skep(&["exec", task.trim(), "busybox", "ping", "-c", "1", "-W", "2", "fd99::1"]).code == 0)
            .then_some(())
    });
}
