//! Sends messages and snapshots to the other members.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use skep_common::delay::DoublingDelay;
use skep_proto::model::NodeId;
use skep_proto::pb;
use skep_proto::pb::raft_client::RaftClient;
use skep_proto::sys::essential;
use skep_proto::trust_mismatch::is_trust_mismatch;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use super::refusal::{epoch_of, incompatibility};
use crate::net::Dialer;
use crate::proof::{self, Claim};
use crate::raft::address_book::AddressBook;
use crate::raft::command::RaftCommand;
use crate::raft::disk::{RaftDir, snapshot};
use crate::store::Store;

/// Maximum number of messages in the queue of one stream. Further messages are dropped. The limit
/// is high enough, because the raft crate waits for an answer before it has sent this many
/// messages.
const QUEUE_MAX: usize = 1024;

/// Maximum number of messages in a batch. A batch is also limited by its size in bytes.
const BATCH_MAX: usize = 64;
const BATCH_BYTES: usize = 256 << 10;

/// Maximum number of batches that were taken from the queue and wait to be sent.
const BATCHES_MAX: usize = 4;

/// Maximum number of snapshot frames that were read from the file and wait to be sent. Each frame
/// has a few hundred kilobytes.
const FRAMES_MAX: usize = 4;

/// Minimum and maximum delay before the next attempt to reach a member. The delay doubles after
/// each failure, and stays short compared to an election timeout.
const RETRY: DoublingDelay = DoublingDelay { first: Duration::from_millis(25), max: Duration::from_millis(400) };

/// Settings for the connections to other members.
#[derive(Clone, Debug)]
pub struct PeerConfig {
    /// Opens connections.
    pub dialer: Dialer,
    /// Id of this node.
    pub node: NodeId,
    /// HOST:PORT at which other members reach this member.
    pub address: String,
    /// The store, which contains the addresses of the managers.
    pub store: Store,
}

/// Data that is shared by the async tasks of all streams.
#[derive(Debug)]
struct PeerContext {
    own_id: u64,
    config: PeerConfig,
    addresses: AddressBook,
    commands: mpsc::Sender<RaftCommand>,
}

/// Outgoing streams to the other members. The first message to a member creates two streams, even
/// if that member is not in the cluster state yet. When a member is removed, the async tasks of its
/// streams stay alive but idle.
#[derive(Debug)]
pub(in crate::raft) struct PeerStreams {
    context: Arc<PeerContext>,
    runtime: Handle,
    peers: BTreeMap<u64, PeerQueues>,
}

/// Message queues of one member. When the queues are dropped, the async tasks of the streams end.
#[derive(Debug)]
struct PeerQueues {
    urgent: mpsc::Sender<Message>,
    entries: mpsc::Sender<Message>,
}

impl PeerStreams {
    /// Creates a `PeerStreams` with no open streams. Streams that are opened later run in the
    /// caller's Tokio runtime.
    pub(in crate::raft) fn new(
        own_id: u64,
        config: PeerConfig,
        addresses: AddressBook,
        commands: mpsc::Sender<RaftCommand>,
    ) -> Self {
        let context = Arc::new(PeerContext { own_id, config, addresses, commands });
        Self { context, runtime: Handle::current(), peers: BTreeMap::new() }
    }

    /// Sends messages. Drops the messages that do not fit into the queue of their stream.
    pub(in crate::raft) fn send(&mut self, messages: Vec<Message>, dir: &Arc<RaftDir>) {
        for message in messages {
            let to = message.to;
            match message.get_msg_type() {
                MessageType::MsgSnapshot => {
                    let sending = send_snapshot(Arc::clone(&self.context), Arc::clone(dir), message);
                    drop(self.runtime.spawn(essential("the sender of a snapshot", sending)));
                }
                MessageType::MsgAppend => drop(self.peer(to).entries.try_send(message)),
                _ => drop(self.peer(to).urgent.try_send(message)),
            }
        }
    }

