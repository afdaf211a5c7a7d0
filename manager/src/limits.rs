//! Defines every limit on input from outside the managers, with the reason for each number.
//!
//! Managers have three kinds of callers. An **anonymous** caller shows no certificate. It can only
//! fetch the root certificate and join. A **node** shows a certificate that the cluster's root
//! signed. An **administrator** uses the daemon's socket. The sections are in the order in which a
//! manager processes input: connections, requests, texts, and the log entries that a caller can
//! cause.
//!
//! Two rules hold for all limits. A caller reaches its own limit before it can use up the capacity
//! that other callers need. A request above a limit changes nothing and gets an error that names
//! the limit.

use std::time::Duration;

// Limits on connections to the managers' port.

/// Maximum number of connections whose TLS handshake is not finished. If a manager fails, thousands
/// of agents connect to the other managers at the same time. A handshake takes a millisecond. Each
/// connection needs at most [`HANDSHAKE_BYTES_MAX`] and a few kilobytes more, so all of them need
/// 50 MB of memory. At the limit, a new connection evicts the oldest handshake of the address that
/// has the most handshakes.
pub const HANDSHAKES_MAX: usize = 2_048;

/// Time limit for a TLS handshake, including the wait for its first byte. A distant node on a slow
/// line needs one second.
pub const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(5);

/// Maximum number of bytes that a client may send during a TLS handshake. A TLS hello has up to 2
/// KB, and each certificate of a chain has 1 to 2 KB.
pub const HANDSHAKE_BYTES_MAX: usize = 16 << 10;

/// Maximum number of connections without a certificate. Only a joining machine needs such a
/// connection, for less than a second. At the limit, a new connection evicts the oldest connection
/// of the address that has the most connections.
pub const ANONYMOUS_CONNECTIONS_MAX: usize = 256;

/// Time without a request after which a connection without a certificate ends. A machine that joins
/// sends its request immediately.
pub const ANONYMOUS_IDLE_MAX: Duration = Duration::from_secs(5);

/// Maximum duration of a connection without a certificate. A machine that joins may have to wait
/// for an election and a write, which take a few seconds.
pub const ANONYMOUS_LIFE_MAX: Duration = Duration::from_secs(60);

/// Maximum number of connections with a certificate. A cluster has up to 5,000 nodes, and each node
/// has one or two connections. At the limit, a new connection evicts the oldest connection of the
/// node that has the most connections.
pub const NODE_CONNECTIONS_MAX: usize = 16_384;

/// Maximum number of connections of one node. A manager needs the most connections: one for Raft,
/// eight for forwarded calls, two for its agent, and some short-lived ones. At the limit, a new
/// connection evicts the oldest. So a node that restarts after a power cut is not locked out by its
/// dead connections.
pub const CONNECTIONS_PER_NODE_MAX: usize = 32;

/// Number of file descriptors that are reserved for other parts of the daemon: files, containers
/// and the local socket. If the machine allows the daemon only few descriptors, fewer connections
/// are accepted.
pub const FILES_RESERVED: usize = 1_024;

// Limits on requests to the managers' port.

/// Maximum number of concurrent calls on a connection with a certificate. An agent has one call for
/// its session and one for log requests. It also has one call for each user who reads its logs, and
/// a few others.
pub const STREAMS_MAX: u32 = 1_024;

/// Maximum number of bytes that a node may send in one call before the manager reads them.
pub const CALL_WINDOW: u32 = 1 << 20;

/// Maximum number of unread bytes in all calls of a node's connection. If a user is slow, the
/// manager stops reading the log lines or tunnel data for that user. A node has at most 64 log
/// readers and [`TUNNELS_MAX`] tunnels, so these calls can never use up the window that its
/// heartbeats need.
pub const CONNECTION_WINDOW: u32 = 256 * CALL_WINDOW;

/// Maximum number of open connections between users and tasks. A command such as `exec` needs one
/// or two.
pub const TUNNELS_MAX: usize = 128;

/// Maximum size in bytes of a message in a tunnel. Both ends send at most 32 KiB at once.
pub const TUNNEL_MESSAGE_BYTES_MAX: usize = 64 << 10;

/// Maximum number of concurrent calls on a connection without a certificate. A machine that joins
/// makes one call after the other.
pub const ANONYMOUS_STREAMS_MAX: u32 = 4;

/// Number of calls that are answered without delay on each connection without a certificate. A
/// machine that joins makes one call on each connection.
pub const ANONYMOUS_CALLS_FREE: usize = 4;

/// Delay of each call after the first [`ANONYMOUS_CALLS_FREE`] on a connection without a
/// certificate. All such connections together can then make at most 2,000 calls a second.
pub const ANONYMOUS_PAUSE: Duration = Duration::from_millis(500);

/// Maximum number of bytes that a caller without a certificate may send before the manager reads
/// them. HTTP/2 allows no smaller window for a connection. All these callers together can fill 16
/// MB of memory.
pub const ANONYMOUS_WINDOW: u32 = (64 << 10) - 1;

/// Maximum size of all headers of one request in bytes. gRPC sends a few hundred bytes.
pub const HEADERS_BYTES_MAX: u32 = 16 << 10;

