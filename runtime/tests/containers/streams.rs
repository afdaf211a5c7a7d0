//! Tests attached clients, terminals and log receivers.

use std::assert_matches;
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;
use std::time::Duration;

use skep_runtime::container::{LogExtras, LogTarget, ProgramStreams, StdinMode, StreamSelection, TerminalSize};
use skep_runtime::logs::{LogQuery, Stream};
use skep_runtime::{ContainerExit, ContainerSpec, Runtime, RuntimeError};

use crate::Test;
use crate::support::{
    TIMEOUT, TestEnv, id, lines, output, printed, run, scaled, shell, shims, spec, wait_for, with_env,
};

pub(crate) const TESTS: &[Test] = &[
    ("client_that_attaches_before_the_start_gets_all_output", client_that_attaches_before_the_start_gets_all_output),
    ("every_client_gets_all_output", every_client_gets_all_output),
    ("program_waits_for_a_slow_client", program_waits_for_a_slow_client),
    ("slow_client_gets_all_output_of_an_ended_container", slow_client_gets_all_output_of_an_ended_container),
    ("standard_input_can_be_closed_before_the_output_ends", standard_input_can_be_closed_before_the_output_ends),
    ("standard_input_stays_open_after_a_client_disconnects", standard_input_stays_open_after_a_client_disconnects),
    ("program_can_run_in_a_terminal", program_can_run_in_a_terminal),
    ("terminal_has_its_size_before_the_program_starts", terminal_has_its_size_before_the_program_starts),
    ("program_gets_a_signal_when_its_terminal_is_resized", program_gets_a_signal_when_its_terminal_is_resized),
    ("program_can_close_and_reopen_its_terminal", program_can_close_and_reopen_its_terminal),
    ("image_cannot_redirect_the_terminal", image_cannot_redirect_the_terminal),
    ("shim_frees_all_resources_of_disconnected_clients", shim_frees_all_resources_of_disconnected_clients),
    ("restarted_daemon_can_attach_to_a_running_container", restarted_daemon_can_attach_to_a_running_container),
    ("client_cannot_attach_if_the_shim_has_another_version", client_cannot_attach_if_the_shim_has_another_version),
    ("client_cannot_attach_to_an_ended_container", client_cannot_attach_to_an_ended_container),
    ("log_files_have_the_requested_limits", log_files_have_the_requested_limits),
    ("attaching_works_with_logging_disabled", attaching_works_with_logging_disabled),
    ("syslog_server_gets_the_output", syslog_server_gets_the_output),
    ("program_continues_if_the_syslog_server_does_not_answer", program_continues_if_the_syslog_server_does_not_answer),
    ("log_stream_ends_at_the_requested_time", log_stream_ends_at_the_requested_time),
];

pub(crate) const ALL: StreamSelection = StreamSelection { stdin: true, stdout: true, stderr: true };
pub(crate) const OUTPUT: StreamSelection = StreamSelection { stdin: false, ..ALL };

/// Reads a stream until its end. Panics after [`TIMEOUT`].
pub(crate) async fn read_all(stream: Option<OwnedFd>) -> String {
    let mut stream = File::from(stream.unwrap());
    let read = tokio::task::spawn_blocking(move || {
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes).unwrap();
        String::from_utf8(bytes).unwrap()
    });
    tokio::time::timeout(TIMEOUT, read).await.unwrap().unwrap()
}

/// Reads a stream until the text that was read contains `wanted`. Returns this text. Panics after
/// [`TIMEOUT`].
pub(crate) async fn read_until(stream: &Option<OwnedFd>, wanted: &'static str) -> String {
    let mut stream = File::from(stream.as_ref().unwrap().try_clone().unwrap());
    let read = tokio::task::spawn_blocking(move || {
        let mut bytes = Vec::new();
        while !String::from_utf8_lossy(&bytes).contains(wanted) {
            let mut chunk = [0; 100];
            let length = stream.read(&mut chunk).unwrap();
            assert!(length > 0, "the stream ended after {:?}", String::from_utf8_lossy(&bytes));
            bytes.extend_from_slice(&chunk[..length]);
        }
        String::from_utf8(bytes).unwrap()
    });
    tokio::time::timeout(TIMEOUT, read).await.unwrap().unwrap()
}

