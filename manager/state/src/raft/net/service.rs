//! Receives messages and snapshots from the other members.

use std::sync::Arc;

use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use skep_proto::model::{ClusterEpoch, ClusterId, NodeId, NodeRole};
use skep_proto::pb;
use skep_proto::pb::raft_server::{Raft, RaftServer};
use tokio::sync::{Semaphore, mpsc};
use tonic::{Request, Response, Status, Streaming};

use super::refusal::{incompatible_levels, superseded};
use crate::caller::{Caller, CallerError, CertifiedNode};
use crate::feature::{ManagerLevels, check_peer};
use crate::limits::{RAFT_MESSAGE_BYTES_MAX, RECEIVED_SNAPSHOTS_MAX};
use crate::proof::{Claim, attached, proof};
use crate::raft::address_book::ReportedLevel;
use crate::raft::client::RaftHandle;
use crate::raft::command::{RaftCommand, ReceivedSnapshot};
use crate::raft::disk::{RaftDir, snapshot};
use crate::raft::error::RaftError;
use crate::store::{EpochClaim, State, Store};
use crate::sys::Consensus as _;

/// Maximum number of received snapshot frames that wait to be written to the file.
const FRAMES_MAX: usize = 4;

/// The gRPC service that receives the streams of the other members.
#[derive(Clone, Debug)]
pub struct RaftService {
    handle: RaftHandle,
    store: Store,
    cluster: ClusterId,
    receive_slots: Arc<Semaphore>,
}

impl RaftService {
    /// Creates the service. It accepts only managers of `cluster`.
    #[must_use]
    pub fn new(handle: RaftHandle, store: Store, cluster: ClusterId) -> Self {
        Self { handle, store, cluster, receive_slots: Arc::new(Semaphore::new(RECEIVED_SNAPSHOTS_MAX)) }
    }

    /// Returns the gRPC server.
    #[must_use]
    pub fn server(self) -> RaftServer<Self> {
        RaftServer::new(self).max_decoding_message_size(RAFT_MESSAGE_BYTES_MAX)
    }

    fn admit<T>(&self, request: &Request<T>) -> Result<Sender, Status> {
        let (caller, proof) = (Caller::of(request.extensions()), attached(request.metadata()));
        let node = admit(caller, self.cluster, &self.store.read()).map_err(permission_denied)?;
        let mut sender = Sender { node, is_holder: false, proof };
        self.check_sender(&mut sender)?;
        Ok(sender)
    }

    /// Checks that the sender is still authorized. The cluster state may have changed since the
    /// stream was opened.
    fn check_sender(&self, sender: &mut Sender) -> Result<(), Status> {
        let node = sender.node;
        // Look for the sender in the state first, because this is cheaper than checking the
        // signature of its proof.
        let is_unknown = || {
            let state = self.store.read();
            state.cluster().is_some() && state.node(node).is_none()
        };
        if !sender.is_holder && is_unknown() {
            sender.is_holder = self.store.is_holder(node, &sender.proof);
        }
        let is_removed = is_removed((node, sender.is_holder), self.reachable_leader(), &self.store.read());
        if is_removed { Err(permission_denied(CallerError::Removed { node })) } else { Ok(()) }
    }

    /// Returns the Raft id of the leader, if this member heard from the leader within the last
    /// election timeout. The leader can also be this member itself.
    fn reachable_leader(&self) -> Option<u64> {
        let group = self.handle.group();
        let group = group.borrow();
        group.leadership.leader.filter(|leader| group.member(*leader).is_some_and(|leader| leader.is_reachable))
    }

    async fn receive_messages(&self, mut sender: Sender, mut batches: Streaming<pb::RaftBatch>) -> Result<(), Status> {
        let (mut from, mut reported_level) = (0, None);
        let result = loop {
            let batch = match batches.message().await {
                Ok(Some(batch)) => batch,
                Ok(None) => break Ok(()),
                Err(status) => break Err(status),
            };
            if from == 0 {
                reported_level = Some(self.check_levels(&batch)?);
            }
            if let Some(theirs) = batch.epoch.map(ClusterEpoch) {
                self.check_epoch(theirs, &sender.proof)?;
            }
            if let Err(refusal) = self.check_sender(&mut sender) {
                break Err(refusal);
            }
            from = batch.from;
            self.handle.addresses().add_address(batch.from, &batch.address);
            let messages = batch.messages.iter().map(|bytes| decode(bytes, batch.from)).collect::<Result<_, _>>()?;
            self.send_command(RaftCommand::Step(messages)).await?;
        };
        drop(reported_level);
        if from != 0 {
            self.send_command(RaftCommand::PeerDisconnected(from)).await?;
        }
        result
    }

