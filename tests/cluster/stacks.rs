//! Runs the stacks in `deploy/examples`, and a stack with pre-start steps.

use std::fs;

use crate::support::{CommandResult, Machine, SOON, TestNetwork, can_run, wait_for};

fn machine(network: &TestNetwork) -> Machine {
    let machine = network.machine();
    machine.init();
    machine.import_busybox("busybox");
    machine
}

/// Runs `stack deploy` or `stack plan` for an example stack. To speed up the test, a second Compose
/// file shortens the time for which an update monitors each new task. Failures are still detected,
/// because the examples have health checks.
fn stack(machine: &Machine, (verb, example): (&str, &str), services: [&str; 2], variables: &str) -> CommandResult {
    let file = format!("{}/deploy/examples/{example}/compose.yaml", env!("CARGO_MANIFEST_DIR"));
    let env_file = machine.scratch("variables.env");
    fs::write(&env_file, variables).unwrap();
    let quick = "{deploy: {update_config: {monitor: 1ms}, rollback_config: {monitor: 1ms}}}";
    let second = format!("services:\n{}", services.map(|name| format!("  {name}: {quick}\n")).concat());
    let mut arguments = vec!["stack", verb, "-c", &file, "-c", "-", "--env-file", env_file.to_str().unwrap(), example];
    if verb == "deploy" {
        arguments.extend(["--timeout", "2m"]);
    }
    machine.skep_with(&arguments, second.as_bytes())
}

#[test]
fn example_shop_stack_works() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = machine(&network);
    let shop = |verb| stack(&machine, (verb, "shop"), ["db", "web"], "").ok();
    assert!(shop("plan").contains("Stack shop: 3 to create, 0 to update, 0 to remove, 0 unchanged"));
    shop("deploy");
    assert_eq!(machine.column(&["stack", "ls"], "{{.Name}} {{.Services}}"), ["shop 2"]);
    assert_eq!(
        machine.column(&["stack", "services", "shop"], "{{.Name}} {{.Replicas}}"),
        ["shop_db 1/1", "shop_web 2/2"]
    );
    assert_eq!(machine.column(&["volume", "ls"], "{{.Name}}"), ["shop_cache-1", "shop_cache-2", "shop_data-1"]);
    let url = format!("http://{}:8080/products", machine.address);
    let fetch = ["busybox", "timeout", "2", "busybox", "wget", "-q", "-Y", "off", "-O", "-", &url];
    wait_for("the shop to answer", SOON, || (machine.run(&fetch).stdout == b"honey\n").then_some(()));

    assert!(shop("deploy").starts_with("Stack shop is unchanged\n"));
    machine.skep(&["stack", "rm", "--timeout", "2m", "shop"]).ok();
    assert_eq!(machine.skep(&["service", "ls", "-q"]).ok(), "");
    assert_eq!(machine.skep(&["stack", "rm", "shop"]).err, "Nothing found in stack: shop\n");
}

/// In Docker Swarm, secrets are immutable, so redeploying a stack with a changed secret fails.
#[test]
fn services_and_secrets_of_a_stack_are_updated_together() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = machine(&network);
    let deploy = |variables| stack(&machine, ("deploy", "accounts"), ["api", "mailer"], variables);
    let passwords = || {
        let read = |(name, _): &(String, String)| {
            machine.skep(&["exec", name.trim_start_matches('/'), "cat", "/run/secrets/password"]).ok()
        };
        machine.container_pids().iter().map(read).collect::<Vec<_>>()
    };
    assert!(deploy("").refused(1).contains("the variable PASSWORD needs a value"));
    assert_eq!(machine.skep(&["stack", "ls", "-q"]).ok(), "");

    deploy("PASSWORD=first-password").ok();
    assert!(deploy("PASSWORD=second-password").ok().contains("Creating secret accounts_password.v2\n"));
    let sentence = deploy("PASSWORD=short").refused(3);
    assert!(sentence.contains("service accounts_api has failed") && sentence.contains("to revision 2"), "{sentence}");
    assert_eq!(passwords(), ["second-password"; 2]);

    machine.skep(&["stack", "rollback", "--to", "1", "--timeout", "2m", "accounts"]).ok();
    assert_eq!(passwords(), ["first-password"; 2]);
    let states = machine.column(&["stack", "history", "accounts"], "{{.State}}");
    assert_eq!(states, ["completed", "completed", "rolled back", "completed", "completed"]);
    machine.skep(&["stack", "rm", "--timeout", "2m", "accounts"]).ok();
    assert_eq!(machine.skep(&["secret", "ls", "-q"]).ok(), "");
}

