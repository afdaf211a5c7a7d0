//! The page Timeline: charts, events, failed requests and lines of one range. The address has the whole selection.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::TryStreamExt;
use maud::{Html, ToHtml, html};
use skep_proto::model::history::{DAY_MS, MINUTE_MS, MS_NS, TAIL_MAX};
use skep_proto::pb::history_client::HistoryClient;
use skep_proto::pb::{self, TimelineKind};
use tonic::{Response, Status, Streaming};

use crate::chart::ReleaseMark;
use crate::client::{UserChannel, explain, within};
use crate::colors;
use crate::html::{Badge, ROWS_MAX, Tone, badge, clock, empty, encode, now_ms, prose, shorten, table, url};
use crate::layout::WebPage;
use crate::past_chart::ChartRange;
use crate::summary::task_name;
use crate::view::{ClusterView, PageQuery};

/// A part of the page waits so long. A manager waits ten seconds for a node that has just failed.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(30);

/// The page of a node refreshes itself, and so cannot wait long.
const MACHINE_TIME_MAX: Duration = Duration::from_secs(2);

/// The page shows so many of the newest lines, and so many around each match.
const LINES_MAX: u32 = 1_000;
const CONTEXT_LINES: u32 = 60;

/// A task may write the traceback of a request this long after its response.
const LOG_DELAY_MS: u64 = 500;

/// Number of the newest events and releases that the page shows.
const EVENTS_MAX: usize = 200;

const PRESETS: [&str; 5] = ["1h", "24h", "3d", "14d", "30d"];

/// Returns the time in a parameter: Unix milliseconds, a duration ago, or a time with its zone.
fn time_in(text: &str, now: u64) -> Result<Option<u64>, Status> {
    let ago =
        || skep_common::duration::parse(text).map(|span| now.saturating_sub(skep_proto::model::moment::millis(span)));
    let written = || u64::try_from(text.parse::<jiff::Timestamp>().ok()?.as_millisecond()).ok();
    let invalid = || {
        Status::invalid_argument(format!(
            "{text:?} is no time; write a duration such as 3d, or a time such as 2026-01-02T22:00Z"
        ))
    };
    if text.is_empty() {
        Ok(None)
    } else {
        text.parse().ok().or_else(ago).or_else(written).map(Some).ok_or_else(invalid)
    }
}

/// Returns the address of the page with the selection of `query`, and another range.
fn address(query: &PageQuery, since: &str, until: &str) -> String {
    let [context, pattern] = [query.context, query.pattern].map(|is_set| if is_set { "true" } else { "" });
    let all = [
        ("of", &*query.of),
        ("node", &query.node),
        ("since", since),
        ("until", until),
        ("grep", &query.grep),
        ("context", context),
        ("pattern", pattern),
        ("status", &query.status),
        ("path", &query.path),
        ("task", &query.task),
    ];
    let set =
        all.iter().filter(|(_, value)| !value.is_empty()).map(|(name, value)| format!("{name}={}", encode(value)));
    format!("/ui/timeline?{}", Vec::from_iter(set).join("&"))
}

/// Returns the address of the lines of a service between two times. Without an end, the range reaches the present.
pub(super) fn lines_between(service: &str, since: u64, until: Option<u64>) -> String {
    let until = until.map(|at| (at + LOG_DELAY_MS).to_string()).unwrap_or_default();
    address(&PageQuery { of: service.to_owned(), ..Default::default() }, &since.to_string(), &until) + "#lines"
}

/// Returns all pages of an answer as one.
async fn whole(
    limit: Duration,
    call: impl Future<Output = Result<Response<Streaming<pb::HistoryPage>>, Status>>,
) -> Result<pb::HistoryPage, Status> {
    let add = |mut all: pb::HistoryPage, page: pb::HistoryPage| {
        all.warnings.extend(page.warnings);
        all.sources.extend(page.sources);
        all.lines.extend(page.lines);
        all.requests.extend(page.requests);
        all.samples.extend(page.samples);
        all.events.extend(page.events);
        std::future::ready(Ok(all))
    };
    within(limit, async { call.await?.into_inner().try_fold(pb::HistoryPage::default(), add).await }).await
}

