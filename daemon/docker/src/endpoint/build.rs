//! API endpoints for building images. [`crate::build`] has their protocols.

use serde_json::Value;
use skep_proto::pb::{AuditKind, AuditRecord};

use super::Answer;
use super::swarm::stack::build_rights;
use crate::build::{NativeBuild, cache, classic, control, native, session};
use crate::call::{Call, Reply};
use crate::error::HttpError;

routes! {
    POST "/build" => classic::build,
    POST "/build/prune" => cache::prune,
    POST "/grpc" => grpc,
    POST "/session" => open_session,
    POST "/skep/build" => native,
}

/// Returns the head of the response that switches a connection to HTTP/2.
fn switch_to_http2(call: &Call) -> Result<String, HttpError> {
    if call.upgrade() != Some("h2c") {
        return Err(HttpError::invalid("this call needs the headers Connection: Upgrade and Upgrade: h2c"));
    }
    Ok("HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n\r\n".to_owned())
}

async fn grpc(call: Call) -> Answer {
    Ok(Reply::take_over(switch_to_http2(&call)?, |connection| control::serve(call.api, Box::new(connection))))
}

async fn open_session(call: Call) -> Answer {
    let (head, id) = (switch_to_http2(&call)?, call.header(control::SESSION_KEY).to_owned());
    let (project, api) = (call.header(control::PROJECT_KEY).to_owned(), call.api);
    Ok(Reply::take_over(
        head,
        |connection| async move { session::hold(&api, &id, project, Box::new(connection)).await },
    ))
}

async fn native(mut call: Call) -> Answer {
    let build: NativeBuild = serde_json::from_value(call.json::<Value>().await?)
        .map_err(|error| HttpError::invalid(format!("failed to read the options of the build: {error}")))?;
    let rights = build_rights(&call).await?;
    rights.iter().try_for_each(|rights| rights.check(&build))?;
    let (api, revoked) = (call.api.clone(), call.client.revoked(&call.api.config.node));
    let record = AuditRecord { object: build.title(), ..call.client.record(AuditKind::Local, "build") };
    api.config.node.audit(AuditRecord { detail: "started".to_owned(), ..record.clone() });
    let client = call.client.clone();
    Ok(call.hijack(false, move |connection| async move {
        let mut image_id = None;
        let refusal = tokio::select! {
            () = native::serve(build, api.clone(), Box::new(connection), rights, &mut image_id) => None,
            refusal = revoked => Some(refusal.message().to_owned()),
        };
        let detail = image_id.or(refusal).unwrap_or_else(|| "failed".to_owned());
        api.config.node.audit(AuditRecord {
            detail,
            object: record.object,
            ..client.record(AuditKind::Local, "build")
        });
    }))
}