/// A stack with two services. The service `once` runs its pre-start step as a job. The service
/// `each` runs two pre-start steps inside its task.
const PRE_START_STACK: &str = r#"
x-quick: &quick {update_config: {monitor: 1ms}, rollback_config: {monitor: 1ms}}
services:
  once:
    image: busybox
    command: sleep 1000
    stop_grace_period: 0s
    pre_start: [{command: echo migrated}]
    deploy: {<<: *quick, replicas: 2}
  each:
    image: busybox
    command: [sh, -c, "cat /data/copy; exec sleep 1000"]
    stop_grace_period: 0s
    volumes: [/data]
    configs: [note]
    pre_start:
      - command: [sh, -c, "cat /note > /data/copy"]
      - command: [sh, -c, "echo checked; exit CODE"]
    deploy: *quick
configs:
  note: {content: "prepared\n"}
"#;

#[test]
fn pre_start_steps_run_before_their_services() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = machine(&network);
    let deploy = |code: &str| {
        let file = PRE_START_STACK.replace("CODE", code);
        machine.skep_with(&["stack", "deploy", "-c", "-", "--timeout", "2m", "app"], file.as_bytes())
    };
    let logs = |service: &str| machine.skep(&["service", "logs", "--raw", service]).ok();
    deploy("0").ok();
    assert_eq!(logs("app_once-pre-start-1"), "migrated\n");
    wait_for("the output of the task", SOON, || (logs("app_each") == "checked\nprepared\n").then_some(()));

    let sentence = deploy("7").refused(3);
    assert!(sentence.contains("pre-start step 2 failed: it exited with 7: checked"), "{sentence}");
    machine.skep(&["stack", "rm", "--timeout", "2m", "app"]).ok();
    wait_for("all containers to be removed", SOON, || machine.skep(&["ps", "-aq"]).ok().is_empty().then_some(()));
}

/// The program of `app` fails at its first start. The program of `broken` always fails.
const FIRST_STACK: &str = r#"
services:
  app:
    image: busybox
    command: [sh, -c, "test -f /data/tried || { touch /data/tried; exit 1; }; exec sleep 1000"]
    stop_grace_period: 0s
    healthcheck: {test: "pidof sleep", interval: 100ms, start_period: 1m, start_interval: 100ms}
    volumes: ["data:/data"]
    deploy: {restart_policy: {delay: 100ms}, update_config: {monitor: 1ms}}
  broken:
    image: busybox
    command: [sh, -c, 'printf "no \033[2Jdatabase"; exit 3']
    depends_on: [app]
    deploy: {restart_policy: {delay: 100ms, max_attempts: 1}, update_config: {monitor: 1h}}
volumes: {data: {}}
"#;

#[test]
fn failed_first_deploy_keeps_its_services_and_prints_the_log() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = machine(&network);
    let deploy = ["stack", "deploy", "-c", "-", "--timeout", "2m", "s"];
    let text = machine.skep_with(&deploy, FIRST_STACK.as_bytes()).refused(1);
    assert!(text.contains("service s_broken has failed") && text.contains("  | no \\u{1b}[2Jdatabase\n"), "{text}");
    assert_eq!(machine.column(&["stack", "services", "s"], "{{.Name}} {{.Replicas}}"), ["s_app 1/1", "s_broken 0/1"]);
    machine.skep(&["stack", "rm", "--timeout", "2m", "s"]).ok();
}

#[test]
fn failed_deploy_of_only_a_new_service_is_reported_and_audited_as_rolled_back() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = machine(&network);
    let deploy = |service: &str| {
        machine.skep_with(&["stack", "deploy", "-q", "-c", "-", "shop"], format!("services:\n  {service}").as_bytes())
    };
    deploy("web: {image: skep/hello, deploy: {update_config: {monitor: 1ms}}}").ok();
    let error = deploy("new: {image: busybox, command: sh -c 'exit 7', restart: 'no'}").refused(3);
    assert!(error.contains("exit (7)") && error.contains("rolled back to revision 1"), "{error}");
    let last = machine.column(&["audit", "-n", "1", "-f", "kind=change"], "{{.Actor}} {{.Action}} {{.Detail}}");
    assert_eq!(last, ["leader RollbackStack revision 3; service shop_new: removed"]);

    // On a busy machine, the rollback can remove the log before the command has read it.
    let failing = "new: {image: busybox, command: sh -c 'echo boom; exit 7', restart: 'no'}";
    wait_for("the log of the removed task", SOON, || deploy(failing).refused(3).contains("  | boom\n").then_some(()));
}