pub(crate) fn write(stream: &Option<OwnedFd>, text: &str) {
    File::from(stream.as_ref().unwrap().try_clone().unwrap()).write_all(text.as_bytes()).unwrap();
}

async fn ended(runtime: &Arc<Runtime>, name: &str) -> ContainerExit {
    tokio::time::timeout(TIMEOUT, runtime.wait(&id(name))).await.unwrap().unwrap()
}

async fn attached(runtime: &Arc<Runtime>, spec: ContainerSpec) -> ProgramStreams {
    runtime.create(id("a"), spec).await.unwrap();
    let streams = runtime.attach(&id("a"), ALL).await.unwrap();
    runtime.start(&id("a")).await.unwrap();
    streams
}

fn client_that_attaches_before_the_start_gets_all_output() {
    with_env(async |env| {
        let runtime = env.open().await;
        let count = scaled(50_000);
        let streams = attached(&runtime, shell(&format!("echo one; echo two >&2; seq 1 {count}"))).await;
        assert!(streams.stdin.is_none(), "the program has no standard input");
        let (stdout, stderr) = tokio::join!(read_all(streams.stdout), read_all(streams.stderr));
        assert_eq!((stdout.lines().count(), stderr.as_str()), (count + 1, "two\n"));
        assert!(stdout.starts_with("one\n1\n") && stdout.ends_with(&format!("\n{count}\n")));
        assert_eq!(ended(&runtime, "a").await.code, 0);
        assert_eq!(lines(&runtime, "a", LogQuery::default()).await.len(), count + 2, "the log has all lines, too");
    });
}

fn every_client_gets_all_output() {
    with_env(async |env| {
        let runtime = env.open().await;
        runtime.create(id("a"), spec(&["seq", "1", "30000"])).await.unwrap();
        let only_err = StreamSelection { stdout: false, ..OUTPUT };
        let (first, second) = (runtime.attach(&id("a"), OUTPUT).await, runtime.attach(&id("a"), OUTPUT).await);
        let third = runtime.attach(&id("a"), only_err).await.unwrap();
        runtime.start(&id("a")).await.unwrap();
        let (first, second) = tokio::join!(read_all(first.unwrap().stdout), read_all(second.unwrap().stdout));
        assert!(first == second && first.lines().count() == 30_000);
        assert!(third.stdout.is_none() && read_all(third.stderr).await.is_empty());
    });
}

/// Waits until the program no longer makes progress, because a client does not read its output.
fn wait_until_blocked(env: &TestEnv) {
    let logged = || std::fs::metadata(env.config.data_dir.join("containers/a/00000001.log")).unwrap().len();
    let (mut before, mut unchanged) = (0, 0);
    wait_for("the program to stop", || {
        unchanged = if logged() == before { unchanged + 1 } else { 0 };
        before = logged();
        std::thread::sleep(Duration::from_millis(20));
        // The program can block only after it has filled the client's pipe (64 KiB). Before that, a
        // lack of progress just means that the program is slow.
        unchanged > 10 && before > 64 << 10
    });
}

/// The program creates the file `/done` after it has written all of its output.
fn program_waits_for_a_slow_client() {
    with_env(async |env| {
        let runtime = env.open().await;
        let streams = attached(&runtime, shell("echo begin; seq 1 200000; touch /done; sleep 1000")).await;
        printed(&runtime, "a", "1000").await;
        let upper = env.config.data_dir.join("containers/a/upper/done");
        wait_until_blocked(&env);
        assert!(!upper.exists(), "the program must wait");
        // The program continues when the client has disconnected.
        drop(streams);
        wait_for("the rest of the output", || upper.exists());
    });
}

