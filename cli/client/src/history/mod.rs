//! The commands that read or erase the history of the nodes. [`lines`] serves `service logs` and `stack logs`.

pub(crate) mod lines;
pub(crate) mod purge;
pub(crate) mod timeline;

use skep_api::channel::DaemonChannel;
use skep_common::terminal::escape_line;
use skep_proto::pb;
use skep_proto::pb::history_client::HistoryClient;

use crate::connect::Daemon;
use crate::flags::since::since;
use crate::output::{now, print_to_stderr, zone};

/// Returns the client of the service `History`.
pub(crate) fn client(daemon: &Daemon) -> HistoryClient<DaemonChannel> {
    HistoryClient::new(daemon.channel()).max_decoding_message_size(usize::MAX)
}

/// Returns the time of a flag in Unix milliseconds, or 0 without the flag.
pub(crate) fn time_of(flag: Option<&str>) -> anyhow::Result<u64> {
    flag.map_or(Ok(0), |text| Ok(since(text, now(), &zone())?.0.max(1)))
}

/// Prints what is missing in an answer.
pub(crate) fn print_warnings(page: &pb::HistoryPage) -> anyhow::Result<()> {
    page.warnings.iter().try_for_each(|text| print_to_stderr(&format!("WARNING: {}", escape_line(text))))
}

/// Fails a search whose answer lacks the part of a node.
pub(crate) fn require_all_nodes(lacks_node: bool) -> anyhow::Result<()> {
    anyhow::ensure!(!lacks_node, "search all nodes: the result is incomplete; repeat the search when they answer");
    Ok(())
}