/// Maximum size in bytes of a request about certificates or membership. A signing request has 500
/// bytes, and the description of a machine has a few hundred. Callers without a certificate can
/// send no other requests, so their unfinished requests need at most 32 MB of memory.
pub const JOIN_BYTES_MAX: usize = 32 << 10;

/// Maximum number of requests about certificates or membership that are read from workers at the
/// same time. Further requests wait. So the unfinished requests need at most 32 MB of memory.
pub const WORKER_REQUESTS_MAX: usize = 1_024;

/// Maximum number of requests about certificates or membership that are read from one node at the
/// same time. Further requests of the node wait. An agent makes one request at a time, but its
/// requests on broken connections may still be counted. With this limit, it takes at least 256
/// hostile nodes to delay the other nodes.
pub const WORKER_REQUESTS_PER_NODE_MAX: usize = 4;

/// Maximum time until a request about certificates or membership has arrived completely.
pub const JOIN_TIME_MAX: Duration = Duration::from_secs(10);

/// Maximum size in bytes of any other request. This is the default limit of the gRPC library. Every
/// valid change of a service is smaller: see `api::validate`. A manager that forwards a request
/// keeps a copy until the leader's answer begins, so that it can retry. A stream of messages that
/// exceeds this size is not copied.
pub const REQUEST_BYTES_MAX: usize = 4 << 20;

// Limits on texts in requests.

/// Maximum size of a certificate signing request in bytes. With a P-256 key it has about 400 bytes,
/// with a 4096-bit RSA key 1,700.
pub const SIGNING_REQUEST_BYTES_MAX: usize = 8 << 10;

// Limits on messages of agents. The limits on their texts are defined in the model, because the
// agents need them too: each agent shortens its texts before it sends them.

pub use skep_proto::model::text::{ENGINE_LABELS_BYTES_MAX, NAME_BYTES_MAX, REASON_BYTES_MAX};

/// Maximum number of managers that an agent may name in its hello. No Raft group is larger.
pub const MANAGERS_NAMED_MAX: usize = 64;

/// Maximum size in bytes of an agent's message with log lines. An agent sends up to 256 KiB and one
/// more line of 16 KiB. The user gets the same lines in one message of at most 4 MiB, with names
/// added to each line.
pub const LOG_MESSAGE_BYTES_MAX: usize = 1 << 20;

// Rate limits on the work that one node can cause for the leader. Each message has a cost, which is
// a duration. The leader adds the cost to the node's counter, and the counter decreases as time
// passes. While the counter is above [`ALLOWANCE`], the leader reads no further messages of this
// node. Other nodes are not affected.

/// Maximum value of a node's cost counter before the leader stops reading its messages. It allows
/// 10,000 changes of tasks at once, for example ten changes of each of 1,000 tasks.
pub const ALLOWANCE: Duration = Duration::from_secs(10);

/// Cost of each message. It allows 2,000 messages a second. An agent sends one heartbeat a second,
/// or up to 20 if it has tasks that stop when the node is disconnected.
pub const MESSAGE_PRICE: Duration = Duration::from_micros(500);

/// Additional cost of each kibibyte of a message. It allows 2 MiB a second.
pub const KIB_PRICE: Duration = Duration::from_micros(500);

/// Additional cost of each task in a report. It allows 10,000 tasks a second. A machine starts a
/// few hundred containers a second, and reports each of them up to five times.
pub const TASK_PRICE: Duration = Duration::from_micros(100);

/// Additional cost of a hello, a changed description or changed credentials. The leader writes a
/// separate log entry for each of these messages, or checks everything on the node. An agent
/// describes its machine once a minute, and whenever it has a problem.
pub const ENTRY_PRICE: Duration = Duration::from_millis(500);

/// Additional cost of a message that the leader partly rejects. The leader logs a line for each
/// rejection.
pub const REFUSAL_PRICE: Duration = Duration::from_millis(100);

/// Cost of connecting a container to an attachable network, or of disconnecting it. Each call
/// writes a log entry. These calls have their own counter, and are refused above [`ALLOWANCE`].
/// This cost allows a burst of 500 calls, and then 50 a second.
pub const ATTACHMENT_PRICE: Duration = Duration::from_millis(20);

// Limits on objects that users store. A list of objects is a stream with one message for each
// object, and gRPC limits a message to 4 MiB.

/// Maximum number of published ports of one service. Each port adds a firewall rule on every node.
pub const SERVICE_PORTS_MAX: usize = 1_024;

/// Maximum size in bytes of all texts of one service. The texts are written in one log entry and
/// sent once to every node that runs the service. A list of services contains the current and the
/// previous texts of each service.
pub const SERVICE_TEXT_BYTES_MAX: usize = 500 << 10;

/// Maximum number of constraints and spread preferences of one service. The scheduler checks each
/// of them for each node.
pub const PLACEMENT_MAX: usize = 64;

/// Maximum size in bytes of all labels that users put on one node.
pub const NODE_LABELS_BYTES_MAX: usize = 32 << 10;

/// Maximum value that a user can set as the restart limit of a service. A task stores the time of
/// each restart in six bytes.
pub const RESTART_ATTEMPTS_MAX: u32 = 10_000;