fn slow_client_gets_all_output_of_an_ended_container() {
    with_env(async |env| {
        let runtime = env.open().await;
        let streams = attached(&runtime, shell("dd if=/dev/zero bs=1000 count=60 2>/dev/null; echo last")).await;
        assert_eq!(ended(&runtime, "a").await.code, 0);
        wait_for("the end of the shim", || shims(env.path()).is_empty());
        let text = read_all(streams.stdout).await;
        assert!(text.len() == 60_005 && text.ends_with("last\n"), "{}", text.len());
        // Second case: the output does not fit into the client's pipe.
        runtime.remove(&id("a")).await.unwrap();
        let script = "trap 'kill -9 -1; exit 3' TERM; seq 1 100000 & while true; do sleep 0.05; done";
        let streams = attached(&runtime, shell(script)).await;
        printed(&runtime, "a", "1000").await;
        wait_until_blocked(&env);
        runtime.signal(&id("a"), 15).await.unwrap();
        ended(&runtime, "a").await;
        let text = read_all(streams.stdout).await;
        let logged = output(&runtime, "a").await;
        assert!(text.len() > 100_000 && logged.trim_end() == text.trim_end(), "{} {}", text.len(), logged.len());
    });
}

fn standard_input_can_be_closed_before_the_output_ends() {
    with_env(async |env| {
        let runtime = env.open().await;
        let spec = ContainerSpec { stdin: StdinMode::Once, ..shell("cat; echo end; cat /dev/stdin; id -u") };
        let user = ContainerSpec { user: Some("app".to_owned()), ..spec };
        let mut streams = attached(&runtime, user).await;
        assert!(runtime.attach(&id("a"), ALL).await.unwrap().stdin.is_none(), "only one client has the input");
        write(&streams.stdin, "hello\n");
        assert_eq!(read_until(&streams.stdout, "hello\n").await, "hello\n");
        streams.stdin = None;
        assert_eq!(read_all(streams.stdout).await, "end\n1000\n");
    });
}

fn standard_input_stays_open_after_a_client_disconnects() {
    with_env(async |env| {
        let runtime = env.open().await;
        let spec = ContainerSpec { stdin: StdinMode::Open, ..shell("while read x; do echo got $x; done") };
        let first = attached(&runtime, spec).await;
        write(&first.stdin, "one\n");
        drop(first);
        printed(&runtime, "a", "got one").await;
        let second = runtime.attach(&id("a"), ALL).await.unwrap();
        let third = runtime.attach(&id("a"), ALL).await.unwrap();
        let flags = |stream: &Option<OwnedFd>| {
            nix::fcntl::fcntl(stream.as_ref().unwrap(), nix::fcntl::FcntlArg::F_GETFL).unwrap()
                & nix::fcntl::OFlag::O_NONBLOCK.bits()
        };
        nix::fcntl::fcntl(second.stdin.as_ref().unwrap(), nix::fcntl::FcntlArg::F_SETFL(nix::fcntl::OFlag::O_NONBLOCK))
            .unwrap();
        assert!(flags(&second.stdin) != 0 && flags(&third.stdin) == 0, "clients do not share the mode of the pipe");
        write(&second.stdin, "two\n");
        write(&third.stdin, "three\n");
        printed(&runtime, "a", "got three").await;
    });
}

fn terminal(script: &str) -> ContainerSpec {
    ContainerSpec { terminal: true, stdin: StdinMode::Open, ..shell(script) }
}

fn program_can_run_in_a_terminal() {
    with_env(async |env| {
        let runtime = env.open().await;
        let script = "test -t 0 && test -t 1 && test -t 2 && echo terminal; echo $TERM; readlink /proc/self/fd/0; \
                      test -c /dev/console && echo > /dev/console && echo > /dev/tty && stat -c %u:%a /dev/pts/0; \
                      read name; echo hello $name >&2; ls /proc/self/fd";
        let spec = ContainerSpec { user: Some("app".to_owned()), ..terminal(script) };
        let streams = attached(&runtime, spec).await;
        assert!(streams.stderr.is_none(), "a terminal has one output stream");
        write(&streams.stdin, "you\n");
        let text = read_all(streams.stdout).await;
        let expected = "terminal\r\nxterm\r\n/dev/pts/0\r\n\r\n\r\n1000:620\r\n";
        assert!(text.replace("you\r\n", "").starts_with(expected), "{text:?}");
        assert!(text.ends_with("hello you\r\n0  1  2  3\r\n"), "{text:?}");
        let log = lines(&runtime, "a", LogQuery::default()).await;
        assert!(log.iter().all(|line| line.stream == Stream::Stdout && line.bytes.ends_with(b"\r")));
    });
}

