//! The limits of specs and requests, which the `skep` command checks too. `skep_manager::limits` has
//! all others.

pub use skep_proto::model::text::NAME_BYTES_MAX;

/// Default maximum size of a request in bytes, as in the gRPC library. Every valid service update
/// is smaller: see `validate`. When a manager forwards a request, it also buffers up to this
/// many bytes for retries, until the leader responds. A larger streaming request is not buffered.
pub const REQUEST_BYTES_MAX: usize = 4 << 20;

/// Maximum number of services in one stack deploy. The stack's networks, secrets and configs
/// together have a separate limit of the same size. A larger stack is refused, because planning its
/// deploy would lock the cluster state for too long.
pub const STACK_PARTS_MAX: usize = 1_024;

/// Maximum total size in bytes of all strings in a service spec. A spec must be small, because it
/// is written in one Raft log entry and sent to every node that runs the service. Also, a service
/// listing contains two specs per service: the current one and the previous one.
pub const SERVICE_TEXT_BYTES_MAX: usize = 500 << 10;

/// Maximum number of published ports of one service. Each port adds a firewall rule on every node.
pub const SERVICE_PORTS_MAX: usize = 1_024;

/// Maximum number of networks of one service. Each network adds an interface to every task.
pub const SERVICE_NETWORKS_MAX: usize = 64;

/// Maximum number of aliases of a service on one network. Each node on the network stores the
/// aliases.
pub const ALIASES_MAX: usize = 64;

/// Maximum length of a DNS name. *Source*: RFC 1035, section 2.3.4.
pub const DNS_NAME_LEN_MAX: usize = 253;

/// Maximum number of constraints and spread preferences of one service. The scheduler checks each
/// of them for each node.
pub const PLACEMENT_MAX: usize = 64;

/// Maximum number of values in the list of one constraint. The scheduler checks every value for
/// every node.
pub const CONSTRAINT_VALUES_MAX: usize = 1_000;

/// Maximum number of replicas in a service with per-replica volumes. The limit exists because the
/// service object records the node of each replica and must fit into one message.
pub const VOLUME_SLOTS_MAX: u32 = 10_000;

/// Maximum number of mounts, secrets and configs of one container. Each of them needs a mount in
/// the kernel, and each mount slows down the start of the container.
pub const MOUNTS_MAX: usize = 512;

/// Maximum number of disks that one I/O limit of a container (such as the read rate) may list. Each
/// disk's value is written to the cgroup when a task starts. Few machines have more disks.
pub const DISKS_MAX: usize = 64;

/// Maximum number of hooks per container. They run sequentially, so each hook makes the task start
/// or stop more slowly.
pub const HOOKS_MAX: usize = 32;

/// Highest restart limit that a user can set for a service. A task stores a six-byte timestamp for
/// each restart.
pub const RESTART_ATTEMPTS_MAX: u32 = 10_000;

/// Maximum size in bytes of all labels that users put on one node.
pub const NODE_LABELS_BYTES_MAX: usize = 32 << 10;

/// Maximum size of the routes of one service, and of the settings of the edges. It is enough for 10,000
/// hosts. A larger spec is refused.
pub const ROUTES_BYTES_MAX: usize = 400 << 10;
