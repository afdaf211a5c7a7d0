//! Tests `docker exec`, which runs an additional program in a container.

use crate::Test;
use crate::support::TestEnv;

pub(crate) const TESTS: &[Test] = &[
    ("exec_runs_programs", exec_runs_programs),
    ("exec_output_has_frames_if_the_client_expects_them", exec_output_has_frames_if_the_client_expects_them),
    ("exec_errors_have_the_same_text_as_in_docker", exec_errors_have_the_same_text_as_in_docker),
];

const IMAGE: &str = "busybox";

fn exec_runs_programs(env: &TestEnv) {
    env.import(IMAGE);
    env.run(&["run", "--detach", "--name", "up", IMAGE, "sleep", "1000"]);
    let exec = |args: &[&str], input: &str| env.run_with_input(&[&["exec"], args].concat(), input);
    for code in 0..5 {
        let line = format!("echo out; echo err >&2; exit {code}");
        assert_eq!(exec(&["up", "sh", "-c", &line], ""), (code, "out\nerr".to_owned()));
    }
    assert_eq!(exec(&["-i", "up", "cat"], "hello"), (0, "hello".to_owned()));
    assert_eq!(
        exec(&["-e", "A=b", "-w", "/bin", "-u", "7", "up", "sh", "-c", "echo $A; pwd; id -u"], "").1,
        "b\n/bin\n7"
    );
    let (code, output) = env.run_in_terminal(&["exec", "-it", "up", "sh", "-c", "test -t 0 && echo yes; exit 2"], &[]);
    assert!(code == 2 && output.contains("yes"), "{code} {output:?}");
    let leave = ["exec", "-it", "--detach-keys", "a,b", "up", "sh", "-c", "echo ready; sleep 1000"];
    let (_, output) = env.run_in_terminal(&leave, &[("ready", "ab")]);
    assert!(output.contains("read escape sequence"), "{output}");
    env.run(&["exec", "--detach", "up", "sh", "-c", "echo done > /done"]);
    crate::containers::wait_for(env, &["exec", "up", "sh", "-c", "cat /done 2>/dev/null || true"], "done");
}

/// docker-py creates an exec with a terminal, but omits `Tty` from the start request. docker-py
/// then expects the output in frames.
fn exec_output_has_frames_if_the_client_expects_them(env: &TestEnv) {
    env.import(IMAGE);
    env.run(&["run", "--detach", "--name", "up", IMAGE, "sleep", "1000"]);
    for (start, expected) in
        [(r#"{"Tty":false}"#, "\r\n\r\n\u{1}\0\0\0\0\0\0\u{2}hi"), (r#"{"Tty":true}"#, "\r\n\r\nhi")]
    {
        // The output has no newline, because a terminal can deliver a newline in a second frame.
        let exec = r#"{"AttachStdout":true,"Tty":true,"Cmd":["sh","-c","test -t 1 && echo -n hi"]}"#;
        let created = env.post("/containers/up/exec", exec);
        let (_, id) = created.split_once("{\"Id\":\"").unwrap_or_else(|| panic!("{created}"));
        let answer = env.post(&format!("/exec/{}/start", &id[..64]), start);
        assert!(answer.ends_with(expected), "{answer:?}");
    }
}

fn exec_errors_have_the_same_text_as_in_docker(env: &TestEnv) {
    env.import(IMAGE);
    env.run(&["run", "--detach", "--name", "up", IMAGE, "sleep", "1000"]);
    let (code, output) = env.run_with_input(&["exec", "up", "nosuch"], "");
    assert!(code == 127 && output.contains("exec: \"nosuch\": executable file not found in $PATH"), "{code} {output}");
    let (code, output) = env.run_with_input(&["exec", "--user", "nobody9", "up", "true"], "");
    // Docker looks up the user before it starts the program, so the exit code is 1 instead of 126.
    let expected = if env.is_skep() { 126 } else { 1 };
    assert!(code == expected && output.contains("unable to find user nobody9"), "{code} {output}");
    env.run(&["pause", "up"]);
    assert!(env.fail(&["exec", "up", "true"]).contains("Container up is paused, unpause the container before exec"));
    env.run(&["unpause", "up"]);
    env.run(&["stop", "-t", "0", "up"]);
    assert!(env.fail(&["exec", "up", "true"]).contains("is not running"));
}
