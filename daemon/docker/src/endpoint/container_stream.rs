//! Long-running API endpoints for containers: attach, logs, statistics and wait.

use std::collections::BTreeMap;
use std::future::ready;
use std::io;
use std::time::Duration;

use futures_util::future::{BoxFuture, join};
use skep_engine::container::{ContainerDetails, ContainerError, Containers, WaitCondition};
use skep_engine::event::{EventKind, Events};
use skep_runtime::Runtime;
use skep_runtime::container::{ProgramStreams, StreamSelection};
use skep_runtime::logs::{LogLine, LogQuery};
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::Answer;
use crate::call::{
    AttachEnd, AttachOptions, Call, ClientConnection, JSON, Reply, attach, now_ns, open_websocket, websocket_head,
};
use crate::error::HttpError;
use crate::model::{StatsSample, Waited, container_stats, frame_header, log_details, log_text, stream_type};
use crate::request::{ApiVersion, DetachKeys, Query, parse_event_time};

/// Time between two samples of the resource usage.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

routes! {
    GET "/containers/{}/logs" => logs,
    GET "/containers/{}/stats" => stats,
    GET "/containers/{}/attach/ws" => attach_to_websocket,
    POST "/containers/{}/attach" => attach_to_container,
    POST "/containers/{}/wait" => wait,
}

/// Sends the response headers immediately, and the exit code later. The headers must come first,
/// because `docker run` waits for them before it starts the container.
async fn wait(call: Call) -> Answer {
    let condition = match call.query.text("condition") {
        "" | "not-running" => WaitCondition::NotRunning,
        "next-exit" => WaitCondition::NextExit,
        "removed" => WaitCondition::Removed,
        _ if call.version < ApiVersion(1, 42) => WaitCondition::NotRunning,
        other => return Err(HttpError::invalid(format!("invalid condition: {other:?}"))),
    };
    let exit = call.api.config.containers.wait(&call.name, condition)?;
    Ok(call.stream(JSON, |sender| async move {
        // Sending fails only if the client has disconnected, so ignore the error.
        let _ = sender.send_json(&Waited::from(exit.await)).await;
    }))
}

/// The log lines that a client wants, and their format.
struct LogRequest {
    query: LogQuery,
    since_ns: u64,
    timestamps: bool,
    /// The labels and environment variables that are printed before each line. Empty if the client
    /// did not ask for these details.
    details: String,
    has_frames: bool,
}

impl LogRequest {
    fn new(query: &Query, container: &ContainerDetails, hostname: &str) -> Result<Self, HttpError> {
        let since_ns = parse_event_time(query.text("since"))?.unwrap_or(0);
        let until_ns = parse_event_time(query.text("until"))?.unwrap_or(0);
        let has_details = query.flag("details");
        Ok(Self {
            query: LogQuery {
                // As in Docker, a value that is not a number selects all lines.
                tail: query.text("tail").parse().ok(),
                since_ms: since_ns / 1_000_000,
                until_ms: until_ns.div_ceil(1_000_000),
                follow: query.flag("follow"),
                stdout: query.flag("stdout"),
                stderr: query.flag("stderr"),
            },
            since_ns,
            timestamps: query.flag("timestamps"),
            details: if has_details { log_details(container, hostname) } else { String::new() },
            has_frames: !container.config.spec.terminal,
        })
    }

    /// Formats a log line. Returns `None` if the line was written before the requested start time.
    fn line(&self, line: &LogLine) -> Option<Vec<u8>> {
        if line.at_ns() < self.since_ns {
            return None;
        }
        let text = log_text(line, self.timestamps, &self.details);
        Some(if self.has_frames { [&frame_header(line.stream.into(), text.len()), &text[..]].concat() } else { text })
    }
}

async fn logs(call: Call) -> Answer {
    let containers = &call.api.config.containers;
    let container = containers.get(&call.name)?;
    let request = LogRequest::new(&call.query, &container, &call.api.config.settings.hostname)?;
    if !request.query.stdout && !request.query.stderr {
        return Err(HttpError::invalid("Bad parameters: you must choose at least one stream"));
    }
    let mut items = containers.logs(&container.id, request.query)?;
    Ok(call.stream(stream_type(call.version, request.has_frames), |sender| async move {
        while let Some(line) = items.recv().await {
            if let Some(text) = request.line(&line)
                && sender.send(text).await.is_err()
            {
                return;
            }
        }
    }))
}

/// Connects the client to the input and output of the container. If the container is not running,
/// the client waits until the container starts.
async fn attach_to_container(call: Call) -> Answer {
    let attachment = Attachment::new(&call)?;
    let has_frames = attachment.log.has_frames;
    Ok(call.hijack(has_frames, |connection| attachment.run(connection)))
}