    fn peer(&mut self, id: u64) -> &PeerQueues {
        let (context, runtime) = (&self.context, &self.runtime);
        self.peers.entry(id).or_insert_with(|| {
            let start_stream = || {
                let (sender, queue) = mpsc::channel(QUEUE_MAX);
                drop(runtime.spawn(essential("the stream to a manager", run_stream(Arc::clone(context), id, queue))));
                sender
            };
            PeerQueues { urgent: start_stream(), entries: start_stream() }
        })
    }
}

/// Runs one stream to a member. If the stream ends, it is opened again when there is a new message.
async fn run_stream(context: Arc<PeerContext>, to: u64, mut queue: mpsc::Receiver<Message>) {
    let mut wait = RETRY.first;
    while let Some(first) = queue.recv().await {
        match context.connect(to).await {
            Some(channel) => {
                wait = RETRY.first;
                context.send_batches(channel, to, first, &mut queue).await;
            }
            None => {
                tokio::time::sleep(wait).await;
                wait = RETRY.after(wait);
            }
        }
        // Drop the queued messages, because they are stale. The state machine learns of the failure
        // and sends new ones.
        while queue.try_recv().is_ok() {}
        drop(context.commands.try_send(RaftCommand::PeerUnreachable(to)));
    }
}

impl PeerContext {
    /// Connects to a member at one of its possible addresses.
    async fn connect(&self, to: u64) -> Option<Channel> {
        let addresses = self.addresses.addresses(to, &self.config.store.read());
        let mut outdated = None;
        for address in addresses {
            match self.config.dialer.dial(&address).await {
                Ok(channel) => return Some(channel),
                Err(error) => {
                    // Keep the error about an outdated root certificate, even if the next address
                    // fails for another reason.
                    outdated = outdated.or(self.config.store.outdated_root(&error));
                    self.config.store.set_trust_mismatch(to, outdated);
                    let error = skep_proto::chain::chain(&error).to_string();
                    tracing::debug!(raft.to = to, error, "failed to reach a member");
                }
            }
        }
        None
    }

    /// Creates a request with a signed proof that this node has the cluster state. A receiver that
    /// does not know this node requires the proof.
    fn with_proof<T>(&self, stream: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(stream);
        proof::attach(request.metadata_mut(), &proof::proof(&self.config.store, Claim::Holder(self.config.node)));
        request
    }

    /// Sends batches until the stream ends or the queue is closed.
    async fn send_batches(&self, channel: Channel, to: u64, first: Message, queue: &mut mpsc::Receiver<Message>) {
        let (out, batches) = mpsc::channel(BATCHES_MAX);
        let mut client = RaftClient::new(channel);
        let call = client.send_messages(self.with_proof(ReceiverStream::new(batches)));
        let mut call = std::pin::pin!(call);
        let (address, epoch) = (self.config.address.clone(), self.config.store.epoch().map(|epoch| epoch.0));
        let levels = Some(self.config.store.levels().into());
        let mut next = pb::RaftBatch { address, epoch, levels, ..self.batch(first, queue) };
        loop {
            tokio::select! {
                ended = &mut call => {
                    tracing::debug!(?ended, "a stream to a member ended");
                    return self.handle_stream_end(to, ended.err().as_ref());
                }
                permit = out.reserve() => match permit {
                    Ok(permit) => permit.send(next),
                    Err(_) => return,
                }
            }
            next = tokio::select! {
                ended = &mut call => return self.handle_stream_end(to, ended.err().as_ref()),
                message = queue.recv() => match message {
                    Some(message) => self.batch(message, queue),
                    None => return,
                }
            };
        }
    }

