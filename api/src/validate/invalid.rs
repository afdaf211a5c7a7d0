//! The reasons why a spec is invalid.

use skep_proto::model::template::TemplateError;

/// Maximum number of characters of user input that are shown in an error message.
const TEXT_SHOWN: usize = 80;

/// The reason why a spec was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Invalid {
    /// A number is out of range.
    #[error("use {value} as {field}: it must be {rule}")]
    Number {
        /// Description of the field for the user.
        field: &'static str,
        /// The given value with its unit.
        value: String,
        /// The valid range.
        rule: &'static str,
    },
    /// The settings of the autoscaler cannot work.
    #[error("scale the service automatically: {rule}")]
    Autoscale {
        /// The reason.
        rule: &'static str,
    },
    /// The number of replicas is outside the bounds of the autoscaler.
    #[error(
        "run {replicas} replicas: the service scales automatically between {min} and {max}; change these bounds with \
         --replicas-min and --replicas-max"
    )]
    Replicas {
        /// The requested number.
        replicas: u32,
        /// The lower bound.
        min: u32,
        /// The upper bound.
        max: u32,
    },
    /// A reservation exceeds the limit.
    #[error("reserve {reserved} with a limit of {limit}: a reservation cannot exceed the limit")]
    OverLimit {
        /// The reservation with its unit.
        reserved: String,
        /// The limit with its unit.
        limit: String,
    },
    /// An environment variable has no name or contains a zero byte.
    #[error("use {text:?} in the environment: {rule}")]
    Env {
        /// The given variable.
        text: String,
        /// The reason why it is invalid.
        rule: &'static str,
    },
    /// A string in the spec has the wrong format.
    #[error("use {text:?} as {field}: {rule}")]
    Text {
        /// Description of the field for the user.
        field: &'static str,
        /// The given text.
        text: String,
        /// The reason why it is invalid.
        rule: &'static str,
    },
    /// A placeholder is unknown or malformed.
    #[error(transparent)]
    Template(#[from] TemplateError),
    /// A string in the spec is longer than Linux accepts.
    #[error(
        "use {} as {field}: it has up to {length} bytes, and Linux allows {max} at most; use a shorter one",
        shown(text)
    )]
    TooLong {
        /// Description of the field for the user.
        field: &'static str,
        /// The given text.
        text: String,
        /// Length of the text in bytes, with the longest possible value for each placeholder.
        length: usize,
        /// Maximum length in bytes.
        max: usize,
    },
    /// The container's hostname includes the node's hostname, and becomes too long on one of the
    /// nodes.
    #[error(
        "use {text:?} as the hostname: on node {node} it has up to {length} bytes, and Linux allows {max} at most; \
         use a shorter one, or keep the service off this node with a constraint"
    )]
    HostnameOnNode {
        /// The given hostname.
        text: String,
        /// Hostname of the node.
        node: String,
        /// Length of the expanded text on that node, in bytes.
        length: usize,
        /// Maximum length in bytes.
        max: usize,
    },
    /// A string in the spec contains a zero byte.
    #[error("use {text:?} in {field}: it contains a zero byte, which no program can receive")]
    ZeroByte {
        /// Description of the field for the user.
        field: &'static str,
        /// The given text.
        text: String,
    },
    /// No node could satisfy the constraint.
    #[error("use the constraint {text:?}: {rule}")]
    Constraint {
        /// The given constraint.
        text: String,
        /// The reason why it is invalid.
        rule: &'static str,
    },
    /// A setting conflicts with the rest of the spec.
    #[error("use {setting}: {rule}")]
    Setting {
        /// Description of the setting for the user.
        setting: &'static str,
        /// The reason why it is invalid.
        rule: &'static str,
    },
    /// A placement preference is malformed.
    #[error("use the placement preference {text:?}: {rule}")]
    Preference {
        /// The given placement preference.
        text: String,
        /// The reason why it is invalid.
        rule: &'static str,
    },
    /// A published port occurs twice.
    #[error(
        "publish port {port} twice: a service can publish each port only once, or with the same settings on several \
         addresses that do not overlap"
    )]
    PortTwice {
        /// The published port.
        port: u16,
    },
    /// Several tasks on one node would use the same host-mode port.
    #[error(
        "publish port {port} in host mode with {replicas} replicas, up to {per_node} on one node: only one task on a \
         node can use the port; use max-replicas-per-node 1 or mode ingress"
    )]
    HostPort {
        /// The published port.
        port: u16,
        /// Number of replicas.
        replicas: u32,
        /// Maximum number of replicas on one node.
        per_node: u32,
    },
    /// The restart limit can never be reached, because the delays are longer than the window.
    #[error(
        "limit restarts to {attempts} within {} with a delay of {}: {attempts} restarts take longer than the window, \
         so the limit could never be reached; use a window of more than {}",
        span(*window_ms), span(*delay_ms), span(*least_ms)
    )]
    RestartWindow {
        /// The restart limit.
        attempts: u32,
        /// Length of the window in which restarts count for the limit.
        window_ms: u64,
        /// Delay between two restarts.
        delay_ms: u64,
        /// Sum of the delays of all restarts up to the limit.
        least_ms: u64,
    },
    /// The update order `start-first` would briefly run two tasks in one slot, which a
    /// single-writer service forbids.
    #[error(
        "start the new task first in an update: with --on-disconnect stop-after no two tasks of the service may run \
         at the same time; use --update-order stop-first"
    )]
    StartFirst,
    /// A global service cannot have a minimum number of available tasks.
    #[error(
        "keep tasks of a global service available: it has one task on each node, and a drained node gets none; \
         --min-available is for replicated services"
    )]
    GlobalMinimum,
    /// The spec contains too many items of a kind, or too many bytes of text.
    #[error("use {count} {what}: at most {max} are supported")]
    TooMany {
        /// Description of the items for the user.
        what: &'static str,
        /// Number of items in the spec.
        count: usize,
        /// Maximum number of items.
        max: usize,
    },
    /// The key of a key-value pair is empty.
    #[error("use an empty {what}")]
    Empty {
        /// Description of the key for the user.
        what: &'static str,
    },
}

/// Puts a string in quotation marks for an error message. A long string is shortened.
fn shown(text: &str) -> String {
    match text.char_indices().nth(TEXT_SHOWN) {
        Some((end, _)) => format!("{:?}...", &text[..end]),
        None => format!("{text:?}"),
    }
}

/// Formats a duration as a user would write it.
fn span(ms: u64) -> String {
    if ms.is_multiple_of(1_000) { format!("{}s", ms / 1_000) } else { format!("{ms}ms") }
}
