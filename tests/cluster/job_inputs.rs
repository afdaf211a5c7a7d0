//! Tests that an awaited job runs again if its files or the data of its database change.

use std::fs;

use crate::stack_sources::{Checkout, IDLE, has, swarm};
use crate::support::{CommandResult, Machine, SOON, can_run, wait_for};

const AWAITS: &str = "depends_on: {migrate: {condition: service_completed_successfully}}";

/// Returns what the job has printed in all its runs, in order.
fn printed(machine: &Machine, stack: &str) -> String {
    let logs = machine.skep(&["service", "logs", "--raw", &format!("{stack}_migrate")]).ok();
    logs.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn migration_runs_again_whenever_its_mounted_files_change() {
    if !can_run() {
        return;
    }
    let swarm = swarm(0);
    let manager = &swarm.machines[0];
    for stack in ["node", "token"] {
        let user = Checkout::new(&swarm, stack, &format!("--role deployer --stack {stack}"));
        let deploy = |mount: &str| -> CommandResult {
            let job = format!("{{image: busybox, restart: 'no', command: sh -c 'cat /sql/*', volumes: ['{mount}']}}");
            user.write(
                "compose.yaml",
                &format!("services:\n  migrate: {job}\n  web: {{image: busybox, {IDLE}, {AWAITS}}}"),
            );
            let file = manager.scratch(stack).join("compose.yaml").display().to_string();
            match stack {
                "node" => manager.skep(&["stack", "deploy", "-c", &file, stack]),
                _ => user.skep("stack deploy token"),
            }
        };
        user.shell("mkdir sql; echo a >sql/1");
        has(&deploy("./sql:/sql").ok(), "migrate: completed");
        user.shell("echo b >sql/2");
        has(&deploy("./sql:/sql").ok(), "migrate: completed");
        has(&deploy("./sql:/sql").ok(), "migrate: not run in this deploy");
        user.shell("rm sql/1; echo c >sql/2");
        deploy("./sql:/sql").ok();
        assert_eq!(printed(manager, stack), "a a b c", "{stack}");
        if stack == "node" {
            deploy("./sql:/sql:ro").ok();
            user.shell("echo d >sql/3");
            deploy("./sql:/sql:ro").ok();
            assert_eq!(printed(manager, stack), "a a b c c c d");
        }
    }
}

#[test]
fn deploy_from_elsewhere_is_refused_if_the_migration_would_miss_its_files() {
    if !can_run() {
        return;
    }
    let swarm = swarm(0);
    let manager = &swarm.machines[0];
    let [first, second] = ["first", "second"].map(|name| Checkout::new(&swarm, name, "--role admin"));
    let job = "{image: busybox, restart: 'no', command: sh -c 'cat /sql/*', volumes: ['./sql:/sql']}";
    for user in [&first, &second] {
        user.write(
            "compose.yaml",
            &format!("services:\n  migrate: {job}\n  web: {{image: busybox, {IDLE}, {AWAITS}}}"),
        );
        user.shell("mkdir sql; echo a >sql/1");
    }
    let on_node = |folder: &str| {
        manager.skep(&[
            "stack",
            "deploy",
            "-c",
            &manager.scratch(folder).join("compose.yaml").display().to_string(),
            "s",
        ])
    };
    on_node("first").ok();
    on_node("second").ok();
    second.skep("stack deploy s").ok();
    second.shell("echo b >sql/2");
    for result in [on_node("second"), second.skep("stack deploy s")] {
        assert_eq!(result.code, 1);
        has(&result.err, "job s_migrate would not see your files");
    }
    first.shell("echo b >sql/2");
    on_node("second").ok();
    assert_eq!(printed(manager, "s"), "a a b");
}

#[test]
fn migration_runs_again_whenever_its_database_gets_new_data() {
    if !can_run() {
        return;
    }
    let swarm = swarm(0);
    let manager = &swarm.machines[0];
    let run = |line: &str| manager.skep(&line.split(' ').collect::<Vec<_>>());
    let deploy = |volume: &str, flags: &str| {
        let idle = IDLE.replace("sleep 1000", "sh -c 'touch /d/rows; exec sleep 1000'");
        let text = format!(
            "volumes: {{{volume}: }}\nservices:\n  db: {{image: busybox, {idle}, volumes: ['{volume}:/d']}}\n  \
             migrate: {{image: busybox, restart: 'no', command: echo run, depends_on: [db]}}\n  \
             web: {{image: busybox, {IDLE}, {AWAITS}}}"
        );
        fs::write(manager.scratch("shop.yaml"), text).unwrap();
        run(&format!("stack deploy -c {} {flags}shop", manager.scratch("shop.yaml").display())).ok();
        printed(manager, "shop").split(' ').count()
    };
    assert_eq!([deploy("pg", ""), deploy("pg", "")], [1, 1]);
    assert_eq!([deploy("pg16", "--allow-new-data "), deploy("pg16", "")], [2, 2]);
    run("service update --force shop_db").ok();
    assert_eq!(deploy("pg16", ""), 2, "a restart keeps the data");

    run("service scale shop_db=0").ok();
    wait_for("the removal", SOON, || (run("volume rm --force shop_pg16").code == 0).then_some(()));
    run("service scale -d shop_db=1").ok();
    wait_for("the wait for the data", SOON, || (run("service start-empty shop_db").code == 0).then_some(()));
    assert_eq!([deploy("pg16", ""), deploy("pg16", "")], [3, 3]);
}
