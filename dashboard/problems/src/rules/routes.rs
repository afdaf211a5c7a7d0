//! The problems of routes, of their certificates, and of the edges.

use std::collections::BTreeMap;

use skep_proto::pb::{self, CertificateSource, CertificateState, RouteState};

use super::Finding;
use crate::words::{Tone, duration, encode, quote, url};

/// Returns the problems of routes, edges and certificates.
pub fn of_routes(list: &pb::RouteList, now: u64) -> Vec<Finding> {
    let mut found: Vec<_> = list.failed_edges.iter().map(of_edge).collect();
    // One edge that cannot run is one problem, although it concerns all routes.
    found.extend(list.routes.iter().filter(|entry| !entry.has_failed_edge).filter_map(of_route));
    found.extend(list.routes.iter().filter(|entry| !entry.failures.is_empty()).filter_map(of_requests));
    let certificates = list.routes.iter().flat_map(|entry| &entry.certificates);
    let by_host: BTreeMap<_, _> = certificates.map(|status| (&status.host, status)).collect();
    found.extend(by_host.into_values().filter_map(|status| of_certificate(status, now)));
    found
}

fn of_edge(edge: &pb::FailedEdge) -> Finding {
    let title = format!("The edge of node {} does not work", edge.node_name);
    let (reason, advice) = edge.message.split_once("; ").unwrap_or((&edge.message, "read the log of its daemon"));
    Finding::new(format!("node/{}/edge", edge.node), Tone::Bad, title, url("nodes", &edge.node)).because(reason, advice)
}

fn of_route(entry: &pb::RouteEntry) -> Option<Finding> {
    let route = entry.route.as_ref()?;
    let (tone, what) = match entry.state() {
        RouteState::Failed => (Tone::Bad, "does not work"),
        // Without a task, the service has the problem.
        RouteState::Pending if entry.ready_tasks > 0 && !entry.is_asleep => (Tone::Warning, "is not ready"),
        _ => return None,
    };
    let id = format!("route/{}{}", route.host, encode(&route.path));
    let problem = Finding::new(id, tone, format!("Route {}{} {what}", route.host, route.path), page(&route.host));
    Some(problem.because(&entry.message, "").passing(tone == Tone::Warning))
}

/// Returns how serious the failures of a route are.
pub fn failing_tone(entry: &pb::RouteEntry) -> Tone {
    if entry.is_mostly_failing { Tone::Bad } else { Tone::Warning }
}

fn of_requests(entry: &pb::RouteEntry) -> Option<Finding> {
    let (route, service) = (entry.route.as_ref()?, quote(&entry.service));
    let title = format!("Requests to {} ({}) keep failing", entry.service, route.key());
    let logs = if entry.stack.is_empty() {
        format!("service logs {service}")
    } else {
        format!("stack logs {}", quote(&entry.stack))
    };
    let advice = format!("see `skep route logs --failed {service}` and `skep {logs}`");
    let id = format!("route/{}{}", route.host, encode(&route.path));
    let problem = Finding::new(id, failing_tone(entry), title, url("services", &entry.service));
    Some(problem.because(&entry.failures, &advice).with_undo(&entry.undo))
}

fn of_certificate(status: &pb::CertificateStatus, now: u64) -> Option<Finding> {
    let host = &status.host;
    let problem = |tone: Tone, title: String| Finding::new(format!("certificate/{host}"), tone, title, page(host));
    let problem = match status.state() {
        CertificateState::Valid => return None,
        CertificateState::Pending => {
            let problem = problem(Tone::Warning, format!("{host} has no certificate yet"));
            return Some(problem.because("its order is under way", "").passing(true));
        }
        CertificateState::Missing => problem(Tone::Bad, format!("{host} has no certificate")),
        CertificateState::Expired => problem(Tone::Bad, format!("The certificate of {host} has expired")),
        CertificateState::Late => {
            let rest = duration(status.not_after.saturating_sub(now));
            problem(Tone::Warning, format!("The certificate of {host} is not renewed, and expires in {rest}"))
        }
    };
    let advice = match status.source() {
        CertificateSource::Secret => "store a new certificate with `skep secret update`".to_owned(),
        _ => format!(
            "remove the cause; the leader tries again by itself, or at once after `skep route retry {}`",
            quote(host)
        ),
    };
    Some(problem.because(&status.error, &advice))
}

fn page(host: &str) -> String {
    format!("/ui/routes?q={}", encode(host))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the problems of two routes of one host, while the edge of a node cannot run.
    fn problems(state: RouteState, message: &str, certificate: CertificateState) -> String {
        let status = pb::CertificateStatus { host: "a.test".into(), state: certificate.into(), ..Default::default() };
        let entry = |path: &str| pb::RouteEntry {
            route: Some(pb::HttpRoute { host: "a.test".into(), path: path.into(), ..Default::default() }),
            state: state.into(),
            message: message.into(),
            has_failed_edge: message == "on node n, port 80 is taken",
            certificates: vec![status.clone()],
            ..Default::default()
        };
        let edge = pb::FailedEdge { node: "n".into(), message: "port 80 is taken".into(), ..Default::default() };
        let list = pb::RouteList { routes: vec![entry(""), entry("/api")], failed_edges: vec![edge] };
        Vec::from_iter(of_routes(&list, 0)[1..].iter().map(|it| format!("{} {:?}", it.id, it.tone))).join(", ")
    }

    #[test]
    fn cause_that_routes_share_is_one_problem() {
        for (state, message, certificate, expected) in [
            (RouteState::Failed, "on node n, port 80 is taken", CertificateState::Valid, ""),
            (RouteState::Pending, "no task runs", CertificateState::Valid, ""),
            (RouteState::Failed, "no port", CertificateState::Valid, "route/a.test Bad, route/a.test%2Fapi Bad"),
            (RouteState::Ready, "", CertificateState::Late, "certificate/a.test Warning"),
            (RouteState::Ready, "", CertificateState::Missing, "certificate/a.test Bad"),
            (RouteState::Ready, "", CertificateState::Expired, "certificate/a.test Bad"),
        ] {
            assert_eq!(problems(state, message, certificate), expected);
        }
    }
}
