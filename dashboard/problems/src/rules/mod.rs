//! Says what is wrong, why, and what to do. The reasons come from the managers.
//!
//! The pages, `skep problems` and the notifications all use these rules. The rules read only the
//! public API with the rights of their caller, so they can reveal nothing else.
//!
//! A crash loop is two crashes within 30 minutes. It ends after twice the longest time between two
//! crashes, and lasts at least five minutes. A kill for lack of memory ends with its task, or after
//! 15 minutes. A refused connection lasts ten minutes. Crashes, kills and failing requests name a
//! release if they begin within an hour after it.
//!
//! [`finding`] has the result of a rule. Each other file has the rules for one subject.

mod backups;
mod confined;
mod damage;
mod exposure;
mod finding;
mod follow;
mod lost_data;
mod nodes;
mod pace;
mod routes;
mod services;
mod standbys;
mod tracking;

use futures_util::future::{BoxFuture, join_all};
use skep_api::link::ApiLink;
use skep_proto::pb;
use tonic::Status;

use crate::client::UserClient;
use crate::summary::{NodeSummary, ServiceSummary};
use crate::view::{ClusterView, PageQuery, ReplyCache};
use crate::words::{Tone, now_ms};
pub use backups::is_overdue;
pub use finding::{Finding, Offer, SHOWN_MAX};
pub use follow::add_follower;
pub use lost_data::{of_ended_recoveries, of_recovery};
pub use nodes::of_node;
pub use routes::{failing_tone, of_routes};
pub use services::{of_services, of_stack};

/// The id of the problem that the webhook accepts no messages.
pub const UNDELIVERED_ID: &str = "swarm/notifications";

/// Number of services whose reasons [`find_problems`] reads. Further ones have only a title.
const EXPLAINED_MAX: usize = 200;

/// Returns the current problems, worst first. Fails if the managers do not answer every question.
pub fn find_problems(daemon: ApiLink) -> BoxFuture<'static, Result<Vec<pb::SwarmProblem>, Status>> {
    Box::pin(async move { Ok(list_problems(daemon).await?.problems) })
}

/// Like [`find_problems`], with the notes for people.
pub fn list_problems(daemon: ApiLink) -> BoxFuture<'static, Result<pb::ProblemList, Status>> {
    Box::pin(async move {
        let cache = ReplyCache::default();
        let client = UserClient { daemon, authorization: None, peer: None };
        let view = ClusterView::open(&cache, client, PageQuery::default(), true).await?;
        let (services, nodes) = tokio::try_join!(view.services(), view.nodes())?;
        let mut found = of_swarm(&view, &services, &nodes, EXPLAINED_MAX).await?;
        found.sort_by_key(|problem| problem.tone);
        let notes = pace::notes(&view.volume_backups().await?);
        view.outage.get().cloned().map_or(Ok(()), Err)?;
        let problems = found.into_iter().map(Finding::into_message).collect();
        Ok(pb::ProblemList { problems, notes })
    })
}

