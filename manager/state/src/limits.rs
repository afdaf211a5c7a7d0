//! Defines every limit on input from outside the managers, with the reason for each number.
//!
//! Managers have three kinds of callers. An **anonymous** caller presents no certificate. It can
//! only fetch the root certificate and join. A **node** presents a certificate that was signed by
//! the cluster's root. An **administrator** uses the daemon's socket. The sections of this file
//! follow the order in which a manager processes input: connections, requests, strings, and the
//! Raft log entries that a caller can cause.
//!
//! Two rules hold for all limits. First, a caller reaches its own limit before it can use up the
//! capacity that other callers need. Second, a request above a limit changes nothing, and the error
//! says which limit was exceeded.
//!
//! Changing [`ATTACHMENTS_MAX`], [`NETWORKS_MAX`] or [`OBJECTS_BYTES_MAX`] needs a new feature
//! level. The store's `apply` enforces these limits, and must act the same on all managers.
//!
//! This file does not define the valid ranges of single values, such as a signal number or an
//! amount of memory. Those are defined beside their checks in `skep_api::validate`, and the
//! limits that these checks use are in `skep_api::limits`.

use std::time::Duration;

pub use skep_api::limits::ROUTES_BYTES_MAX;
pub use skep_api::limits::{
    ALIASES_MAX, CONSTRAINT_VALUES_MAX, DISKS_MAX, DNS_NAME_LEN_MAX, HOOKS_MAX, MOUNTS_MAX, NODE_LABELS_BYTES_MAX,
    PLACEMENT_MAX, REQUEST_BYTES_MAX, RESTART_ATTEMPTS_MAX, SERVICE_NETWORKS_MAX, SERVICE_PORTS_MAX,
    SERVICE_TEXT_BYTES_MAX, STACK_PARTS_MAX, VOLUME_SLOTS_MAX,
};

// Limits on connections to the managers' port.

/// Maximum number of API tokens. A further token is refused.
pub(crate) const API_TOKENS_MAX: usize = 10_000;

/// Maximum number of logins of one user of a rule. A further one ends the oldest.
pub const USER_LOGINS_MAX: usize = 256;

/// Maximum number of logins of one rule. A further one ends the oldest.
pub(crate) const RULE_LOGINS_MAX: usize = 4_096;

/// Maximum number of log readers, and of tunnels, of one token. A further one is refused.
pub const TOKEN_STREAMS_MAX: usize = 64;

/// Maximum number of records in one audit report of a node. Further records are ignored.
pub const AUDIT_REPORT_RECORDS_MAX: usize = 4_096;

/// Maximum number of TLS handshakes in progress. At the limit, the address with the most handshakes
/// loses its oldest one to a new connection. The limit is high because thousands of agents
/// reconnect at once when a manager fails. Each handshake takes a millisecond, and needs
/// [`HANDSHAKE_BYTES_MAX`] plus a few kilobytes of memory (at most 50 MB in total).
pub(crate) const HANDSHAKES_MAX: usize = 2_048;

/// Time limit for a TLS handshake, including the wait for its first byte. A distant node on a slow
/// network needs one second.
pub const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(5);

/// Maximum number of bytes that a client may send during a TLS handshake. A TLS hello has up to 2
/// KB, and each certificate of a chain has 1 to 2 KB.
pub const HANDSHAKE_BYTES_MAX: usize = 16 << 10;

/// Rate limit cost of a handshake that fails or presents no certificate. Each address has a leaky
/// bucket for these costs, and its handshakes are delayed while the bucket is above [`ALLOWANCE`].
/// This allows a burst of 200 handshakes, and then 20 a second. A joining machine needs only two. A
/// handshake with a certificate empties the bucket.
pub const HANDSHAKE_PRICE: Duration = Duration::from_millis(50);

