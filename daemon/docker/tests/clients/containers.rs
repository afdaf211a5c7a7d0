//! Tests how containers are created, run, listed and removed.

use std::time::{Duration, Instant};

use crate::Test;
use crate::support::TestEnv;

pub(crate) const TESTS: &[Test] = &[
    ("run_command_returns_the_exit_code_and_the_output", run_command_returns_the_exit_code_and_the_output),
    ("run_forwards_the_input", run_forwards_the_input),
    ("run_uses_the_terminal", run_uses_the_terminal),
    ("containers_have_the_same_life_cycle_as_in_docker", containers_have_the_same_life_cycle_as_in_docker),
    ("ps_lists_and_filters_containers", ps_lists_and_filters_containers),
    ("log_options_select_the_printed_lines", log_options_select_the_printed_lines),
    ("stats_and_top_show_the_resource_usage", stats_and_top_show_the_resource_usage),
    ("client_can_detach_from_a_container_and_attach_again", client_can_detach_from_a_container_and_attach_again),
    ("restart_policy_restarts_a_failed_container", restart_policy_restarts_a_failed_container),
    ("events_have_the_same_order_as_in_docker", events_have_the_same_order_as_in_docker),
    ("container_errors_have_the_same_text_as_in_docker", container_errors_have_the_same_text_as_in_docker),
];

const IMAGE: &str = "busybox";

