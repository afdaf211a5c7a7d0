//! Tests invalid input. Each command must explain the error in one sentence, and must change
//! nothing.

use crate::support::{TestNetwork, can_run};

#[test]
fn invalid_service_options_are_refused() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.skep(&["service", "ls"]).refused(1);
    machine.init();
    machine.skep(&["service", "create", "-d", "--name", "web", "-p", "8080:80", "skep/hello"]).ok();
    let cases: [(&[&str], i32); 14] = [
        (&["service", "create", "-d", "--name", "web", "skep/hello"], 1),
        (&["service", "create", "-d", "--name", "WEB", "skep/hello"], 1),
        (&["service", "create", "-d", "--name=-x-", "skep/hello"], 1),
        (&["service", "create", "-d", "-p", "8080:80", "skep/hello"], 1),
        (&["service", "create", "-d", "-p", "99999:80", "skep/hello"], 2),
        (&["service", "create", "-d", "--replicas", "-1", "skep/hello"], 2),
        (&["service", "create", "-d", "--replicas", "4000000000", "skep/hello"], 1),
        (&["service", "create", "-d", "--limit-cpu", "lots", "skep/hello"], 2),
        (&["service", "create", "-d", "--limit-memory", "1b", "skep/hello"], 1),
        (&["service", "create", "-d", "--constraint", "nonsense", "skep/hello"], 2),
        (&["service", "create", "-d"], 2),
        (&["service", "create", "-d", "upper/Case"], 1),
        (&["service", "scale", "web=-2"], 2),
        (&["service", "rm", "nobody"], 1),
    ];
    for (arguments, code) in cases {
        let result = machine.skep(arguments);
        // If the client itself detects the error, it exits with code 2 (wrong usage).
        assert!(result.code == code || result.code == 2, "{arguments:?}: {result:?}");
        let seen = result.code;
        result.refused(seen);
    }
    assert_eq!(machine.column(&["service", "ls"], "{{.Name}}"), ["web"]);
}

#[test]
fn port_conflict_is_reported_with_the_port_number() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.init();
    let port = format!("--net=/run/netns/{}", machine.name);
    let mut holder =
        std::process::Command::new("nsenter").args([&port, "busybox", "nc", "-l", "-p", "8080"]).spawn().unwrap();
    let listens = || String::from_utf8_lossy(&machine.run(&["ss", "-ltn"]).stdout).contains(":8080");
    crate::support::wait_for("the process to listen on the port", crate::support::SOON, || listens().then_some(()));
    let result = machine.skep(&["service", "create", "--name", "web", "-p", "8080:80", "skep/hello"]);
    holder.kill().unwrap();
    holder.wait().unwrap();
    let sentence = result.refused(1);
    assert!(sentence.contains("8080"), "{sentence}");
}

#[test]
fn error_contains_the_name_of_the_missing_program() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    machine.init();
    machine.import_busybox("box");
    let result = machine.skep(&["service", "create", "--restart-delay", "100ms", "box", "/no/such/program"]);
    let sentence = result.refused(1);
    assert!(sentence.contains("/no/such/program") && sentence.contains("no such file"), "{sentence}");
}

#[test]
fn second_daemon_with_the_same_directory_is_refused() {
    if !can_run() {
        return;
    }
    let network = TestNetwork::new();
    let machine = network.machine();
    let cases = [
        (machine.data_dir(), machine.scratch("other-run"), "another skep daemon uses this data directory"),
        (machine.scratch("other-data"), machine.run_dir(), "another skep daemon uses this run directory"),
    ];
    for (data_dir, run_dir, why) in cases {
        let second = std::process::Command::new(crate::support::SKEP)
            .args([
                "daemon",
                "--data-dir",
                &data_dir.display().to_string(),
                "--run-dir",
                &run_dir.display().to_string(),
            ])
            .output()
            .unwrap();
        assert_eq!(second.status.code(), Some(1));
        assert!(String::from_utf8_lossy(&second.stderr).contains(why), "{why}");
        machine.skep(&["info"]).ok();
    }
}
