//! The events of the swarm for the API socket of a task on a worker. A worker has no copy of the
//! state, so it translates the changes that the leader sends.

use std::collections::VecDeque;

use skep_engine::event::{Event, EventKind};
use skep_proto::pb::{self, ChangeAction, ChangeKind};
use tonic::Streaming;

use super::daemon::DaemonConnection;
use crate::call::Call;
use crate::error::HttpError;

/// A stream of events from the leader.
pub(crate) struct LeaderEvents {
    batches: Streaming<pb::ChangeBatch>,
    received: VecDeque<Event>,
}

impl LeaderEvents {
    /// Opens the stream, and receives the earlier events since `since_ns`.
    pub(crate) async fn open(call: &Call, since_ns: Option<u64>) -> Result<Self, HttpError> {
        let request = pb::WatchChangesRequest { recent: since_ns.map_or(0, |_| u32::MAX), ..Default::default() };
        let mut batches = DaemonConnection::open(call).await?.control().watch_changes(request).await?.into_inner();
        let earlier = batches.message().await?.unwrap_or_default().changes.into_iter().filter_map(event);
        Ok(Self { batches, received: earlier.filter(|event| Some(event.at_ns) >= since_ns).collect() })
    }

    /// Waits for the next event. Returns `None` if events may be missing, so that the client lists
    /// the objects again.
    pub(crate) async fn next(&mut self) -> Option<Event> {
        while self.received.is_empty() {
            let batch = self.batches.message().await.ok()?.filter(|batch| !batch.gap)?;
            self.received.extend(batch.changes.into_iter().filter_map(event));
        }
        self.received.pop_front()
    }
}

fn event(change: pb::ClusterChange) -> Option<Event> {
    let kind = match change.kind() {
        ChangeKind::Service => EventKind::Service,
        ChangeKind::Node => EventKind::Node,
        ChangeKind::Network => EventKind::SwarmNetwork,
        ChangeKind::Secret => EventKind::Secret,
        ChangeKind::Config => EventKind::Config,
        _ => return None,
    };
    let action = match change.action() {
        ChangeAction::Create => "create",
        ChangeAction::Update => "update",
        ChangeAction::Remove => "remove",
        ChangeAction::Progress | ChangeAction::Unspecified => return None,
    };
    let (at_ns, attributes) = (change.at.saturating_mul(1_000_000), [("name".to_owned(), change.name)].into());
    Some(Event { at_ns, kind, action: action.to_owned(), id: change.id, attributes })
}
