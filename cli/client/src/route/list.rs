//! The `route ls` and `route inspect` commands.

use anyhow::{anyhow, ensure};
use serde_json::{Value, json};
use skep_api::edge::access_rules;
use skep_proto::model::Moment;
use skep_proto::pb::{self, CertificateState};

use crate::connect::Daemon;
use crate::format::table::{Column, Listing};
use crate::format::template::Row;
use crate::format::units::human_duration;
use crate::json::time;
use crate::list::{InspectFlags, ListFlags, NullFields};
use crate::output::{now, print_to_stderr};

const COLUMNS: [Column; 6] = [
    Column { header: "URL", field: "URL" },
    Column { header: "SERVICE", field: "Service" },
    Column { header: "TASKS", field: "Tasks" },
    Column { header: "STATE", field: "State" },
    Column { header: "ACCESS", field: "Access" },
    Column { header: "CERTIFICATE", field: "Certificate" },
];

/// Returns the last word of an enum's name, such as `ready` for `ROUTE_STATE_READY`.
fn word(name: &str) -> String {
    name.rsplit('_').next().unwrap_or_default().to_ascii_lowercase()
}

/// Returns the state for users. A pause hides all states but a failure.
fn state_word(entry: &pb::RouteEntry) -> String {
    let is_paused = entry.pause.is_some() && entry.state() != pb::RouteState::Failed;
    match entry.state() {
        _ if is_paused => "paused".to_owned(),
        _ if !entry.failures.is_empty() => "failing".to_owned(),
        pb::RouteState::Ready if entry.is_asleep => "asleep".to_owned(),
        state => word(state.as_str_name()),
    }
}

pub(super) fn time_until(ms: u64) -> String {
    human_duration(Moment(ms).since(now())).to_lowercase()
}

/// Returns why a certificate is not as it should be, and when the next try is.
pub(super) fn certificate_problem(status: &pb::CertificateStatus) -> Option<String> {
    let pb::CertificateStatus { host, error, next_try_at, .. } = status;
    let next =
        if *next_try_at > now().0 { format!("; next try in {}", time_until(*next_try_at)) } else { String::new() };
    match status.state() {
        CertificateState::Valid => None,
        CertificateState::Pending => Some(format!("the certificate for {host} has not arrived yet")),
        state => Some(format!("the certificate for {host} is {}: {error}{next}", word(state.as_str_name()))),
    }
}

fn problems(entry: &pb::RouteEntry) -> Vec<String> {
    let failures =
        (!entry.failures.is_empty()).then(|| format!("{}; see `skep route logs {}`", entry.failures, entry.service));
    let own = Some(entry.message.clone()).filter(|message| !message.is_empty());
    own.into_iter().chain(failures).chain(entry.certificates.iter().filter_map(certificate_problem)).collect()
}

/// Lists the routes. Their problems follow the table, because a column would cut them off.
pub(super) async fn list(daemon: &Daemon, flags: &ListFlags, words: &[String]) -> anyhow::Result<()> {
    let mut filters = flags.filters(&["host", "service", "stack", "state"])?;
    filters
        .expect_words("state", &["ready", "pending", "failed", "failing", "stopped", "shadowed", "paused", "asleep"])?;
    let request =
        pb::ListRoutesRequest { refs: words.iter().map(|word| route_ref(word)).collect(), ..Default::default() };
    let mut entries = daemon.routes().list_routes(request).await?.into_inner().routes;
    ensure!(words.is_empty() || !entries.is_empty(), "find a route for {}; see `skep route ls`", words.join(", "));
    entries.retain(|entry| {
        filters.is_prefix("host", entry.route.as_ref().map_or("", |route| &route.host))
            && filters.is_exact("service", &entry.service)
            && filters.is_exact("stack", &entry.stack)
            && filters.is_exact("state", &state_word(entry))
    });
    flags.show_whole(&Listing { columns: &COLUMNS, rows: entries.iter().map(row).collect(), id_field: "Route" })?;
    let mut shown = std::collections::BTreeSet::new();
    for entry in entries.iter().filter(|_| flags.is_table()) {
        // The paths of a host share their certificate.
        for problem in problems(entry).into_iter().filter(|it| *it == entry.message || shown.insert(it.clone())) {
            print_to_stderr(&format!("{}: {problem}", entry.url))?;
        }
    }
    Ok(())
}

