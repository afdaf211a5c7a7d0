//! A stack with `recover_after` outlives the machine of its data. `releases/losses.rs` has a ring with PostgreSQL.

use std::fs;
use std::os::unix::process::CommandExt;

use super::{DATABASE, QUICK, assert_has, home, save, skep, starts, wait_for_rows};
use crate::dashboard::browser::ProcessGroup;
use crate::support::swarm::Swarm;
use crate::support::{CommandResult, Machine, SOON, can_run, wait_for, wait_for_value};

pub(super) fn deploy(machine: &Machine) -> CommandResult {
    let mounts = "secrets: [word], volumes: ['data:/d', './sent:/sent:ro']";
    let text = format!(
        "x-skep: {{recover_after: 30s}}\nsecrets: {{word: {{file: word}}}}\nvolumes: {{data: }}\nservices:\n  \
         db: {{{DATABASE}, {mounts}, deploy: {{{QUICK}}}}}\n  \
         web: {{image: tools, command: [httpd, -f], stop_grace_period: 1ms, x-skep: {{http: 'shop.test,tls=off'}}, \
         expose: [80], deploy: {{mode: global, {QUICK}}}}}\n"
    );
    for (name, content) in [("compose.yaml", text.as_str()), ("word", "secret\n"), ("sent", "file\n")] {
        fs::write(machine.scratch(name), content).unwrap();
    }
    machine.import_busybox("tools");
    skep(machine, &format!("stack deploy -c {} shop", machine.scratch("compose.yaml").display()))
}

#[track_caller]
pub(super) fn wait_for_text(machine: &Machine, line: &str, part: &str) -> String {
    wait_for(part, SOON * 2, || Some(skep(machine, line).out).filter(|text| text.contains(part)))
}

fn ping(machine: &Machine) -> String {
    let url = "http://127.0.0.1/.well-known/skep/ping";
    CommandResult::of(machine.run(&["curl", "--noproxy", "*", "-sm5", "-o/dev/null", "-w%{http_code}", url])).out
}

#[test]
fn swarm_that_could_not_recover_refuses_the_line() {
    if can_run() {
        assert_has(&deploy(&Swarm::new(1, 0).machines[0]).refused(1), "the swarm needs three managers");
    }
}

#[test]
fn leader_recovers_a_stack_whose_node_is_cut_off_and_says_what_is_lost() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(3, 0);
    let all = &swarm.machines;
    let first =
        wait_for("the target", SOON, || Some(deploy(&all[0])).filter(|it| !it.err.contains("no backup target")));
    assert_has(&first.err, "if the node of shop_db is lost for 30 seconds, it stops, and restarts on its standby");
    assert_eq!(first.err.matches("a second, UNENCRYPTED copy").count(), 1, "{first:?}");
    first.ok();
    assert!(!deploy(&all[0]).err.contains("standby"));
    let lost = home(all, "shop_data");
    let (old, manager) = (&all[lost], &all[(lost + 1) % 3]);
    save(manager, old, "shop_data", "sunday");
    super::standbys::write(all, lost, "monday");
    swarm.network.cable(old, false);

    let advice = format!("`skep node update --availability pause {}` prevents this", old.hostname);
    for line in ["service ps --no-trunc shop_db", "problems"] {
        wait_for_text(manager, line, &advice);
    }
    wait_for_value("the ping of the lost node", "503", || ping(old));
    assert_eq!(ping(manager), "200");
    let has_started = |index: &usize| *index != lost && starts(&all[*index], "shop_data").contains("monday");
    let new = wait_for("the recovery", SOON * 3, || (0..3).find(has_started));
    assert_eq!(old.column(&["ps", "--filter", "name=shop_db"], "{{.ID}}"), [""; 0], "two writers");
    wait_for_rows(&all[new], "shop_data", "monday");
    let problems = wait_for_text(manager, "problems", "shop was recovered");
    assert!(
        problems.contains("with its standby, without the writes from")
            && problems.contains("only cut off")
            && !problems.contains("failed repeatedly"),
        "{problems}"
    );
    wait_for_text(manager, "timeline shop", "without the writes from");

    swarm.network.cable(old, true);
    wait_for_text(manager, "problems", "has returned with its copy of volume shop_data");
    wait_for_value("the ping of the returned node", "200", || ping(old));
}

#[test]
fn example_moves_the_address_to_a_node_that_lives() {
    if !can_run() {
        return;
    }
    crate::releases::images::prepare();
    let mut swarm = Swarm::new(1, 2);
    let example = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/examples/address");
    let calls = swarm.machines[0].scratch("calls");
    let provider = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/disasters/provider.py");
    let mut server = swarm.network.command(&["python3", provider, &calls.display().to_string()]);
    let _server = ProcessGroup(server.process_group(0).spawn().unwrap());
    let manager = &swarm.machines[0];
    crate::releases::images::load(&swarm.machines);
    skep(manager, "node update --availability pause m1").ok();
    for (kind, last) in
        [("digitalocean", "/v2/reserved_ips/7/actions"), ("dyndns", "hostname=7"), ("hetzner", "/7/actions/assign")]
    {
        let mut deploy =
            manager.skep_command(&["stack", "deploy", "--build", "-c", &format!("{example}/compose.yaml"), "address"]);
        deploy.envs([
            ("PROVIDER", kind),
            ("ADDRESS", "7"),
            ("API", "http://10.99.0.1:8000"),
            ("PROVIDER_TOKEN", "the-key"),
        ]);
        CommandResult::of(deploy.output().unwrap()).ok();
        wait_for(kind, SOON, || fs::read_to_string(&calls).ok().filter(|text| text.contains(last)));
    }
    let holder = || fs::read_to_string(&calls).unwrap().split_whitespace().last().map(str::to_owned);
    let lost = (1..3).find(|index| holder().as_ref() == Some(&swarm.machines[*index].hostname)).unwrap();
    swarm.machines[lost].lose_power();
    wait_for_value("the holder", Some(swarm.machines[3 - lost].hostname.clone()), holder);
}
