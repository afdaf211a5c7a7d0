//! The commands `stack purge-logs` and `service purge-logs`.

use skep_proto::pb;

use super::client;
use crate::connect::Daemon;
use crate::format::units::decimal_size;
use crate::output::{print, print_to_stderr};
use crate::service::logs::existing;
use crate::stack::list::specs_of;

/// Erases the lines and requests of a stack, or of services, on all nodes.
pub(crate) async fn run(daemon: &Daemon, stack: String, services: Vec<String>) -> anyhow::Result<()> {
    let names = if services.is_empty() { stack.clone() } else { services.join(", ") };
    let is_gone = match services.is_empty() {
        true => specs_of(daemon, &stack).await.is_ok_and(|specs| specs.is_empty()),
        false => existing(daemon, &services).await.is_ok_and(|names| names.is_empty()),
    };
    let query = pb::HistoryQuery { stack, refs: services, ..Default::default() };
    let purged = client(daemon).purge_history(query).await?.into_inner();
    print(&format!("Erased the history of {names} on all nodes ({}).\n", decimal_size(purged.bytes)))?;
    if !is_gone {
        print_to_stderr(
            "NOTE: a task that `skep service ps` still lists keeps its own log, until the task is removed",
        )?;
    }
    Ok(())
}
