//! The routes, with their certificates and the traffic of their services.

use maud::{Markup, Render, html};
use skep_proto::pb::{self, CertificateSource, CertificateState, RouteState};
use tonic::Status;

use crate::html::{Badge, ROWS_MAX, Tone, commas, empty, link, missing, now_ms, table, time};
use crate::layout::WebPage;
use crate::problems;
use crate::summary::ServiceSummary;
use crate::view::ClusterView;

const COLUMNS: [&str; 8] = ["Route", "Service", "State", "Certificate", "Requests", "4xx", "5xx", "Mean time"];

pub(super) async fn list(view: &ClusterView<'_>) -> Result<WebPage, Status> {
    let list = view.routes(pb::ListRoutesRequest { with_traffic: true, ..Default::default() }).await?;
    if list.routes.is_empty() {
        return Ok(WebPage::new("Routes", empty("give a service a domain with `x-skep: {http: shop.example.com}`")));
    }
    let found = list.routes.iter().filter(|entry| {
        view.query.matches(&[&entry.url, &entry.service])
            || entry.certificates.iter().any(|it| view.query.matches(&[&it.host]))
    });
    let body = html! {
        (problems::list(problems::of_routes(&list, now_ms())))
        (view.query.listing(COLUMNS, found, row))
        p.muted { "The numbers cover all routes of a service, since the edges have started. " code { "skep route logs" } " shows each request." }
    };
    Ok(WebPage::new("Routes", body))
}

/// Shows the routes of these services, if they have any.
pub(super) async fn section(view: &ClusterView<'_>, services: &[ServiceSummary]) -> Markup {
    let refs: Vec<String> =
        services.iter().filter(|it| !it.spec.routes.is_empty()).map(|it| it.spec.name.clone()).collect();
    if refs.is_empty() {
        return Markup::default();
    }
    // The traffic is left out, because a silent node would delay the whole page.
    let list = view.routes(pb::ListRoutesRequest { refs: refs.clone(), ..Default::default() }).await;
    let own = list.iter().flat_map(|list| &list.routes).filter(|entry| refs.contains(&entry.service));
    html! {
        h2 { a href="/ui/routes" { "Routes" } }
        @if let Err(status) = &list { (missing(status)) } @else { (table(COLUMNS, own.take(ROWS_MAX as usize).map(row))) }
    }
}

fn row(entry: &pb::RouteEntry) -> [Markup; 8] {
    let state = match entry.state() {
        RouteState::Failed => Badge(Tone::Bad, "Failed"),
        _ if entry.pause.is_some() => Badge(Tone::Warning, "Paused"),
        RouteState::Ready => Badge(Tone::Good, "Ready"),
        RouteState::Pending | RouteState::Unspecified => Badge(Tone::Busy, "Pending"),
        RouteState::Stopped => Badge(Tone::Idle, "Stopped"),
        RouteState::Shadowed => Badge(Tone::Idle, "Shadowed"),
    };
    let traffic = entry.traffic.as_ref();
    let mean_us = traffic.and_then(|it| it.latency_sum_us.checked_div(it.requests));
    [
        html! { @if entry.url.contains('*') { (entry.url) } @else { a href=(entry.url) target="_blank" rel="noreferrer" { (entry.url) } } },
        link("services", &entry.service),
        html! { span title=(entry.message) { (state) } },
        certificate(entry),
        commas(traffic.map(|it| it.requests)),
        commas(traffic.map(|it| it.client_errors)),
        commas(traffic.map(|it| it.server_errors)),
        commas(mean_us.map(|us| format!("{:.1} ms", us as f64 / 1e3))),
    ]
}

/// Shows the certificate of the host, unless that of a redirected host needs attention.
fn certificate(entry: &pb::RouteEntry) -> Markup {
    let worst = entry.certificates.iter().min_by_key(|it| it.state() == CertificateState::Valid);
    let Some(status) = worst else { return Badge(Tone::Idle, "No TLS").render() };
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
    html! { (state) " " small title=(status.issuer) { (source) @if status.not_after > 0 { ", expiry " (time(status.not_after)) } } }
}
