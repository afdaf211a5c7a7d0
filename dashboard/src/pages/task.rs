//! The table of tasks, and the pages of one task.

use maud::{Html, ToHtml, html};
use skep_proto::pb;
use tonic::Status;

use crate::html::{Paging, ROWS_MAX, badge, commas, empty, facts, link, missing, prose, table, time, url};
use crate::layout::WebPage;
use crate::summary::{TaskSummary, id_text};
use crate::view::ClusterView;
use crate::{logs, terminal};

/// Shows one page of the selected tasks, those with problems first. Ended tasks are folded away.
pub(super) async fn section(view: &ClusterView<'_>, selection: pb::ListTasksRequest) -> Html {
    let tasks = view.tasks(pb::ListTasksRequest { limit: ROWS_MAX + 1, offset: view.query.skip, ..selection }).await;
    let row = |task: &TaskSummary| {
        let links = html! { .row {
            @if task.runs() && view.may_exec() { a href={ (task.url()) "/terminal" } { "Terminal" } }
            a href=(task.url()) { "Logs" }
        } };
        let name = html! { a href=(task.url()) { (task.name()) } };
        [
            name,
            badge(task.state()),
            node_link(task),
            task.task.spec_version.to_html(),
            time(task.changed_at()),
            prose(&task.reason()),
            links,
        ]
    };
    let columns = ["Task", "State", "Node", "Version", "Changed", "Reason", ""];
    html! {
        h2 { "Tasks" }
        @match tasks {
            Ok(tasks) => {
                @let (old, current) = tasks.iter().take(ROWS_MAX as usize).partition::<Vec<_>, _>(|task| is_old(task));
                @let is_all_old = current.is_empty() && !old.is_empty();
                div { @if !is_all_old { (table(columns, current.into_iter().map(row))) } }
                @if !old.is_empty() {
                    details open[is_all_old] {
                        summary { "Ended tasks (" (old.len()) ")" }
                        (table(columns, old.into_iter().map(row)))
                    }
                }
                (view.query.pager(tasks.len() > ROWS_MAX as usize))
            }
            Err(status) => (missing(&status)),
        }
    }
}

fn is_old(task: &TaskSummary) -> bool {
    task.status.state() > pb::TaskState::Running
}

fn node_link(task: &TaskSummary) -> Html {
    html! { @if !task.entry.node_name.is_empty() { a href=(url("nodes", &id_text(&task.task.node_id))) { (task.entry.node_name) } } }
}

pub(super) async fn show(view: &ClusterView<'_>, id: &str) -> Result<WebPage, Status> {
    let task = view.task(id).await?;
    let body = html! {
        .banner.(task.state().0.class()) hidden[task.reason().is_empty()] { (prose(&task.reason())) }
        (facts(&[
            ("Node", node_link(&task)),
            ("Image", task.entry.image.to_html()),
            ("Changed", time(task.changed_at())),
            ("Exit code", commas(task.status.exit_code)),
            ("Addresses", commas(task.task.addresses.iter().map(|address| &address.address))),
            ("Id", html! { code { (task.id) } }),
        ]))
        (logs::widget(&view.query, &[&task.id]))
    };
    Ok(frame(view, &task, body))
}

pub(super) async fn show_terminal(view: &ClusterView<'_>, id: &str) -> Result<WebPage, Status> {
    let task = view.task(id).await?;
    let body = if view.may_exec() {
        terminal::widget(&task.id)
    } else {
        empty("a terminal needs a token with `--allow-exec`")
    };
    Ok(frame(view, &task, body))
}

fn frame(view: &ClusterView<'_>, task: &TaskSummary, body: Html) -> WebPage {
    let mut tabs = vec![("Logs", task.url())];
    if view.may_exec() && task.runs() {
        tabs.push(("Terminal", task.url() + "/terminal"));
    }
    let parents = html! { a href="/ui/services" { "Services" } " / " (link("services", &task.entry.service_name)) };
    WebPage { parents, state: Some(task.state()), tabs, ..WebPage::new(&task.name(), body) }
}
