//! The first page: the problems, the sites, and a map of the nodes with their tasks.

use futures_util::future::join_all;
use maud::{Html, html};
use skep_proto::pb;
use tonic::Status;

use super::routes;
use crate::findings;
use crate::html::{Tone, badge, missing, tone_icon, url};
use crate::layout::WebPage;
use crate::problems;
use crate::summary::{NodeSummary, ServiceSummary};
use crate::view::ClusterView;

/// Limits of the map. Nodes and tasks with problems come first, and links lead to the rest.
const NODES_MAX: usize = 24;
const TASKS_MAX: usize = 480;

pub(super) async fn show(view: &ClusterView<'_>) -> Result<WebPage, Status> {
    let (services, nodes) = tokio::try_join!(view.services(), view.nodes())?;
    let shown = &nodes[..nodes.len().min(NODES_MAX)];
    let limit = u32::try_from(TASKS_MAX / shown.len().max(8)).unwrap_or(1);
    let (sites, found, cards) = tokio::join!(
        routes::sites(view, &services),
        problems::of_swarm(view, &services, &nodes, problems::SHOWN_MAX),
        join_all(shown.iter().map(|node| card(view, node, &services, limit))),
    );
    let body = html! {
        @if found.as_ref().is_ok_and(Vec::is_empty) && view.outage.get().is_none() {
            .card.problem.good {
                (tone_icon(Tone::Good))
                div { h3 { "No problems" } p.muted {
                    @if services.is_empty() { "Start services with " code { "skep stack deploy" } "." }
                    @else { "Nothing in the swarm needs attention." }
                } }
            }
        } @else { (found.map_or_else(|status| missing(&status), |found| findings::list(view, found))) }
        (totals(&services, &nodes))
        (sites)
        h2 { "Nodes and their tasks" }
        .grid.map { @for card in cards { (card) } }
        @if nodes.len() > NODES_MAX { a href="/ui/nodes" { "All " (nodes.len()) " nodes" } }
    };
    Ok(WebPage::new("Overview", body))
}

fn totals(services: &[ServiceSummary], nodes: &[NodeSummary]) -> Html {
    let lasting = || services.iter().filter(|service| service.job.is_none() && !service.is_done);
    let replicas = |count: fn(&ServiceSummary) -> u32| lasting().map(|service| count(service) as usize).sum();
    let managers = || nodes.iter().filter(|node| node.is_manager);
    let complete = lasting().filter(|service| service.ready >= service.desired).count();
    let ready = nodes.iter().filter(|node| node.status.state() == pb::NodeState::Ready).count();
    let totals = [
        ("Services with all replicas", "services", complete, lasting().count()),
        ("Running replicas", "services", replicas(|it| it.ready.min(it.desired)), replicas(|it| it.desired)),
        ("Ready nodes", "nodes", ready, nodes.len()),
        ("Reachable managers", "nodes", managers().filter(|node| !node.is_lost_manager()).count(), managers().count()),
    ];
    html! {
        .grid.totals { @for (name, section, good, all) in totals {
            a.card.padded href={ "/ui/" (section) } { small { (name) } span { strong { (good) } span.muted { " of " (all) } } }
        } }
    }
}

async fn card(view: &ClusterView<'_>, node: &NodeSummary, services: &[ServiceSummary], limit: u32) -> Html {
    let request = pb::ListTasksRequest { nodes: vec![node.id.clone()], only_live: true, limit, ..Default::default() };
    let (mut tasks, page) = (view.tasks(request).await.unwrap_or_default(), url("nodes", &node.id));
    tasks.sort_by_cached_key(|task| (task.entry.service_name.clone(), task.task.slot));
    html! {
        section.card.padded {
            div {
                .row { h3 { a href=(page) { (node.name()) } } span.end { (badge(node.state())) } }
                small { span.role { (node.role()) } " · " (node.status.address) }
            }
            ul.row {
                @for task in &tasks {
                    @let state = task.state().beside(&task.entry.service_name, services);
                    li { a.chip.(state.0.class()) href=(task.url()) title=(state.1) { (tone_icon(state.0)) (task.name()) } }
                }
                @if node.entry.tasks == 0 { li { small { "No tasks" } } }
                @if node.entry.tasks > limit { li { a href=(page) { "All " (node.entry.tasks) " tasks" } } }
            }
        }
    }
}
