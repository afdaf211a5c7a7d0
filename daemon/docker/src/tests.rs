//! Tests the server over real sockets. The tests add some API endpoints of their own.

use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

use serde::Deserialize;
use skep_engine::container::ContainersConfig;
use skep_image::registry::{Registries, RegistrySettings};
use skep_runtime::container::ProgramStreams;
use skep_runtime::{Runtime, RuntimeConfig};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::timeout;

use crate::DockerApi;
use crate::call::*;
use crate::endpoint::{Answer, blocking, routes};
use crate::error::HttpError;
use crate::node::{DaemonSettings, NodeInfo, SwarmStatus};
use crate::request::DetachKeys;

/// Maximum time for one step of a test on a busy machine.
const STEP_TIME_MAX: Duration = Duration::from_secs(20);

routes! {
    POST "/test/json" => echo_json,
    POST "/test/panic" => crash,
    GET "/test/never" => never_ending_stream,
    POST "/test/early-error" => early_error,
    POST "/test/late-error" => late_error,
    POST "/test/broken-archive" => broken_archive,
    POST "/test/upload" => upload,
    POST "/test/upload-refused" => upload_refused,
    POST "/test/attach" => attach_cat,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Message {
    text: String,
}

async fn echo_json(mut call: Call) -> Answer {
    let message: Message = call.json().await?;
    Ok(Reply::json(&(message.text, call.version.to_string())))
}

async fn crash(_: Call) -> Answer {
    panic!("a test asks for a panic")
}

async fn never_ending_stream(call: Call) -> Answer {
    Ok(call.stream("text/plain", |sender| async move {
        let _sender = sender;
        std::future::pending().await
    }))
}

async fn early_error(call: Call) -> Answer {
    call.progress(|_| async { Err(HttpError::not_found("no such thing")) }).await
}

async fn late_error(call: Call) -> Answer {
    let work = |sender: StreamSender| async move {
        let _ = sender.send_json(&"first").await;
        Err(HttpError::not_found("no such thing"))
    };
    call.progress(work).await
}

/// Sends 1 MiB of an archive, and then fails. hyper buffers less than 1 MiB, so the client receives
/// some data before the error.
async fn broken_archive(call: Call) -> Answer {
    let work = |sender: StreamSender| async move {
        let mut writer = sender.writer();
        blocking(move || {
            writer.write_all(&vec![b'x'; 1 << 20]).map_err(|error| HttpError::internal(error.to_string()))
        })
        .await?;
        Err(HttpError::internal("the disk is gone"))
    };
    call.archive(work).await
}

async fn upload(mut call: Call) -> Answer {
    let mut body = call.archive_body();
    let count = blocking(move || {
        std::io::copy(&mut body, &mut std::io::sink()).map_err(|error| HttpError::invalid(error.to_string()))
    });
    Ok(Reply::json(&count.await?))
}

async fn upload_refused(mut call: Call) -> Answer {
    let mut body = call.archive_body();
    let begin = blocking(move || body.read(&mut [0; 10]).map_err(|error| HttpError::invalid(error.to_string())));
    Err(HttpError::invalid(format!("no archive in {} bytes", begin.await?)))
}

/// Attaches the client to a program that prints a line to standard error, and then copies its input
/// to its output.
async fn attach_cat(call: Call) -> Answer {
    let stop = call.api.stop.clone();
    let has_frames = !call.query.flag("tty");
    let detach_keys = call.query.flag("tty").then(|| DetachKeys::parse("ctrl-p")).transpose()?;
    Ok(call.hijack(has_frames, move |connection| async move {
        let (stdin, mut input) = pipe();
        let (mut output, stdout) = pipe();
        let (mut errors, stderr) = pipe();
        // Write the first line now, so that it is ready before the server reads the pipe.
        errors.write_all(b"ready\n").unwrap();
        drop(errors);
        let program = std::thread::spawn(move || {
            let _ = std::io::copy(&mut input, &mut output);
        });
        let streams = ProgramStreams {
            stdin: Some(OwnedFd::from(stdin)),
            stdout: Some(OwnedFd::from(stdout)),
            stderr: Some(OwnedFd::from(stderr)),
        };
        let options = AttachOptions { has_frames, detach_keys };
        let end = attach(connection, streams, options, std::future::ready(()), &stop).await.unwrap();
        program.join().unwrap();
        ENDS.lock().unwrap().push(end);
    }))
}

/// Records why each attach session ended. Shared by all tests.
static ENDS: std::sync::Mutex<Vec<AttachEnd>> = std::sync::Mutex::new(Vec::new());

fn pipe() -> (std::io::PipeWriter, std::io::PipeReader) {
    let (reader, writer) = std::io::pipe().unwrap();
    (writer, reader)
}

#[derive(Debug)]
struct NoSwarm;

impl NodeInfo for NoSwarm {
    fn swarm(&self) -> SwarmStatus {
        SwarmStatus::default()
    }

    fn control_socket(&self) -> std::path::PathBuf {
        "/dev/null".into()
    }
}

/// Returns an API without containers and images. Its engine stores files in `dir`.
pub(crate) async fn empty_api(dir: &Path) -> DockerApi {
    let config = RuntimeConfig {
        data_dir: dir.join("data"),
        run_dir: dir.join("run"),
        cgroup_parent: "skep-docker-test".to_owned(),
        shim_command: vec!["/bin/false".into()],
        builtin_executable: "/bin/false".into(),
        bridge_name: "skep-docker0".to_owned(),
        bridge_address: "172.31.7.1/24".parse().unwrap(),
        nft_table: "skep-docker-test".to_owned(),
    };
    let (data_dir, run_dir, bridge_address) = (config.data_dir.clone(), config.run_dir.clone(), config.bridge_address);
    let runtime = Runtime::open(config).await.unwrap();
    let events = skep_engine::event::Events::default();
    let volumes = skep_engine::volume::Volumes::open(&data_dir, events.clone()).unwrap();
    let registries = Registries::new(runtime.images().clone(), RegistrySettings::default());
    let images = skep_engine::image::Images::new(runtime.images().clone(), registries, events.clone());
    let containers = ContainersConfig {
        data_dir: data_dir.clone(),
        run_dir,
        runtime,
        volumes: volumes.clone(),
        events: events.clone(),
    };
    let settings = DaemonSettings {
        id: "an-id".to_owned(),
        hostname: "a-machine".to_owned(),
        data_dir,
        labels: vec!["a=b".to_owned()],
        cgroup_version: "2".to_owned(),
        bridge_name: "skep-docker0".to_owned(),
        bridge_address,
        registry_mirrors: Vec::new(),
        insecure_registries: Vec::new(),
    };
    let containers = skep_engine::container::Containers::open(containers).await.unwrap();
    DockerApi::new(ApiConfig { containers, images, volumes, events, node: std::sync::Arc::new(NoSwarm), settings })
}

/// A client and the API that serves it.
struct Session {
    api: DockerApi,
    client: UnixStream,
    served: tokio::task::JoinHandle<()>,
    _dir: tempfile::TempDir,
}

impl Session {
    async fn begin() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let api = empty_api(dir.path()).await;
        let (client, served) = connect(&api);
        Self { api, client, served, _dir: dir }
    }

    async fn send(&mut self, data: impl AsRef<[u8]>) {
        timeout(STEP_TIME_MAX, self.client.write_all(data.as_ref())).await.unwrap().unwrap();
    }

    /// Reads until the data contain `text`.
    async fn read_until(&mut self, text: &str) -> String {
        let mut all = Vec::new();
        while !String::from_utf8_lossy(&all).contains(text) {
            let mut buffer = vec![0; 65_536];
            let count = timeout(STEP_TIME_MAX, self.client.read(&mut buffer)).await;
            let count = count.unwrap_or_else(|_| panic!("no {text:?} in {:?}", String::from_utf8_lossy(&all))).unwrap();
            assert!(count > 0, "the connection ended after {:?}", String::from_utf8_lossy(&all));
            all.extend_from_slice(&buffer[..count]);
        }
        String::from_utf8(all).unwrap()
    }

    async fn read_to_end(&mut self) -> Vec<u8> {
        let mut all = Vec::new();
        timeout(STEP_TIME_MAX, self.client.read_to_end(&mut all)).await.unwrap().unwrap();
        all
    }

    async fn wait_for_end(self) {
        timeout(STEP_TIME_MAX, self.served).await.expect("the connection stays open").unwrap();
    }
}

