//! Describes a volume that stands for a relative path of a stack. The client writes its mounts, and
//! the engine of a node prepares the volume.

use std::collections::BTreeMap;

/// The label of such a volume. Its value is the path, as in `./data`.
pub const PATH_LABEL: &str = "skep.stack.path";

/// The service label that lists the paths that travel although their mounts are not read-only.
pub const SENT_LABEL: &str = "skep.stack.sent-paths";

/// The container label that lists the paths whose volumes get the project's files, unless a task has changed one.
pub const FOLLOWED_LABEL: &str = "skep.stack.followed-paths";

/// The name of the only file in a volume that stands for a file.
pub const FILE_NAME: &str = "skep-file";

/// The name of the file in a seed that lists the paths that git ignores, as a JSON array.
pub const IGNORED_NAME: &str = ".skep-ignored";

/// The folder of a container that has the seeds. A seed is an image mount with the first files of a
/// volume.
pub const SEED_FOLDER: &str = "/.skep-seeds/";

/// Returns the path of a volume's seed in a container.
#[must_use]
pub fn seed_target(volume: &str) -> String {
    format!("{SEED_FOLDER}{volume}")
}

/// Returns whether a label with a list of paths has this one.
#[must_use]
pub fn lists_path(labels: &BTreeMap<String, String>, label: &str, path: &str) -> bool {
    labels.get(label).is_some_and(|list| list.split(':').any(|it| it == path))
}