    /// Checks the feature levels in the first batch of a stream, before any message is handled.
    fn check_levels(&self, first: &pb::RaftBatch) -> Result<ReportedLevel, Status> {
        let (from, addresses) = (first.from, self.handle.addresses());
        let levels = ManagerLevels::from(first.levels);
        match check_peer(self.store.levels(), levels) {
            Ok(()) => {
                addresses.mark_compatible(from);
                Ok(addresses.add_stream(from, levels.newest))
            }
            Err(error) => {
                if addresses.mark_incompatible(from) {
                    tracing::error!(
                        raft.from = from,
                        address = first.address,
                        %error,
                        "refused a manager with an incompatible version"
                    );
                }
                Err(incompatible_levels(&error))
            }
        }
    }

    /// Checks that the sender and this member are in the same epoch. A member that has no cluster
    /// state yet accepts every epoch.
    fn check_epoch(&self, theirs: ClusterEpoch, proven: &str) -> Result<(), Status> {
        match self.store.epoch() {
            Some(ours) if theirs < ours => Err(superseded(ours, &proof(&self.store, Claim::ClusterEpoch))),
            Some(ours) if theirs > ours => {
                self.store.accept_epoch_claim(EpochClaim {
                    epoch: theirs,
                    managers: Vec::new(),
                    proof: proven.to_owned(),
                });
                Err(Status::unavailable(
                    "failed to accept the message: this manager is in an earlier epoch of the cluster",
                ))
            }
            _ => Ok(()),
        }
    }

    async fn send_command(&self, command: RaftCommand) -> Result<(), Status> {
        let sent = self.handle.commands().send(command).await;
        sent.map_err(|_| Status::unavailable("failed to accept the message: this manager is stopping"))
    }

    async fn receive_snapshot(&self, mut parts: Streaming<pb::SnapshotPart>) -> Result<(), Status> {
        let permit = self.receive_slots.try_acquire();
        let _permit = permit.map_err(|_| {
            Status::resource_exhausted("failed to receive the snapshot: other snapshots are being received")
        })?;
        let announced = parts.message().await?.ok_or_else(|| malformed("the snapshot has no parts"))?;
        let levels = ManagerLevels::from(announced.levels);
        check_peer(self.store.levels(), levels).map_err(|error| incompatible_levels(&error))?;
        let message = decode(&announced.message, 0)?;
        let index = message.get_snapshot().get_metadata().index;
        if message.get_msg_type() != MessageType::MsgSnapshot || index == 0 {
            return Err(malformed("the first part contains no snapshot message"));
        }
        if message.to != self.handle.own_id() {
            return Err(malformed("it was sent to another member"));
        }
        let (frames, incoming) = mpsc::channel(FRAMES_MAX);
        let dir = self.handle.dir();
        let writing = tokio::task::spawn_blocking(move || write(&dir, message, incoming));
        while let Some(part) = parts.message().await? {
            if frames.send(part.frame).await.is_err() {
                break;
            }
        }
        drop(frames);
        let received = writing.await.map_err(|error| Status::internal(error.to_string()))?;
        let received =
            received.map_err(|error| Status::internal(format!("failed to {}", skep_proto::chain::chain(&error))))?;
        self.send_command(RaftCommand::SnapshotReceived(Box::new(received))).await
    }
}

/// Writes the frames to a file. Removes the file after an error, or if the frames are incomplete.
fn write(dir: &RaftDir, message: Message, mut frames: mpsc::Receiver<Vec<u8>>) -> Result<ReceivedSnapshot, RaftError> {
    let mut receiver = snapshot::SnapshotReceiver::begin(dir, message.get_snapshot().get_metadata().index)?;
    while let Some(frame) = frames.blocking_recv() {
        receiver.add(frame)?;
    }
    let (path, state, bytes, keys) = receiver.finish()?;
    Ok(ReceivedSnapshot { message, path, state: Box::new(state), bytes, keys })
}

/// Decodes a message of the raft crate. `from` is the expected sender, or 0 if it is not known yet.
fn decode(bytes: &[u8], from: u64) -> Result<Message, Status> {
    let message = Message::parse_from_bytes(bytes).map_err(|_| malformed("it cannot be decoded"))?;
    let known = from == 0 || message.from == from;
    if known { Ok(message) } else { Err(malformed("it names another sender")) }
}

fn malformed(why: &str) -> Status {
    Status::invalid_argument(format!("failed to accept a message from another manager: {why}"))
}

#[tonic::async_trait]
impl Raft for RaftService {
    async fn send_messages(
        &self,
        request: Request<Streaming<pb::RaftBatch>>,
    ) -> Result<Response<pb::RaftDone>, Status> {
        let sender = self.admit(&request)?;
        self.receive_messages(sender, request.into_inner()).await?;
        Ok(Response::new(pb::RaftDone {}))
    }