/// Maximum time that the rate limit ([`HANDSHAKE_PRICE`]) delays a handshake. The cap lets a real
/// node connect within its two-second timeout, even if it shares its address with an attacker. The
/// drawback is that the attacker can make one handshake a second per connection.
pub(crate) const HANDSHAKE_DELAY_MAX: Duration = Duration::from_secs(1);

/// Maximum number of connections without a certificate. Only a joining machine needs such a
/// connection, for less than a second. At the limit, a new connection evicts the oldest connection
/// of the address that has the most connections.
pub(crate) const ANONYMOUS_CONNECTIONS_MAX: usize = 256;

/// Idle timeout for a connection without a certificate. A joining machine sends its request
/// immediately.
pub(crate) const ANONYMOUS_IDLE_MAX: Duration = Duration::from_secs(5);

/// Maximum duration of a connection without a certificate. A machine that joins may have to wait
/// for an election and a write, which take a few seconds.
pub(crate) const ANONYMOUS_LIFE_MAX: Duration = Duration::from_secs(60);

/// Maximum number of connections with a certificate. A cluster has up to 10,000 nodes, and a worker
/// usually has one connection. At the limit, a new connection evicts the oldest connection of the
/// node that has the most connections.
pub(crate) const NODE_CONNECTIONS_MAX: usize = 16_384;

/// Maximum number of connections per node. Managers need the most connections: one for Raft, eight
/// for forwarded calls, two for the agent, and some short-lived ones. At the limit, a new
/// connection evicts the node's oldest one. So after a power failure, a node's dead connections
/// cannot prevent it from reconnecting.
pub(crate) const CONNECTIONS_PER_NODE_MAX: usize = 32;

/// Number of file descriptors that are reserved for the daemon's files, containers and local
/// socket. At most half of all descriptors are reserved. Connections may use only the rest, so a
/// daemon with a low descriptor limit accepts fewer connections.
pub(crate) const FILES_RESERVED: usize = 1_024;

// Limits on requests to the managers' port.

/// Maximum number of concurrent calls on a connection with a certificate. Only a manager that
/// forwards calls needs many.
pub(crate) const STREAMS_MAX: u32 = 1_024;

/// Maximum number of forwarded calls on one connection to the leader. At the limit, the manager
/// opens another connection. This is half of [`STREAMS_MAX`], so a forwarded call never has to wait
/// for a free HTTP/2 stream.
pub const FORWARDED_CALLS_MAX: usize = 512;

/// Maximum number of connections to the leader. If all of them are full, further calls are refused.
/// Normal use needs far fewer connections.
pub const FORWARD_CONNECTIONS_MAX: usize = 8;

/// HTTP/2 flow control window of one call: how many unread bytes a node may send.
pub const CALL_WINDOW: u32 = 1 << 20;

/// HTTP/2 flow control window of a node's connection: the limit on unread bytes over all its calls.
/// A full window would block the node's heartbeats. Slow tasks leave the data of forwarded tunnels
/// unread, so the window is large enough for [`TUNNELS_MAX`] tunnels and all copies of images.
pub const CONNECTION_WINDOW: u32 = 320 * CALL_WINDOW;

/// Maximum number of open connections between users and tasks. A command such as `exec` needs one
/// or two.
pub const TUNNELS_MAX: usize = 128;

/// Maximum number of images that are copied between nodes at the same time. At the limit, other
/// nodes must wait. All copies pass through the leader, and [`CONNECTION_WINDOW`] is large enough
/// for the copies and the tunnels together.
pub const IMAGE_COPIES_MAX: usize = 32;

/// Maximum number of images that one node receives at the same time. An agent copies one image at a
/// time. The limit is two because the leader may still count the previous copy as running.
pub const IMAGE_COPIES_PER_NODE_MAX: usize = 2;

/// Time limit for copying one image, so that a slow sender cannot delay a task forever. This time
/// is enough for 4 GB at 10 Mbit/s.
pub const IMAGE_COPY_TIME_MAX: Duration = Duration::from_secs(3_600);

