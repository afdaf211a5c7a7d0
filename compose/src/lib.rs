//! Reads Compose files and converts them to the services, networks, secrets and configs of a stack.
//!
//! - **Input and output.** [`load()`] reads the files through a [`Machine`] and returns one merged
//!   [`Project`]. [`Project::stack`] converts it to the messages of the cluster's API. The crate
//!   does no I/O and knows nothing about the state of a cluster.
//! - **Every value has a place.** Each node of the tree keeps its file and line through aliases,
//!   `extends`, `include` and merging. So each error and notice names the line to change.
//! - **No key is ignored silently.** The conversion records which keys it has read, and refuses all
//!   others except extensions (`x-`). A key without a meaning in a swarm causes a notice.
//! - **Missing input is not an error here.** A missing env file, secret file or required variable
//!   is listed in [`Remarks::missing`]. So a user can see a plan before everything is prepared. The
//!   caller must not deploy a stack with missing input.
//! - **Limits.** Aliases, variables, `extends` and `include` can multiply a small file. All of them
//!   use one budget, so no input can exhaust the memory or the stack.
//! - **Why not serde?** Derived types lose the lines and the tags `!reset` and `!override`, and the
//!   specification merges files before it gives their values a type.
//!
//! The steps are in this order: `yaml` parses, `load` interpolates, expands and merges, and
//! `convert` creates the messages.
//!
//! *Source:* the Compose Specification, <https://compose-spec.io>.

mod convert;
mod load;
mod remark;
#[cfg(test)]
mod tests;
mod yaml;

pub use convert::Stack;
pub use load::{LoadOptions, Machine, Project, STANDARD_INPUT, load};
pub use remark::{ComposeError, Place, Remark, Remarks};