/// Applies all rules.
///
/// # Errors
/// If the managers do not answer a question that all rules need.
pub async fn of_swarm(
    view: &ClusterView<'_>,
    services: &[ServiceSummary],
    nodes: &[NodeSummary],
    explained_max: usize,
) -> Result<Vec<Finding>, Status> {
    let (stacks, cluster) = tokio::try_join!(view.revisions(), view.cluster())?;
    let (in_services, in_stacks) = tokio::join!(
        of_services(view, services, explained_max),
        join_all(stacks.iter().map(|(name, revisions)| of_stack(view, name, revisions))),
    );
    let mut found = Vec::from_iter(nodes::of_quorum(nodes).filter(|_| view.outage.get().is_none()));
    let ports = nodes::swarm_ports(nodes, cluster.cluster.as_ref());
    let of_any_node =
        |node| nodes::of_replaced(node, nodes).map_or_else(|| of_node(node, ports.as_ref()), |it| vec![it]);
    found.extend(nodes.iter().flat_map(of_any_node));
    found.extend(confined::of_confinement(services, nodes));
    found.extend(cluster.cluster.as_ref().and_then(|cluster| exposure::of_data_path(cluster, nodes)));
    let is_deployed = |stack: &str| stacks.iter().any(|(name, revisions)| name == stack && !revisions.is_empty());
    found.extend(services.iter().flat_map(|service| exposure::of_ports(service, is_deployed)));
    found.extend(in_services);
    found.extend(in_stacks.into_iter().flatten());
    let followers = view.followers().await;
    followers.iter().for_each(|follower| add_follower(&mut found, follower));
    found.extend(followers.iter().flat_map(|follower| follow::of_login(follower, services)));
    found.extend(followers.iter().filter_map(|follower| confined::of_follower(follower, services)));
    found.extend(services.iter().filter_map(|service| confined::of_refusals(service, &followers)));
    found.extend(cluster.notify.as_ref().and_then(of_webhook));
    let (targets, volumes, routes) =
        tokio::try_join!(view.backup_targets(), view.volume_backups(), settled_routes(view, services))?;
    // The nodes of the original swarm are down in each trial restore.
    if targets.iter().any(|target| target.mode() == pb::BackupTargetMode::Trial) {
        found.retain(|problem| !nodes.iter().any(|node| problem.id.strip_prefix("node/") == Some(node.id.as_str())));
    }
    // An edge that cannot run accepts no connection, but no firewall is to blame.
    let has_only_failed_edge = |node: &&NodeSummary| {
        let is_reached = node.entry.unreachable_udp_ports.is_empty() && node.entry.lost_address.is_empty();
        is_reached && routes.failed_edges.iter().any(|edge| edge.node == node.id)
    };
    for node in nodes.iter().filter(has_only_failed_edge) {
        found.retain(|problem| problem.id != format!("node/{}/network", node.id));
    }
    found.extend(of_routes(&routes, now_ms()));
    follow::forget_old_jobs(&mut found, &followers, services);
    follow::quiet_previews(&mut found, &followers, &routes);
    found.extend(of_backups(&targets, &volumes));
    if nodes.iter().any(|node| node.status.state() != pb::NodeState::Ready) {
        found.retain(|problem| !backups::follows_from_outage(problem));
    }
    let notes = view.recoveries().await;
    nodes.iter().for_each(|node| lost_data::offer_recovery(&mut found, node, (&volumes, &notes)));
    lost_data::add_recoveries(&mut found, &notes);
    Ok(found)
}

/// Returns the routes, without the waits that belong to each change.
async fn settled_routes(view: &ClusterView<'_>, services: &[ServiceSummary]) -> Result<pb::RouteList, Status> {
    let is_pending = |entry: &pb::RouteEntry| entry.state() == pb::RouteState::Pending && entry.ready_tasks > 0;
    let mut list = view.routes(pb::ListRoutesRequest::default()).await?;
    if list.routes.iter().any(is_pending) {
        list = view.routes(pb::ListRoutesRequest { awaits_nodes: true, ..Default::default() }).await?;
    }
    // A stuck update is a problem of its service.
    for entry in list.routes.iter_mut().filter(|entry| is_pending(entry)) {
        if services.iter().any(|service| service.spec.name == entry.service && service.is_updating()) {
            entry.set_state(pb::RouteState::Ready);
        }
    }
    Ok(list)
}

/// Returns the problems of backup targets and of the snapshots and standbys of volumes.
pub fn of_backups(targets: &[pb::BackupTarget], volumes: &[pb::VolumeBackup]) -> Vec<Finding> {
    let now = now_ms();
    let in_targets = targets.iter().filter_map(|target| backups::of_target(target, now));
    let in_volumes = volumes.iter().flat_map(|volume| backups::of_volume(volume, targets, now));
    let keys = targets.iter().filter_map(|target| backups::of_key(target, volumes));
    let returned = volumes.iter().filter_map(lost_data::of_returned_copy);
    let for_recoveries = pace::of_recoveries(volumes).into_iter().chain(standbys::of_volumes(volumes, now));
    in_targets.chain(keys).chain(in_volumes).chain(for_recoveries).chain(returned).collect()
}

fn of_webhook(status: &pb::NotifyStatus) -> Option<Finding> {
    let problem = Finding::new(UNDELIVERED_ID, Tone::Warning, "Notifications are not delivered", "/");
    let advice = "mend the receiver, which then gets the missed messages, or run `skep swarm update --notify URL`";
    (!status.error.is_empty()).then(|| problem.because(&status.error, advice))
}