/// Maximum size in bytes of a message in a tunnel. Both ends send at most 32 KiB at once.
pub const TUNNEL_MESSAGE_BYTES_MAX: usize = 64 << 10;

/// Maximum number of concurrent calls on a connection without a certificate. A joining machine
/// makes one call at a time.
pub(crate) const ANONYMOUS_STREAMS_MAX: u32 = 4;

/// Number of calls that are answered without delay on a connection without a certificate. A joining
/// machine makes only one call on each connection.
pub(crate) const ANONYMOUS_CALLS_FREE: usize = 4;

/// Delay for each call on a connection without a certificate, after the first
/// [`ANONYMOUS_CALLS_FREE`] calls. With this delay, all such connections together can make at most
/// 2,000 calls a second.
pub(crate) const ANONYMOUS_PAUSE: Duration = Duration::from_millis(500);

/// HTTP/2 flow control window for a caller without a certificate: how many unread bytes it may
/// send. This is the smallest window that HTTP/2 allows for a connection. Together, all such
/// callers can use at most 16 MB of memory.
pub(crate) const ANONYMOUS_WINDOW: u32 = (64 << 10) - 1;

/// Maximum size of all headers of one request in bytes. gRPC sends a few hundred bytes.
pub const HEADERS_BYTES_MAX: u32 = 16 << 10;

/// Maximum size in bytes of a certificate or membership request. A signing request has 500 bytes,
/// and a machine description has a few hundred. Callers without a certificate can send no other
/// requests, so this limit also caps the memory for their partly received requests at 32 MB.
pub const JOIN_BYTES_MAX: usize = 32 << 10;

/// Maximum number of certificate or membership requests that are read from workers at the same
/// time. Further requests wait. So the unfinished requests need at most 32 MB of memory.
pub const WORKER_REQUESTS_MAX: usize = 1_024;

/// Maximum number of certificate or membership requests that are read from one node at the same
/// time. Further requests wait. An agent sends one request at a time, but unfinished requests on
/// its broken connections may still count. An attacker needs at least 256 nodes to reach
/// [`WORKER_REQUESTS_MAX`] and delay the other nodes.
pub const WORKER_REQUESTS_PER_NODE_MAX: usize = 4;

/// Timeout for receiving a complete certificate or membership request.
pub const JOIN_TIME_MAX: Duration = Duration::from_secs(10);

// Limits on strings in requests.

/// Maximum size of a certificate signing request in bytes. A request has about 400 bytes with a
/// P-256 key, and 1,700 bytes with a 4096-bit RSA key.
pub const SIGNING_REQUEST_BYTES_MAX: usize = 8 << 10;

/// Maximum size in bytes of a PEM-encoded root certificate or key. A root certificate with a
/// 4096-bit RSA key has 2,000 bytes.
pub const PEM_LEN_MAX: usize = 64 * 1024;

// Limits on messages from agents. The string length limits are defined in the model instead,
// because agents use them to shorten long strings before sending.

pub use skep_proto::model::text::{ENGINE_LABELS_BYTES_MAX, NAME_BYTES_MAX, REASON_BYTES_MAX};

/// Maximum number of managers that an agent may list in its `Hello` message. No Raft group is
/// larger.
pub const MANAGERS_NAMED_MAX: usize = 64;

// Limits on calls about tasks and networks.

/// Maximum number of network attachments on one node. Further attachments are refused, because each
/// change copies the whole list.
pub(crate) const ATTACHMENTS_MAX: usize = 1_024;

/// Maximum number of DNS names of a container on one network. Each node on the network stores the
/// names. A container usually has fewer than five.
pub const ATTACHMENT_NAMES_MAX: usize = 64;

/// Maximum length of a DNS name or a container id in a network attachment. A valid DNS name is
/// never longer, and a container id has 64 characters.
pub const ATTACHMENT_TEXT_LEN_MAX: usize = 253;

