//! The list of nodes, and the page of one node.

use maud::{Html, ToHtml, html};
use skep_proto::pb::{self, Availability};
use tonic::Status;

use super::task;
use crate::actions::PageAction;
use crate::findings;
use crate::html::{Paging, Tone, badge, bar, commas, facts, labels, size, url};
use crate::layout::WebPage;
use crate::problems;
use crate::summary::{NodeSummary, word};
use crate::view::ClusterView;

pub(super) async fn list(view: &ClusterView<'_>) -> Result<WebPage, Status> {
    let nodes = view.nodes().await?;
    let found = nodes
        .iter()
        .filter(|node| view.query.matches(&[node.name(), node.state().1, node.role(), &node.status.address]));
    let body =
        view.query.listing(["Node", "State", "Role", "Address", "Tasks", "CPU", "Memory", "Disk"], found, |node| {
            let name = html! { a href=(url("nodes", &node.id)) { (node.name()) } };
            let tone = if node.is_disk_full() { Tone::Warning } else { Tone::Idle };
            let disk =
                html! { @if let Some(percent) = node.disk_percent() { (bar(tone, percent, 100)) (percent) "%" } };
            [
                name,
                badge(node.state()),
                html! { span.role { (node.role()) } },
                node.status.address.to_html(),
                node.entry.tasks.to_html(),
                cpu(node),
                memory(node),
                disk,
            ]
        });
    Ok(WebPage::new("Nodes", body))
}

fn cpu(node: &NodeSummary) -> Html {
    let cores = node.description.resources.unwrap_or_default().nano_cpus as f64 / 1e9;
    html! { @if let Some(load) = node.entry.load { (load.cpu_percent) "% of " } (cores) " CPUs" }
}

fn memory(node: &NodeSummary) -> Html {
    let total = node.description.resources.unwrap_or_default().memory_bytes;
    html! { @if let Some(load) = node.entry.load { (size(load.memory_bytes)) " of " } (size(total)) }
}

pub(super) async fn show(view: &ClusterView<'_>, id: &str) -> Result<WebPage, Status> {
    let node = view.node(id).await?;
    let tasks = task::section(view, pb::ListTasksRequest { nodes: vec![node.id.clone()], ..Default::default() }).await;
    let charts = super::timeline::machine_section(view, &node.id, node.name()).await;
    let disk = node.entry.disk.map(|disk| format!("{} of {} free", size(disk.available_bytes), size(disk.total_bytes)));
    let data = view.bound_data(&node.id).await.unwrap_or_default();
    let mut found = problems::of_node(&node, None);
    found.extend(view.recoveries().await.iter().filter(|it| it.node_name == node.name()).map(problems::of_recovery));
    let body = html! {
        (findings::list(view, found))
        (crate::drain::moves(view, node.name()).await)
        (facts(&[
            ("Role", html! { span.role { (node.role()) } }),
            ("Availability", word(node.spec.availability()).to_html()),
            ("Address", node.status.address.to_html()),
            ("CPU", cpu(&node)),
            ("Memory", memory(&node)),
            ("Disk", commas(disk)),
            ("Data", commas(&data)),
            ("Architecture", commas(node.description.platform.iter().map(|platform| &platform.architecture))),
            ("Version", node.description.engine_version.to_html()),
            ("Id", html! { code { (node.id) } }),
            ("Labels", labels(&node.spec.labels)),
        ]))
        (charts)
        (tasks)
    };
    let actions = html! {
        @if node.status.state() == pb::NodeState::Down && !data.is_empty() { (PageAction::Recover.button(view, &node.id)) }
        @if node.spec.availability() != Availability::Active { (PageAction::Activate.button(view, &node.id)) }
        @if node.spec.availability() == Availability::Active { (PageAction::PauseNode.button(view, &node.id)) }
        @if node.spec.availability() != Availability::Drain { (PageAction::Drain.button(view, &node.id)) }
    };
    let parents = html! { a href="/ui/nodes" { "Nodes" } };
    Ok(WebPage { parents, state: Some(node.state()), actions, ..WebPage::new(node.name(), body) })
}
