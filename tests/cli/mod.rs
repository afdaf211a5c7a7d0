//! Tests the output, the errors and the exit codes of `skep` commands. Each command runs as a
//! process and talks to a fake daemon.

mod docker;
mod fake;
mod login;
mod migrate;
mod objects;

use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;

use fake::{CommandResult, DaemonState, FakeDaemon, id, service, skep};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_proto::pb;

/// Size of the test archive. The archive is sent in several chunks, and the last chunk is not full.
const ARCHIVE_BYTES: usize = 600_001;

fn running(spec_version: u64) -> pb::ServiceProgress {
    let slot = pb::SlotProgress { slot: 1, state: pb::TaskState::Running.into(), ..Default::default() };
    pb::ServiceProgress {
        desired: 1,
        running: 1,
        slots: vec![slot],
        converged: true,
        spec_version,
        ..Default::default()
    }
}

fn stuck() -> pb::ServiceProgress {
    let error = "no suitable node (1 node: not enough memory)".to_owned();
    let slot = pb::SlotProgress { slot: 1, state: pb::TaskState::Pending.into(), error, ..Default::default() };
    pb::ServiceProgress { desired: 1, slots: vec![slot], spec_version: 1, ..Default::default() }
}

fn removed() -> pb::ServiceProgress {
    pb::ServiceProgress { removed: true, converged: true, ..Default::default() }
}

fn state(names: &[&str], progress: Vec<pb::ServiceProgress>) -> DaemonState {
    let services = names.iter().map(|name| ((*name).to_owned(), service(name, None))).collect();
    DaemonState { services, progress, ..DaemonState::default() }
}

fn replicas(fake: &FakeDaemon, name: &str) -> Option<pb::service_spec::Mode> {
    fake.state().services[name].spec.as_ref().and_then(|spec| spec.mode)
}

fn assert_exit_code(result: &CommandResult, code: i32) {
    assert_eq!(result.code, Some(code), "{result:?}");
}

#[test]
fn create_command_waits_until_the_service_has_converged() {
    let fake = FakeDaemon::start(state(&[], vec![stuck(), running(1)]));
    let result = fake.run("service create --name web -e A=1 busybox sleep 1000");
    assert_exit_code(&result, 0);
    let id = id(&service("web", None));
    let wanted = format!(
        "{id}\noverall progress: 0 out of 1 tasks\n1/1: no suitable node (1 node: not enough memory)\n\
         overall progress: 1 out of 1 tasks\nverify: Service {id} converged\n"
    );
    assert_eq!((result.out, result.err), (wanted, String::new()));
}

#[test]
fn quiet_create_command_prints_only_the_service_id() {
    for flag in ["-q", "-d", "--detach=true"] {
        let fake = FakeDaemon::start(state(&[], vec![running(1)]));
        let result = fake.run(&format!("service create {flag} --name web busybox"));
        assert_exit_code(&result, 0);
        assert_eq!(result.out, id(&service("web", None)) + "\n");
    }
}

#[test]
fn command_exits_with_code_4_after_its_timeout() {
    let fake = FakeDaemon::start(state(&[], vec![stuck()]));
    let result = fake.run("service create --name web --timeout 3s busybox");
    assert_exit_code(&result, 4);
    let wanted = "skep: failed to bring service web to its desired state within 3s: 0 of 1 tasks are running; slot 1: no suitable node \
                  (1 node: not enough memory); skep continues in the background: see `skep service ps web`\n";
    assert_eq!(result.err, wanted);
}

#[test]
fn interrupted_command_says_that_the_operation_continues() {
    let fake = FakeDaemon::start(state(&[], vec![stuck()]));
    let mut child = fake.command("service create --name web busybox").stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
    // The command prints this line when it has started to wait.
    assert!(lines.by_ref().any(|line| line.starts_with("1/1:")));
    kill(Pid::from_raw(child.id().try_into().unwrap()), Signal::SIGINT).unwrap();
    let rest: Vec<String> = lines.collect();
    assert_eq!(child.wait().unwrap().code(), Some(1));
    let id = id(&service("web", None));
    assert_eq!(
        rest,
        ["Operation continuing in background.".to_owned(), format!("Use `skep service ps {id}` to check progress.")]
    );
}

#[test]
fn create_command_tolerates_an_interrupted_progress_stream() {
    let fake = FakeDaemon::start(DaemonState { broken_watches: 2, ..state(&[], vec![running(1)]) });
    assert_exit_code(&fake.run("service create --name web busybox"), 0);
}

#[test]
fn update_is_retried_after_a_conflict() {
    let fake = FakeDaemon::start(DaemonState { stale_updates: 3, ..state(&["web"], vec![running(1), running(2)]) });
    assert_exit_code(&fake.run("service update --image busybox:2 web"), 0);
    let spec = fake.state().services["web"].spec.clone().unwrap_or_default();
    assert_eq!(
        spec.task.and_then(|task| task.container).map(|container| container.image),
        Some("busybox:2".to_owned())
    );
    fake.state().stale_updates = 100;
    let result = fake.run("service update --force web");
    assert_exit_code(&result, 1);
    assert_eq!(result.err, "skep: failed to update the service: another change was faster\n");
}

