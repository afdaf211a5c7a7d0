//! Asks nodes to find, remove and restore volumes, and waits for their answers.

use std::time::Duration;

use futures_util::future::join_all;
use skep_proto::model::NodeId;
use skep_proto::pb::{self, RemovalSnapshot};
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::VolumeService;
use crate::backups::snapshot_before_removal;
use crate::guard::UserCall;
use crate::volumes::VolumeRequestError;
use crate::volumes::removal::{VolumeAction, VolumeChange, outside_users, reported_of_stack};
use skep_manager_state::net::NodeFailure;
use skep_manager_state::store::State;

/// A call fails if a node has not listed its volumes after this time.
const FIND_TIME_MAX: Duration = Duration::from_secs(5);

/// Limits each wait of a change: for the tasks of a removed service, for the node, and for its next
/// report. The call then fails.
const CHANGE_TIME_MAX: Duration = Duration::from_secs(20);

/// Interval at which a waiting call reads the state.
const POLL_EVERY: Duration = Duration::from_millis(50);

/// Returns the reason for the user.
fn explain(failure: NodeFailure) -> String {
    match failure {
        NodeFailure::Refused(reason) => reason,
        NodeFailure::Down => "the node is down; start it, or remove it from the swarm".to_owned(),
        NodeFailure::Unconnected => "the node is not connected; start its daemon".to_owned(),
        NodeFailure::Silent => "the node does not answer; try again when it is back".to_owned(),
    }
}

impl VolumeService {
    /// Waits until a condition holds. Returns false if it does not hold after `time`.
    async fn until(&self, time: Duration, holds: impl Fn(&State) -> bool) -> bool {
        let deadline = Instant::now() + time;
        while !holds(&self.store.read()) {
            if Instant::now() >= deadline {
                return false;
            }
            sleep(POLL_EVERY).await;
        }
        true
    }

    async fn find(&self, node: NodeId, volume: &str, stack: &str) -> Result<Vec<pb::FoundVolume>, String> {
        let request = pb::VolumeRequest { volume: volume.to_owned(), stack: stack.to_owned(), ..Default::default() };
        let asking = self.links.ask(node, FIND_TIME_MAX, |mut it| async move { it.find_volumes(request).await });
        Ok(asking.await.map_err(explain)?.volumes)
    }

    /// Asks all nodes for the volumes with the label of a stack.
    pub(super) async fn stack_volumes(&self, stack: &str) -> pb::StackVolumes {
        let nodes: Vec<NodeId> = self.store.read().nodes().map(|node| node.id).filter(|_| !stack.is_empty()).collect();
        let answers = join_all(nodes.iter().map(|node| self.find(*node, "", stack))).await;
        let (state, mut reply) = (self.store.read(), pb::StackVolumes::default());
        for (node, answer) in nodes.into_iter().zip(answers).filter_map(|(id, it)| Some((state.node(id)?, it))) {
            let node_name = node.description.hostname.clone();
            match answer {
                Ok(found) => reply.volumes.extend(found.iter().map(|it| pb::ClusterVolume {
                    users: outside_users(&state, stack, &it.name),
                    ..entry(node.id, &node_name, it)
                })),
                Err(reason) => {
                    reply.unasked.push(pb::UnaskedNode { node_name, reason, volumes: reported_of_stack(node, stack) });
                }
            }
        }
        reply.volumes.sort_by(|a, b| (&a.name, &a.node_name).cmp(&(&b.name, &b.node_name)));
        reply
    }

    /// Removes or restores a volume, and returns the copy as it was before. Returns no copy if a forced
    /// removal finds none.
    pub(super) async fn change(&self, call: &UserCall, change: &VolumeChange) -> Result<pb::ClusterVolumes, Status> {
        let (action, pb::RemoveClusterVolumeRequest { volume, force, .. }) = (change.verb(), &change.request);
        let (node, hostname) = match change.node(&self.store.read()) {
            Err(VolumeRequestError::Missing { .. }) if *force => return Ok(pb::ClusterVolumes::default()),
            node => node.map(|node| (node.id, node.description.hostname.clone()))?,
        };
        let subject = || format!("volume {volume} on node {hostname}");
        let refused = |reason| VolumeRequestError::Refused { action, subject: subject(), reason };
        let unconfirmed = || VolumeRequestError::Unconfirmed { action, subject: subject() };
        let found = match self.find(node, volume, "").await.map_err(refused)?.pop() {
            Some(found) => found,
            None if *force => return Ok(pb::ClusterVolumes::default()),
            None => return Err(VolumeRequestError::Missing { action, subject: subject() }.into()),
        };
        call.admit_volume(action, volume, &found.stack)?;
        let is_early =
            |state: &State| change.awaits_report(state, node) || change.users(state, node).iter().any(|it| it.removing);
        self.until(CHANGE_TIME_MAX, |state| !is_early(state)).await;
        let admit = || -> Result<(), Status> {
            let state = self.store.read();
            change.refusal(&state, node, &found).map_or(Ok(()), |reason| Err(refused(reason)))?;
            change.users(&state, node).into_iter().try_for_each(|user| call.admit_service(&state, &user.spec))
        };
        admit()?;
        let force = *force && change.request.stack.is_empty();
        let mut snapshot = None;
        if change.action == VolumeAction::Remove && change.request.snapshot() != RemovalSnapshot::Skip {
            snapshot = snapshot_before_removal(&self.store, node, &found).await?;
            if let Some(failed) = snapshot.as_ref().filter(|it| it.has_failed()) {
                if change.request.snapshot() == RemovalSnapshot::Require {
                    return Ok(pb::ClusterVolumes { volumes: Vec::new(), snapshot });
                }
                if !force {
                    let forcing = format!("run `skep volume rm --force --node {node} {volume}`");
                    return Err(refused(failed.refusal(&forcing)).into());
                }
            }
            // A service may have returned during the snapshot.
            admit()?;
        }
        let (object, stack) = (format!("volume {volume}"), found.stack.clone());
        let detail = format!("{action} on node {hostname}{}", if force { ", forced" } else { "" });
        let record = pb::AuditRecord { object, stack: stack.clone(), detail, ..Default::default() };
        call.record_order(record.clone()).await?;
        let request = pb::VolumeRequest { volume: volume.clone(), stack, force };
        let asking = self.links.ask(node, CHANGE_TIME_MAX, |mut it| async move {
            match change.action {
                VolumeAction::Remove => it.remove_volume(request).await,
                VolumeAction::Restore => it.restore_volume(request).await,
            }
        });
        if let Err(failure) = asking.await {
            let error = if failure == NodeFailure::Silent { unconfirmed() } else { refused(explain(failure)) };
            call.note_failure(pb::AuditRecord { detail: format!("failed to {error}"), ..record });
            return Err(error.into());
        }
        if !self.until(CHANGE_TIME_MAX, |state| !state.node(node).is_some_and(|node| change.is_due(node))).await {
            return Err(unconfirmed().into());
        }
        Ok(pb::ClusterVolumes { volumes: vec![entry(node, &hostname, &found)], snapshot })
    }
}

fn entry(node: NodeId, hostname: &str, found: &pb::FoundVolume) -> pb::ClusterVolume {
    pb::ClusterVolume {
        name: found.name.clone(),
        node: node.to_bytes(),
        node_name: hostname.to_owned(),
        state: if found.is_old { "old" } else { "current" }.to_owned(),
        ..Default::default()
    }
}