/// Like [`attach_to_container`], but over a WebSocket, for browsers. Stdout and stderr are not
/// multiplexed.
async fn attach_to_websocket(call: Call) -> Answer {
    let head = websocket_head(&call.headers)?;
    let mut attachment = Attachment::new(&call)?;
    attachment.log.has_frames = false;
    attachment.options.has_frames = false;
    Ok(Reply::take_over(head, |connection| async move {
        match open_websocket(connection) {
            Ok((connection, forward)) => drop(join(forward, attachment.run(connection)).await),
            Err(error) => tracing::warn!(%error, "a WebSocket cannot be opened"),
        }
    }))
}

/// A client that is being attached to a container.
struct Attachment {
    container: ContainerDetails,
    log: LogRequest,
    /// The log lines that were written before the client attached, if the client wants them.
    old_lines: Option<mpsc::Receiver<LogLine>>,
    /// A future that yields the program's streams as soon as the container runs. `None` if the
    /// client wants only the old log lines.
    started: Option<BoxFuture<'static, Result<ProgramStreams, ContainerError>>>,
    options: AttachOptions,
    stop: CancellationToken,
    events: Events,
}

impl Attachment {
    fn new(call: &Call) -> Result<Self, HttpError> {
        let (containers, query) = (&call.api.config.containers, &call.query);
        let container = containers.get(&call.name)?;
        let detach_keys = DetachKeys::parse(query.text("detachKeys"))?;
        let mut log = LogRequest::new(query, &container, &call.api.config.settings.hostname)?;
        log.query.follow = false;
        let LogQuery { stdout, stderr, .. } = log.query;
        let selection = StreamSelection { stdin: query.flag("stdin"), stdout, stderr };
        let started = if query.flag("stream") { Some(containers.attach(&container.id, selection)?) } else { None };
        let old_lines = if query.flag("logs") { Some(containers.logs(&container.id, log.query)?) } else { None };
        let detach_keys = container.config.spec.terminal.then_some(detach_keys);
        let options = AttachOptions { has_frames: log.has_frames, detach_keys };
        let (stop, events) = (call.api.stop.clone(), call.api.config.events.clone());
        Ok(Self { container, log, old_lines, started, options, stop, events })
    }

    async fn run(self, mut connection: ClientConnection) {
        if let Some(lines) = self.old_lines
            && send_lines(&mut connection, lines, &self.log).await.is_err()
        {
            return;
        }
        let (Some(started), Ok(closed)) = (self.started, connection.closed()) else { return };
        let streams = tokio::select! {
            streams = started => streams,
            () = closed => return,
            () = self.stop.cancelled() => return,
        };
        let container = self.container;
        let streams = match streams {
            Ok(streams) => streams,
            // Logging is enough, because the client also gets this error in the response to its
            // start request.
            Err(error) => return tracing::debug!(%error, container = container.id, "a client was not attached"),
        };
        match attach(connection, streams, self.options, ready(()), &self.stop).await {
            Ok(AttachEnd::Detached) => {
                let spec = &container.config.spec;
                let mut attributes: BTreeMap<String, String> = spec.labels.clone();
                attributes.insert("image".to_owned(), spec.image.clone());
                attributes.insert("name".to_owned(), container.name);
                self.events.publish(EventKind::Container, "detach", container.id, attributes);
            }
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, container = container.id, "a client cannot be attached"),
        }
    }
}

/// Sends the log lines that the container has written before the client attached.
async fn send_lines(
    connection: &mut ClientConnection,
    mut lines: mpsc::Receiver<LogLine>,
    request: &LogRequest,
) -> io::Result<()> {
    connection.wait_until_read().await;
    while let Some(line) = lines.recv().await {
        if let Some(text) = request.line(&line) {
            connection.write_all(&text).await?;
        }
    }
    Ok(())
}

async fn sample(containers: &Containers, id: &str) -> Result<StatsSample, ContainerError> {
    let usage = containers.usage(id).await?;
    Ok(StatsSample { at_ns: now_ns(), usage, machine: Runtime::machine_cpu() })
}

/// Sends a container's resource usage once, or as a stream with one sample per second. A
/// non-streaming response takes a second, because clients need two samples to compute the CPU
/// usage. With `one-shot`, the response has a single sample and is sent immediately.
async fn stats(call: Call) -> Answer {
    let containers = call.api.config.containers.clone();
    let container = containers.get(&call.name)?;
    let (id, name) = (container.id, container.name);
    let first = sample(&containers, &id).await?;
    if !call.query.flag_or_missing("stream") {
        if call.query.flag("one-shot") || container.pid == 0 {
            return Ok(Reply::json(&container_stats(&id, &name, None, &first)));
        }
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        let second = sample(&containers, &id).await?;
        return Ok(Reply::json(&container_stats(&id, &name, Some(&first), &second)));
    }
    Ok(call.stream(JSON, |sender| async move {
        let mut previous = first;
        loop {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            // The stream ends when the container is removed.
            let Ok(current) = sample(&containers, &id).await else { return };
            if sender.send_json(&container_stats(&id, &name, Some(&previous), &current)).await.is_err() {
                return;
            }
            previous = current;
        }
    }))
}
