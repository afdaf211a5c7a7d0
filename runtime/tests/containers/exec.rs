//! Tests exec programs, which a user starts in a running container.

use std::assert_matches;
use std::sync::Arc;

use skep_runtime::container::{ExecSpec, RunningExec, StreamSelection, TerminalSize};
use skep_runtime::{ContainerSpec, Runtime, RuntimeError};

use crate::Test;
use crate::streams::{ALL, OUTPUT, read_all, read_until, resize, write};
use crate::support::{TIMEOUT, cgroup_v2, id, printed, scaled, shell, shims, spec, wait_for, with_env};

pub(crate) const TESTS: &[Test] = &[
    ("exec_returns_output_and_exit_code", exec_returns_output_and_exit_code),
    ("failed_exec_gives_the_same_exit_code_as_in_a_shell", failed_exec_gives_the_same_exit_code_as_in_a_shell),
    ("exec_program_runs_inside_the_container", exec_program_runs_inside_the_container),
    ("exec_has_the_restrictions_of_the_container", exec_has_the_restrictions_of_the_container),
    ("exec_exposes_no_privileged_process_to_the_container", exec_exposes_no_privileged_process_to_the_container),
    ("exec_fails_if_the_process_limit_is_reached", exec_fails_if_the_process_limit_is_reached),
    ("exec_can_run_a_program_as_another_user", exec_can_run_a_program_as_another_user),
    (
        "exec_can_set_environment_variables_and_the_working_directory",
        exec_can_set_environment_variables_and_the_working_directory,
    ),
    ("exec_program_inherits_no_file_descriptors_of_the_shim", exec_program_inherits_no_file_descriptors_of_the_shim),
    (
        "exec_refuses_a_working_directory_outside_of_the_container",
        exec_refuses_a_working_directory_outside_of_the_container,
    ),
    ("exec_reads_standard_input", exec_reads_standard_input),
    ("exec_can_have_a_terminal", exec_can_have_a_terminal),
    ("two_hundred_exec_programs_can_run_at_the_same_time", two_hundred_exec_programs_can_run_at_the_same_time),
    ("exec_program_survives_a_daemon_restart", exec_program_survives_a_daemon_restart),
    ("exec_programs_end_when_their_container_ends", exec_programs_end_when_their_container_ends),
    ("exec_needs_a_running_container", exec_needs_a_running_container),
    ("exec_works_if_dev_null_was_replaced", exec_works_if_dev_null_was_replaced),
    ("shim_frees_all_resources_of_ended_exec_programs", shim_frees_all_resources_of_ended_exec_programs),
];

/// The tests that exist only on a machine whose cgroup v2 has controllers. `tests/vm` requires
/// them.
pub(crate) const V2_CONTROLLER_TESTS: &[Test] =
    &[("exec_works_if_the_container_has_created_cgroups", exec_works_if_the_container_has_created_cgroups)];

fn command(command: &[&str]) -> ExecSpec {
    ExecSpec { command: command.iter().map(|word| (*word).to_owned()).collect(), ..ExecSpec::default() }
}

fn script(text: &str) -> ExecSpec {
    command(&["sh", "-c", text])
}

async fn running(runtime: &Arc<Runtime>, spec: ContainerSpec) {
    runtime.create(id("a"), spec).await.unwrap();
    runtime.start(&id("a")).await.unwrap();
}

fn sleeping() -> ContainerSpec {
    spec(&["sleep", "1000"])
}

async fn exit_code(exec: &mut RunningExec) -> i32 {
    let exit = tokio::time::timeout(TIMEOUT, exec.exit.wait_for(Option::is_some)).await;
    exit.unwrap().unwrap().unwrap()
}

/// Executes a program in the container `a`. Returns its exit code and its output.
async fn exec(runtime: &Arc<Runtime>, spec: ExecSpec) -> (i32, String) {
    let mut exec = runtime.exec(&id("a"), spec, OUTPUT).await.unwrap();
    let (stdout, stderr) = (exec.streams.stdout.take(), exec.streams.stderr.take());
    let (stdout, stderr) = tokio::join!(read_all(stdout), read_all(stderr));
    (exit_code(&mut exec).await, stdout + &stderr)
}

