//! Shows what a drain will stop, and moves the volumes of a node before it.

use std::collections::BTreeSet;
use std::time::Duration;

use maud::{Markup, html};
use skep_proto::model::{Node, Placement};
use skep_proto::pb::service_spec::Mode;
use skep_proto::pb::volumes_client::VolumesClient;
use skep_proto::pb::{self, VolumeMovePhase as Phase};
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::client::UserClient;
use crate::html::shorten;
use crate::view::ClusterView;

/// After this time, the moves go on alone, and the user must repeat the drain.
const MOVE_TIME_MAX: Duration = Duration::from_secs(25);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Names the services that have tasks on a node, and the data for which they will wait.
pub(crate) async fn effects(view: &ClusterView<'_>, word: &str) -> Result<Markup, Status> {
    let id = view.node(word).await?.id;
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

/// Moves the volumes that tie services to a node, and waits. The node stays active meanwhile, so that
/// the services can start there again after a failure.
pub(crate) async fn move_volumes(client: &UserClient, node: &str) -> Result<(), Status> {
    let deadline = Instant::now() + MOVE_TIME_MAX;
    let mut volumes = VolumesClient::new(client.channel());
    let states = |reply: pb::VolumeMoves| Vec::from_iter(reply.moves.into_iter().filter_map(|entry| entry.state));
    let request = pb::MoveVolumesRequest { source: node.to_owned(), ..Default::default() };
    let begun = states(volumes.move_volumes(request).await?.into_inner());
    while Instant::now() < deadline {
        let mut moves = states(volumes.list_volume_moves(pb::ListVolumeMovesRequest {}).await?.into_inner());
        moves.retain(|it| begun.iter().any(|own| own.id == it.id));
        if let Some(failed) = moves.iter().find(|it| it.is_target_done && !it.error.is_empty()) {
            let names = failed.volumes.join(", ");
            return Err(Status::aborted(format!("failed to move {names}: {}; the node is not drained", failed.error)));
        }
        if moves.iter().filter(|it| it.phase() == Phase::Committed && it.is_target_done).count() == begun.len() {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(Status::aborted("the volumes are still moving, so the node is not drained yet; drain it again in a while"))
}