/// Maximum total size in bytes of the DNS names in one network attachment. The limit exists because
/// a node object contains all of the node's attachments and must fit into one API reply.
pub const ATTACHMENT_NAMES_BYTES_MAX: usize = 1_024;

/// Maximum time to wait for a node to accept a tunnel.
pub const TUNNEL_ACCEPT_TIME_MAX: Duration = Duration::from_secs(10);

/// Maximum time to wait for a node's report about its networks. The node sends test packets for up
/// to six seconds.
pub const NETWORK_REPORT_TIME_MAX: Duration = Duration::from_secs(30);

/// Maximum number of other nodes that a node asks for one image. If none of them has the image, the
/// task fails. The limit is low so that the user sees this error soon.
pub const IMAGE_SOURCES_MAX: usize = 8;

/// Limits the search for a node that has an image: the leader scans at most this many tasks and
/// this many nodes. Any node can start a search, so the cost must not grow with the cluster size.
pub const IMAGE_SEARCH_MAX: usize = 2_000;

/// Maximum number of manifests, configurations and layers of one image of the cluster, with all its
/// platforms. A larger image is refused.
pub const IMAGE_BLOBS_MAX: usize = 4_096;

// Limits on the streams of agents and managers.

/// A stream is closed if the agent sends no `Hello` message within this time. An agent sends the
/// message immediately, so the time only has to allow for a slow network.
pub const HELLO_TIME_MAX: Duration = Duration::from_secs(10);

/// Maximum number of concurrent readers of logs. Each reader needs a stream and some queues. A
/// cluster rarely has more than a few readers.
pub const LOG_READERS_MAX: usize = 256;

/// Maximum size in bytes of a proposal, which becomes one Raft log entry. This size is enough for
/// about 500,000 task placements. A larger proposal is refused, and must be split.
pub(crate) const ENTRY_BYTES_MAX: usize = 32 << 20;

/// Maximum size in bytes of a Raft message from another manager: [`ENTRY_BYTES_MAX`] plus some
/// overhead.
pub(crate) const RAFT_MESSAGE_BYTES_MAX: usize = 40 << 20;

/// Maximum number of snapshots that are received at the same time. Only the leader sends snapshots.
/// But after a leader change, the transfers from the old and the new leader can overlap.
pub(crate) const RECEIVED_SNAPSHOTS_MAX: usize = 2;

/// Maximum number of managers to contact to verify a node's claim that the cluster was recovered
/// and has a newer epoch. This limit and a pause after each claim keep false claims from causing
/// much work.
pub const CLAIM_MANAGERS_MAX: usize = 16;

// Rate limits on the work that one node can cause for the leader. Each message has a cost, measured
// in time. The leader adds the cost to the node's debt, which decreases as time passes (a leaky
// bucket). While the debt is above [`ALLOWANCE`], the leader reads no further messages from this
// node. Other nodes are not affected.

/// Burst size of the rate limit. The leader stops reading a node's messages while the node's debt
/// (its accumulated cost) is above this value. The value allows 10,000 task changes at once, for
/// example ten changes for each of 1,000 tasks.
pub const ALLOWANCE: Duration = Duration::from_secs(10);

/// Rate limit cost of each message from an agent. This cost allows 2,000 messages a second, far
/// more than an agent needs. An agent sends one heartbeat a second, or up to 20 a second if it runs
/// tasks that must stop when the node is disconnected.
pub const MESSAGE_PRICE: Duration = Duration::from_micros(500);

/// Additional rate limit cost per KiB of a message. It allows 2 MiB a second.
pub const KIB_PRICE: Duration = Duration::from_micros(500);

/// Additional rate limit cost of each task in a report. It allows 10,000 tasks a second. A machine
/// starts a few hundred containers a second, and reports each of them up to five times.
pub const TASK_PRICE: Duration = Duration::from_micros(100);