fn connect(api: &DockerApi) -> (UnixStream, tokio::task::JoinHandle<()>) {
    let (client, server) = UnixStream::pair().unwrap();
    let api = api.clone();
    (client, tokio::spawn(async move { api.serve(server).await }))
}

fn post(path: &str, headers: &str, body: &str) -> String {
    format!("POST {path} HTTP/1.1\r\nHost: x\r\n{headers}Content-Length: {}\r\n\r\n{body}", body.len())
}

const JSON_TYPE: &str = "Content-Type: application/json\r\n";

#[tokio::test]
async fn responses_have_the_same_format_as_in_docker() {
    let mut session = Session::begin().await;
    session.send("GET /v1.44/_ping HTTP/1.1\r\nHost: x\r\n\r\n").await;
    let ping = session.read_until("\r\n\r\nOK").await;
    for header in ["200 OK", "api-version: 1.51", "ostype: linux", "docker-experimental: false", "swarm: inactive"] {
        assert!(ping.contains(header), "{header} in {ping}");
    }
    session.send("GET /v1.44/nope HTTP/1.1\r\nHost: x\r\n\r\n").await;
    let missing = session.read_until("{\"message\":\"page not found\"}\n").await;
    assert!(missing.starts_with("HTTP/1.1 404") && !missing.contains("api-version"), "{missing}");
    session.send("GET /v1.20/_ping HTTP/1.1\r\nHost: x\r\n\r\n").await;
    let old = session.read_until("newer version\n").await;
    assert!(old.starts_with("HTTP/1.1 400") && old.contains("text/plain") && !old.contains("message"), "{old}");
}

