//! Tests jobs, schedules and placement with real daemons.

use std::os::unix::fs::symlink;

use crate::support::{Machine, SOON, TestNetwork, can_run, wait_for, wait_for_value};

/// Runs `service create` with the options in `line` and a shell script.
fn create(machine: &Machine, line: &str, script: &str) -> crate::support::CommandResult {
    let words: Vec<&str> = ["service", "create"].into_iter().chain(line.split(' ')).collect();
    machine.skep(&[&words[..], &["tools", "sh", "-c", script]].concat())
}

fn sorted_logs(machine: &Machine, service: &str) -> Vec<String> {
    let mut lines: Vec<String> =
        machine.skep(&["service", "logs", "--raw", service]).ok().lines().map(Into::into).collect();
    lines.sort();
    lines
}

#[test]
fn create_command_succeeds_only_if_the_job_succeeds() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.init();
    machine.import_busybox("tools");
    let parts = "--name parts --mode replicated-job --replicas 3 --max-concurrent 2";
    let out = create(&machine, parts, "echo $SKEP_JOB_INDEX of $SKEP_JOB_COMPLETIONS").ok();
    assert!(out.ends_with("job complete\n"), "{out}");
    wait_for_value("the output", ["0 of 3", "1 of 3", "2 of 3"], || sorted_logs(&machine, "parts"));

    let broken = "--name broken --mode global-job --backoff-limit 1 --restart-delay 10ms";
    let sentence = create(&machine, broken, "exit 7").refused(1);
    assert!(sentence.contains("non-zero exit (7)") && sentence.contains("back-off limit of 1"), "{sentence}");
    assert_eq!(
        machine.column(&["service", "ls"], "{{.Name}} {{.Mode}} {{.Replicas}}"),
        ["broken global-job 0/0 (0/1 completed, failed)", "parts replicated-job 0/0 (3/3 completed)"]
    );

    let sentence = machine.skep(&["service", "update", "--schedule", "0 0 30 2 *", "parts"]).refused(2);
    assert!(sentence.contains("it never fires"), "{sentence}");
    machine.skep(&["service", "update", "--replicas", "1", "--schedule", "@every 1s", "parts"]).ok();
    wait_for("a complete scheduled run", SOON, || {
        let runs = machine.column(&["service", "runs", "parts"], "{{.State}} {{.Cause}} {{.Completed}}");
        runs.iter().any(|run| run == "complete schedule 1/1").then_some(())
    });
}

#[test]
fn backup_example_in_the_docs_works() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.init();
    machine.import_busybox("tools");
    let page = include_str!("../../docs/jobs.md");
    let blocks: Vec<&str> = page.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next()).collect();
    let (programs, socket) = (machine.scratch("bin"), machine.run_dir().join("skep.sock"));
    std::fs::create_dir(&programs).unwrap();
    symlink(&machine.binary, programs.join("skep")).unwrap();
    let setup = format!("PATH={}:$PATH; export SKEP_HOST=unix://{}\n", programs.display(), socket.display());
    let run = |block: &str| machine.run(&["sh", "-ec", &format!("{setup}{block}")]);
    let created = run(blocks[0]);
    assert!(created.status.success(), "{created:?}");
    // Retry, because `service run` is refused if a scheduled run happens to be active.
    let backup = wait_for("a run of the backup", SOON, || {
        Some(run(blocks[1])).filter(|tried| !String::from_utf8_lossy(&tried.stderr).contains("has not ended"))
    });
    assert!(backup.status.success() && String::from_utf8_lossy(&backup.stdout).contains("./orders"), "{backup:?}");
}

#[test]
fn task_with_a_higher_priority_takes_the_gpu_from_another_task() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine_with(|machine| {
        let (directory, driver) = (machine.scratch("cdi"), machine.scratch("driver"));
        std::fs::create_dir(&directory).unwrap();
        std::fs::write(&driver, "driver\n").unwrap();
        let device = |name: &str, host: &str| {
            format!("- name: {name}\n  containerEdits:\n    deviceNodes: [{{path: /dev/card, hostPath: {host}}}]\n")
        };
        let spec = format!(
            "cdiVersion: 0.6.0\nkind: example.com/gpu\ndevices:\n{}{}containerEdits:\n  env: [VENDOR=example]\n  mounts:\n  \
             - {{hostPath: {}, containerPath: /driver, options: [ro, bind]}}\n",
            device("a", "/dev/zero"),
            device("b", "/dev/full"),
            driver.display()
        );
        std::fs::write(directory.join("example.yaml"), spec).unwrap();
        machine.options.push(format!("--cdi-spec-dir={}", directory.display()));
    });
    machine.init();
    machine.import_busybox("tools");
    let report = "test -c /dev/card && echo $DOCKER_RESOURCE_GPU $VENDOR $(cat /driver)";
    let low = "-d --name low --replicas 2 --generic-resource gpu=1 --stop-grace-period 100ms";
    create(&machine, low, &format!("{report}; exec sleep 1000")).ok();
    let lines = wait_for("two reports", SOON, || Some(sorted_logs(&machine, "low")).filter(|lines| lines.len() == 2));
    assert_eq!(lines, ["example.com/gpu=a example driver", "example.com/gpu=b example driver"]);

    create(
        &machine,
        "--name high --mode replicated-job --generic-resource gpu=1 --priority 1 --backoff-limit 0",
        report,
    )
    .ok();
    let errors = machine.column(&["service", "ps", "--no-trunc", "low"], "{{.Error}}");
    assert_eq!(errors.iter().filter(|error| error.contains("preempted")).count(), 1, "{errors:?}");
}

#[test]
fn rebalancing_moves_a_task_to_a_new_node() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let (manager, worker) = (network.machine(), network.machine());
    manager.init();
    manager
        .skep(&["service", "create", "--name", "web", "--replicas", "2", "--update-monitor", "100ms", "skep/hello"])
        .ok();
    worker.join(&manager);
    let planned = format!("would move web.2 from {} to {}\n", manager.hostname, worker.hostname);
    wait_for("the planned move", SOON, || {
        (manager.skep(&["service", "rebalance", "--dry-run", "web"]).ok() == planned).then_some(())
    });
    manager.skep(&["service", "rebalance", "web"]).ok();
    let nodes = manager.column(&["service", "ps", "--filter", "desired-state=running", "web"], "{{.Node}}");
    assert_eq!(nodes, [manager.hostname.clone(), worker.hostname.clone()]);
}