/// Shows the charts of a node's machine for the last day. A token for stacks sees none.
pub(super) async fn machine_section(view: &ClusterView<'_>, node: &str, name: &str) -> Html {
    let until = now_ms().next_multiple_of(MINUTE_MS);
    let query = pb::HistoryQuery {
        node: node.to_owned(),
        since: until - DAY_MS,
        until,
        only_machine: true,
        ..Default::default()
    };
    if view.outage.get().is_some() || view.caller.rights.as_ref().is_some_and(|rights| !rights.stacks.is_empty()) {
        return html! {};
    }
    let call = async {
        let failed = |status: Status| pb::HistoryPage { warnings: vec![explain(&status)], ..Default::default() };
        whole(MACHINE_TIME_MAX, client(view).list_samples(query)).await.unwrap_or_else(failed)
    };
    let page = view.once_a_minute(&format!("samples of {node}"), call).await;
    let selection = PageQuery { node: name.to_owned(), ..Default::default() };
    let link = |since: u64, until: u64| address(&selection, &since.to_string(), &until.to_string());
    let range = ChartRange { since: until - DAY_MS, until, marks: &[], link: &link };
    html! {
        h2 { "Last 24 hours " small { a href=(address(&selection, "", "")) { "Open in the timeline" } } }
        @if page.samples.is_empty() && !page.warnings.is_empty() { (empty(&page.warnings[0])) } @else { (range.machine(page.samples.first())) }
    }
}

pub(super) async fn show(view: &ClusterView<'_>) -> Result<WebPage, Status> {
    let wanted = &view.query;
    let now = now_ms();
    let until = time_in(&wanted.until, now)?.unwrap_or(now);
    let since = time_in(&wanted.since, now)?.unwrap_or(until.saturating_sub(DAY_MS)).max(1);
    // Whoever swaps the two ends means the time between them.
    let (since, until) = (since.min(until), since.max(until).max(since.min(until) + 1));
    let refs = Vec::from_iter(Some(wanted.of.trim().to_owned()).filter(|name| !name.is_empty()));
    let query = pb::HistoryQuery { refs, node: wanted.node.trim().to_owned(), since, until, ..Default::default() };
    let body = if wanted.has_key { logs(view, &query).await } else { overview(view, &query).await };
    Ok(WebPage { is_static: view.outage.get().is_none(), ..WebPage::new("Timeline", body) })
}

fn client(view: &ClusterView<'_>) -> HistoryClient<UserChannel> {
    HistoryClient::new(view.client.channel()).max_decoding_message_size(usize::MAX)
}

/// Shows the charts and the events. The script then fetches [`logs`], which a cookie alone does not permit.
async fn overview(view: &ClusterView<'_>, query: &pb::HistoryQuery) -> Html {
    let (samples, events, choices) = tokio::join!(
        whole(ANSWER_TIME_MAX, async { client(view).list_samples(query.clone()).await }),
        whole(ANSWER_TIME_MAX, async { client(view).list_timeline(query.clone()).await }),
        choices(view),
    );
    let all = events.iter().flat_map(|page| &page.events);
    let newest = all.filter(|event| event.kind() == TimelineKind::Release).rev().take(EVENTS_MAX);
    let marks: Vec<ReleaseMark> = newest.map(|event| (event.at, shorten(&event.sentence()))).collect();
    let link = |since: u64, until: u64| address(&view.query, &since.to_string(), &until.to_string());
    let range = ChartRange { since: query.since, until: query.until, marks: &marks, link: &link };
    html! {
        (toolbar(&view.query, &range, &choices))
        (warnings([&samples, &events]))
        (part(&samples, |page| charts(&range, page)))
        @if !query.node.is_empty() { p.muted { "The charts count the requests that entered at this node. The table has those that its tasks got." } }
        @if events.is_ok() || samples.is_ok() {
            h2 { "Events" }
            (part(&events, |page| event_table(&page.events, &link)))
            #logs { h2 { "Requests and lines" } (empty("The nodes are searching")) }
        }
    }
}

/// Shows the failed requests and the lines.
async fn logs(view: &ClusterView<'_>, query: &pb::HistoryQuery) -> Html {
    let (status, path) = (view.query.status.trim().to_owned(), view.query.path.trim().to_owned());
    let newest = pb::HistoryQuery { tail: TAIL_MAX, status, path, ..query.clone() };
    let (requests, lines) = tokio::join!(
        whole(ANSWER_TIME_MAX, async { client(view).list_failed_requests(newest).await }),
        search(view, query)
    );
    html! {
        #logs {
            h2 #requests { "Failed and slow requests " small { "each with a link to the lines of its task" } }
            (warnings([&requests, &lines]))
            (request_filter(&view.query))
            (part(&requests, |page| request_table(&view.query, (query.since, query.until), &page.requests)))
            h2 #lines { "Lines " small { "the newest " (LINES_MAX) @if !view.query.task.is_empty() { " of one task" } } }
            (search_bar(&view.query))
            (part(&lines, line_list))
        }
    }
}