#[tokio::test]
async fn invalid_json_bodies_are_refused() {
    let mut session = Session::begin().await;
    session.send(post("/v1.30/test/json", JSON_TYPE, r#"{"text":"hi","more":1}"#)).await;
    session.read_until("[\"hi\",\"1.30\"]\n").await;
    session.send(post("/test/json", "Content-Type: text/plain\r\n", "{}")).await;
    session.read_until("unsupported Content-Type header (text/plain): must be 'application/json'").await;
    session.send(post("/test/json", "", "")).await;
    session.read_until("invalid JSON: got EOF while reading request body").await;
    let large = format!("{{\"Text\":\"{}\"}}", "x".repeat(9 << 20));
    session.send(post("/test/json", JSON_TYPE, &large)).await;
    assert!(session.read_until("it may have 8388608 bytes").await.starts_with("HTTP/1.1 413"));
}

#[tokio::test]
async fn panic_in_a_handler_does_not_close_the_connection() {
    let mut session = Session::begin().await;
    session.send(post("/test/panic", "", "")).await;
    assert!(session.read_until("the daemon has a bug").await.starts_with("HTTP/1.1 500"));
    session.send("HEAD /_ping HTTP/1.1\r\nHost: x\r\n\r\n").await;
    session.read_until("\r\n\r\n").await;
}

#[tokio::test]
async fn stream_ends_when_the_client_disconnects() {
    let mut session = Session::begin().await;
    session.send("GET /test/never HTTP/1.1\r\nHost: x\r\n\r\n").await;
    assert!(session.read_until("\r\n\r\n").await.starts_with("HTTP/1.1 200"));
    let tasks = session.api.state.tasks.clone();
    drop(session.client);
    timeout(STEP_TIME_MAX, session.served).await.unwrap().unwrap();
    tasks.close();
    timeout(STEP_TIME_MAX, tasks.wait()).await.expect("the producer of the stream continues");
}

#[tokio::test]
async fn client_gets_the_response_after_closing_its_sending_side() {
    let mut session = Session::begin().await;
    session.send("GET /info HTTP/1.1\r\nHost: x\r\n\r\n").await;
    session.client.shutdown().await.unwrap();
    assert!(session.read_to_end().await.starts_with(b"HTTP/1.1 200"));
    session.wait_for_end().await;
}

#[tokio::test]
async fn error_during_a_stream_does_not_change_the_http_status() {
    let mut session = Session::begin().await;
    session.send(post("/test/early-error", "", "")).await;
    assert!(session.read_until("{\"message\":\"no such thing\"}\n").await.starts_with("HTTP/1.1 404"));
    session.send(post("/test/late-error", "", "")).await;
    let late = session.read_until("\"error\":\"no such thing\"}\n\r\n0\r\n\r\n").await;
    assert!(late.starts_with("HTTP/1.1 200") && late.contains("\"first\"\n"), "{late}");
    session.send(post("/test/broken-archive", "", "")).await;
    let archive = session.read_to_end().await;
    assert!(archive.len() > 60_000 && !archive.ends_with(b"0\r\n\r\n"), "the archive looks complete");
}

#[tokio::test]
async fn client_gets_a_response_even_if_the_handler_ignores_the_upload() {
    let mut session = Session::begin().await;
    let archive = "x".repeat(20 << 20);
    session.send(post("/test/upload", "", &archive)).await;
    session.read_until("\r\n\r\n20971520\n").await;
    session.send(post("/test/upload-refused", "", &archive)).await;
    session.read_until("no archive in 10 bytes").await;
    session.send(post("/test/panic", "", &archive)).await;
    session.read_until("the daemon has a bug").await;
}

#[tokio::test]
async fn hijacked_connection_still_sends_output_after_its_input_ends() {
    for (headers, expected) in [
        (
            "Connection: Upgrade\r\nUpgrade: tcp\r\n",
            "HTTP/1.1 101 UPGRADED\r\nContent-Type: application/vnd.docker.multiplexed-stream\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n",
        ),
        ("", "HTTP/1.1 200 OK\r\nContent-Type: application/vnd.docker.raw-stream\r\n\r\n"),
    ] {
        let mut session = Session::begin().await;
        // The client sends the first input together with the request.
        session.send(post("/test/attach", headers, "") + "early ").await;
        let mut all = session.read_until("early ").await;
        session.send("late").await;
        session.client.shutdown().await.unwrap();
        all += &String::from_utf8(session.read_to_end().await).unwrap();
        let data = all.strip_prefix(expected).unwrap_or_else(|| panic!("{all:?}"));
        assert!(data.contains("\u{2}\0\0\0\0\0\0\u{6}ready\n"), "{data:?}");
        assert!(data.contains("\u{1}\0\0\0\0\0\0\u{6}early ") && data.ends_with("late"), "{data:?}");
        session.wait_for_end().await;
    }
}

/// docker-py loses any output that arrives together with the HTTP response headers. *Source:* the
/// buffer of `http.client` in Python.
#[tokio::test]
async fn container_output_is_delayed_until_the_client_reads_the_headers() {
    let mut session = Session::begin().await;
    session.send(post("/test/attach", "Connection: Upgrade\r\nUpgrade: tcp\r\n", "")).await;
    session.client.readable().await.unwrap();
    // The program has already written its first line. This loop gives the server many chances to
    // run, but the server must not send the line yet.
    for _ in 0..10_000 {
        tokio::task::yield_now().await;
    }
    let mut buffer = [0; 4096];
    let count = session.client.read(&mut buffer).await.unwrap();
    assert!(buffer[..count].ends_with(b"\r\n\r\n"), "{:?}", String::from_utf8_lossy(&buffer[..count]));
    session.read_until("ready\n").await;
}

#[tokio::test]
async fn invalid_image_archive_is_reported_in_the_response_body() {
    let mut session = Session::begin().await;
    session.send(post("/images/load", "", "abc")).await;
    let answer = session.read_until("\"}\n").await;
    assert!(answer.starts_with("HTTP/1.1 200") && answer.contains("{\"errorDetail\":{\"message\":"), "{answer}");
}

#[tokio::test]
async fn client_can_detach_from_a_terminal() {
    let mut session = Session::begin().await;
    session.send(post("/test/attach?tty=1", "Connection: Upgrade\r\nUpgrade: tcp\r\n", "")).await;
    session.send("typed\x10ignored").await;
    let all = session.read_to_end().await;
    let all = String::from_utf8(all).unwrap();
    assert!(all.contains("raw-stream") && !all.contains('\0') && !all.contains("ignored"), "{all:?}");
    session.wait_for_end().await;
    assert!(ENDS.lock().unwrap().contains(&AttachEnd::Detached));
}

/// A client that has no input half-closes its connection immediately. So the server cannot rely on
/// EOF to detect a disconnect.
#[tokio::test]
async fn server_notices_that_an_idle_attached_client_has_disconnected() {
    let mut session = Session::begin().await;
    session.send(post("/test/attach", "Connection: Upgrade\r\nUpgrade: tcp\r\n", "")).await;
    session.read_until("ready\n").await;
    drop(session.client);
    timeout(STEP_TIME_MAX, session.served).await.expect("the connection stays open").unwrap();
}

#[tokio::test]
async fn closing_the_api_ends_all_connections() {
    let mut session = Session::begin().await;
    let (idle, idle_served) = connect(&session.api);
    let (mut attached, attached_served) = connect(&session.api);
    let request = post("/test/attach", "Connection: Upgrade\r\nUpgrade: tcp\r\n", "");
    attached.write_all(request.as_bytes()).await.unwrap();
    attached.read_u8().await.unwrap();
    session.send("GET /test/never HTTP/1.1\r\nHost: x\r\n\r\n").await;
    session.read_until("\r\n\r\n").await;
    timeout(STEP_TIME_MAX, session.api.close()).await.unwrap();
    assert!(session.read_to_end().await.ends_with(b"0\r\n\r\n"), "a stream ends regularly");
    for served in [session.served, idle_served, attached_served] {
        timeout(STEP_TIME_MAX, served).await.unwrap().unwrap();
    }
    drop(idle);
}