fn exec_returns_output_and_exit_code() {
    with_env(async |env| {
        let runtime = env.open().await;
        running(&runtime, sleeping()).await;
        assert_eq!(exec(&runtime, script("echo out; echo err >&2; exit 7")).await, (7, "out\nerr\n".to_owned()));
        let (code, output) = exec(&runtime, command(&["seq", "1", "100000"])).await;
        assert!(code == 0 && output.lines().count() == 100_000);
        assert_eq!(exec(&runtime, script("kill -9 $$")).await.0, 137);
        assert_eq!(exec(&runtime, script("kill -40 $$")).await.0, 168);
    });
}

fn failed_exec_gives_the_same_exit_code_as_in_a_shell() {
    with_env(async |env| {
        let runtime = env.open().await;
        running(&runtime, sleeping()).await;
        let in_none = ExecSpec { workdir: Some("/none".to_owned()), ..command(&["true"]) };
        let cases = [
            (command(&["nope"]), 127, "exec: \"nope\": executable file not found in $PATH"),
            (command(&["/etc/noexec"]), 126, "exec: \"/etc/noexec\": permission denied"),
            (command(&[]), 127, "exec: \"\": executable file not found in $PATH"),
            (in_none, 127, "enter the working directory /none: No such file or directory (os error 2)"),
        ];
        for (spec, expected, text) in cases {
            let Err(RuntimeError::Execute { code, reason, .. }) = runtime.exec(&id("a"), spec, OUTPUT).await else {
                panic!("the program started")
            };
            assert_eq!((code, reason.as_str()), (expected, text));
        }
        let long = command(&["true", &"x".repeat(200_000)]);
        assert_matches!(runtime.exec(&id("a"), long, ALL).await, Err(RuntimeError::Execute { code: 126, .. }));
        let huge = command(&["true", &"x".repeat(scaled(9_000_000))]);
        assert_matches!(runtime.exec(&id("a"), huge, ALL).await, Err(RuntimeError::Execute { code: 126, .. }));
    });
}

fn exec_program_runs_inside_the_container() {
    with_env(async |env| {
        let runtime = env.open().await;
        running(&runtime, sleeping()).await;
        let init = runtime.inspect(&id("a")).unwrap().pid.unwrap();
        let exec = runtime.exec(&id("a"), command(&["sleep", "1000"]), StreamSelection::default()).await.unwrap();
        let link = |pid: u32, kind: &str| std::fs::read_link(format!("/proc/{pid}/ns/{kind}")).unwrap();
        for kind in ["pid", "pid_for_children", "mnt", "uts", "ipc", "net", "cgroup", "user"] {
            assert_eq!(link(exec.pid, kind), link(init, kind), "{kind}");
        }
        let groups = |pid: u32| std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap();
        assert_eq!(groups(exec.pid), groups(init));
    });
}

fn exec_has_the_restrictions_of_the_container() {
    with_env(async |env| {
        let runtime = env.open().await;
        let spec = ContainerSpec { cap_drop: vec!["CHOWN".to_owned()], ..shell("cat /proc/self/status; sleep 1000") };
        running(&runtime, spec).await;
        printed(&runtime, "a", "Seccomp:\t2").await;
        let own = crate::support::output(&runtime, "a").await;
        let (_, text) = exec(&runtime, command(&["cat", "/proc/self/status"])).await;
        let names =
            ["Cap", "Seccomp", "NoNewPrivs", "Umask", "Uid", "Gid", "Groups", "SigBlk", "SigIgn", "SigCgt", "PPid"];
        let fields = |text: &str| {
            let wanted = |line: &&str| names.iter().any(|name| line.starts_with(name)) && !line.starts_with("PPid");
            text.lines().filter(wanted).map(str::to_owned).collect::<Vec<String>>()
        };
        assert!(fields(&text).len() > 10);
        assert_eq!(fields(&text), fields(&own));
        assert!(text.contains("PPid:\t0\n"), "the parent is outside of the container");
        let limits = ["sh", "-c", "ulimit -a; readlink /proc/self/cwd; cat /proc/self/oom_score_adj"];
        let (_, limits) = exec(&runtime, command(&limits)).await;
        let init = runtime.inspect(&id("a")).unwrap().pid.unwrap();
        let text = std::fs::read_to_string(format!("/proc/{init}/limits")).unwrap();
        let files = text.lines().find_map(|line| line.strip_prefix("Max open files")).unwrap();
        let files = files.split_whitespace().next().unwrap();
        assert!(limits.lines().any(|line| line.contains("-n") && line.ends_with(&format!(" {files}"))), "{limits}");
        assert!(limits.ends_with("/\n0\n"), "{limits}");
        let mount = ["sh", "-c", "mount -t tmpfs x /tmp && echo mounted"];
        assert!(!exec(&runtime, command(&mount)).await.1.contains("mounted"));
        let privileged = ExecSpec { privileged: true, ..command(&mount) };
        assert_eq!(exec(&runtime, privileged).await, (0, "mounted\n".to_owned()));
    });
}