fn terminal_has_its_size_before_the_program_starts() {
    with_env(async |env| {
        let runtime = env.open().await;
        runtime.create(id("a"), terminal("stty size")).await.unwrap();
        runtime.resize(&id("a"), TerminalSize { rows: 33, columns: 111 }).await.unwrap();
        runtime.start(&id("a")).await.unwrap();
        ended(&runtime, "a").await;
        assert_eq!(output(&runtime, "a").await, "33 111\r\n");
        runtime.create(id("b"), spec(&["true"])).await.unwrap();
        let error = runtime.resize(&id("b"), TerminalSize::default()).await.unwrap_err().to_string();
        assert_eq!(error, "resize the terminal of container b: it has no terminal");
    });
}

fn program_gets_a_signal_when_its_terminal_is_resized() {
    with_env(async |env| {
        let runtime = env.open().await;
        let script = "trap 'stty size; exit 4' WINCH; echo ready; while true; do sleep 0.05; done";
        let streams = attached(&runtime, terminal(script)).await;
        read_until(&streams.stdout, "ready\r\n").await;
        runtime.resize(&id("a"), TerminalSize { rows: 5, columns: 70 }).await.unwrap();
        assert_eq!(read_all(streams.stdout).await, "5 70\r\n");
        assert_eq!(ended(&runtime, "a").await.code, 4);
    });
}

fn program_can_close_and_reopen_its_terminal() {
    with_env(async |env| {
        let runtime = env.open().await;
        let script = "echo one; exec 0<&- 1>&- 2>&-; sleep 0.2; echo two > /dev/tty; exec > /dev/console; echo three";
        let streams = attached(&runtime, terminal(script)).await;
        assert_eq!(read_all(streams.stdout).await, "one\r\ntwo\r\nthree\r\n");
    });
}

fn image_cannot_redirect_the_terminal() {
    with_env(async |env| {
        let layer = &env.image.layers[0];
        let victim = env.path().join("victim");
        std::fs::write(&victim, "untouched").unwrap();
        std::fs::create_dir_all(layer.join("dev/pts")).unwrap();
        for name in ["console", "ptmx", "tty", "pts/ptmx", "pts/0"] {
            std::os::unix::fs::symlink(&victim, layer.join("dev").join(name)).unwrap();
        }
        let runtime = env.open().await;
        let streams = attached(&runtime, terminal("echo x > /dev/console; ls -l /dev/ptmx /dev/pts/0")).await;
        let text = read_all(streams.stdout).await;
        assert!(text.starts_with("x\r\n") && text.contains("pts/ptmx\r\n") && !text.contains("victim"), "{text:?}");
        assert_eq!(std::fs::read_to_string(&victim).unwrap(), "untouched");
    });
}

/// Returns two values for the shim: the number of open descriptors, and the private memory in KiB.
/// Panics unless exactly one shim runs.
fn usage_of_shim(env: &TestEnv) -> (usize, u64) {
    let [shim] = shims(env.path())[..] else { panic!("one shim runs") };
    let rollup = std::fs::read_to_string(format!("/proc/{shim}/smaps_rollup")).unwrap();
    let memory = rollup.lines().find_map(|line| line.strip_prefix("Private_Dirty:")?.strip_suffix("kB"));
    let descriptors = std::fs::read_dir(format!("/proc/{shim}/fd")).unwrap().count();
    (descriptors, memory.unwrap().trim().parse().unwrap())
}