fn warnings(pages: [&Result<pb::HistoryPage, Status>; 2]) -> Html {
    let all = BTreeSet::from_iter(pages.into_iter().flatten().flat_map(|page| &page.warnings));
    html! { @if !all.is_empty() { .banner.warning { @for warning in all { (prose(warning)) } } } }
}

fn part(page: &Result<pb::HistoryPage, Status>, show: impl Fn(&pb::HistoryPage) -> Html) -> Html {
    page.as_ref().map_or_else(|status| empty(&explain(status)), show)
}

/// Returns the lines of the selected stack, or else of the service with this name.
async fn search(view: &ClusterView<'_>, query: &pb::HistoryQuery) -> Result<pb::HistoryPage, Status> {
    let around = if view.query.context { CONTEXT_LINES } else { 0 };
    let pattern = if view.query.pattern { view.query.grep.clone() } else { regex::escape(&view.query.grep) };
    let query = pb::HistoryQuery {
        tail: LINES_MAX,
        pattern,
        ignore_case: true,
        before: around,
        after: around,
        ..query.clone()
    };
    let mut client = client(view);
    if !view.query.task.is_empty() {
        let own = pb::HistoryQuery { refs: vec![view.query.task.clone()], node: String::new(), ..query };
        return whole(ANSWER_TIME_MAX, client.list_past_lines(own)).await;
    }
    // The audit log would record a refusal if a token named its service as a stack.
    let own = view.caller.rights.as_ref().map_or(&[][..], |rights| &rights.stacks);
    let mut of_stack = None;
    if let Some(stack) = query.refs.first().filter(|name| own.is_empty() || own.contains(name)).cloned() {
        let call = client.list_past_lines(pb::HistoryQuery { stack, refs: Vec::new(), ..query.clone() });
        of_stack = whole(ANSWER_TIME_MAX, call).await.ok();
    }
    match of_stack {
        Some(page) if !page.lines.is_empty() => Ok(page),
        other => whole(ANSWER_TIME_MAX, client.list_past_lines(query)).await.or_else(|status| other.ok_or(status)),
    }
}

/// Returns the names of the existing stacks and services, and of the nodes.
async fn choices(view: &ClusterView<'_>) -> [Vec<String>; 2] {
    let services = view.services().await.unwrap_or_default();
    let mut names = Vec::from_iter(
        services.iter().flat_map(|it| it.stack().into_iter().chain([it.spec.name.as_str()])).map(str::to_owned),
    );
    names.sort();
    names.dedup();
    [names, view.nodes().await.unwrap_or_default().iter().map(|node| node.name().to_owned()).collect()]
}

fn toolbar(query: &PageQuery, range: &ChartRange<'_>, [names, nodes]: &[Vec<String>; 2]) -> Html {
    html! {
        form #selection .row.toolbar.range {
            input name="of" list="names" value=(query.of) placeholder="All stacks and services" aria-label="Stack or service";
            datalist #names { @for name in names { option value=(name) {} } }
            input name="node" list="nodes" value=(query.node) placeholder="All nodes" aria-label="Node";
            datalist #nodes { @for name in nodes { option value=(name) {} } }
            @for (name, label, written, at) in [("since", "From", &query.since, range.since), ("until", "Until", &query.until, range.until)] {
                input type="hidden" name=(name) value=(written);
                label.row { small { (label) } input type="datetime-local" data-sets=(name) data-at=(at); }
            }
            button { "Show" }
            .row.end { @for preset in PRESETS { a.button href=(address(query, preset, "")) { (preset) } } }
        }
    }
}

fn request_filter(query: &PageQuery) -> Html {
    html! {
        .row.toolbar {
            input name="status" form="selection" value=(query.status) placeholder="Status, such as 5xx" aria-label="Status";
            input name="path" form="selection" value=(query.path) placeholder="Path" aria-label="Path";
            button form="selection" formaction="/ui/timeline#requests" { "Filter" }
        }
    }
}

fn search_bar(query: &PageQuery) -> Html {
    html! {
        .row.toolbar {
            input type="search" name="grep" form="selection" value=(query.grep) placeholder="Search the lines" aria-label="Search the lines";
            label.row { input type="checkbox" name="pattern" form="selection" value="true" checked[query.pattern]; "Regular expression" }
            label.row { input type="checkbox" name="context" form="selection" value="true" checked[query.context]; "With the lines around each match" }
            button form="selection" formaction="/ui/timeline#lines" { "Search" }
        }
    }
}

fn charts(range: &ChartRange<'_>, page: &pb::HistoryPage) -> Html {
    let (machines, services): (Vec<_>, Vec<_>) = page.samples.iter().partition(|series| series.service.is_empty());
    html! {
        (range.services(&services))
        @if let Some(machine) = machines.first() { (range.machine(Some(machine))) }
    }
}