/// Checks the privileges of every process that the container can see while exec programs start. A
/// container with `SYS_PTRACE` can take control of any such process.
fn exec_exposes_no_privileged_process_to_the_container() {
    with_env(async |env| {
        let runtime = env.open().await;
        let look = "echo ready; while ! test -e /stop; do cat /proc/[0-9]*/status | grep CapEff; \
                    ls -l /proc/[0-9]*/fd | grep -o ' -> .*'; done 2>/dev/null | sort -u; echo end; sleep 1000";
        running(&runtime, ContainerSpec { cap_add: vec!["SYS_PTRACE".to_owned()], ..shell(look) }).await;
        printed(&runtime, "a", "ready").await;
        let mut tasks = tokio::task::JoinSet::new();
        for _ in 0..4 {
            let runtime = Arc::clone(&runtime);
            tasks.spawn(async move {
                for _ in 0..scaled(50) {
                    assert_eq!(exec(&runtime, command(&["true"])).await.0, 0);
                }
            });
        }
        tasks.join_all().await;
        assert_eq!(exec(&runtime, command(&["touch", "/stop"])).await.0, 0);
        printed(&runtime, "a", "end").await;
        let seen = crate::support::output(&runtime, "a").await;
        let privileges: Vec<&str> = seen.lines().filter(|line| line.starts_with("CapEff")).collect();
        assert_eq!(privileges, ["CapEff:\t00000000a80c25fb"], "{seen}");
        let links: Vec<&str> = seen.lines().filter_map(|line| line.strip_prefix(" -> ")).collect();
        let harmless = ["pipe:", "socket:", "/dev/null", "/proc/"];
        assert!(links.len() > 3 && links.iter().all(|link| harmless.iter().any(|h| link.starts_with(h))), "{seen}");
    });
}

fn exec_fails_if_the_process_limit_is_reached() {
    with_env(async |env| {
        let runtime = env.open().await;
        let resources = skep_runtime::Resources { pids: 3, ..Default::default() };
        running(&runtime, ContainerSpec { resources, ..sleeping() }).await;
        let _first = runtime.exec(&id("a"), command(&["sleep", "1000"]), OUTPUT).await.unwrap();
        let error = runtime.exec(&id("a"), command(&["true"]), OUTPUT).await.unwrap_err().to_string();
        assert!(error.ends_with("create a process in the container: it has reached its limit on processes"), "{error}");
    });
}

fn exec_can_run_a_program_as_another_user() {
    with_env(async |env| {
        let runtime = env.open().await;
        running(&runtime, ContainerSpec { user: Some("app".to_owned()), ..sleeping() }).await;
        let cases = [
            (None, "1000 100 100 29 /home/app\n"),
            (Some(""), "1000 100 100 29 /home/app\n"),
            (Some("0"), "0 0 0 /root\n"),
            (Some("root"), "0 0 0 /root\n"),
            (Some("1"), "1 0 0 /\n"),
            (Some("1:1"), "1 1 1 /\n"),
            (Some("app"), "1000 100 100 29 /home/app\n"),
            (Some("1000:audio"), "1000 29 29 /home/app\n"),
            (Some(":29"), "0 29 29 /root\n"),
        ];
        for (user, expected) in cases {
            let user = user.map(str::to_owned);
            let spec = ExecSpec { user: user.clone(), ..script("echo $(id -u) $(id -g) $(id -G) $HOME") };
            assert_eq!(exec(&runtime, spec).await, (0, expected.to_owned()), "{user:?}");
        }
        for user in ["ghost", "app:ghost", "4294967295", "2147483648", "-1", "1 ", "+1", "0x0"] {
            let spec = ExecSpec { user: Some(user.to_owned()), ..command(&["id"]) };
            let error = runtime.exec(&id("a"), spec, OUTPUT).await.unwrap_err().to_string();
            assert!(error.starts_with("execute a program in container a: find the user: "), "{user}: {error}");
        }
    });
}

