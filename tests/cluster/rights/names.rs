//! Tests that a name means one thing, and that messages show only what their reader may see.

use super::{User, root};
use crate::docker_swarm::docker;
use crate::support::{Machine, SOON, TestNetwork, can_run, wait_for};

fn on_a_manager(test: impl FnOnce(&Machine)) {
    if can_run() {
        let network = TestNetwork::new();
        let machine = network.machine();
        machine.init();
        test(&machine);
    }
}

#[test]
fn short_id_shows_an_object_but_never_changes_it() {
    on_a_manager(|machine| {
        for (kind, arguments) in
            [("secret", "key -"), ("service", "-d --replicas 0 skep/hello"), ("network", "-d overlay net")]
        {
            let id = root(machine, &format!("{kind} create {arguments}"));
            let short = &id[..3];
            machine.skep(&[kind, "rm", short]).refused(1);
            docker(machine, &format!("{kind} rm {short}")).refused(1);
            docker(machine, &format!("service scale -d {short}=1")).refused(1);
            assert!(root(machine, &format!("{kind} inspect {short}")).contains(id.trim()));
            assert!(docker(machine, &format!("{kind} inspect {short}")).ok().contains(id.trim()));
            root(machine, &format!("{kind} rm {}", &id[..4]));
        }
    });
}

#[test]
fn full_name_leads_to_its_service_despite_an_older_alias() {
    on_a_manager(|machine| {
        machine.import_busybox("busybox");
        root(machine, "network create -d overlay --attachable proxy");
        root(machine, "service create -d --name shop_a --network name=proxy,alias=bank_a skep/hello");
        root(machine, "service create --update-monitor 1ms --name bank_a --network proxy skep/hello");
        let address = machine.column(&["service", "inspect", "bank_a"], "{{(index .Endpoint.VirtualIPs 0).Addr}}");
        let answer = root(machine, "run --rm --network proxy busybox busybox nslookup -type=a bank_a.");
        let found: Vec<_> = answer.lines().filter_map(|line| line.strip_prefix("Address: ")).collect();
        assert_eq!(found, [address[0].split('/').next().unwrap()], "{answer}");
    });
}

#[test]
fn task_errors_show_a_viewer_no_options() {
    on_a_manager(|machine| {
        let viewer = User::new(machine, "viewer --role viewer");
        for (name, flags) in [
            ("disk", "--mount src=disk,dst=/d,volume-opt=type=ext4,volume-opt=device=/classified"),
            ("log", "--log-driver syslog --log-opt syslog-address=unix:///classified"),
        ] {
            root(machine, &format!("service create -d --name {name} --restart-condition none {flags} skep/hello"));
            let tasks = format!("service ps --no-trunc {name}");
            wait_for("the error", SOON, || root(machine, &tasks).contains("classified").then_some(()));
            for line in [tasks, format!("service inspect {name}")] {
                let shown = viewer.skep(&line).ok();
                assert!(shown.contains("hidden") && !shown.contains("classified"), "{shown}");
            }
        }
    });
}

#[test]
fn refusal_for_a_missing_role_is_recorded_with_its_object() {
    on_a_manager(|machine| {
        User::new(machine, "viewer --role viewer").lacks("service rollback web", "role operator");
        assert_eq!(machine.column(&["audit", "-f", "kind=refusal"], "{{.Object}}"), ["service web"]);
    });
}
