//! API endpoints that run additional programs in a container (`docker exec`).

use std::time::Duration;

use http::StatusCode;
use skep_common::delay::DoublingDelay;
use skep_engine::container::{ContainerError, Containers};
use skep_runtime::RuntimeError;
use tokio::io::AsyncWriteExt;

use super::Answer;
use super::container::terminal_size;
use crate::call::{AttachOptions, Call, ClientConnection, Reply, attach};
use crate::error::HttpError;
use crate::model::{
    ExecCreate, ExecCreated, ExecInspect, ExecStart, OutputStream, exec_spec, exec_terminal_size, frame_header,
};
use crate::request::DetachKeys;

/// Interval for polling whether a program has ended.
const CHECK_INTERVAL: DoublingDelay =
    DoublingDelay { first: Duration::from_millis(2), max: Duration::from_millis(250) };

routes! {
    POST "/containers/{}/exec" => create,
    POST "/exec/{}/start" => start,
    POST "/exec/{}/resize" => resize,
    GET "/exec/{}/json" => inspect,
}

async fn create(mut call: Call) -> Answer {
    let body: ExecCreate = call.json().await?;
    let (spec, streams) = exec_spec(body);
    if spec.command.is_empty() {
        return Err(HttpError::invalid("No exec command specified"));
    }
    DetachKeys::parse(&spec.detach_keys)?;
    call.guest.iter().try_for_each(|guest| guest.admit_program(spec.privileged))?;
    let id = call.api.config.containers.create_exec(&call.name, spec, streams);
    // As in Docker, the message contains the name or id that the client has sent.
    let id = id.map_err(|error| match error {
        ContainerError::Paused { .. } => ContainerError::Paused { action: "exec", id: call.name.clone() },
        error => error,
    })?;
    Ok(Reply::json_with(StatusCode::CREATED, &ExecCreated { id }))
}

/// Starts a program. Sends the response headers first, because the client must read them before the
/// output arrives.
async fn start(mut call: Call) -> Answer {
    let body: ExecStart = call.json_or_default().await?;
    let (containers, id, size) = (call.api.config.containers.clone(), call.name.clone(), exec_terminal_size(&body));
    let spec = containers.startable_exec(&id)?.spec;
    // Check the privileges again at start. A different client may have created this exec, or the
    // swarm may have forbidden privileged programs since it was created.
    call.guest.iter().try_for_each(|guest| guest.admit_program(spec.privileged))?;
    if body.detach {
        containers.start_exec(&id, true, size).await?;
        return Ok(Reply::status(StatusCode::OK));
    }
    // As in Docker, the `tty` field of this request decides whether the output is multiplexed. It
    // does not matter whether the program has a terminal.
    let has_frames = !body.tty;
    let detach_keys = if spec.terminal { Some(DetachKeys::parse(&spec.detach_keys)?) } else { None };
    let (options, stop) = (AttachOptions { has_frames, detach_keys }, call.api.stop.clone());
    Ok(call.hijack(has_frames, move |connection| async move {
        let streams = match containers.start_exec(&id, false, size).await {
            Ok(streams) => streams,
            Err(error) => return show(connection, &start_error(error), has_frames).await,
        };
        // Clients ask for the exit code as soon as the connection closes. So the connection stays
        // open until the exit code is known.
        let ended = wait_for_end(&containers, &id);
        if let Err(error) = attach(connection, streams, options, ended, &stop).await {
            tracing::warn!(%error, exec = id, "a client cannot be attached");
        }
    }))
}

/// Returns Docker's error message for a program that fails to start.
fn start_error(error: ContainerError) -> String {
    match error {
        ContainerError::Runtime(RuntimeError::Execute { reason, .. }) => {
            format!("OCI runtime exec failed: exec failed: unable to start container process: {reason}: unknown")
        }
        error => HttpError::from(error).message,
    }
}

/// Sends an error message to the client as if it were program output, because `docker exec` has no
/// other way to show it. `docker exec` then exits with the program's exit code, for example 127 if
/// the program does not exist.
async fn show(mut connection: ClientConnection, message: &str, has_frames: bool) {
    let mut text = format!("{message}\r\n").into_bytes();
    if has_frames {
        text.splice(..0, frame_header(OutputStream::Stdout, text.len()));
    }
    connection.wait_until_read().await;
    // These calls fail if the client has disconnected, so ignore the errors.
    let _ = connection.write_all(&text).await;
    let _ = connection.shutdown().await;
}

/// Waits until the exit code of a program is known.
async fn wait_for_end(containers: &Containers, id: &str) {
    let mut interval = CHECK_INTERVAL.first;
    while containers.exec(id).is_ok_and(|exec| exec.is_running) {
        tokio::time::sleep(interval).await;
        interval = CHECK_INTERVAL.after(interval);
    }
}

async fn resize(call: Call) -> Answer {
    let size = terminal_size(&call.query)?;
    let containers = &call.api.config.containers;
    if !containers.exec(&call.name)?.is_running {
        return Err(HttpError::internal("cannot resize a stopped container"));
    }
    containers.resize_exec(&call.name, size)?;
    Ok(Reply::status(StatusCode::OK))
}

async fn inspect(call: Call) -> Answer {
    Ok(Reply::json(&ExecInspect::from(call.api.config.containers.exec(&call.name)?)))
}