fn exec_can_set_environment_variables_and_the_working_directory() {
    with_env(async |env| {
        let runtime = env.open().await;
        let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect::<Vec<String>>();
        let spec = ContainerSpec { env: texts(&["A=1", "B=2", "C=3"]), workdir: Some("/tmp".to_owned()), ..sleeping() };
        running(&runtime, spec).await;
        assert_eq!(exec(&runtime, script("pwd; echo $A$B$C")).await.1, "/tmp\n123\n");
        let spec = ExecSpec {
            env: texts(&["B=two", "C", "D=4"]),
            workdir: Some("/etc".to_owned()),
            ..script("pwd; echo $A$B$C$D")
        };
        assert_eq!(exec(&runtime, spec).await.1, "/etc\n1two4\n");
        let other_path = ExecSpec { env: texts(&["PATH=/none"]), ..command(&["true"]) };
        assert!(runtime.exec(&id("a"), other_path, OUTPUT).await.is_err());
    });
}

fn exec_program_inherits_no_file_descriptors_of_the_shim() {
    with_env(async |env| {
        let runtime = env.open().await;
        running(&runtime, sleeping()).await;
        let _other = runtime.exec(&id("a"), command(&["cat"]), ALL).await.unwrap();
        let (_, text) = exec(&runtime, command(&["ls", "-l", "/proc/self/fd"])).await;
        let links: Vec<&str> = text.lines().filter_map(|line| line.split(" -> ").nth(1)).collect();
        // `ls` also lists a fourth descriptor, which it opened to read the directory. No link
        // target is shown for it, because `ls` closes it before reading the links.
        assert!(links.len() == 3 && links[0] == "/dev/null" && text.matches(":").count() >= 4, "{text}");
        assert!(links[1].starts_with("pipe:") && links[2].starts_with("pipe:"), "{text}");
        let terminal = ExecSpec { terminal: true, ..command(&["ls", "-l", "/proc/self/fd"]) };
        let exec = runtime.exec(&id("a"), terminal, ALL).await.unwrap();
        let text = read_all(exec.streams.stdout).await;
        assert_eq!((text.matches("-> /dev/pts/").count(), text.matches(" -> ").count()), (3, 3), "{text}");
    });
}

fn exec_refuses_a_working_directory_outside_of_the_container() {
    with_env(async |env| {
        let runtime = env.open().await;
        running(&runtime, sleeping()).await;
        for number in 0..scaled(40) {
            for path in [format!("/proc/self/fd/{number}"), format!("/proc/1/fd/{number}/..")] {
                let spec = ExecSpec { workdir: Some(path.clone()), ..command(&["true"]) };
                assert!(runtime.exec(&id("a"), spec, OUTPUT).await.is_err(), "{path}");
            }
        }
    });
}

fn exec_reads_standard_input() {
    with_env(async |env| {
        let runtime = env.open().await;
        running(&runtime, sleeping()).await;
        let mut exec = runtime.exec(&id("a"), script("cat; echo end"), ALL).await.unwrap();
        write(&exec.streams.stdin, "hello\n");
        read_until(&exec.streams.stdout, "hello\n").await;
        exec.streams.stdin = None;
        assert_eq!(read_all(exec.streams.stdout.take()).await, "end\n");
        assert_eq!(exit_code(&mut exec).await, 0);
    });
}

