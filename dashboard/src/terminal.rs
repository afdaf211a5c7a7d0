//! Connects a WebSocket to a program in a task. Like `skep exec`, it calls the Docker API of the
//! task's node through tunnels.
//!
//! Binary messages are input and output. A text from the browser is a [`TerminalMessage`]. A text
//! from the server says why the terminal has ended.

use std::fmt::Display;
use std::time::Duration;

use axum::Extension;
use axum::body::{Body, to_bytes};
use axum::extract::Path;
use axum::extract::ws::{Message, WebSocket, WebSocketUpgrade};
use axum::http::Request;
use axum::response::Response;
use bytes::Bytes;
use futures_util::{FutureExt, SinkExt, StreamExt, stream};
use hyper::body::Incoming;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use maud::{Html, html};
use serde::Deserialize;
use serde_json::{Value, json};
use skep_proto::pb;
use skep_proto::pb::tunnels_client::TunnelsClient;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, DuplexStream};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;
use tonic::Status;

use crate::client::{PING_INTERVAL, READ_TIME_MAX, UserClient, explain, reference, within};
use crate::html::encode;
use crate::server::Visitor;
use crate::summary::id_text;

/// Maximum size of a message in a WebSocket or in a tunnel, and of a reply of the node.
const PART_BYTES_MAX: usize = 32 << 10;

/// Maximum number of messages that the browser has not shown yet. At this limit, the program waits.
const UNSHOWN_MAX: usize = 16;

/// Maximum number of input messages that the program has not read. Above it, the terminal ends.
const UNREAD_MAX: usize = 1_024;

/// Time limit for the start of the program.
const START_TIME_MAX: Duration = Duration::from_secs(30);

/// An exec outlives its client. So the shell first prints its process id, and later gets a SIGHUP.
const SHELL: [&str; 3] = ["sh", "-c", "echo $$; command -v bash >/dev/null && exec bash; exec sh"];

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum TerminalMessage {
    /// The first message. An empty command means a shell.
    Start {
        size: ScreenSize,
        command: String,
    },
    Resize(ScreenSize),
    /// The browser has shown one message.
    Shown,
}

#[derive(Deserialize)]
struct ScreenSize {
    rows: u16,
    columns: u16,
}

/// Shows a terminal. It must be the last part of a page.
pub(crate) fn widget(task: &str) -> Html {
    html! {
        div data-widget="terminal" {
            link rel="stylesheet" href="/ui/assets/xterm.css";
            form #connect .row.toolbar {
                input name="command" placeholder="bash or sh" aria-label="Program" autocapitalize="none";
                button { "Reconnect" }
                small #status .end role="status" {}
            }
            .screen.toolbar { #terminal data-socket={ "/ui/sockets/terminal/" (task) } {} }
            p.muted { "The same on the command line: " code { "skep exec -it " (task) " sh" } }
        }
    }
}

pub(crate) async fn open(
    Extension(visitor): Extension<Visitor>,
    Path(task): Path<String>,
    upgrade: WebSocketUpgrade,
) -> Response {
    let upgrade = upgrade.protocols(["skep"]).max_frame_size(PART_BYTES_MAX).max_message_size(PART_BYTES_MAX);
    upgrade.on_upgrade(move |mut socket| async move {
        let reason = run(visitor, task, &mut socket).boxed().await.unwrap_or_else(|status| explain(&status));
        // These calls fail if the browser has left.
        let _ = (socket.send(Message::text(reason)).await, socket.close().await);
        // A close with unread input would reset the connection, and the browser could miss the reason.
        let _ = timeout(READ_TIME_MAX, socket.count()).await;
    })
}

fn broken(error: impl Display) -> Status {
    Status::unavailable(format!("the connection to the task broke: {error}"))
}