    /// Handles the end of a stream. The other member may have refused our certificate, epoch or
    /// feature levels.
    fn handle_stream_end(&self, to: u64, why: Option<&tonic::Status>) {
        if let Some(why) = why.and_then(incompatibility)
            && self.addresses.mark_incompatible(to)
        {
            tracing::error!(
                raft.to = to,
                why,
                "another manager refused this one, because their versions are incompatible"
            );
        }
        match why {
            Some(status) if is_trust_mismatch(status) => {
                self.config.store.set_trust_mismatch(to, self.config.store.outdated_root(status));
            }
            // The connection broke before the other member could check our certificate. So we do
            // not know whether an earlier certificate error still applies. Keep that error.
            Some(status) if status.source().is_some() => {}
            _ => self.config.store.set_trust_mismatch(to, None),
        }
        if let Some(claim) = why.and_then(epoch_of) {
            self.config.store.accept_epoch_claim(claim);
        }
    }

    fn batch(&self, first: Message, queue: &mut mpsc::Receiver<Message>) -> pb::RaftBatch {
        let mut bytes = 0;
        let mut messages = Vec::new();
        let mut next = Some(first);
        while let Some(message) = next.take() {
            let message = encode(&message);
            bytes += message.len();
            messages.push(message);
            if messages.len() < BATCH_MAX && bytes < BATCH_BYTES {
                next = queue.try_recv().ok();
            }
        }
        pb::RaftBatch { from: self.own_id, messages, ..pb::RaftBatch::default() }
    }
}

fn encode(message: &Message) -> Vec<u8> {
    message.write_to_bytes().expect("writing to memory cannot fail and every field is set")
}

/// Sends the snapshot that `message` announces, and reports the result to the Raft thread.
async fn send_snapshot(context: Arc<PeerContext>, dir: Arc<RaftDir>, message: Message) {
    let (to, index) = (message.to, message.get_snapshot().get_metadata().index);
    let arrived = deliver(&context, dir, message).await;
    match &arrived {
        Ok(()) => tracing::info!(raft.to = to, raft.index = index, "sent a snapshot"),
        Err(why) => {
            tracing::warn!(raft.to = to, raft.index = index, why, "failed to send a snapshot; it will be sent again")
        }
    }
    let arrived = arrived.is_ok();
    // Wait for queue space, because this command must not be lost. The state machine sends nothing
    // more to the member until it gets the result.
    drop(context.commands.send(RaftCommand::SnapshotSent { to, arrived }).await);
}

async fn deliver(context: &PeerContext, dir: Arc<RaftDir>, message: Message) -> Result<(), String> {
    let channel = context.connect(message.to).await.ok_or_else(|| "the member cannot be reached".to_owned())?;
    let (out, parts) = mpsc::channel(FRAMES_MAX);
    let levels = context.config.store.levels().into();
    let reading = tokio::task::spawn_blocking(move || read_frames(&dir, &message, levels, &out));
    let sent = RaftClient::new(channel).send_snapshot(context.with_proof(ReceiverStream::new(parts))).await;
    // If the file cannot be read completely, the other member reports an incomplete snapshot. The
    // read error is more precise, so return it instead.
    reading.await.map_err(|error| error.to_string())??;
    sent.map(drop).map_err(|status| status.to_string())
}

fn read_frames(
    dir: &RaftDir,
    message: &Message,
    levels: pb::FeatureLevels,
    out: &mpsc::Sender<pb::SnapshotPart>,
) -> Result<(), String> {
    let describe = |error| skep_proto::chain::chain(&error).to_string();
    let frames = snapshot::frames(dir, message.get_snapshot().get_metadata().index).map_err(describe)?;
    let announced = pb::SnapshotPart { message: encode(message), frame: Vec::new(), levels: Some(levels) };
    if out.blocking_send(announced).is_err() {
        return Ok(());
    }
    for frame in frames {
        let part = pb::SnapshotPart { frame: frame.map_err(describe)?, ..pb::SnapshotPart::default() };
        if out.blocking_send(part).is_err() {
            return Ok(());
        }
    }
    Ok(())
}