fn event_table(events: &[pb::TimelineEvent], link: &dyn Fn(u64, u64) -> String) -> Html {
    let row = |event: &pb::TimelineEvent| {
        let kind = match event.kind() {
            TimelineKind::Release => Badge(Tone::Busy, "Release"),
            TimelineKind::Task => Badge(Tone::Bad, "Task"),
            TimelineKind::Requests => Badge(Tone::Bad, "Requests"),
            TimelineKind::Node => Badge(Tone::Warning, "Node"),
            TimelineKind::Problem | TimelineKind::Unspecified => Badge(Tone::Warning, "Problem"),
        };
        let is_exact = event.kind() != TimelineKind::Requests;
        let around =
            link(event.at.saturating_sub(5 * MINUTE_MS), event.at.max(event.until).saturating_add(5 * MINUTE_MS));
        let end =
            html! { @if event.is_open { "not ended" } @else if event.until != 0 { (clock(event.until, is_exact)) } };
        [
            html! { a href=(around) { (clock(event.at, is_exact)) } },
            badge(kind),
            shorten(&event.sentence()).to_html(),
            end,
        ]
    };
    html! {
        @if events.len() > EVENTS_MAX { p.muted { "The newest " (EVENTS_MAX) " of " (events.len()) ". A shorter range shows the others." } }
        .bounded { (table(["Time", "Kind", "Event", "Until"], events.iter().rev().take(EVENTS_MAX).map(row))) }
    }
}

fn request_table(query: &PageQuery, (since, until): (u64, u64), requests: &[pb::FailedRequest]) -> Html {
    let row = |request: &pb::FailedRequest| {
        let record = request.record.clone().unwrap_or_default();
        let end = record.time_ns / MS_NS;
        let of = if query.of.is_empty() { record.service.clone() } else { query.of.clone() };
        let (from, to) = (end.saturating_sub(record.duration_us / 1_000 + LOG_DELAY_MS), end + LOG_DELAY_MS);
        let own = PageQuery { of, task: record.task.clone(), ..Default::default() };
        let lines = address(&own, &from.to_string(), &to.to_string()) + "#lines";
        [
            html! { a href=(lines) { (clock(end, true)) } },
            record.status.to_html(),
            html! { code { (record.method) " " (record.host) (record.path) } },
            html! { (record.duration_us / 1_000) " ms" },
            record.service.to_html(),
            html! { @if request.revision != 0 { (request.revision) } },
            html! { @if !record.task.is_empty() { a href=(url("tasks", &record.task)) { (format!("{:.8}", record.task)) } " " (request.task_node) } },
            record.node.to_html(),
            record.error.to_html(),
        ]
    };
    let columns = ["Time", "Status", "Request", "Duration", "Service", "Revision", "Task", "Entered at", "Error"];
    let errors = requests.iter().flat_map(|it| &it.record).filter(|it| it.status >= 500).count();
    let page = |skip: u32| format!("{}&skip={skip}#requests", address(query, &since.to_string(), &until.to_string()));
    let (shown, next) = (requests.iter().rev().skip(query.skip as usize), query.skip.saturating_add(ROWS_MAX));
    html! {
        p.muted { @if requests.len() >= TAIL_MAX as usize { "the newest " } (requests.len()) " requests, " (errors) " with 5xx" }
        .bounded { (table(columns, shown.take(ROWS_MAX as usize).map(row))) }
        .row {
            @if query.skip > 0 { a.button href=(page(query.skip.saturating_sub(ROWS_MAX))) { "Newer" } }
            @if requests.len() > next as usize { a.button.end href=(page(next)) { "Older" } }
        }
    }
}

fn line_list(page: &pb::HistoryPage) -> Html {
    html! {
        @if page.lines.is_empty() { (empty("There are none")) } @else {
            .screen.lines { div { @for line in &page.lines {
                @let source = page.sources.get(line.source as usize).cloned().unwrap_or_default();
                div.context[line.is_context] {
                    span { (clock(line.time_ns / MS_NS, true)) " " (task_name(&source.service, source.slot)) "@" (source.node) " " }
                    (colors::line(&String::from_utf8_lossy(&line.data)))
                }
            } } }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_takes_milliseconds_durations_and_times() {
        for (text, time) in [
            ("", Some(None)),
            ("5000", Some(Some(5_000))),
            ("1m", Some(Some(40_000))),
            ("1970-01-01T00:01Z", Some(Some(60_000))),
            ("soon", None),
        ] {
            assert_eq!(time_in(text, 100_000).ok(), time, "{text}");
        }
    }
}