fn exec_can_have_a_terminal() {
    with_env(async |env| {
        let runtime = env.open().await;
        running(&runtime, sleeping()).await;
        let text = "stty size; echo $TERM; trap 'stty size; exit 5' WINCH; echo ready > /dev/tty; \
                    while true; do sleep 0.05; done";
        let terminal_size = TerminalSize { rows: 40, columns: 99 };
        let spec = ExecSpec { terminal: true, terminal_size, user: Some("app".to_owned()), ..script(text) };
        let mut exec = runtime.exec(&id("a"), spec, ALL).await.unwrap();
        assert!(exec.streams.stderr.is_none());
        assert_eq!(read_until(&exec.streams.stdout, "ready\r\n").await, "40 99\r\nxterm\r\nready\r\n");
        resize(&exec.terminal, 7, 8);
        assert_eq!(read_all(exec.streams.stdout.take()).await, "7 8\r\n");
        assert_eq!(exit_code(&mut exec).await, 5);
        let spec = ExecSpec { terminal: true, ..script("read x; echo got $x") };
        let exec = runtime.exec(&id("a"), spec, ALL).await.unwrap();
        write(&exec.streams.stdin, "it\n");
        assert_eq!(read_all(exec.streams.stdout).await, "it\r\ngot it\r\n");
    });
}

fn two_hundred_exec_programs_can_run_at_the_same_time() {
    with_env(async |env| {
        let runtime = env.open().await;
        running(&runtime, sleeping()).await;
        let mut tasks = tokio::task::JoinSet::new();
        for number in 0..scaled(200) {
            let runtime = Arc::clone(&runtime);
            let text = format!("read x; echo {number}; exit {number}");
            tasks.spawn(async move { runtime.exec(&id("a"), script(&text), ALL).await.unwrap() });
        }
        let all = tasks.join_all().await;
        assert_eq!(all.len(), scaled(200), "all of them wait for their input now");
        let mut codes = Vec::new();
        for mut exec in all {
            write(&exec.streams.stdin, "go\n");
            let output = read_all(exec.streams.stdout.take()).await;
            codes.push(exit_code(&mut exec).await);
            assert_eq!(output.trim().parse::<i32>().unwrap(), codes[codes.len() - 1]);
        }
        codes.sort_unstable();
        assert_eq!(codes, (0..).take(scaled(200)).collect::<Vec<i32>>());
    });
}

fn exec_program_survives_a_daemon_restart() {
    with_env(async |env| {
        let first = env.open().await;
        running(&first, sleeping()).await;
        let text = "echo begin; while ! test -e /go; do sleep 0.05; done; seq 1 100000; touch /done; sleep 1000";
        let exec_here = first.exec(&id("a"), script(text), OUTPUT).await.unwrap();
        read_until(&exec_here.streams.stdout, "begin\n").await;
        drop((exec_here, first));
        let second = env.open().await;
        let (code, _) = exec(&second, command(&["touch", "/go"])).await;
        assert_eq!(code, 0);
        let done = env.config.data_dir.join("containers/a/upper/done");
        wait_for("the end of the output that nobody reads", || done.exists());
    });
}

fn exec_programs_end_when_their_container_ends() {
    with_env(async |env| {
        let runtime = env.open().await;
        running(&runtime, sleeping()).await;
        let mut execs = Vec::new();
        for number in 0..5 {
            let program = script(&format!("echo x; : >/printed{number}; sleep 1000"));
            let exec = runtime.exec(&id("a"), program, OUTPUT).await.unwrap();
            let mark = format!("/proc/{}/root/printed{number}", exec.pid);
            wait_for("the output of the program", || std::path::Path::new(&mark).exists());
            execs.push(exec);
        }
        runtime.signal(&id("a"), 9).await.unwrap();
        let exit = tokio::time::timeout(TIMEOUT, runtime.wait(&id("a"))).await.unwrap().unwrap();
        assert_eq!((exit.code, exit.error), (137, None));
        for mut exec in execs {
            assert_eq!(exit_code(&mut exec).await, 137);
            assert_eq!(read_all(exec.streams.stdout.take()).await, "x\n");
        }
        // Second case: the shim is killed, so it cannot report that the program has ended.
        runtime.remove(&id("a")).await.unwrap();
        running(&runtime, sleeping()).await;
        let mut exec = runtime.exec(&id("a"), command(&["sleep", "1000"]), OUTPUT).await.unwrap();
        let [shim] = shims(env.path())[..] else { panic!("one shim runs") };
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(shim.cast_signed()), nix::sys::signal::SIGKILL).unwrap();
        assert_eq!(exit_code(&mut exec).await, 137);
        wait_for("the end of the program", || !std::path::Path::new(&format!("/proc/{}/fd/0", exec.pid)).exists());
    });
}

