//! Checks the strings in a spec against the length limits of Linux. The check assumes the longest
//! possible value for each placeholder. Otherwise a task could run on one node, but fail on another
//! node where the value is longer.

use skep_proto::model::template::{Piece, Placeholder, pieces};
use skep_proto::model::{Mode, Node, ServiceSpec};

use super::invalid::Invalid;
use crate::limits::SERVICE_TEXT_BYTES_MAX;

/// Maximum length of a hostname in bytes (`HOST_NAME_MAX`).
const HOSTNAME_MAX: usize = 64;
/// Maximum length in bytes of an argument or environment variable (`MAX_ARG_STRLEN`), without the
/// zero byte at its end. *Source:* execve(2).
const ARGUMENT_MAX: usize = 128 * 1024 - 1;
/// Maximum length of a path in bytes (`PATH_MAX`), without the zero byte at its end.
const PATH_MAX: usize = 4_095;
/// Maximum length of a file name in bytes (`NAME_MAX`).
const NAME_MAX: usize = 255;
/// Length of an id in characters.
const ID_LEN: usize = 25;

/// Checks the lengths of all strings in a service spec. The placeholder for the node's hostname
/// counts as empty here, because its value differs between nodes. [`hostnames`] checks the
/// container hostname again with the real node hostnames.
pub(super) fn lengths(spec: &ServiceSpec) -> Result<(), Invalid> {
    let container = &spec.task.container;
    let mut words = container.command.iter().chain(&container.args);
    words.try_for_each(|text| within("an argument of the command", text, text.len(), ARGUMENT_MAX))?;
    let mut count = 0;
    for text in &container.env {
        let length = longest(text, spec, 0)?;
        within("a variable", text, length, ARGUMENT_MAX)?;
        count += length;
    }
    if count > SERVICE_TEXT_BYTES_MAX {
        return Err(Invalid::TooMany { what: "bytes of variables in one service", count, max: SERVICE_TEXT_BYTES_MAX });
    }
    path("the working directory", &container.dir)?;
    container.command.first().map_or(Ok(()), |program| path("the program", program))?;
    within("the hostname", &container.hostname, longest(&container.hostname, spec, 0)?, HOSTNAME_MAX)
}

/// Checks a container hostname template that includes the node's hostname. The expanded name must
/// fit the length limit on every node that satisfies the service's constraints.
///
/// # Errors
/// If the container hostname is too long on a node. The error says which node.
pub fn hostnames<'a>(spec: &ServiceSpec, nodes: impl Iterator<Item = &'a Node>) -> Result<(), Invalid> {
    let text = &spec.task.container.hostname;
    if !text.contains(".Node.Hostname") {
        return Ok(());
    }
    let fits = |node: &&Node| spec.task.placement.constraints.iter().all(|constraint| constraint.holds(node));
    let Some(node) = nodes.filter(fits).max_by_key(|node| node.description.hostname.len()) else { return Ok(()) };
    let name = &node.description.hostname;
    let length = longest(text, spec, name.len())?;
    if length <= HOSTNAME_MAX {
        return Ok(());
    }
    Err(Invalid::HostnameOnNode { text: text.clone(), node: name.clone(), length, max: HOSTNAME_MAX })
}

fn path(field: &'static str, text: &str) -> Result<(), Invalid> {
    within(field, text, text.len(), PATH_MAX)?;
    text.split('/').try_for_each(|name| within("a file name", name, name.len(), NAME_MAX))
}

fn within(field: &'static str, text: &str, length: usize, max: usize) -> Result<(), Invalid> {
    if length <= max {
        return Ok(());
    }
    Err(Invalid::TooLong { field, text: text.to_owned(), length, max })
}

/// Returns the maximum length in bytes that `text` can have after its placeholders are expanded.
/// `hostname_len` is the length of the node's hostname.
fn longest(text: &str, spec: &ServiceSpec, hostname_len: usize) -> Result<usize, Invalid> {
    if !text.contains("{{") {
        return Ok(text.len());
    }
    let slot = match spec.mode {
        Mode::Replicated { replicas } | Mode::ReplicatedJob { total_completions: replicas, .. } => {
            replicas.to_string().len()
        }
        Mode::Global | Mode::GlobalJob => ID_LEN,
    };
    let name = spec.name.as_str().len();
    let length = |piece: Piece| match piece {
        Piece::Text(text) => text.len(),
        Piece::Value(Placeholder::ServiceId | Placeholder::NodeId | Placeholder::TaskId) => ID_LEN,
        Piece::Value(Placeholder::ServiceName) => name,
        Piece::Value(Placeholder::ServiceLabel(key)) => spec.labels.get(&key).map_or(0, String::len),
        Piece::Value(Placeholder::NodeHostname) => hostname_len,
        Piece::Value(Placeholder::NodeOs) => "linux".len(),
        Piece::Value(Placeholder::NodeArchitecture) => "aarch64".len(),
        Piece::Value(Placeholder::TaskName) => name + slot + ID_LEN + 2,
        Piece::Value(Placeholder::TaskSlot | Placeholder::TaskIndex) => slot,
    };
    Ok(pieces(text)?.into_iter().map(length).sum())
}
