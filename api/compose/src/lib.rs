//! Reads Compose files and converts them to the services, networks, secrets and configs of a stack.
//!
//! - **Input and output.** [`load()`] reads the files through a [`ProjectFiles`] and returns one merged
//!   [`Project`]. [`Project::stack`] converts it to the messages of the cluster's API. The crate
//!   does no I/O. It needs the state of a cluster only to place the relative paths of mounts.
//! - **Every value knows its origin.** Each node of the YAML tree keeps its file and line, even
//!   after aliases, `extends`, `include` and merging. So each error or notice can tell the user
//!   which line to change.
//! - **No key is ignored silently.** The conversion records which keys it has read, and refuses all
//!   other keys except extensions (`x-`). A key whose lack of effect a user could feel causes a notice.
//! - **Missing input is not an error here.** A missing env file, secret file or required variable
//!   is listed in [`Remarks::missing`]. So a user can see a plan before everything is prepared. The
//!   caller must not deploy a stack with missing input.
//! - **Limits.** Aliases, variables, `extends` and `include` can expand a small file to a huge
//!   tree. They all share one memory limit, so no input can exhaust the heap or the call stack.
//! - **Why not serde?** Derived types lose the line numbers and the tags `!reset` and `!override`.
//!   Also, the specification requires that files are merged before their values get a type.
//!
//! The steps are in this order: `yaml` parses, `load` interpolates, expands and merges, and
//! `convert` creates the messages.
//!
//! *Source:* the Compose Specification, <https://compose-spec.io>.

mod convert;
mod field;
mod load;
mod remark;
#[cfg(test)]
mod tests;
mod text;
mod yaml;

pub use convert::{
    BuildSection, LocalFiles, PathFacts, ProjectMount, SERVICE_CONTEXT, ServiceBuild, ServiceCheck, Stack,
};
pub use load::check_env_files;
pub use load::{LoadOptions, Project, ProjectFiles, STANDARD_INPUT, absolute as absolute_path, load};
pub use remark::{ComposeError, Place, Remark, Remarks};
pub use yaml::compose_text;