#[test]
fn ways_out_wait_for_the_tasks_that_have_data() {
    let error = "waits for volume data-2; see `skep service start-empty db`".to_owned();
    let (pending, data_wait) = (pb::TaskState::Pending.into(), Some(pb::DataWait::default()));
    let waiting = pb::SlotProgress { slot: 2, state: pending, error, data_wait, ..Default::default() };
    let slots = [running(1).slots, vec![waiting]].concat();
    let partly = pb::ServiceProgress { desired: 2, converged: false, slots, ..running(1) };
    for (line, progress, code, out, err) in [
        ("use-copy -q db", running(1), 0, "UseCopy for slot 0 on \"\"\n", ""),
        ("use-copy -d db", stuck(), 0, "UseCopy for slot 0 on \"\"\n", ""),
        ("start-empty -q --timeout 1s db", stuck(), 4, "StartEmpty for slot 0 on \"\"\n", "not enough memory"),
        ("start-empty -q --slot 1 --node n2 db", partly, 0, "StartEmpty for slot 1 on \"n2\"\n", "volume data-2"),
        ("start-empty --slot 0 db", running(1), 2, "", "--slot"),
    ] {
        let result = FakeDaemon::start(state(&["db"], vec![progress])).run(&format!("service {line}"));
        assert_exit_code(&result, code);
        assert!(result.out == out && result.err.contains(err), "{line}: {result:?}");
    }
}

#[test]
fn scale_command_prints_a_result_for_each_service() {
    let fake = FakeDaemon::start(state(&["a", "b"], vec![running(2)]));
    let result = fake.run("service scale -q a=3 nosuch=1 b=0");
    assert_exit_code(&result, 1);
    assert_eq!(result.out, "a scaled to 3\nb scaled to 0\n");
    assert_eq!(result.err, "skep: failed to find service \"nosuch\": there is none\n");
    let wanted = |replicas| Some(pb::service_spec::Mode::Replicated(pb::Replicated { replicas }));
    assert_eq!((replicas(&fake, "a"), replicas(&fake, "b")), (wanted(3), wanted(0)));
}

#[test]
fn remove_command_waits_until_all_tasks_have_stopped() {
    let fake = FakeDaemon::start(state(
        &["a", "b"],
        vec![pb::ServiceProgress { leftover: 2, ..Default::default() }, removed()],
    ));
    let result = fake.run("service rm a nosuch b");
    assert_exit_code(&result, 1);
    assert_eq!(result.out, "a\nb\n");
    assert_eq!(result.err, "skep: failed to find service \"nosuch\": there is none\n");
    assert!(fake.state().services.is_empty());
    let slow = FakeDaemon::start(state(&["a"], vec![pb::ServiceProgress { leftover: 2, ..Default::default() }]));
    let result = slow.run("service rm --timeout 3s a");
    assert_exit_code(&result, 4);
    assert!(result.err.contains("2 tasks have not stopped yet"), "{result:?}");
}

#[test]
fn service_list_supports_formats_and_filters() {
    let fake = FakeDaemon::start(state(&["web-10", "web-2"], Vec::new()));
    assert_eq!(fake.run("service ls --format {{.Name}}={{.Replicas}}").out, "web-2=1/1\nweb-10=1/1\n");
    assert_eq!(fake.run("service ls -q -f name=web-2").out, format!("{}\n", &id(&service("web-2", None))[..12]));
    assert!(fake.run("service ls --format json").out.starts_with("{\"ID\":"));
    let result = fake.run("service ls --filter color=red");
    assert_exit_code(&result, 2);
    assert!(result.err.starts_with("skep: failed to filter by \"color\""), "{result:?}");
    assert_exit_code(&fake.run("service ls --format {{.Nope}}"), 2);
}

#[test]
fn inspect_command_continues_after_an_unknown_service_name() {
    let fake = FakeDaemon::start(state(&["web"], Vec::new()));
    let result = fake.run("service inspect web nosuch");
    assert_exit_code(&result, 1);
    let shown: serde_json::Value = serde_json::from_str(&result.out).unwrap();
    assert_eq!(shown[0]["Spec"]["Mode"], serde_json::json!({"Replicated": {"Replicas": 1}}));
    assert_eq!(fake.run("inspect --format {{.Spec.Name}} web").out, "web\n");
    assert!(fake.run("service inspect --pretty web").out.contains("Name:\t\tweb\n"));
}

