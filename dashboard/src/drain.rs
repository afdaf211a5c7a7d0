//! Shows what a drain will stop, and moves the volumes of a node before it.

use std::collections::BTreeSet;

use maud::{Html, html};
use skep_proto::model::{Node, Placement};
use skep_proto::pb::service_spec::Mode;
use skep_proto::pb::volumes_client::VolumesClient;
use skep_proto::pb::{self, VolumeMovePhase as Phase};
use tonic::Status;

use crate::client::UserClient;
use crate::html::{shorten, size};
use crate::summary::word;
use crate::view::ClusterView;

/// Names the services that have tasks on a node, and the data for which they will wait.
pub(crate) async fn effects(view: &ClusterView<'_>, node: &str) -> Result<Html, Status> {
    let id = view.node(node).await?.id;
    let selection = pb::ListTasksRequest { nodes: vec![id.clone()], only_live: true, ..Default::default() };
    let (tasks, services, nodes, data) =
        tokio::try_join!(view.tasks(selection), view.services(), view.node_entries(), view.bound_data(&id))?;
    let nodes = nodes.into_iter().filter_map(|entry| Node::try_from(entry.node?).ok());
    let others: Vec<Node> = nodes.filter(|node| node.accepts_tasks() && node.id.to_string() != id).collect();
    let here: BTreeSet<&String> = tasks.iter().map(|task| &task.entry.service_name).collect();
    let specs = services.into_iter().map(|service| service.spec).filter(|spec| here.contains(&spec.name));
    let (moving, ending): (Vec<_>, Vec<_>) = specs.partition(|spec| can_move(spec, &others));
    let names = |specs: &[pb::ServiceSpec]| shorten(&Vec::from_iter(specs.iter().map(|it| &*it.name)).join(", "));
    Ok(html! {
        @if here.is_empty() { p { "No task runs on this node." } }
        @if !moving.is_empty() {
            p { "Tasks of " strong { (names(&moving)) } " stop here. They start on other nodes that have room and their data." }
        }
        @if !ending.is_empty() {
            .banner.warning { p { "Tasks of " strong { (names(&ending)) } " stop, and no other node can take them." } }
        }
        @if !data.is_empty() {
            .banner.warning { p { "Only this node has " (data.join(", ")) ". Without their data, these services stop and wait." } }
            label.choice {
                input type="checkbox" name="move_volumes" value="true" data-flag=" --move-volumes";
                "Move the volumes to other nodes first"
            }
        }
    })
}

/// Returns whether the mode and the constraints of a service let its tasks go to one of these nodes.
fn can_move(spec: &pb::ServiceSpec, nodes: &[Node]) -> bool {
    let rules = spec.task.as_ref().and_then(|task| task.placement.clone()).unwrap_or_default();
    !matches!(spec.mode, Some(Mode::Global(_) | Mode::GlobalJob(_)))
        && Placement::try_from(rules).is_ok_and(|rules| nodes.iter().any(|node| rules.allows(node)))
}

/// Begins to move the volumes that tie services to a node. Returns whether there are any; the leader then drains it.
pub(crate) async fn begin_moves(client: &UserClient, node: &str) -> Result<bool, Status> {
    let request = pb::MoveVolumesRequest { source: node.to_owned(), drains: true, ..Default::default() };
    Ok(!VolumesClient::new(client.channel()).move_volumes(request).await?.into_inner().moves.is_empty())
}

/// Shows the moves from a node that are under way, and the failed ones whose volumes it still has.
pub(crate) async fn moves(view: &ClusterView<'_>, node: &str) -> Html {
    let reply = VolumesClient::new(view.client.channel()).list_volume_moves(pb::ListVolumeMovesRequest {}).await;
    let all = reply.map(|it| it.into_inner().moves).unwrap_or_default();
    let all = Vec::from_iter(all.iter().filter_map(|entry| Some((entry, entry.state.as_ref()?))));
    let is_last =
        |it: &pb::VolumeMove| all.iter().all(|(_, other)| other.volumes != it.volumes || other.version <= it.version);
    html! {
        @for (entry, it) in all.iter().filter(|(entry, it)| entry.source_name == node && is_last(it)) {
            @let what = format!("{} to {}", it.volumes.join(", "), entry.target_name);
            @match it.phase() {
                Phase::Committed if it.error.is_empty() => {}
                Phase::Committed | Phase::Failed => .banner.warning { p { "Failed to move " (what) ": " (it.error) "." } },
                _ => .banner { p {
                    "Moving " (what) " (" (progress(it)) ")."
                    @if it.drains { " The node is drained afterwards." }
                } },
            }
        }
    }
}

/// Describes the step of a move. The target counts each byte twice: when it arrives, and when it is verified.
fn progress(it: &pb::VolumeMove) -> String {
    let (done, total) = (it.done_bytes, it.total_bytes);
    let share = |bytes: u64| format!("{}% of {}", (bytes.saturating_mul(100) / total.max(1)).min(100), size(total));
    match it.phase() {
        Phase::Copying if done <= total => format!("copying, {}", share(done)),
        Phase::Copying => format!("verifying, {}", share(done - total)),
        phase => format!("{}, {}", word(phase), size(total)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn move_shows_the_percentage_of_its_step() {
        for (phase, done_bytes, total_bytes, expected) in [
            (Phase::Stopping, 0, 1_000, "stopping, 1000 B"),
            (Phase::Copying, 0, 0, "copying, 0% of 0 B"),
            (Phase::Copying, 450, 1_000, "copying, 45% of 1000 B"),
            (Phase::Copying, 1_200, 1_000, "verifying, 20% of 1000 B"),
            (Phase::Copying, 2_500, 1_000, "verifying, 100% of 1000 B"),
        ] {
            let it = pb::VolumeMove { phase: phase.into(), done_bytes, total_bytes, ..Default::default() };
            assert_eq!(progress(&it), expected);
        }
    }
}