fn exec_needs_a_running_container() {
    with_env(async |env| {
        let runtime = env.open().await;
        runtime.create(id("a"), sleeping()).await.unwrap();
        let failed = async || runtime.exec(&id("a"), command(&["true"]), OUTPUT).await.unwrap_err();
        assert_matches!(failed().await, RuntimeError::WrongState { .. });
        runtime.start(&id("a")).await.unwrap();
        runtime.signal(&id("a"), 9).await.unwrap();
        runtime.wait(&id("a")).await.unwrap();
        assert_matches!(failed().await, RuntimeError::WrongState { .. });
    });
}

/// Programs sometimes replace `/dev/null` by accident.
fn exec_works_if_dev_null_was_replaced() {
    with_env(async |env| {
        let runtime = env.open().await;
        running(&runtime, shell("echo secret > /null; rm /dev/null; ln -s /null /dev/null; echo ready; sleep 1000"))
            .await;
        printed(&runtime, "a", "ready").await;
        assert_eq!(exec(&runtime, script("cat; cat /dev/null; stat -c %u /null")).await, (0, "secret\n0\n".to_owned()));
        let mut exec = runtime.exec(&id("a"), script("exit 3"), StreamSelection::default()).await.unwrap();
        assert_eq!(exit_code(&mut exec).await, 3);
    });
}

/// Simulates a program such as systemd, which moves itself into a child cgroup and enables
/// controllers for the child cgroups. After that, the kernel refuses new processes in the
/// container's top cgroup.
fn exec_works_if_the_container_has_created_cgroups() {
    let tree = cgroup_v2().unwrap();
    let controller = &tree.controllers[0];
    with_env(async |env| {
        let runtime = env.open().await;
        running(&runtime, sleeping()).await;
        let group = tree.mount.join(&env.config.cgroup_parent).join("a");
        let init = runtime.inspect(&id("a")).unwrap().pid.unwrap();
        std::fs::create_dir(group.join("inner")).unwrap();
        std::fs::write(group.join("inner/cgroup.procs"), init.to_string()).unwrap();
        let control = |dir: &std::path::Path| dir.join("cgroup.subtree_control");
        let is_missing =
            |dir: &&std::path::Path| !std::fs::read_to_string(control(dir)).unwrap().contains(controller.as_str());
        let above = [tree.mount.as_path(), group.parent().unwrap(), &group];
        let changed: Vec<&std::path::Path> = above.into_iter().filter(is_missing).collect();
        for dir in &changed {
            std::fs::write(control(dir), format!("+{controller}")).unwrap();
        }
        let exec = runtime.exec(&id("a"), command(&["sleep", "1000"]), StreamSelection::default()).await.unwrap();
        let text = std::fs::read_to_string(format!("/proc/{}/cgroup", exec.pid)).unwrap();
        // Restore the settings of the machine before the assertions, because a failed assertion
        // would skip the cleanup.
        runtime.remove(&id("a")).await.unwrap();
        for dir in changed.into_iter().rev().filter(|dir| dir.exists()) {
            std::fs::write(control(dir), format!("-{controller}")).unwrap();
        }
        assert!(text.lines().any(|line| line.starts_with("0::") && line.ends_with("/a/inner")), "{text}");
    });
}

fn shim_frees_all_resources_of_ended_exec_programs() {
    with_env(async |env| {
        let runtime = env.open().await;
        running(&runtime, sleeping()).await;
        let [shim] = shims(env.path())[..] else { panic!("one shim runs") };
        let descriptors = || std::fs::read_dir(format!("/proc/{shim}/fd")).unwrap().count();
        let children = || {
            let tasks = std::fs::read_to_string(format!("/proc/{shim}/task/{shim}/children")).unwrap_or_default();
            tasks.split_whitespace().count()
        };
        exec(&runtime, command(&["true"])).await;
        let before = descriptors();
        for _ in 0..scaled(50) {
            assert_eq!(exec(&runtime, command(&["true"])).await.0, 0);
            let terminal = ExecSpec { terminal: true, ..command(&["true"]) };
            let mut exec = runtime.exec(&id("a"), terminal, ALL).await.unwrap();
            exit_code(&mut exec).await;
            assert!(runtime.exec(&id("a"), command(&["nope"]), ALL).await.is_err());
        }
        wait_for("the shim", || descriptors() <= before && children() <= 1);
    });
}
