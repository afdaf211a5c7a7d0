//! API endpoints for tasks, and for service and task logs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use skep_api::json::task::task_for_docker;
use skep_api::json::{id_text, meta_id};
use skep_proto::pb;
use tonic::{Code, Streaming};

use super::daemon::{DaemonConnection, list_reply, object_reply};
use super::{network, service, trial};
use crate::call::{Call, StreamSender, now_ns};
use crate::endpoint::Answer;
use crate::error::HttpError;
use crate::model::stream_type;
use crate::model::swarm::filter::{task_filters, task_request, wants_task};
use crate::model::swarm::log::ServiceLogFormat;
use crate::status::lookup_error;

routes! {
    GET "/tasks" => list,
    GET "/tasks/{}/logs" => task_logs,
    GET "/tasks/{}" => inspect,
    GET "/services/{}/logs" => service_logs,
}

async fn get(daemon: &DaemonConnection, name: &str) -> Result<pb::TaskEntry, HttpError> {
    let found = daemon.control().get_task(pb::RefRequest { r#ref: name.to_owned() }).await;
    Ok(found.map_err(lookup_error("task", name))?.into_inner())
}

async fn list(call: Call) -> Answer {
    let filters = task_filters(&call.query)?;
    let daemon = DaemonConnection::to_manager(&call).await?;
    let networks = network::all(&daemon).await?;
    let request = task_request(&filters);
    let must_hold = AtomicBool::new(trial::awaits_verdict(&daemon, &request).await?);
    let entries = daemon.control().list_tasks(request).await?.into_inner();
    list_reply(&call, entries, move |mut entry| {
        if must_hold.load(Ordering::Relaxed) && !entry.node_down && trial::hold(&mut entry) {
            must_hold.store(false, Ordering::Relaxed);
        }
        wants_task(&filters, &entry).then(|| task_for_docker(&entry, &networks))
    })
    .await
}

async fn inspect(call: Call) -> Answer {
    let daemon = DaemonConnection::for_reading(&call, true).await?;
    let entry = match daemon.control().get_task(pb::RefRequest { r#ref: call.name.clone() }).await {
        Ok(found) => found.into_inner(),
        Err(status) => {
            let deleted = call.api.log_sources.deleted_task(&call.name, now_ns());
            let deleted = deleted.filter(|_| status.code() == Code::NotFound);
            let entry = deleted.ok_or_else(|| lookup_error("task", &call.name)(status))?;
            // All clients share the remembered tasks, so the leader must show the service to this one.
            if let Some(task) = entry.task.as_ref().filter(|_| call.client.is_limited()) {
                let service = service::get(&daemon, &id_text(&task.service_id)).await;
                service.map_err(|_| HttpError::not_found(format!("task {} not found", call.name)))?;
            }
            entry
        }
    };
    object_reply(task_for_docker(&entry, &network::all(&daemon).await?))
}

async fn service_logs(call: Call) -> Answer {
    let daemon = DaemonConnection::for_reading(&call, true).await?;
    let service = service::get(&daemon, &call.name).await?;
    let id = meta_id(service.meta.as_ref());
    let format = ServiceLogFormat::new(&call.query, id.clone(), service.spec.and_then(|spec| spec.task).as_ref())?;
    logs(&call, &daemon, (service.meta.unwrap_or_default().id, id), format).await
}

async fn task_logs(call: Call) -> Answer {
    let daemon = DaemonConnection::for_reading(&call, true).await?;
    let entry = get(&daemon, &call.name).await?;
    let task = entry.task.unwrap_or_default();
    let format = ServiceLogFormat::new(&call.query, id_text(&task.service_id), entry.spec.as_ref())?;
    logs(&call, &daemon, (task.service_id, meta_id(task.meta.as_ref())), format).await
}

/// Sends the logs of the service or task with this `id`.
async fn logs(
    call: &Call,
    daemon: &DaemonConnection,
    (service_id, id): (Vec<u8>, String),
    mut format: ServiceLogFormat,
) -> Answer {
    let time_left = format.until_ns.map(|until| Duration::from_nanos(until.saturating_sub(now_ns())));
    let options =
        pb::LogOptions { follow: format.options.follow && time_left != Some(Duration::ZERO), ..format.options };
    let time_limit = time_left.filter(|_| options.follow).unwrap_or(Duration::MAX);
    let request = pb::ServiceLogsRequest { refs: vec![id], options: Some(options) };
    let replies = daemon.control().service_logs(request).await?.into_inner();
    let api = Arc::clone(&call.api);
    Ok(call.stream(stream_type(call.version, format.has_frames), move |sender| async move {
        let remember = |source| api.log_sources.add(service_id.clone(), source, now_ns());
        let outcome = tokio::time::timeout(time_limit, send_lines(replies, &mut format, &sender, remember)).await;
        let mut rest = format.finish();
        // No line can be missing if the client has asked for none.
        if let Some(problem) = outcome.ok().flatten().filter(|_| options.follow || options.tail != 0) {
            rest.extend(format.error(&problem));
        }
        if !rest.is_empty() {
            // Ignore send errors: they only mean that the client has disconnected.
            let _ = sender.send(rest).await;
        }
    }))
}

/// Sends all log lines. If some lines are missing, returns a message that explains why. The caller
/// must send this message last, because a Docker client stops reading after an error.
/// Calls `remember` before the first line of each task.
async fn send_lines(
    mut replies: Streaming<pb::ServiceLogsReply>,
    format: &mut ServiceLogFormat,
    sender: &StreamSender,
    remember: impl Fn(pb::LogSource),
) -> Option<String> {
    let (mut problem, mut silent) = (None, BTreeMap::new());
    loop {
        let reply = match replies.message().await {
            Ok(Some(reply)) => reply,
            Ok(None) => return problem,
            Err(status) => return Some(status.message().to_owned()),
        };
        if !reply.warning.is_empty() {
            problem.get_or_insert_with(|| format!("incomplete log stream: {}", reply.warning));
        }
        silent.extend(reply.sources.into_iter().map(|source| (source.task.clone(), source)));
        reply.lines.iter().filter_map(|line| silent.remove(&line.task)).for_each(&remember);
        let bytes = format.lines(&reply.lines);
        if !bytes.is_empty() {
            sender.send(bytes).await.ok()?;
        }
    }
}