/// Waits until a `docker` command prints the text `expected`.
pub(crate) fn wait_for(env: &TestEnv, args: &[&str], expected: &str) {
    let start = Instant::now();
    loop {
        let output = env.run(args);
        if output == expected {
            return;
        }
        assert!(start.elapsed() < Duration::from_secs(30), "docker {args:?} shows {output:?} and not {expected:?}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn run_command_returns_the_exit_code_and_the_output(env: &TestEnv) {
    env.import(IMAGE);
    let shell = |text| env.run_with_input(&["run", "--rm", IMAGE, "sh", "-c", text], "");
    assert_eq!(shell("echo out; echo err >&2; exit 3"), (3, "out\nerr".to_owned()));
    let (code, output) = env.run_with_input(&["run", "--rm", IMAGE, "nosuch"], "");
    assert!(code == 127 && output.contains("executable file not found in $PATH"), "{code} {output}");
    assert_eq!(env.run(&["ps", "--all", "--quiet"]), "", "all containers were removed");
}

fn run_forwards_the_input(env: &TestEnv) {
    env.import(IMAGE);
    let input = "line\n".repeat(50_000);
    let (code, output) = env.run_with_input(&["run", "--rm", "--interactive", IMAGE, "cat"], &input);
    assert!(code == 0 && output == input.trim(), "{code}: {} bytes", output.len());
}

fn run_uses_the_terminal(env: &TestEnv) {
    env.import(IMAGE);
    let shell = "test -t 0 && test -t 1 && echo terminal; read word; echo got $word; exit 4";
    let (code, output) =
        env.run_in_terminal(&["run", "--rm", "-it", IMAGE, "sh", "-c", shell], &[("terminal", "hello\n")]);
    assert!(code == 4 && output.contains("terminal") && output.contains("got hello"), "{code} {output:?}");
}

fn containers_have_the_same_life_cycle_as_in_docker(env: &TestEnv) {
    env.import(IMAGE);
    let id = env.run(&["run", "--detach", "--name", "web", IMAGE, "sleep", "1000"]);
    let state = ["inspect", "web", "--format", "{{.State.Status}} {{.State.Running}} {{.State.ExitCode}}"];
    assert_eq!(env.run(&state), "running true 0");
    assert_eq!(env.run(&["pause", "web"]), "web");
    assert_eq!(env.run(&state), "paused true 0");
    assert_eq!(env.run(&["unpause", "web"]), "web");
    assert_eq!(env.run(&["restart", "-t", "0", &id[..12]]), id[..12]);
    assert_eq!(env.run(&["rename", "web", "web2"]), "");
    assert_eq!(env.run(&["stop", "-t", "0", "web2"]), "web2");
    assert_eq!(env.run(&["stop", "web2"]), "web2", "the container is already stopped");
    assert_eq!(env.run(&["wait", "web2"]), "137");
    assert_eq!(env.run(&["start", "web2"]), "web2");
    env.run(&["update", "--memory", "64m", "--memory-swap", "-1", "--restart", "on-failure:3", "web2"]);
    let host =
        "{{.HostConfig.Memory}} {{.HostConfig.RestartPolicy.Name}} {{.HostConfig.RestartPolicy.MaximumRetryCount}}";
    assert_eq!(env.run(&["inspect", "web2", "--format", host]), "67108864 on-failure 3");
    assert_eq!(env.run(&["kill", "--signal", "KILL", "web2"]), "web2");
    env.run(&["rm", "--force", "web2"]);
    assert!(env.fail(&["container", "inspect", "web2"]).to_lowercase().contains("no such container: web2"));
}

fn ps_lists_and_filters_containers(env: &TestEnv) {
    let image = env.import(IMAGE);
    env.run(&["run", "--detach", "--name", "up", "--label", "a=c", IMAGE, "sleep", "1000"]);
    env.run(&["run", "--name", "down", IMAGE, "sh", "-c", "true"]);
    env.run(&["create", "--name", "new", IMAGE]);
    let list = |args: &[&str]| env.run(&[&["ps", "--format", "{{.Names}}"], args].concat());
    assert_eq!(list(&[]), "up");
    assert_eq!(list(&["--all"]), "new\ndown\nup");
    assert_eq!(list(&["--last", "2"]), "new\ndown");
    for (filter, expected) in [
        ("status=exited", "down"),
        ("status=created", "new"),
        ("label=a=c", "up"),
        ("name=^do", "down"),
        ("exited=0", "down"),
        ("since=down", "new"),
        ("before=down", "up"),
        ("network=host", ""),
        (&format!("ancestor={image}"), "new\ndown\nup"),
    ] {
        assert_eq!(list(&["--all", "--filter", filter]), expected, "{filter}");
    }
    let line = env.run(&["ps", "--all", "--no-trunc", "--filter", "name=down", "--format", "{{.Command}} {{.Status}}"]);
    assert!(line.starts_with("\"sh -c true\" Exited (0) "), "{line}");
    assert!(env.fail(&["ps", "--filter", "status=x"]).contains("invalid value for state (x)"));
    let info = env.run(&["info", "--format", "{{.Containers}} {{.ContainersRunning}} {{.ContainersStopped}}"]);
    assert_eq!(info, "3 1 2");
}

fn log_options_select_the_printed_lines(env: &TestEnv) {
    env.import(IMAGE);
    env.run(&["run", "--name", "log", IMAGE, "sh", "-c", "echo one; echo two; echo err >&2; echo -n three"]);
    assert_eq!(env.run(&["logs", "log"]), "one\ntwo\nthree");
    assert_eq!(env.run_with_input(&["logs", "log"], "").1, "one\ntwo\nthreeerr");
    // The order of lines across stdout and stderr is undefined, so this container writes only to
    // stdout.
    env.run(&["run", "--name", "plain", IMAGE, "sh", "-c", "echo one; echo two; echo -n three"]);
    assert_eq!(env.run(&["logs", "--tail", "1", "plain"]), "three");
    assert_eq!(env.run(&["logs", "--follow", "log"]), "one\ntwo\nthree");
    let line = env.run(&["logs", "--timestamps", "log"]);
    let (time, text) = line.lines().next().unwrap().split_once(' ').unwrap();
    assert!(time.ends_with('Z') && time.len() == "2026-01-01T00:00:00.000000000Z".len() && text == "one", "{line}");
    assert_eq!(env.run(&["logs", "--since", "2100-01-01T00:00:00Z", "log"]), "");
    env.run(&["run", "--name", "silent", "--log-driver", "none", IMAGE, "echo", "x"]);
    assert!(env.fail(&["logs", "silent"]).contains("configured logging driver does not support reading"));
}

fn stats_and_top_show_the_resource_usage(env: &TestEnv) {
    env.import(IMAGE);
    env.run(&["run", "--detach", "--name", "up", "--memory", "32m", IMAGE, "sleep", "1000"]);
    let stats = env.run(&["stats", "--no-stream", "--format", "{{.Name}} {{.MemUsage}} {{.PIDs}}", "up"]);
    assert!(stats.starts_with("up ") && stats.ends_with("/ 32MiB 1"), "{stats}");
    let table = env.run(&["top", "up"]);
    assert!(table.starts_with("UID") && table.contains("sleep 1000"), "{table}");
    assert!(env.run(&["top", "up", "-o", "pid,comm"]).ends_with("sleep"));
    env.run(&["stop", "-t", "0", "up"]);
    assert!(env.fail(&["top", "up"]).contains("is not running"));
}

fn client_can_detach_from_a_container_and_attach_again(env: &TestEnv) {
    env.import(IMAGE);
    let (code, output) = env.run_in_terminal(
        &["run", "-it", "--name", "shell", IMAGE, "sh"],
        &[("# ", "echo a$((1+1))\n"), ("a2", "\x10\x11")],
    );
    assert!(code == 0 && output.contains("a2"), "{code} {output:?}");
    assert_eq!(env.run(&["inspect", "shell", "--format", "{{.State.Running}}"]), "true");
    let (code, output) = env.run_in_terminal(&["attach", "shell"], &[("", "echo b$((1+1)); exit 5\n")]);
    assert!(code == 5 && output.contains("b2"), "{code} {output:?}");
    let (code, output) = env.run_in_terminal(&["start", "--attach", "--interactive", "shell"], &[("# ", "exit 6\n")]);
    assert_eq!(code, 6, "{output}");
}

fn restart_policy_restarts_a_failed_container(env: &TestEnv) {
    env.import(IMAGE);
    env.run(&["run", "--detach", "--name", "fails", "--restart", "on-failure:2", IMAGE, "sh", "-c", "exit 3"]);
    let state = "{{.RestartCount}} {{.State.Status}} {{.State.ExitCode}}";
    wait_for(env, &["inspect", "fails", "--format", state], "2 exited 3");
}

fn events_have_the_same_order_as_in_docker(env: &TestEnv) {
    env.import(IMAGE);
    env.run(&["run", "--rm", "--name", "short", IMAGE, "true"]);
    wait_for(env, &["ps", "--all", "--quiet"], "");
    let args = ["events", "--since", "1", "--until=-2s", "--filter", "type=container", "--format", "{{.Action}}"];
    let events = env.run(&args);
    assert_eq!(events.lines().collect::<Vec<_>>(), ["create", "attach", "start", "die", "destroy"]);
}

fn container_errors_have_the_same_text_as_in_docker(env: &TestEnv) {
    env.import(IMAGE);
    env.run(&["run", "--detach", "--name", "up", IMAGE, "sleep", "1000"]);
    for (args, expected) in [
        (&["rm", "up"][..], "cannot remove container \"up\": container is running"),
        (&["create", "--name", "up", IMAGE], "Conflict. The container name \"/up\" is already in use by container"),
        (&["create", "--name", "_x", IMAGE], "Invalid container name (_x), only [a-zA-Z0-9][a-zA-Z0-9_.-] are allowed"),
        (&["start", "none"], "No such container: none"),
        (&["kill", "--signal", "NOPE", "up"], "cannot kill container: up: invalid signal: NOPE"),
        (&["unpause", "up"], "is not paused"),
        (&["run", "--memory", "1m", IMAGE], "Minimum memory limit allowed is 6MB"),
        (&["run", "--network", "nonet", IMAGE], "network nonet not found"),
        (&["run", "--mount", "type=bind,src=/none,dst=/x", IMAGE], "bind source path does not exist: /none"),
        (&["run", "--gpus", "all", IMAGE], "could not select device driver"),
    ] {
        let message = env.fail(args);
        assert!(message.contains(expected), "docker {args:?}: {message}");
    }
    // The remaining checks run only against Skep, because Docker has a bug: it returns status 404
    // for the errors below. After a 404, the client pulls the image instead of showing the error
    // message.
    if !env.is_skep() {
        return;
    }
    for settings in [
        r#"{"PidMode":"container:none"}"#,
        r#"{"VolumesFrom":["none"]}"#,
        r#"{"Binds":["data:/data"],"VolumeDriver":"none"}"#,
        r#"{"Mounts":[{"Type":"image","Source":"none","Target":"/x"}]}"#,
    ] {
        let body = format!(r#"{{"Image":"{IMAGE}","Cmd":["true"],"HostConfig":{settings}}}"#);
        let answer = env.post("/containers/create", &body);
        assert!(answer.contains(" 400 Bad Request") && answer.contains("none"), "{settings}: {answer}");
    }
}
