//! The routes, with their certificates and the traffic of their services.

use maud::{Html, html};
use skep_proto::model::route::wildcard_of;
use skep_proto::pb::{self, CertificateSource, CertificateState, RouteState};
use tonic::Status;

use crate::chart::{self, ReleaseMark};
use crate::findings;
use crate::html::{Badge, Paging, ROWS_MAX, Tone, badge, commas, empty, link, missing, now_ms, table, time, tone_icon};
use crate::layout::WebPage;
use crate::problems;
use crate::summary::ServiceSummary;
use crate::view::ClusterView;

/// The first page shows so many sites, and links to the rest.
const SITES_MAX: usize = 24;

const COLUMNS: [&str; 8] = ["Route", "Service", "State", "Certificate", "Requests", "4xx", "5xx", "Mean time"];

pub(super) async fn list(view: &ClusterView<'_>) -> Result<WebPage, Status> {
    let list = view.routes(pb::ListRoutesRequest { with_traffic: true, ..Default::default() }).await?;
    if list.routes.is_empty() {
        return Ok(WebPage::new("Routes", empty("give a service a domain with `x-skep: {http: shop.example.com}`")));
    }
    let typed =
        view.query.q.trim().rsplit("://").next().unwrap_or_default().split(['/', ':']).next().unwrap_or_default();
    let hosts =
        Vec::from_iter([typed.to_lowercase()].into_iter().flat_map(|host| [wildcard_of(&host), Some(host)]).flatten());
    let found = list.routes.iter().filter(|entry| {
        view.query.matches(&[&entry.url, &entry.service, state(entry).1])
            || entry.route.iter().flat_map(pb::HttpRoute::hosts).any(|host| hosts.iter().any(|it| it == host))
            || entry.certificates.iter().any(|it| view.query.matches(&[&it.host]))
    });
    let nodes = view.nodes().await.unwrap_or_default();
    let absent =
        Vec::from_iter(nodes.iter().filter(|it| it.status.state() != pb::NodeState::Ready).map(|it| it.name()));
    let body = html! {
        (findings::list(view, problems::of_routes(&list, now_ms())))
        @if !absent.is_empty() { .banner.warning { p { "The numbers lack the requests that entered at " (commas(&absent)) "." } } }
        (view.query.listing(COLUMNS, found, row))
        p.muted { "The numbers cover all routes of a service, since the edges have started. " code { "skep route logs" } " shows each request." }
    };
    Ok(WebPage::new("Routes", body))
}

/// Shows the routes of these services, if they have any, and their requests.
pub(super) async fn section(view: &ClusterView<'_>, services: &[ServiceSummary], releases: &[ReleaseMark]) -> Html {
    let refs: Vec<String> =
        services.iter().filter(|it| !it.spec.routes.is_empty()).map(|it| it.spec.name.clone()).collect();
    if refs.is_empty() {
        return Html::default();
    }
    // The traffic is left out, because a silent node would delay the whole page.
    let list =
        view.routes(pb::ListRoutesRequest { refs: refs.clone(), with_history: true, ..Default::default() }).await;
    let own = list.iter().flat_map(|list| &list.routes).filter(|entry| refs.contains(&entry.service));
    let series = Vec::from_iter(own.clone().filter_map(|entry| entry.history.as_ref()));
    html! {
        h2 { a href="/ui/routes" { "Routes" } }
        @for entry in own.clone().filter(|entry| !entry.failures.is_empty()) {
            .banner.(problems::failing_tone(entry).class()) { (crate::html::prose(format!("{}; {}", entry.failures, entry.undo).trim_end_matches("; "))) }
        }
        @if !series.is_empty() { (chart::traffic(&series, releases)) }
        @if let Err(status) = &list { (missing(status)) } @else { (table(COLUMNS, own.take(ROWS_MAX as usize).map(row))) }
    }
}

/// Shows a link to each site.
pub(super) async fn sites(view: &ClusterView<'_>, services: &[ServiceSummary]) -> Html {
    if services.iter().all(|service| service.spec.routes.is_empty()) {
        return Html::default();
    }
    let list = view.routes(pb::ListRoutesRequest::default()).await.unwrap_or_default();
    let sites = list.routes.iter().filter(|entry| entry.state() != RouteState::Shadowed && !entry.url.contains('*'));
    html! {
        h2 { a href="/ui/routes" { "Sites" } }
        .card.padded { ul.row {
            @for entry in sites.take(SITES_MAX) {
                @let Badge(tone, name) = state(entry).beside(&entry.service, services);
                li { a.chip.(tone.class()) href=(entry.url) title=(name) target="_blank" rel="noreferrer" { (tone_icon(tone)) (entry.url) } }
            }
            @if list.routes.len() > SITES_MAX { li { a href="/ui/routes" { "All " (list.routes.len()) " routes" } } }
        } }
    }
}

fn state(entry: &pb::RouteEntry) -> Badge {
    match entry.state() {
        RouteState::Failed => Badge(Tone::Bad, "Failed"),
        _ if entry.pause.is_some() => Badge(Tone::Warning, "Paused"),
        RouteState::Ready if !entry.failures.is_empty() => Badge(problems::failing_tone(entry), "Failing"),
        RouteState::Ready if entry.is_asleep => Badge(Tone::Idle, "Asleep"),
        RouteState::Ready => Badge(Tone::Good, "Ready"),
        RouteState::Pending | RouteState::Unspecified => Badge(Tone::Busy, "Pending"),
        RouteState::Stopped => Badge(Tone::Idle, "Stopped"),
        RouteState::Shadowed => Badge(Tone::Idle, "Shadowed"),
    }
}

fn row(entry: &pb::RouteEntry) -> [Html; 8] {
    let traffic = entry.traffic.as_ref();
    let mean_us = traffic.and_then(|it| it.latency_sum_us.checked_div(it.requests));
    [
        html! { @if entry.url.contains('*') { (entry.url) } @else { a href=(entry.url) target="_blank" rel="noreferrer" { (entry.url) } } },
        link("services", &entry.service),
        html! { span title=(entry.message) { (badge(state(entry))) } },
        certificate(entry),
        commas(traffic.map(|it| it.requests)),
        commas(traffic.map(|it| it.client_errors)),
        commas(traffic.map(|it| it.server_errors)),
        commas(mean_us.map(|us| format!("{:.1} ms", us as f64 / 1e3))),
    ]
}

/// Shows the certificate of the host, unless that of a redirected host needs attention.
fn certificate(entry: &pb::RouteEntry) -> Html {
    let worst = entry.certificates.iter().min_by_key(|it| it.state() == CertificateState::Valid);
    let Some(status) = worst else { return badge(Badge(Tone::Idle, "No TLS")) };
    let state = match status.state() {
        CertificateState::Valid => Badge(Tone::Good, "Valid"),
        CertificateState::Pending => Badge(Tone::Busy, "Ordered"),
        CertificateState::Late => Badge(Tone::Warning, "Not renewed"),
        CertificateState::Missing => Badge(Tone::Bad, "Missing"),
        CertificateState::Expired => Badge(Tone::Bad, "Expired"),
    };
    let source = match status.source() {
        CertificateSource::Acme => "ACME",
        CertificateSource::Internal => "internal CA",
        CertificateSource::Secret => "secret",
        CertificateSource::Unspecified => "",
    };
    html! { (badge(state)) " " small title=(status.issuer) { (source) @if status.not_after > 0 { ", expiry " (time(status.not_after)) } } }
}
