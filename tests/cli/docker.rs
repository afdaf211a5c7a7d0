//! The Docker API of the fake daemon, and the tests of commands that use it.

use std::convert::Infallible;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::sync::{Arc, Mutex};

use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::header::{CONNECTION, CONTENT_TYPE, UPGRADE};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixListener;

use super::assert_exit_code;
use super::fake::{DaemonState, FakeDaemon};

/// Content type of a response that contains both stdout and stderr.
const MULTIPLEXED: &str = "application/vnd.docker.multiplexed-stream";

/// A predefined response of the fake Docker API. Each response is used once.
pub(crate) struct DockerAnswer {
    /// Method and path, without the version and the query.
    call: &'static str,
    status: u16,
    body: &'static str,
}

/// Serves the Docker API on a socket. If the test has defined no answer for a call, the call gets
/// the status 404.
pub(crate) async fn serve(listener: UnixListener, state: Arc<Mutex<DaemonState>>) {
    while let Ok((stream, _)) = listener.accept().await {
        let state = state.clone();
        let service = service_fn(move |request| answer(state.clone(), request));
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service).with_upgrades());
    }
}

async fn answer(
    state: Arc<Mutex<DaemonState>>,
    mut request: Request<Incoming>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let path = request.uri().path().strip_prefix("/v1.51").unwrap().to_owned();
    let call = format!("{} {path}", request.method());
    let body = request.body_mut().collect().await.unwrap().to_bytes();
    let query = request.uri().query().map(|query| format!("?{query}")).unwrap_or_default();
    let answer = {
        let mut state = state.lock().unwrap();
        state.docker_calls.push((format!("{call}{query}"), String::from_utf8_lossy(&body).into_owned()));
        let place = state.docker.iter().position(|answer| answer.call == call);
        place.map(|place| state.docker.remove(place))
    };
    let DockerAnswer { status, body, .. } =
        answer.unwrap_or(DockerAnswer { call: "", status: 404, body: r#"{"message":"No such object."}"# });
    let response = Response::builder().status(status);
    if status != StatusCode::SWITCHING_PROTOCOLS.as_u16() {
        return Ok(response.body(Full::new(body.into())).unwrap());
    }
    tokio::spawn(async move {
        let mut program = TokioIo::new(hyper::upgrade::on(request).await.unwrap());
        program.write_all(body.as_bytes()).await.unwrap();
        program.shutdown().await.unwrap();
    });
    let response = response.header(CONNECTION, "Upgrade").header(UPGRADE, "tcp").header(CONTENT_TYPE, MULTIPLEXED);
    Ok(response.body(Full::default()).unwrap())
}

fn fake(answers: &[(&'static str, u16, &'static str)]) -> FakeDaemon {
    let docker = answers.iter().map(|&(call, status, body)| DockerAnswer { call, status, body }).collect();
    FakeDaemon::start(DaemonState { docker, ..DaemonState::default() })
}

fn calls(fake: &FakeDaemon) -> Vec<String> {
    fake.state().docker_calls.iter().map(|(call, _)| call.clone()).collect()
}

const CREATED: (&str, u16, &str) =
    ("POST /containers/create", 201, r#"{"Id":"ab12","Warnings":["Your kernel is old."]}"#);

#[test]
fn run_command_forwards_the_program_output_and_exit_code() {
    let fake = fake(&[
        CREATED,
        ("POST /containers/ab12/attach", 101, "\x01\0\0\0\0\0\0\x04out\n\x02\0\0\0\0\0\0\x04err\n"),
        ("POST /containers/ab12/wait", 200, r#"{"StatusCode":7}"#),
        ("POST /containers/ab12/start", 204, ""),
    ]);
    let result = fake.run("run --rm busybox false");
    assert_exit_code(&result, 7);
    assert_eq!((result.out.as_str(), result.err.as_str()), ("out\n", "WARNING: your kernel is old\nerr\n"));
    let wanted = [
        "POST /containers/create",
        "POST /containers/ab12/attach?stream=1&stdout=1&stderr=1",
        "POST /containers/ab12/wait?condition=removed",
        "POST /containers/ab12/start",
    ];
    assert_eq!(calls(&fake), wanted, "the program must not start before its output is connected");
}

#[test]
fn run_command_pulls_a_missing_image() {
    let fake = fake(&[
        ("POST /containers/create", 404, r#"{"message":"No such image: reg.io/a:1"}"#),
        ("POST /images/create", 200, "{\"status\":\"Pulling from a\",\"id\":\"1\"}\n{\"status\":\"Status: done\"}\n"),
        CREATED,
        ("POST /containers/ab12/start", 204, ""),
    ]);
    let result = fake.run("run -d --name web reg.io/a:1");
    assert_exit_code(&result, 0);
    assert_eq!(result.out, "ab12\n");
    assert!(
        result.err.starts_with("Unable to find image 'reg.io/a:1' locally\n1: Pulling from a\nStatus: done\n"),
        "{result:?}"
    );
    assert_eq!(calls(&fake)[1], "POST /images/create?fromImage=reg.io%2Fa&tag=1");
}

#[test]
fn run_command_uses_docker_exit_codes_for_start_failures() {
    let result = fake(&[]).run("run --pull never nosuch");
    assert_exit_code(&result, 125);
    assert_eq!(result.err, "skep: no such object\n");
    let missing = r#"{"message":"exec: \"nosuch\": executable file not found in $PATH"}"#;
    let start = ("POST /containers/ab12/start", 400, missing);
    assert_exit_code(&fake(&[CREATED, start]).run("run -d busybox nosuch"), 127);
    assert_exit_code(&fake(&[]).run("run --nope busybox"), 125);
}

#[test]
fn failed_push_shows_the_registry_error() {
    let error = "{\"errorDetail\":{\"message\":\"denied\"},\"error\":\"denied\"}\n";
    let fake = fake(&[("POST /images/reg.io/a/push", 200, error)]);
    let result = fake.run("push -q reg.io/a:1");
    assert_exit_code(&result, 1);
    assert_eq!((result.out.as_str(), result.err.as_str()), ("", "skep: denied\n"));
}

#[test]
fn remove_command_continues_after_an_error_for_one_container() {
    let fake = fake(&[("DELETE /containers/a", 204, ""), ("DELETE /containers/c", 204, "")]);
    let result = fake.run("rm -f a b c");
    assert_exit_code(&result, 1);
    assert_eq!((result.out.as_str(), result.err.as_str()), ("a\nc\n", "skep: no such object\n"));
}

/// A container whose user has control codes.
const HOSTILE: (&str, u16, &str) =
    ("GET /containers/c/json", 200, r#"{"Id":"c","Config":{"User":"\u001b]0;T\u0007\u007f\u009b"}}"#);

const ESCAPED: &str = r"\u001b]0;T\u0007\u007f\u009b";

#[test]
fn control_codes_of_containers_are_escaped() {
    let events = r#"{"Type":"container","Action":"exec: \u001b]0;T\u0007\u007f\u009b","Actor":{"ID":"c","Attributes":{}},"scope":"local","time":1,"timeNano":1}
"#;
    let cases = [
        ("container inspect c", HOSTILE),
        ("container inspect -f json c", HOSTILE),
        ("diff c", ("GET /containers/c/changes", 200, r#"[{"Kind":1,"Path":"\u001b]0;T\u0007\u007f\u009b"}]"#)),
        (
            "top c",
            ("GET /containers/c/top", 200, r#"{"Titles":["CMD"],"Processes":[["\u001b]0;T\u0007\u007f\u009b"]]}"#),
        ),
        ("events", ("GET /events", 200, events)),
        ("start c", ("POST /containers/c/start", 500, r#"{"message":"find \u001b]0;T\u0007\u007f\u009b x"}"#)),
    ];
    for (line, answer) in cases {
        let result = fake(&[answer]).run(line);
        assert!(format!("{}{}", result.out, result.err).contains(ESCAPED), "{line}: {result:?}");
    }
}

#[test]
fn template_gives_exact_values_to_a_pipe_but_not_to_a_terminal() {
    let line = "container inspect -f {{.Config.User}} c";
    assert_eq!(fake(&[HOSTILE]).run(line).out, "\x1b]0;T\x07\x7f\u{9b}\n");
    let (fake, terminal) = (fake(&[HOSTILE]), nix::pty::openpty(None, None).unwrap());
    assert!(fake.command(line).stdout(terminal.slave.try_clone().unwrap()).status().unwrap().success());
    let mut shown = String::new();
    BufReader::new(File::from(terminal.master)).read_line(&mut shown).unwrap();
    assert_eq!(shown.trim_end(), ESCAPED);
}
