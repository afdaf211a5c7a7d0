//! Waits until the routes of a converged service or stack work, and prints their URLs.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::bail;
use skep_proto::model::route::ROUTES_LABEL;
use skep_proto::pb::{self, CertificateSource, CertificateState, RouteState};
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::list::certificate_problem;
use crate::connect::Daemon;
use crate::error::timed_out;
use crate::exit::Exit;
use crate::output::{print, print_to_stderr};
use crate::wait::{WaitFlags, retry_after_delay};

/// After this time, a pending route is an error, and a pending certificate is a warning.
const PENDING_TIME_MAX: Duration = Duration::from_secs(20);
const POLL_PERIOD: Duration = Duration::from_millis(50);

/// The service or stack whose routes are awaited.
#[derive(Clone, Copy)]
pub(crate) enum RouteOwner<'a> {
    Service(&'a str),
    Stack(&'a str),
}

/// Returns whether a service has routes, or has just lost them.
pub(crate) fn has_routes(service: &pb::Service) -> bool {
    let mut specs = service.spec.iter().chain(&service.previous_spec);
    specs.any(|spec| !spec.routes.is_empty() || spec.labels.contains_key(ROUTES_LABEL))
}

/// Waits for the routes and their certificates, and reports the result.
///
/// # Errors
/// If a route does not work. A missing certificate is only a warning.
pub(crate) async fn announce(
    daemon: &Daemon,
    owner: RouteOwner<'_>,
    flags: &WaitFlags,
    deadline: Instant,
) -> anyhow::Result<Exit> {
    let entries = tokio::select! {
        entries = settled(daemon, owner, deadline.min(Instant::now() + PENDING_TIME_MAX)) => entries?,
        _ = tokio::signal::ctrl_c() => return Ok(Exit::Failed),
    };
    let in_state = |state| entries.iter().find(|entry| entry.state() == state);
    if let Some(entry) = in_state(RouteState::Failed).or_else(|| in_state(RouteState::Pending)) {
        if entry.state() == RouteState::Pending && Instant::now() >= deadline {
            return Err(timed_out(format!("failed to serve {} in time: {}", entry.url, entry.message)));
        }
        let undo = match owner {
            RouteOwner::Service(name) => format!("skep service rollback {name}"),
            RouteOwner::Stack(name) => format!("skep stack rollback {name}"),
        };
        bail!("serve {}: {}; the change stays in force, and `{undo}` undoes an update", entry.url, entry.message);
    }
    let mut warnings = BTreeSet::new();
    for entry in &entries {
        if entry.state() != RouteState::Ready {
            warnings.insert(format!("{} does not lead to service {}: {}", entry.url, entry.service, entry.message));
            continue;
        }
        warnings.extend((!entry.message.is_empty()).then(|| entry.message.clone()));
        if !flags.quiet {
            print(&format!("Service {} is at {}\n", entry.service, entry.url))?;
        }
        warnings.extend(entry.certificates.iter().filter_map(certificate_problem));
    }
    warnings.iter().try_for_each(|text| print_to_stderr(&format!("WARNING: {text}; see `skep route ls`")))?;
    let mut certificates = entries.iter().flat_map(|entry| &entry.certificates);
    if !flags.quiet && certificates.any(|status| status.source() == CertificateSource::Internal) {
        print("Clients must trust the internal CA; `skep route root` prints its certificate\n")?;
    }
    Ok(Exit::Done)
}

/// Returns the routes as soon as nothing is pending or one has failed, or at the time `end`.
async fn settled(daemon: &Daemon, owner: RouteOwner<'_>, end: Instant) -> anyhow::Result<Vec<pb::RouteEntry>> {
    let (RouteOwner::Service(name) | RouteOwner::Stack(name)) = owner;
    let request = pb::ListRoutesRequest { refs: vec![name.to_owned()], awaits_nodes: true, ..Default::default() };
    let mut tries = 0;
    loop {
        let mut entries = match daemon.routes().list_routes(request.clone()).await {
            Ok(reply) => reply.into_inner().routes,
            // An older daemon does not have the call, and gives no token the right to it.
            Err(status) if matches!(status.code(), Code::Unimplemented | Code::PermissionDenied) => Vec::new(),
            Err(status) => {
                retry_after_delay(&mut tries, status).await?;
                continue;
            }
        };
        entries.retain(|entry| match owner {
            RouteOwner::Service(_) => entry.service == name,
            RouteOwner::Stack(_) => entry.stack.eq_ignore_ascii_case(name),
        });
        let is_pending = |entry: &pb::RouteEntry| {
            entry.state() == RouteState::Pending
                || entry.certificates.iter().any(|it| it.state() == CertificateState::Pending)
        };
        let has_failed = entries.iter().any(|entry| entry.state() == RouteState::Failed);
        if has_failed || !entries.iter().any(is_pending) || Instant::now() >= end {
            return Ok(entries);
        }
        sleep(POLL_PERIOD).await;
    }
}