fn shim_frees_all_resources_of_disconnected_clients() {
    with_env(async |env| {
        let runtime = env.open().await;
        let spec = ContainerSpec { stdin: StdinMode::Open, ..shell("while read x; do echo $x; done") };
        runtime.create(id("a"), spec).await.unwrap();
        runtime.start(&id("a")).await.unwrap();
        let own = || std::fs::read_dir("/proc/self/fd").unwrap().count();
        for _ in 0..20 {
            runtime.attach(&id("a"), ALL).await.unwrap();
        }
        let (before, before_own) = (usage_of_shim(&env), own());
        for _ in 0..scaled(1000) {
            runtime.attach(&id("a"), ALL).await.unwrap();
        }
        wait_for("the shim", || usage_of_shim(&env).0 <= before.0);
        assert!(usage_of_shim(&env).1 <= before.1 + 64, "{before:?} {:?}", usage_of_shim(&env));
        assert!(own() <= before_own + 2);
        let streams = runtime.attach(&id("a"), ALL).await.unwrap();
        write(&streams.stdin, "alive\n");
        read_until(&streams.stdout, "alive\n").await;
    });
}

fn restarted_daemon_can_attach_to_a_running_container() {
    with_env(async |env| {
        let first = env.open().await;
        let former = attached(&first, terminal("while read x; do echo got $x; done")).await;
        drop(first);
        let second = env.open().await;
        drop(former);
        let streams = second.attach(&id("a"), ALL).await.unwrap();
        write(&streams.stdin, "it\n");
        read_until(&streams.stdout, "got it\r\n").await;
    });
}

fn client_cannot_attach_if_the_shim_has_another_version() {
    with_env(async |env| {
        let runtime = env.open().await;
        runtime.create(id("a"), spec(&["sleep", "1000"])).await.unwrap();
        runtime.start(&id("a")).await.unwrap();
        let path = env.config.run_dir.join("containers/a/state");
        let state = std::fs::read_to_string(&path).unwrap();
        assert!(state.contains("\"version\":1"), "{state}");
        for (version, word) in [("", "an older"), (",\"version\":99", "a newer")] {
            std::fs::write(&path, state.replace(",\"version\":1", version)).unwrap();
            let error = runtime.attach(&id("a"), ALL).await.unwrap_err().to_string();
            assert!(error.starts_with(&format!("attach to container a: {word} version of skep started it")), "{error}");
            assert!(runtime.exec(&id("a"), Default::default(), ALL).await.is_err());
        }
        runtime.signal(&id("a"), 9).await.unwrap();
        assert_eq!(ended(&runtime, "a").await.code, 137);
    });
}

fn client_cannot_attach_to_an_ended_container() {
    with_env(async |env| {
        let runtime = env.open().await;
        run(&runtime, "a", spec(&["true"])).await;
        assert_matches!(runtime.attach(&id("a"), ALL).await, Err(RuntimeError::WrongState { .. }));
        assert_matches!(runtime.attach(&id("b"), ALL).await, Err(RuntimeError::NotFound { .. }));
    });
}

fn log_files_have_the_requested_limits() {
    with_env(async |env| {
        let runtime = env.open().await;
        let log = LogTarget::Files { file_bytes: 100_000, files: 2 };
        run(&runtime, "a", ContainerSpec { log, ..spec(&["seq", "1", "50000"]) }).await;
        let files = std::fs::read_dir(env.config.data_dir.join("containers/a")).unwrap().flatten();
        let logs = files.filter(|file| file.file_name().to_string_lossy().ends_with(".log"));
        let sizes: Vec<u64> = logs.map(|file| file.metadata().unwrap().len()).collect();
        // The writer never splits a chunk of output, so a file can be larger than its limit.
        assert!(sizes.len() == 2 && sizes.iter().all(|size| *size < 400_000), "{sizes:?}");
        assert!(output(&runtime, "a").await.ends_with("\n50000\n"));
    });
}

fn attaching_works_with_logging_disabled() {
    with_env(async |env| {
        let runtime = env.open().await;
        let streams = attached(&runtime, ContainerSpec { log: LogTarget::None, ..shell("echo seen") }).await;
        assert_eq!(read_all(streams.stdout).await, "seen\n");
        ended(&runtime, "a").await;
        assert!(output(&runtime, "a").await.is_empty());
    });
}