    async fn send_snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotPart>>,
    ) -> Result<Response<pb::RaftDone>, Status> {
        self.admit(&request)?;
        self.receive_snapshot(request.into_inner()).await?;
        Ok(Response::new(pb::RaftDone {}))
    }
}

fn permission_denied(error: CallerError) -> Status {
    Status::permission_denied(format!("failed to {error}"))
}

/// The node that opened a stream.
struct Sender {
    node: NodeId,
    /// Whether the node has sent a signed proof that it has a copy of the cluster state. The proof
    /// is checked only if the node is missing from this member's state.
    is_holder: bool,
    proof: String,
}

/// Returns the node's id if the caller is a manager of this cluster. The certificate must have the
/// manager role. If the state contains the node, the node must also have the manager role there,
/// because a demoted node can still have its old certificate.
fn admit(caller: Caller, cluster: ClusterId, state: &State) -> Result<NodeId, CallerError> {
    let CertifiedNode { node, role, cluster: theirs, .. } = match caller {
        Caller::Node(identity) => identity,
        Caller::Expired(CertifiedNode { node, .. }) => return Err(CallerError::Expired { node }),
        Caller::Local => return Err(CallerError::NotANode),
        Caller::Anonymous => return Err(CallerError::Anonymous),
    };
    if theirs != cluster {
        return Err(CallerError::OtherCluster { node, theirs });
    }
    let now = state.node(node).map_or(role, |node| node.role);
    if role.min(now) == NodeRole::Manager { Ok(node) } else { Err(CallerError::NotAManager { node }) }
}

/// Returns whether a node must be treated as removed. A node that is missing from the state was
/// either removed or has just joined. Such a node counts as removed, with one exception: this
/// member knows no leader, and the node has proved that it holds the cluster state. With a leader,
/// the exception is not needed. This member soon learns of the join from the leader, and the new
/// node's next attempt succeeds.
fn is_removed((node, is_holder): (NodeId, bool), leader: Option<u64>, state: &State) -> bool {
    let is_led = || leader.is_some_and(|leader| state.manager(leader).is_some());
    state.cluster().is_some() && state.node(node).is_none() && (!is_holder || is_led())
}

#[cfg(test)]
mod tests {
    use skep_proto::model::{KeyFingerprint, ManagerStatus, Node};

    use super::*;
    use crate::fixture::World;
    use crate::fixture::records::{node, node_id, transaction};
    use crate::store::{Change, ChangedObjects};

    #[test]
    fn raft_messages_are_accepted_only_from_managers_of_this_cluster() {
        let mut state = State::default();
        let demoted = Node { role: NodeRole::Worker, ..node(2) };
        let put = |node| Change::PutNode(Box::new(node));
        let manager = Node { role: NodeRole::Manager, ..node(1) };
        let changes = vec![put(manager), put(demoted)];
        state.apply(1, vec![transaction(1, changes)], &mut ChangedObjects::default())[0].clone().unwrap();
        let (ours, theirs) = (ClusterId::new(1), ClusterId::new(2));
        let key = KeyFingerprint::of_spki(b"key");
        let caller = |number, role, cluster| Caller::Node(CertifiedNode { node: node_id(number), role, cluster, key });
        let cases = [
            (caller(1, NodeRole::Manager, ours), true),
            (caller(1, NodeRole::Worker, ours), false),
            (caller(1, NodeRole::Manager, theirs), false),
            (caller(2, NodeRole::Manager, ours), false),
            (caller(3, NodeRole::Manager, ours), true),
            (caller(3, NodeRole::Worker, ours), false),
            (Caller::Anonymous, false),
            (Caller::Local, false),
        ];
        for (caller, heard) in cases {
            assert_eq!(admit(caller, ours, &state).is_ok(), heard, "{caller:?}");
        }
    }

    #[test]
    fn unknown_node_must_prove_that_it_has_the_cluster_state() {
        let mut world = World::new(2);
        world.create_cluster(5);
        let leads = ManagerStatus { raft_id: 7, address: String::new() };
        let leader = Node { manager: Some(leads), ..node(50) };
        world.state.apply(
            6,
            vec![transaction(1, vec![Change::PutNode(Box::new(leader))])],
            &mut ChangedObjects::default(),
        );
        let state = &world.state;
        let unknown = crate::fixture::node_id(99);
        let cases = [
            (true, Some(7), state, true, "the known leader will send the new node"),
            (true, None, state, false, "no other manager leads"),
            (true, Some(8), state, false, "the node may be the leader"),
            (false, None, state, true, "a certificate alone proves nothing"),
            (false, Some(8), state, true, "a certificate alone proves nothing"),
            (false, None, &State::default(), false, "a joiner has no state"),
        ];
        for (is_holder, leader, state, refused, why) in cases {
            assert_eq!(is_removed((unknown, is_holder), leader, state), refused, "{why}");
        }
    }
}
