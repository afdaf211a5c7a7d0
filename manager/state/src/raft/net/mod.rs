//! Connections between the members of the Raft group.
//!
//! - **Streams:** this module keeps two outgoing streams to each other member. One stream carries
//!   small urgent messages (heartbeats, votes, acknowledgements), the other carries entries. So a
//!   large message does not delay heartbeats. The module also sends snapshots and fills the address
//!   book.
//! - **Input and output:** the module sends the messages of the state machine. Each message from
//!   another member becomes a command for the Raft thread.
//! - **Network delays:** the Raft thread never waits for the network. A message that does not fit
//!   into the queue is dropped, and the state machine sends it again later.
//! - **Flow control:** an incoming stream is read only as fast as the Raft thread handles the
//!   messages. If there are too many messages, they wait at the sender.
//! - **Snapshots** are sent from file to file in frames. Neither side holds the whole file in
//!   memory.
//! - **Addresses:** this module first tries the address that a member has reported, and then the
//!   address in the cluster state. So a member with a new address can be reached as soon as it has
//!   opened a stream to this manager.
//! - **Feature levels:** each stream and each snapshot starts with the sender's feature levels.
//!   Incompatible levels are refused before any message is handled ([`crate::feature`]).
//! - **Broken streams:** this module reports each broken stream to the state machine at once. When
//!   a member's process exits, its connections close immediately. So a broken stream reveals the
//!   failure much sooner than a heartbeat timeout does.
//! - **Crash:** streams end and messages are lost, which Raft tolerates.
//!
//! Read [`super::address_book`] for addresses, [`streams`] for outgoing messages and snapshots,
//! [`service`] for incoming ones, and [`refusal`] for the errors that tell a sender why it was
//! refused.

mod refusal;
pub(super) mod service;
mod streams;

pub use service::RaftService;
pub use streams::PeerConfig;
pub(super) use streams::PeerStreams;