fn syslog(path: &std::path::Path) -> LogTarget {
    let (facility, format) = ("local1".to_owned(), String::new());
    LogTarget::Syslog { address: format!("unix://{}", path.display()), facility, format, tag: "{{.Name}}".to_owned() }
}

fn syslog_server_gets_the_output() {
    with_env(async |env| {
        let runtime = env.open().await;
        let path = env.path().join("log.sock");
        let server = UnixDatagram::bind(&path).unwrap();
        server.set_read_timeout(Some(TIMEOUT)).unwrap();
        // The queue of a datagram socket can hold only a few lines, so the shim must wait for the
        // server.
        let received = std::thread::spawn(move || {
            let mut buffer = [0; 1000];
            let texts = (0..3000).map(|_| {
                let length = server.recv(&mut buffer).unwrap();
                String::from_utf8(buffer[..length].to_vec()).unwrap()
            });
            texts.collect::<Vec<String>>()
        });
        let spec = ContainerSpec { name: "web".to_owned(), log: syslog(&path), ..spec(&["seq", "1", "3000"]) };
        let (_, stored) = run(&runtime, "a", spec).await;
        let received = received.join().unwrap();
        assert!(received[0].starts_with("<142>") && received[0].contains(" web["), "{}", received[0]);
        assert!(received.iter().enumerate().all(|(at, text)| text.ends_with(&format!("]: {}\n", at + 1))));
        assert_eq!(stored.lines().count(), 3000, "the log files have the lines, too");
    });
}

fn program_continues_if_the_syslog_server_does_not_answer() {
    with_env(async |env| {
        let runtime = env.open().await;
        let path = env.path().join("log.sock");
        let none = ContainerSpec { log: syslog(&path), ..spec(&["seq", "1", "3000"]) };
        let refusal = runtime.create(id("a"), none).await.unwrap_err();
        assert_matches!(
            refusal,
            RuntimeError::Log { source: skep_runtime::logs::LogOptionError::Unreachable { .. }, .. }
        );
        let server = UnixDatagram::bind(&path).unwrap();
        // This syslog server never reads. If the shim waited for it after each line, the test would
        // time out.
        let log_extras = LogExtras { buffer_bytes: Some(10_000), ..LogExtras::default() };
        let last = scaled(30_000).to_string();
        let stuck = ContainerSpec { log: syslog(&path), log_extras, ..shell(&format!("seq 1 {last}; sleep 1000")) };
        runtime.create(id("b"), stuck).await.unwrap();
        runtime.start(&id("b")).await.unwrap();
        printed(&runtime, "b", &last).await;
        assert_eq!(output(&runtime, "b").await.lines().count(), scaled(30_000));
        drop(server);

        let log =
            LogTarget::Syslog { address: "ftp://x".into(), facility: "".into(), format: "".into(), tag: "".into() };
        let error = runtime.create(id("c"), ContainerSpec { log, ..spec(&["true"]) }).await.unwrap_err();
        assert_matches!(error, RuntimeError::Log { .. });
    });
}

fn log_stream_ends_at_the_requested_time() {
    with_env(async |env| {
        let runtime = env.open().await;
        runtime.create(id("a"), shell("echo one; sleep 1000")).await.unwrap();
        runtime.start(&id("a")).await.unwrap();
        printed(&runtime, "a", "one").await;
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
        let until_ms = u64::try_from(now.as_millis()).unwrap() + 200;
        let query = LogQuery { follow: true, until_ms, ..LogQuery::default() };
        let mut items = runtime.logs(&id("a"), query).unwrap();
        let read = async {
            let mut texts = Vec::new();
            while let Some(item) = items.recv().await {
                texts.push(item.bytes);
            }
            texts
        };
        assert_eq!(tokio::time::timeout(TIMEOUT, read).await.unwrap(), [b"one"]);
    });
}

/// Resizes a terminal through its descriptor.
pub(crate) fn resize(terminal: &Option<OwnedFd>, rows: u16, columns: u16) {
    let size = TerminalSize { rows, columns };
    skep_runtime::set_terminal_size(terminal.as_ref().unwrap().as_fd(), size).unwrap();
}