#[test]
fn archive_is_uploaded_from_standard_input_unchanged() {
    let fake = FakeDaemon::start(DaemonState::default());
    let bytes: Vec<u8> = (0..ARCHIVE_BYTES).map(|i| u8::try_from(i % 251).unwrap()).collect();
    let mut command = fake.command("import --change");
    let mut child =
        command.args(["CMD [\"sh\"]", "-", "x:1"]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(&bytes).unwrap();
    let result = CommandResult::from(child.wait_with_output().unwrap());
    assert_exit_code(&result, 0);
    assert_eq!(result.out, "sha256:00\n");
    let (header, uploaded) = fake.state().uploaded.clone();
    assert!(uploaded == bytes);
    assert_eq!((header.reference.as_str(), header.changes), ("x:1", vec!["CMD [\"sh\"]".to_owned()]));
}

#[test]
fn load_command_reports_a_missing_archive_file() {
    let fake = FakeDaemon::start(DaemonState::default());
    let result = fake.run("load -i /nowhere.tar");
    assert_exit_code(&result, 1);
    assert_eq!(result.err, "skep: failed to open the archive /nowhere.tar: No such file or directory (os error 2)\n");
}

#[test]
fn stderr_lines_of_a_task_are_printed_to_stderr() {
    let task = vec![0; 16];
    let source = pb::LogSource {
        task: task.clone(),
        service_name: "web".into(),
        slot: 1,
        node_name: "one".into(),
        ..Default::default()
    };
    let line = |data: &str, stderr| pb::LogLine {
        task: task.clone(),
        stderr,
        data: data.to_owned().into(),
        ..Default::default()
    };
    let warning = "node two does not answer".to_owned();
    let reply = pb::ServiceLogsReply {
        lines: vec![line("tick", false), line("oops", true)],
        sources: vec![source],
        warning,
        ..Default::default()
    };
    let fake = FakeDaemon::start(DaemonState { logs: vec![reply], ..state(&["web"], Vec::new()) });
    let result = fake.run("service logs --no-task-ids web");
    assert_exit_code(&result, 0);
    assert_eq!(result.out, "web.1@one    | tick\n");
    assert_eq!(result.err, "WARNING: node two does not answer\nweb.1@one    | oops\n");
}

#[test]
fn log_stream_continues_after_a_leader_change() {
    let reply = |texts: &[(&str, u64)]| {
        let line = |(text, at): &(&str, u64)| pb::LogLine {
            task: vec![0; 16],
            at: *at,
            data: (*text).to_owned().into(),
            ..Default::default()
        };
        pb::ServiceLogsReply { lines: texts.iter().map(line).collect(), ..Default::default() }
    };
    let logs = vec![reply(&[("one", 60_000), ("two", 60_000)]), reply(&[("three", 60_001)])];
    let fake = FakeDaemon::start(DaemonState { logs: logs.clone(), broken_logs: 2, ..state(&["web"], Vec::new()) });
    let result = fake.run("service logs --raw -f web");
    assert_exit_code(&result, 0);
    assert_eq!((result.out.as_str(), result.err.as_str()), ("one\ntwo\nthree\n", ""));
    let fake = FakeDaemon::start(DaemonState { logs, broken_logs: 1, ..state(&["web"], Vec::new()) });
    let result = fake.run("service logs --raw web");
    assert_exit_code(&result, 1);
    assert_eq!(
        (result.out.as_str(), result.err.as_str()),
        ("one\ntwo\n", "skep: failed to go on: the leader has changed\n")
    );
}

#[test]
fn version_command_shows_the_client_version_without_a_daemon() {
    let result = CommandResult::from(skep("/nowhere.sock".as_ref()).arg("version").output().unwrap());
    assert_exit_code(&result, 1);
    assert!(result.out.starts_with("Client:\n"), "{result:?}");
    assert!(result.out.contains(concat!(" Git commit:       ", env!("SKEP_BUILT_COMMIT"), "\n")), "{result:?}");
    let wanted = "skep: failed to reach the skep daemon at /nowhere.sock; is it running? (skep daemon, or skep up): No such \
                  file or directory (os error 2)\n";
    assert_eq!(result.err, wanted);
    assert!(FakeDaemon::start(DaemonState::default()).run("version").out.contains("9.9.9"));
}

#[test]
fn wrong_usage_exits_with_code_2() {
    let fake = FakeDaemon::start(state(&["web"], Vec::new()));
    for line in [
        "service create",
        "service create --secret s,colour=red x",
        "service scale web",
        "nonsense",
        "service create --mode global --replicas 2 x",
    ] {
        assert_exit_code(&fake.run(line), 2);
    }
}

#[test]
fn help_command_prints_the_same_page_as_the_flag() {
    let fake = FakeDaemon::start(DaemonState::default());
    for (words, command) in [("", ""), ("service create", "service create"), ("run busybox", "run")] {
        let result = fake.run(&format!("help {words}"));
        assert_exit_code(&result, 0);
        assert!(result.out.contains(&format!("Usage: skep {command}")), "{result:?}");
        assert_eq!(result.out, fake.run(&format!("{command} --help")).out);
    }
    let result = fake.run("help service craete");
    assert_exit_code(&result, 2);
    assert!(result.err.contains("skep service craete: there is no such command; did you mean"), "{result:?}");
}