/// Runs the program, and returns how it has ended.
async fn run(visitor: Visitor, task: String, socket: &mut WebSocket) -> Result<String, Status> {
    let first = timeout(START_TIME_MAX, socket.recv()).await.ok().flatten().and_then(Result::ok);
    let Some(Ok(TerminalMessage::Start { size, command })) =
        first.map(|first| serde_json::from_slice(&first.into_data()))
    else {
        return Err(Status::invalid_argument("the first message must start the terminal"));
    };
    let target = TunnelsClient::new(visitor.client.channel()).get_tunnel_target(reference(&task)).await?;
    let node = TaskNode { client: visitor.client, task: target.into_inner().task };
    let typed = skep_common::shell::words(&command);
    let typed = typed.ok_or_else(|| Status::invalid_argument("the program has an open quote; close it"))?;
    let words = match Vec::from_iter(typed.iter().map(String::as_str))[..] {
        [] => SHELL.to_vec(),
        [shell] if matches!(shell.rsplit('/').next(), Some("sh" | "ash" | "bash" | "dash" | "zsh")) => {
            vec![shell, "-c", "echo $$; exec \"$0\"", shell]
        }
        ref words => words.to_vec(),
    };
    let (exec, mut program) = within(START_TIME_MAX, node.start(&words, size)).await?;
    let shell = if typed.len() < 2 && words.len() > 2 {
        Some(within(START_TIME_MAX, read_pid(&mut program)).await?)
    } else {
        None
    };
    let relayed = visitor.session.ended.run_until_cancelled(relay(&node, &exec, program, socket)).await;
    within(START_TIME_MAX, async {
        let state = read_json(node.call("GET", &format!("{exec}/json"), Value::Null).await?).await?;
        if let Some(code) = state["ExitCode"].as_i64().filter(|_| state["Running"] == false) {
            return Ok(format!("The program has ended with exit code {code}."));
        }
        if let Some(pid) = shell {
            let kill = node.create(json!({ "Cmd": ["sh", "-c", format!("kill -HUP {pid}")] })).await?;
            node.call("POST", &format!("{kill}/start"), json!({ "Detach": true })).await?;
        }
        relayed.ok_or_else(|| broken("the login has ended"))??;
        Err(broken("the leader changed, or the node went away"))
    })
    .await
}

type ProgramStream = BufReader<TokioIo<Upgraded>>;

/// Reads the first line of [`SHELL`]. If the shell cannot start, this line says why.
async fn read_pid(program: &mut ProgramStream) -> Result<u32, Status> {
    let mut line = String::new();
    program.take(1_000).read_line(&mut line).await.map_err(broken)?;
    let line = line.trim();
    line.parse().map_err(|_| Status::not_found(format!("failed to start a shell; enter another program ({line})")))
}

/// Copies input and output until one side ends.
async fn relay(node: &TaskNode, exec: &str, program: ProgramStream, socket: &mut WebSocket) -> Result<(), Status> {
    let ((mut output, mut input), (mut sender, mut receiver)) = (tokio::io::split(program), socket.split());
    let (unshown, (typed, mut unread)) = (Semaphore::new(UNSHOWN_MAX), mpsc::channel::<Bytes>(UNREAD_MAX));
    let show = async {
        let mut buffer = vec![0; PART_BYTES_MAX];
        loop {
            let permit = unshown.acquire().await.map_err(broken)?;
            let message = match timeout(PING_INTERVAL, output.read(&mut buffer)).await {
                Err(_) => Message::Ping(Bytes::new()),
                Ok(Ok(0) | Err(_)) => return Ok(()),
                Ok(Ok(count)) => {
                    permit.forget();
                    Message::binary(buffer[..count].to_vec())
                }
            };
            sender.send(message).await.map_err(broken)?;
        }
    };
    // The input has its own queue, because a program that waits for `Shown` may read nothing.
    let write = async {
        while let Some(data) = unread.recv().await {
            input.write_all(&data).await.map_err(broken)?;
        }
        Ok(())
    };
    let listen = async {
        while let Some(Ok(message)) = receiver.next().await {
            match message {
                Message::Binary(data) => {
                    typed.try_send(data).map_err(|_| broken("the program does not read its input"))?
                }
                Message::Text(text) => match serde_json::from_str(&text).map_err(broken)? {
                    TerminalMessage::Resize(ScreenSize { rows, columns }) => {
                        // A terminal with the old size still works.
                        let _ = node.call("POST", &format!("{exec}/resize?h={rows}&w={columns}"), Value::Null).await;
                    }
                    TerminalMessage::Shown => unshown.add_permits(1),
                    TerminalMessage::Start { .. } => {}
                },
                _ => {}
            }
        }
        Ok(())
    };
    tokio::select! {
        ended = show => ended,
        ended = write => ended,
        ended = listen => ended,
    }
}

