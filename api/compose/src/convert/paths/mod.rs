//! Gives each relative path of a mount a home that belongs to the stack, not to the client's folder.
//!
//! - **Input and output.** [`Stack::place_paths`](super::Stack::place_paths) gets the deployed
//!   services and a view of the client's files. It rewrites the mounts, and lists the files to send.
//! - **The rule.** A path keeps the home that the deployed stack has for it. A new path that tasks
//!   write is a path of the node if the client runs there, and else a volume of the stack. Other
//!   paths travel as read-only files.
//! - **Invariant.** Files of the client never replace data. They fill an empty volume, and its node
//!   renews them as [`Renewal`] says.
//! - **Why no stored folder?** Stacks of older versions and of `docker stack deploy` have none. The
//!   end of a stored path shows its relative path for all of them.
//!
//! [`deployed`] recognizes the earlier homes, [`choose`] has the rule, and [`apply`] writes the result.

mod apply;
mod choose;
mod deployed;

use std::collections::BTreeSet;
use std::path::Path;

use skep_common::project_volume::SENT_LABEL;
use skep_proto::pb;

use crate::remark::Place;

/// The service label that lists the read-only paths that stay on the node, because it may have data.
const KEPT_LABEL: &str = "skep.stack.kept-paths";

/// The content of a path on the client's machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocalFiles {
    /// Nothing is there.
    Missing,
    /// A folder without content.
    EmptyFolder,
    /// A folder with content.
    Folder,
    /// A file without content.
    EmptyFile,
    /// Any other file.
    File,
}

impl LocalFiles {
    fn is_file(self) -> bool {
        matches!(self, Self::EmptyFile | Self::File)
    }

    fn has_content(self) -> bool {
        self.is_file() || self == Self::Folder
    }
}

/// The facts outside of the Compose files on which the home of a path depends.
#[expect(missing_debug_implementations, reason = "a field is a function")]
pub struct PathFacts<'a> {
    /// The services of all stacks that the client may see.
    pub services: &'a [pb::ServiceSpec],
    /// The reports of the nodes. They are empty for the token of a stack.
    pub nodes: &'a [pb::NodeData],
    /// Whether the client's paths are those of a node.
    pub is_on_node: bool,
    /// Whether the client can send changed files into a volume, and all nodes can apply them.
    pub can_renew: bool,
    /// Looks at an absolute path of the client.
    pub local: &'a dyn Fn(&str) -> LocalFiles,
    /// Returns whether git ignores the files in a folder of the client.
    pub is_ignored: &'a dyn Fn(&str) -> bool,
}

/// A bind mount with a relative source.
#[derive(Clone, Debug)]
pub(super) struct RelativeMount {
    pub(super) service: String,
    /// The absolute path on the client's machine.
    pub(super) source: String,
    pub(super) target: String,
    pub(super) is_written: bool,
    /// The value of `x-skep.send`. Placeholders and shared propagation count as `false`.
    pub(super) send: Option<bool>,
    pub(super) place: Place,
}

/// A relative path, with all its mounts.
struct ProjectPath {
    /// The absolute path on the client's machine.
    source: String,
    /// The path relative to the project folder, as in `./data` or `../data`.
    name: String,
    local: LocalFiles,
    /// At least one mount. Those that write come first.
    mounts: Vec<RelativeMount>,
}

impl ProjectPath {
    fn is_written(&self) -> bool {
        self.mounts[0].is_written
    }

    /// Returns whether a mount has this value of `send`.
    fn asks(&self, send: bool) -> bool {
        self.mounts.iter().any(|mount| mount.send == Some(send))
    }
}

/// The place at which tasks find a path.
#[derive(Clone, Debug, PartialEq)]
enum PathHome {
    /// A path of the node. The node may create a missing folder only if the flag is set.
    Node(String, bool),
    /// A part of a volume. A subpath that ends with a slash is a folder, which the node creates.
    Volume(PathVolume, String),
    /// A read-only copy of the client's files.
    Sent,
}

/// A volume that stands for a relative path.
#[derive(Clone, Debug, PartialEq)]
struct PathVolume {
    name: String,
    /// The relative path.
    path: String,
    /// The mount with the first files. It is a bind mount until the client has sent them.
    seed: Option<Box<pb::Mount>>,
    is_new: bool,
    renewal: Renewal,
}

/// The effect of later deploys on the files in a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Renewal {
    /// They are data, and stay.
    Never,
    /// All changes arrive, unless a task has changed a file.
    Followed,
    /// Each change arrives, because only awaited jobs mount the volume. A migration must see each new file.
    Merged,
}

/// Returns the part of `inner` below `outer`, which is empty if both are the same path.
fn below<'a>(outer: &str, inner: &'a str) -> Option<&'a str> {
    Path::new(inner).strip_prefix(outer).ok()?.to_str()
}

/// Returns the names of the services whose completion others await.
fn awaited_jobs(stack: &pb::StackSpec) -> BTreeSet<&str> {
    let all = stack.services.iter().flat_map(|service| &service.dependencies);
    all.filter(|it| it.condition() == pb::DependencyCondition::Completed).map(|it| it.service.as_str()).collect()
}

pub(super) fn mounts(spec: &pb::ServiceSpec) -> impl Iterator<Item = &pb::Mount> {
    spec.task.iter().flat_map(|task| &task.container).flat_map(|container| &container.mounts)
}
