//! The reasons why the guard refuses a call.

use skep_proto::model::api_token::BearerTokenError;
use skep_proto::model::{Allowance, ApiRole, TaskId};

use skep_manager_state::limits::TOKEN_STREAMS_MAX;
use skep_manager_swarm::requests::lookup::LookupError;

/// A refusal. Each text names the missing right.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum GuardError {
    #[error(transparent)]
    Shape(#[from] BearerTokenError),
    #[error(
        "accept the token: it is wrong, was removed, or belongs to another swarm; ask an admin for a new one, or log in again"
    )]
    UnknownToken,
    #[error("accept the token {0}: it has expired; ask an admin for a new one")]
    Expired(String),
    #[error("accept the login {0}: it has expired; log in again")]
    LoginExpired(String),
    #[error("accept the call of a task: it does not run on this node with an API socket")]
    NoSocket,
    #[error("call {0}: an API socket only shows the state of the swarm; use a token")]
    ReadOnlySocket(String),
    #[error("{0}: no token has this right; use the local socket of a manager")]
    NoRule(String),
    #[error("{action}: this needs the role {needed}, and the token has the role {role}; use another token")]
    Role { action: String, needed: ApiRole, role: ApiRole },
    #[error("use {object}: the token is limited to the stack {own}; this needs a token {}",
        stack.as_ref().map_or("without `--stack`".to_owned(), |stack| format!("with `--stack {stack}`")))]
    Stack { object: String, stack: Option<String>, own: String },
    /// The answer is the same whether the object is missing or belongs to another stack.
    #[error("{answer}")]
    NotFound { answer: LookupError, is_foreign: bool },
    /// The words are those for a missing task.
    #[error("find task \"{0}\": there is no such task")]
    ForeignTask(TaskId),
    #[error("find the stack: the request names none; the token is limited to the stack {0}")]
    UnnamedStack(String),
    #[error("use {object}: it is outside of the token's stacks; this needs a token with `--allow {needed}`")]
    Foreign { object: String, needed: Allowance },
    #[error(
        "store {object}: it would belong to no stack, and the token is limited to its stacks; add the label `{label}`"
    )]
    NoOwner { object: String, label: String },
    #[error(
        "give service {service} the name {name} on network {network}: it is a name of another stack; choose another alias, hostname or name"
    )]
    DnsName { service: String, name: String, network: String },
    #[error("call {0}: the token has {TOKEN_STREAMS_MAX} such calls open; end some of them")]
    Streams(String),
    #[error("connect to a task: this needs a token with `--allow-exec`")]
    Exec,
    #[error("use service {service}: it reaches beyond its stack; this needs a token with `{}`{}",
        needed.iter().map(|it| format!("--allow {it}")).collect::<Vec<_>>().join(" "),
        if needed.contains(&Allowance::Priority) { ", or no priority and only soft anti-affinities to other stacks" } else { "" })]
    Beyond { service: String, needed: Vec<Allowance> },
    #[error(
        "publish port {port} of service {service}: a service outside of the token's stacks has taken it; choose another port, or use a token with `--allow port={port}`"
    )]
    PortTaken { service: String, port: u16 },
    #[error("use service {0}: it is not confined, but the token is; deploy its stack with this token first")]
    Unconfined(String),
    #[error(
        "roll back service {0}: the earlier version is not confined; `skep stack rollback` restores the whole stack and keeps it confined, and a deploy with \"x-skep: {{confine: false}}\" releases it"
    )]
    Release(String),
    #[error("read the request: it is no valid, uncompressed message of this call")]
    Malformed,
    #[error("read the request: it has more than {0} bytes; send less at once")]
    TooLarge(usize),
}