/// The Docker API of the node that runs a task.
struct TaskNode {
    client: UserClient,
    task: Vec<u8>,
}

impl TaskNode {
    /// Creates an exec, and returns its path.
    async fn create(&self, options: Value) -> Result<String, Status> {
        let created =
            read_json(self.call("POST", &format!("/containers/{}/exec", id_text(&self.task)), options).await?).await?;
        Ok(format!("/exec/{}", encode(created["Id"].as_str().unwrap_or_default())))
    }

    async fn start(&self, command: &[&str], size: ScreenSize) -> Result<(String, ProgramStream), Status> {
        let options = json!({
            "Cmd": command, "Env": ["TERM=xterm-256color"], "Tty": true,
            "AttachStdin": true, "AttachStdout": true, "AttachStderr": true,
            // The default keys would delay Ctrl+P.
            "DetachKeys": "ctrl-^,ctrl-],ctrl-^",
        });
        let exec = self.create(options).await?;
        let start = json!({ "Tty": true, "ConsoleSize": [size.rows, size.columns] });
        let upgraded =
            hyper::upgrade::on(self.call("POST", &format!("{exec}/start"), start).await?).await.map_err(broken)?;
        Ok((exec, BufReader::new(TokioIo::new(upgraded))))
    }

    async fn call(&self, method: &str, path: &str, body: Value) -> Result<Response<Incoming>, Status> {
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(self.tunnel().await?)).await.map_err(broken)?;
        tokio::spawn(connection.with_upgrades());
        let mut request = Request::builder().method(method).uri(path);
        for (name, value) in
            [("host", "skep"), ("content-type", "application/json"), ("connection", "upgrade"), ("upgrade", "tcp")]
        {
            request = request.header(name, value);
        }
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let response = sender.send_request(request.body(body).map_err(broken)?).await.map_err(broken)?;
        if response.status().as_u16() >= 400 {
            return Err(Status::failed_precondition(
                read_json(response).await?["message"].as_str().unwrap_or_default(),
            ));
        }
        Ok(response)
    }

    /// Opens a connection to the node. Dropping it closes the tunnel.
    async fn tunnel(&self) -> Result<DuplexStream, Status> {
        let (near, far) = tokio::io::duplex(PART_BYTES_MAX);
        let (reader, mut writer) = tokio::io::split(far);
        let start =
            pb::TunnelStart { task: self.task.clone(), user: "dashboard".to_owned(), purpose: "exec".to_owned() };
        let rest = stream::unfold(reader, |mut reader| async move {
            let mut data = Vec::with_capacity(PART_BYTES_MAX);
            reader.read_buf(&mut data).await.ok().filter(|count| *count > 0)?;
            Some((pb::TunnelPart { data, ..Default::default() }, reader))
        });
        let parts = stream::iter([pb::TunnelPart { start: Some(start), ..Default::default() }]).chain(rest);
        let mut inbound = TunnelsClient::new(self.client.channel()).open_tunnel(parts).boxed().await?.into_inner();
        tokio::spawn(async move {
            while let Ok(Some(part)) = inbound.message().await {
                if writer.write_all(&part.data).await.is_err() || part.end {
                    break;
                }
            }
            writer.shutdown().await
        });
        Ok(near)
    }
}

async fn read_json(response: Response<Incoming>) -> Result<Value, Status> {
    let body = to_bytes(Body::new(response.into_body()), PART_BYTES_MAX).await.map_err(broken)?;
    serde_json::from_slice(&body).map_err(broken)
}
