//! The `stack logs` command.

use anyhow::{Context, ensure};
use clap::Args;
use skep_proto::pb;

use super::list::specs_of;
use crate::connect::Daemon;
use crate::service::logs::{ServiceLogStyle, print_logs, print_past};

/// Flags of `stack logs`.
#[derive(Args, Clone, Debug)]
pub(crate) struct StackLogsFlags {
    #[command(flatten)]
    style: ServiceLogStyle,
    /// Name of the stack
    #[arg(value_name = "STACK")]
    stack: String,
    /// Names of services, as in the Compose file (default: all)
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
}

/// Prints the logs of the services of a stack in chronological order.
pub(super) async fn run(daemon: &Daemon, flags: &StackLogsFlags) -> anyhow::Result<()> {
    let stack = &flags.stack;
    let all: Vec<String> = specs_of(daemon, stack).await?.into_iter().map(|spec| spec.name).collect();
    let target = pb::HistoryQuery { stack: stack.clone(), refs: flags.services.clone(), ..Default::default() };
    if !stack.is_empty() && print_past(daemon, &flags.style, target, &all).await? {
        return Ok(());
    }
    ensure!(!all.is_empty(), "find stack {stack}; see `skep stack ls`, or add `--since 14d` if it was removed");
    let find = |name: &str| all.iter().find(|other| other.eq_ignore_ascii_case(name)).cloned();
    let mut chosen = Vec::new();
    for name in &flags.services {
        let missing = || format!("find service {name:?} in stack {stack}; see `skep stack services {stack}`");
        chosen.push(find(&format!("{stack}_{name}")).or_else(|| find(name)).with_context(missing)?);
    }
    print_logs(daemon, &flags.style, if chosen.is_empty() { &all } else { &chosen }).await
}