/// Additional rate limit cost of a `Hello` message, a changed node description or changed
/// credentials. The cost is high because the leader must write a Raft log entry or check all tasks
/// of the node. After a short burst, an agent sends its description at most once a second.
pub const ENTRY_PRICE: Duration = Duration::from_millis(500);

/// Additional rate limit cost of a message that the leader partly rejects, because each rejection
/// writes a log line.
pub const REFUSAL_PRICE: Duration = Duration::from_millis(100);

/// Rate limit cost of attaching a container to a network, or of detaching it. These calls are
/// limited because each one writes a Raft log entry. They have their own leaky bucket, and are
/// refused while the bucket is above [`ALLOWANCE`]. This allows a burst of 500, then 50 a second.
pub const ATTACHMENT_PRICE: Duration = Duration::from_millis(20);

/// Rate limit cost of a report about the move of a volume, which writes a Raft log entry. An agent
/// sends about one a second. These reports have their own limit: a burst of 500, then 50 a second.
pub const VOLUME_REPORT_PRICE: Duration = Duration::from_millis(20);

/// Rate limit cost of a request to find or copy an image. A limit is needed because each copy is
/// logged. These requests have their own limit: a burst of 100, and then 10 a second.
pub const IMAGE_REQUEST_PRICE: Duration = Duration::from_millis(100);

// Limits on the objects that users create. A list of objects is a stream with one message for each
// object, and gRPC limits a message to 4 MiB.

/// Maximum number of networks. The limit exists because choosing a subnet checks every network.
pub(crate) const NETWORKS_MAX: usize = 10_000;

/// Maximum total size in bytes of all named objects, such as secrets and configs. Each manager
/// keeps them in memory, and a new manager receives all of them. The limit allows about 500 secrets
/// of the largest size.
pub(crate) const OBJECTS_BYTES_MAX: usize = 256 << 20;

/// Maximum number of faults that are kept for the edge of one node. Further ones are dropped.
pub const EDGE_FAULTS_MAX: usize = 1_000;

/// Maximum length of a text in such a fault. A longer one is shortened.
pub const EDGE_FAULT_BYTES_MAX: usize = 512;

/// Maximum size of a registry login in bytes. The tokens of some cloud registries have a few
/// kilobytes.
pub const LOGIN_BYTES_MAX: usize = 16 << 10;

/// Maximum lifetime that a join token can have: one year. For a longer time, the user can create a
/// token that never expires.
pub const TOKEN_LIFE_MAX: Duration = Duration::from_secs(366 * 24 * 3600);

/// Highest usage limit that a join token can have: one million. No cluster has that many nodes.
pub const TOKEN_USES_MAX: u32 = 1_000_000;

// Limits on the streams that users read.

/// Maximum number of concurrent backups. Further backups are refused, because a running backup
/// keeps a copy of every object that changes.
pub const BACKUPS_MAX: usize = 2;

/// Timeout for a backup. A manager can send a million tasks (110 to 200 MB) in a few seconds, and
/// the timeout is long enough even for a client that reads only 1/3 MB per second.
///
/// The timeout ends a backup whose client has stopped reading. Such a backup wastes memory, because
/// it keeps a copy of each object that changes. In the worst case, these copies need as much memory
/// as the state itself.
pub const BACKUP_TIME_MAX: Duration = Duration::from_secs(600);

/// Maximum number of nodes listed as pending in the progress output of a root rotation. Further
/// nodes are only counted, because most terminals cannot show more lines.
pub const WAITING_NODES_SHOWN_MAX: usize = 64;

/// Maximum size of a maintenance page. Each node that accepts clients keeps it in memory.
pub const PAUSE_PAGE_BYTES_MAX: usize = 128 << 10;

/// A stack whose pauses have this size cannot pause a further single host.
pub const STACK_PAUSES_BYTES_MAX: usize = 1 << 20;