fn row(entry: &pb::RouteEntry) -> Row {
    let certificate = entry.certificates.first().map(|status| match status.state() {
        CertificateState::Valid | CertificateState::Late => {
            format!("{}, expires in {}", word(status.source().as_str_name()), time_until(status.not_after))
        }
        state => word(state.as_str_name()),
    });
    let rules = entry.route.as_ref().map(access_rules).unwrap_or_default().join(",");
    Row::new(json!({
        "Route": entry.route.as_ref().map(pb::HttpRoute::key),
        "URL": entry.url,
        "Service": entry.service,
        "Stack": entry.stack,
        "Tasks": entry.ready_tasks,
        "State": state_word(entry),
        "Access": if rules.is_empty() { "public" } else { rules.as_str() },
        "Certificate": certificate.as_deref().unwrap_or("none"),
        "Error": problems(entry).join("; "),
    }))
}

/// Returns a URL without its scheme and port, so that users can paste one. Other words stay as they are.
pub(super) fn route_ref(word: &str) -> String {
    let Some((_, address)) = word.split_once("://") else { return word.to_owned() };
    let (host, path) = address.split_at(address.find('/').unwrap_or(address.len()));
    format!("{}{path}", host.split(':').next().unwrap_or_default())
}

pub(super) async fn inspect(daemon: &Daemon, flags: &InspectFlags, words: &[String]) -> anyhow::Result<()> {
    let settings = daemon.routes().get_edge_settings(pb::GetEdgeSettingsRequest {}).await?.into_inner();
    let mut found = Vec::new();
    for word in words {
        let request = pb::ListRoutesRequest { refs: vec![route_ref(word)], with_traffic: true, ..Default::default() };
        let entries = daemon.routes().list_routes(request).await?.into_inner().routes;
        if entries.is_empty() {
            found.push(Err(anyhow!("find the route {word}; see `skep route ls`")));
        }
        found.extend(entries.iter().map(|entry| Ok(details(entry, &settings))));
    }
    flags.show(found, NullFields::Drop)
}

fn details(entry: &pb::RouteEntry, settings: &pb::EdgeSettings) -> Value {
    let route = entry.route.clone().unwrap_or_default();
    let traffic = entry.traffic.unwrap_or_default();
    json!({
        "URL": entry.url,
        "Host": route.host,
        "Path": route.path,
        "Port": (route.port != 0).then_some(route.port),
        "Options": route.options().iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>(),
        "Service": entry.service,
        "Stack": entry.stack,
        "Tasks": entry.ready_tasks,
        "State": state_word(entry),
        "Error": if entry.failures.is_empty() { &entry.message } else { &entry.failures },
        "Pause": entry.pause.as_ref().map(|pause| json!({"Since": time(pause.since), "Message": pause.message})),
        "Certificates": entry.certificates.iter().map(certificate).collect::<Vec<_>>(),
        "ServiceTraffic": {
            "Requests": traffic.requests,
            "ClientErrors": traffic.client_errors,
            "ServerErrors": traffic.server_errors,
            "MeanLatencyMicroseconds": traffic.latency_sum_us.checked_div(traffic.requests),
        },
        "Edge": {
            "Ports": settings.ports(),
            "Constraints": settings.constraints,
            "TrustedProxies": settings.trusted_proxies,
            "ProxyProtocol": settings.proxy_protocol,
            "ProxySenders": settings.senders(),
            "TrustedHeaders": if settings.only_client_headers() { "client" } else { "all" },
        },
    })
}

fn certificate(status: &pb::CertificateStatus) -> Value {
    let moment = |ms: u64| (ms != 0).then(|| time(ms));
    json!({
        "Host": status.host,
        "Source": word(status.source().as_str_name()),
        "State": word(status.state().as_str_name()),
        "Issuer": status.issuer,
        "Serial": status.serial,
        "NotBefore": moment(status.not_before),
        "NotAfter": moment(status.not_after),
        "RenewAt": moment(status.renew_at),
        "Error": status.error,
        "NextTryAt": moment(status.next_try_at),
    })
}
