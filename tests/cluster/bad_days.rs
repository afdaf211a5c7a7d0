//! Tests releases, rollbacks and drains while a machine is off, after late crashes, and after other changes.

use crate::support::swarm::Swarm;
use crate::support::{CommandResult, Machine, SOON, TestNetwork, can_run, wait_for, wait_for_value};

fn skep(machine: &Machine, line: &str) -> CommandResult {
    machine.skep(&Vec::from_iter(line.split(' ')))
}

/// Deploys services as the stack `s`. They can merge the anchor `box`, which runs a program that ends at its signal.
fn deploy(machine: &Machine, version: &str, services: &str) -> CommandResult {
    let file = format!(
        "x-box: &box {{image: box, init: true, command: sleep 999, environment: [V={version}]}}\nservices:\n{services}"
    );
    machine.skep_with(&["stack", "deploy", "-c", "-", "s"], file.as_bytes())
}

fn single_node(network: &TestNetwork) -> Machine {
    let machine = network.machine();
    machine.init();
    machine.import_busybox("box");
    machine
}

/// Returns the first variable and the replicas of a service.
fn release_of(machine: &Machine, service: &str) -> String {
    let template = "{{index .Spec.TaskTemplate.ContainerSpec.Env 0}} {{.Spec.Mode.Replicated.Replicas}}";
    machine.column(&["service", "inspect", service], template).concat()
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in:\n{text}");
}

const ONE_ON_EACH: &str = "  api: {<<: *box, deploy: {replicas: 3, placement: {max_replicas_per_node: 1},\n    \
                           update_config: {order: start-first, monitor: 1ms}}}\n  \
                           web: {<<: *box, depends_on: [api], deploy: {update_config: {monitor: 1ms}}}\n";

#[test]
fn release_and_rollback_succeed_while_a_node_is_paused_or_off() {
    if !can_run() {
        return;
    }
    let mut swarm = Swarm::new(1, 2);
    swarm.machines[0].import_busybox("box");
    deploy(&swarm.machines[0], "1", ONE_ON_EACH).ok();
    skep(&swarm.machines[0], &format!("node update --availability pause {}", swarm.machines[1].hostname)).ok();
    let paused = deploy(&swarm.machines[0], "2", ONE_ON_EACH);
    assert!(!format!("{}{}", paused.out, paused.err).contains("no suitable node"), "{}{}", paused.out, paused.err);
    paused.ok();

    swarm.machines[2].lose_power();
    let manager = &swarm.machines[0];
    wait_for_value("the lost replica", ["2/3 (max 1 per node)", "1/1"], || {
        manager.column(&["service", "ls"], "{{.Replicas}}")
    });
    assert_has(&skep(manager, "stack ls").ok(), "degraded");
    let released = deploy(manager, "3", ONE_ON_EACH);
    assert_has(&released.err, "service s_api runs 2 of 3 replicas, because node m2 is paused and node m3 is down\n");
    released.ok();
    assert_eq!(release_of(manager, "s_web"), "V=3 1");
    skep(manager, "stack rollback s").ok();
    assert_eq!([release_of(manager, "s_api"), release_of(manager, "s_web")], ["V=2 3", "V=2 1"]);
    assert_has(&skep(manager, "service update --env-add A=1 s_api").err, "runs 2 of 3 replicas");
    // A further replica had no place in the earlier version, so the command waits for it.
    skep(manager, "service scale --timeout 3s s_api=4").refused(4);
}

#[test]
fn stack_rollback_undoes_the_last_release_and_asks_when_in_doubt() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = single_node(&network);
    let web = "  web: {<<: *box, deploy: {update_config: {monitor: 1ms}}}\n";
    for version in ["1", "2", "secret3"] {
        deploy(&machine, version, web).ok();
    }
    skep(&machine, "service scale s_web=3").ok();
    skep(&machine, "service restart s_web").ok();
    deploy(&machine, "4", "  web: {image: box, ports: [wrong]}\n").refused(1);
    assert_has(&skep(&machine, "stack rollback s").refused(1), "`skep stack rollback --to 2 s`");

    let printed = skep(&machine, "stack rollback --to 2 s").ok();
    assert!(printed.contains("    ~ Env: V\n") && !printed.contains("secret3"), "{printed}");
    assert_eq!(release_of(&machine, "s_web"), "V=2 3");
    assert_has(&skep(&machine, "stack rollback s").refused(1), "`skep stack rollback --to 1 s`");

    deploy(&machine, "5", web).ok();
    skep(&machine, "service scale s_web=2").ok();
    assert_has(&skep(&machine, "stack rollback s").ok(), "Returning to revision ");
    assert_eq!(release_of(&machine, "s_web"), "V=2 2");
    skep(&machine, "stack rollback --to 1 s").ok();
    assert_has(&skep(&machine, "stack rollback s").refused(1), "is rolled back already, and no release is older");
}

#[test]
fn service_rollback_skips_restarts_and_keeps_the_replicas() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = single_node(&network);
    skep(&machine, "service create --name web --init -e V=1 box sleep 999").ok();
    for change in ["update --env-add V=2 web", "update --env-add V=3 web", "scale web=2", "restart web"] {
        skep(&machine, &format!("service {change}")).ok();
    }
    assert_has(&skep(&machine, "service rollback web").ok(), "~ Env: V");
    assert_eq!(release_of(&machine, "web"), "V=2 2");
    assert_has(&skep(&machine, "service rollback web").refused(1), "`skep service rollback --to 1 web`");
    skep(&machine, "service update --mount-add src=data,dst=/data --replicas 1 web").ok();
    assert_has(&skep(&machine, "service rollback web").refused(1), "other data at /data");
}

