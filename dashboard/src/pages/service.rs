//! The list of services, and the pages of one service.

use std::slice;

use maud::{Html, ToHtml, html};
use skep_proto::pb::service_spec::Mode;
use skep_proto::pb::{self, SpecOutcome};
use tonic::Status;

use super::{Tab, lists, routes, settings, task};
use crate::actions::PageAction;
use crate::findings;
use crate::html::{
    Badge, Paging, Tone, badge, bar, commas, duration, facts, labels, link, missing, prose, table, time,
};
use crate::layout::WebPage;
use crate::summary::{ServiceSummary, run_state, word};
use crate::view::ClusterView;
use crate::{chart, diff, logs, problems};

pub(super) const COLUMNS: [&str; 6] = ["Service", "State", "Tasks", "Mode", "Image", "Ports"];

pub(super) async fn list(view: &ClusterView<'_>) -> Result<WebPage, Status> {
    let services = view.services().await?;
    let found = services.iter().filter(|service| {
        view.query.matches(&[&service.spec.name, service.state().1, service.image()])
            || service.ports.iter().any(|port| view.query.matches(&[&format!("{}:{}", port.published, port.target)]))
    });
    Ok(WebPage::new("Services", view.query.listing(COLUMNS, found, row)))
}

pub(super) fn row(service: &ServiceSummary) -> [Html; 6] {
    let (state, ready, desired) = (service.state(), service.ready, service.desired);
    let tasks = html! { (bar(state.0, ready.into(), desired.into())) (ready) "/" (desired) };
    [
        link("services", &service.spec.name),
        badge(state),
        tasks,
        service.mode().to_html(),
        service.image().to_html(),
        ports(service),
    ]
}

fn ports(service: &ServiceSummary) -> Html {
    commas(service.ports.iter().map(|port| {
        html! {
            @if !port.bind_address.is_empty() { (port.bind_address) ":" }
            @if port.published == 0 { "*" } @else { (port.published) }
            " → " (port.target) "/" (word(port.protocol()))
            @if port.mode() == pb::PublishMode::Host { " (host)" }
        }
    }))
}

pub(super) async fn show(view: &ClusterView<'_>, name: &str, tab: Tab) -> Result<WebPage, Status> {
    let service = view.service(name).await?;
    let name = service.spec.name.as_str();
    let body = match tab {
        Tab::Status => status(view, &service).await,
        Tab::Logs => logs::widget(&view.query, &[name]),
        Tab::History => history(view, &service).await.unwrap_or_else(|status| missing(&status)),
    };
    let parents = html! {
        @if let Some(stack) = service.stack() { a href="/ui/stacks" { "Stacks" } " / " (link("stacks", stack)) }
        @else { a href="/ui/services" { "Services" } }
    };
    let versions = view.history(name).await.unwrap_or_default();
    let target = versions.iter().find(|it| it.is_before_release).map(|it| it.spec_version);
    let actions = html! {
        @if let Some(Mode::Replicated(_)) = service.spec.mode { (PageAction::Scale.button(view, name)) }
        @if service.job.is_some() { (PageAction::Run.button(view, name)) } @else { (PageAction::Restart.button(view, name)) }
        @if service.is_updating() { (PageAction::Pause.button(view, name)) }
        @if service.is_paused() { (PageAction::Resume.button(view, name)) }
        @if let Some(version) = target { (PageAction::Rollback.button_to(view, name, version)) }
    };
    Ok(WebPage {
        parents,
        state: Some(service.state()),
        actions,
        tabs: Tab::links("services", name),
        ..WebPage::new(name, body)
    })
}

async fn status(view: &ClusterView<'_>, service: &ServiceSummary) -> Html {
    let selection = pb::ListTasksRequest { services: vec![service.spec.name.clone()], ..Default::default() };
    let (mut found, update, usage, tasks, routes, volumes) = tokio::join!(
        problems::of_services(view, slice::from_ref(service), problems::SHOWN_MAX),
        update(view, service),
        view.usage(&service.spec.name),
        task::section(view, selection),
        async { routes::section(view, slice::from_ref(service), &releases(view, service).await).await },
        lists::volumes_of(view, slice::from_ref(service)),
    );
    let warnings = if found.is_empty() { service.warnings.as_slice() } else { &[] };
    found.extend(problems::of_ended_recoveries(&view.recoveries().await, None, &[&service.spec.name]));
    let schedule = service.spec.job.iter().flat_map(|job| &job.schedule);
    let mounts = service
        .container
        .mounts
        .iter()
        .map(|mount| format!("{} {} at {}", word(mount.kind()), mount.source, mount.target));
    html! {
        (findings::list(view, found))
        div { @for warning in warnings { .banner.idle { (prose(warning)) } } }
        (update)
        (facts(&[
            ("Tasks", html! { (service.ready) " of " (service.desired) @if service.job.is_some() { " complete" } @else { " running" } }),
            ("Mode", html! { (service.mode()) @if service.spec.autoscale.is_some() { ", autoscaled" } }),
            ("Image", service.image().to_html()),
            ("Version", service.version.to_html()),
            ("Ports", ports(service)),
            ("Mounts", commas(mounts)),
            ("Schedule", commas(schedule.map(|schedule| format!("{} {}", schedule.cron, schedule.timezone)))),
            ("Next run", html! {
                (time(service.job.as_ref().map_or(0, |job| job.next_run_at)))
                @if let Some(run) = service.blocking_run() { ", but only if run " (run.iteration) " has ended" }
            }),
            ("Labels", labels(service.spec.labels.iter().filter(|(name, _)| !name.starts_with("com.docker.stack.")))),
        ]))
        (usage.map_or_else(|status| missing(&status), |usage| chart::usage(&[usage])))
        @if let Some(job) = &service.job { h2 { "Runs" } (runs(&service.spec.name, job)) }
        (tasks)
        (settings::section(view, service))
        (routes)
        (volumes)
    }
}

