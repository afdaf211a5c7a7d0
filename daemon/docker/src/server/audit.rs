//! Describes the calls that change this machine or enter a container, for the audit log. A record
//! contains only names, because commands, variables and error messages can contain secrets.

use http::{Method, StatusCode};
use skep_proto::model::stack::stack_of;
use skep_proto::pb::{AuditKind, AuditRecord};

use crate::call::Call;
use crate::endpoint::{Answer, Route, RouteRule};

/// Returns the kind of the record, its action, and the kind of its object.
fn classify(route: &Route) -> Option<(AuditKind, &'static str, &'static str)> {
    let words: Vec<&'static str> = route.pattern.split('/').skip(1).collect();
    let enter = |action| Some((AuditKind::Exec, action, "container"));
    let change = |action, kinds: &'static str| Some((AuditKind::Local, action, kinds.trim_end_matches('s')));
    match (route.method.as_str(), &words[..]) {
        (_, ["exec", _, "start"]) => enter("exec"),
        (_, ["containers", _, "exec"]) => Some((AuditKind::Refusal, "exec", "container")),
        (_, [_, _, "attach", ..]) => enter("attach"),
        ("GET" | "PUT", [_, _, "archive"]) => enter("cp"),
        ("POST", ["containers", _, "forward"]) => enter("port-forward"),
        (_, ["containers", _, "export"]) => enter("export"),
        ("GET" | "HEAD", _) | (_, ["auth" | "session"] | [.., "wait" | "resize"]) => None,
        // These routes become gRPC calls, which have their own records.
        _ if words[0] == "swarm" || route.rule() == Some(RouteRule::Leader) => None,
        (_, ["images", "create"]) => change("pull", "image"),
        (_, ["skep", "files"]) => change("import", "image"),
        // The handler writes the record, because only it knows the names and the result.
        (_, ["skep", "build"]) => Some((AuditKind::Refusal, "build", "image")),
        (_, ["commit"]) => change("commit", "container"),
        (_, [.., "build" | "grpc"]) => change("build", "image"),
        ("DELETE", [kinds, ..]) => change("remove", kinds),
        ("PUT", [kinds, ..]) => change("update", kinds),
        _ => change(words.last()?, words[0]),
    }
}

/// Returns whether `docker inspect` tries this route for any name. Its refusal has no record.
/// The route for containers does not count, because a refused `docker exec` ends there.
pub(super) fn is_probe(route: &Route) -> bool {
    let probes = ["/images/{}/json", "/volumes/{}", "/plugins/{}/json"];
    route.method == Method::GET && probes.contains(&route.pattern)
}

/// Returns the record of a call that needs one. Runs before the call, which may remove its object.
pub(super) fn begin(route: &Route, call: &Call) -> Option<AuditRecord> {
    let is_one_off = call.guest.as_ref().is_some_and(|guest| guest.has_one_off(&call.api.config.containers));
    let (kind, action, noun) = match classify(route)? {
        (_, "attach", _) if is_one_off => return None,
        (_, "start", noun) if is_one_off => (AuditKind::Exec, "run", noun),
        other => other,
    };
    let action = if call.query.text("fromSrc").is_empty() || action != "pull" { action } else { "import" };
    let (mut record, containers) = (call.client.record(kind, action), &call.api.config.containers);
    let asked = ["name", "fromImage", "repo", "t"].map(|key| call.query.text(key));
    let mut name = match action {
        "exec" if kind == AuditKind::Exec => {
            let exec = containers.exec(&call.name).ok()?;
            record.detail.extend(exec.spec.privileged.then_some("privileged"));
            exec.container
        }
        "commit" => call.query.text("container").to_owned(),
        _ => [call.name.as_str()].into_iter().chain(asked).find(|it| !it.is_empty()).unwrap_or_default().to_owned(),
    };
    if noun == "container"
        && !matches!(action, "create" | "prune")
        && let Ok(container) = containers.get(&name)
    {
        record.stack = stack_of(&container.config.spec.labels).unwrap_or_default().to_owned();
        name = container.name;
    }
    if action == "cp" {
        record.detail.push_str(if route.method == Method::PUT { "into the container" } else { "from the container" });
    }
    if action == "port-forward" {
        record.detail = format!("port {}", call.query.text("port"));
    }
    if let Some(guest) = &call.guest {
        record.actor.clone_from(&guest.user);
    }
    record.object = format!("{noun} {name}");
    Some(record)
}

/// Completes a record with the result of its call. A failed change has no record.
pub(super) fn finish(mut record: AuditRecord, answer: &Answer) -> Option<AuditRecord> {
    let is_refusal = record.kind() == AuditKind::Refusal;
    match answer {
        Err(error) if error.status == StatusCode::FORBIDDEN && (is_refusal || record.actor.starts_with("token:")) => {
            record.set_kind(AuditKind::Refusal);
            record.detail.clone_from(&error.message);
        }
        _ if is_refusal => return None,
        Ok(reply) if record.object.ends_with(' ') => {
            record.object = (record.object + &reply.created_name().unwrap_or_default()).trim_end().to_owned();
        }
        Ok(_) => {}
        Err(error) if record.kind() == AuditKind::Exec => {
            record.detail = format!("failed: {}; {}", error.status, record.detail).trim_end_matches("; ").to_owned();
        }
        Err(_) => return None,
    }
    Some(record)
}