#[test]
fn worker_that_keeps_crashing_after_its_deploy_is_rolled_back() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = single_node(&network);
    let flags = machine.scratch("flags");
    std::fs::create_dir(&flags).unwrap();
    let worker = format!(
        "  worker: {{<<: *box, command: [sh, -c, 'until [ -e /flags/$$V ]; do sleep 0.1; done; exit 7'],\n    \
         volumes: ['{}:/flags:ro'], deploy: {{update_config: {{monitor: 1ms}}, restart_policy: {{delay: 100ms}}}}}}\n",
        flags.display()
    );
    deploy(&machine, "good", &worker).ok();
    deploy(&machine, "bad", &worker).ok();
    std::fs::write(flags.join("bad"), "").unwrap();
    wait_for_value("the rollback", "V=good 1", || release_of(&machine, "s_worker"));
    let problems = wait_for("the problem", SOON, || {
        Some(skep(&machine, "problems").out).filter(|it| it.contains("was rolled back"))
    });
    assert_has(&problems, "it keeps crashing: task: non-zero exit (7)");
}

#[test]
fn drain_stops_a_database_last_and_activation_waits_for_it() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 1);
    let [manager, worker] = &swarm.machines[..] else { unreachable!() };
    manager.import_busybox("box");
    let flags = manager.scratch("flags");
    std::fs::create_dir(&flags).unwrap();
    let (ready, node) = (flags.join("ready"), &worker.hostname);
    std::fs::write(&ready, "").unwrap();
    skep(manager, &format!("node update --availability pause {}", manager.hostname)).ok();
    let checked = format!(
        "--init --mount type=bind,src={},dst=/flags,ro --health-cmd [${{IFS}}-e${{IFS}}/flags/ready${{IFS}}] --health-interval 1h \
         --health-start-period 1h --health-start-interval 100ms",
        flags.display()
    );
    skep(
        manager,
        &format!("service create --name db {checked} --mount src=data,dst=/data box sh -c :>/data/a;sleep${{IFS}}999"),
    )
    .ok();
    skep(manager, &format!("service create --name web {checked} box sleep 999")).ok();
    skep(manager, &format!("node update --availability active {}", manager.hostname)).ok();
    // Until the node has reported its file, the database counts as free to move.
    crate::data_identity::expect_bound(worker, "db");
    let replicas = || manager.column(&["service", "ls"], "{{.Name}} {{.Replicas}}");

    std::fs::remove_file(&ready).unwrap();
    skep(manager, &format!("node update --availability drain --timeout 2s {node}")).refused(4);
    assert_eq!(replicas(), ["db 1/1", "web 1/1"]);
    std::fs::write(&ready, "").unwrap();
    let drained = skep(manager, &format!("node update --availability drain {node}"));
    assert!(drained.err.contains("which has volume data") && !drained.err.contains("start-empty"), "{}", drained.err);
    assert_eq!(replicas(), ["db 0/1", "web 1/1"]);

    std::fs::remove_file(&ready).unwrap();
    skep(manager, &format!("node update --availability active --timeout 2s {node}")).refused(4);
    std::fs::write(&ready, "").unwrap();
    skep(manager, &format!("node update --availability active {node}")).ok();
    assert_eq!(replicas(), ["db 1/1", "web 1/1"]);
}

#[test]
fn drain_moves_a_task_with_an_empty_volume_unless_it_saves_a_file_at_its_stop() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 1);
    let [manager, worker] = &swarm.machines[..] else { unreachable!() };
    manager.import_busybox("box");
    skep(manager, &format!("node update --availability pause {}", manager.hostname)).ok();
    let services = "  proxy: {<<: *box, volumes: ['certs:/certs']}\n  \
                    cache: {<<: *box, volumes: ['dump:/data'], command: [sh, -c, 'trap \">/data/rows; exit\" TERM; sleep 999 & wait']}\n\
                    volumes: {certs: {}, dump: {}}\n";
    deploy(manager, "1", services).ok();
    skep(manager, &format!("node update --availability active {}", manager.hostname)).ok();
    let drained = skep(manager, &format!("node update --availability drain {}", worker.hostname));
    assert_has(&drained.err, "s_cache.1: waits for node");
    assert_eq!(manager.column(&["service", "ls"], "{{.Name}} {{.Replicas}}"), ["s_cache 0/1", "s_proxy 1/1"]);
}

#[test]
fn removal_by_name_takes_the_node_that_has_left() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 1);
    let [manager, worker] = &swarm.machines[..] else { unreachable!() };
    skep(worker, "swarm leave").ok();
    worker.join(manager);
    skep(manager, &format!("node rm --force {}", worker.hostname)).ok();
    assert_eq!(manager.column(&["node", "ls"], "{{.Status}}"), ["Ready", "Ready"]);
}

#[test]
fn run_that_blocks_its_schedule_is_a_problem_with_a_cure() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = single_node(&network);
    let create = "service create --name report --mode replicated-job --init --schedule";
    machine.skep(&Vec::from_iter(create.split(' ').chain(["@every 1s", "box", "sleep", "999"]))).ok();
    let problems = || skep(&machine, "problems").out;
    let listed =
        wait_for("the problem", SOON, || Some(problems()).filter(|it| it.contains("schedule of report is blocked")));
    let cure = listed.split('`').find_map(|part| part.strip_prefix("skep service update")).expect(&listed);
    skep(&machine, &format!("service update{cure}")).ok();
    wait_for("the next run", SOON, || skep(&machine, "service runs report").ok().to_lowercase().find("replaced"));
    assert!(!problems().contains("is blocked"));
}