/// Returns the versions that have changed the tasks or the routes of a service with routes.
async fn releases(view: &ClusterView<'_>, service: &ServiceSummary) -> Vec<chart::ReleaseMark> {
    if service.spec.routes.is_empty() {
        return Vec::new();
    }
    let records = view.history(&service.spec.name).await.unwrap_or_default();
    let content = |place: usize| records[place].spec.as_ref().map(|spec| (&spec.task, &spec.routes));
    let changes = (0..records.len()).filter(|place| *place == 0 || content(*place) != content(place - 1));
    changes.map(|place| (records[place].created_at, format!("Version {}", records[place].spec_version))).collect()
}

/// Shows the progress of an unfinished update, or the cause of an automatic rollback.
pub(super) async fn update(view: &ClusterView<'_>, service: &ServiceSummary) -> Html {
    let (name, update) = (&service.spec.name, &service.update);
    let cause = update.rollback.as_ref().and_then(|rollback| Some((rollback.from, rollback.cause.as_ref()?)));
    let progress = if service.is_updating() || service.is_paused() || cause.is_some() {
        view.progress(name).await.ok()
    } else {
        None
    };
    html! {
        .card.padded hidden[progress.is_none()] { @if let Some(progress) = progress {
            .row {
                h3 {
                    @if let Some(rollback) = &update.rollback { "Rollback of " (name) " to version " (rollback.to) }
                    @else { "Update of " (name) " to version " (service.version) }
                }
                small.end { (progress.running) " of " (progress.desired) " tasks replaced · began " (time(update.started_at)) }
            }
            (bar(service.state().0, progress.running.into(), progress.desired.into()))
            @if let Some((version, cause)) = cause { (prose(&format!("version {version} failed: {}", cause.reason))) }
        } }
    }
}

fn runs(service: &str, job: &pb::JobStatus) -> Html {
    let rows = job.runs.iter().rev().map(|run| {
        let took = commas(run.ended_at.checked_sub(run.started_at).map(duration));
        let lines =
            super::timeline::lines_between(service, run.started_at, (run.ended_at != 0).then_some(run.ended_at));
        [
            run.iteration.to_html(),
            badge(run_state(run)),
            time(run.started_at),
            took,
            prose(&run.message),
            html! { a href=(lines) { "Logs" } },
        ]
    });
    table(["Run", "State", "Started", "Duration", "Reason", ""], rows)
}

async fn history(view: &ClusterView<'_>, service: &ServiceSummary) -> Result<Html, Status> {
    let records = view.history(&service.spec.name).await?;
    Ok(html! {
        @for (place, record) in records.iter().enumerate().rev() {
            @let is_current = place + 1 == records.len();
            section.card.padded {
                .row {
                    h3 { "Version " (record.spec_version) }
                    @match record.outcome() {
                        SpecOutcome::Completed if !record.failure.is_empty() => (badge(Badge(Tone::Bad, "Failed"))),
                        SpecOutcome::Completed => (badge(Badge(Tone::Good, "Completed"))),
                        SpecOutcome::Failed => (badge(Badge(Tone::Bad, "Failed"))),
                        SpecOutcome::Paused => (badge(Badge(Tone::Warning, "Paused"))),
                        SpecOutcome::Unfinished => {}
                    }
                    small { (time(record.created_at)) @if record.restores > 0 { " · restores version " (record.restores) } }
                    small.end {
                        @if is_current { "Current" }
                        @else if record.outcome() != SpecOutcome::Failed && record.failure.is_empty() { (PageAction::Rollback.button_to(view, &service.spec.name, record.spec_version)) }
                    }
                }
                @if let Some(before) = records[..place].last() { (diff::between(before, record)) }
            }
        }
    })
}
