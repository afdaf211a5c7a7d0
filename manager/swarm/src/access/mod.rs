//! Gives nodes the confidential data of their tasks, and connects users with these tasks.
//!
//! - **Owns** the open tunnels. A tunnel carries one connection between a user and the Docker API
//!   on a task's node. The managers only relay its bytes.
//! - **Input and output.** A node asks for a task's secrets, configs or registry login when it
//!   needs them. The leader tells it of new versions. A tunnel is a call of the leader to the node.
//! - **Attachable networks.** When a user connects a container to an attachable network, the node
//!   asks for the container's addresses ([`attachment`]). The store keeps these addresses.
//! - **Images.** If a node cannot reach a registry, it opens a tunnel to another node that may have
//!   the image ([`images`]). Workers do not listen for such requests, so the image also passes
//!   through the leader.
//! - **One-off containers** run one command with the settings of a service (`one_off`). They are no
//!   tasks, so they get no traffic and count in no deploy. Each one lives only as long as a tunnel, so
//!   a lost client or leader leaves nothing to clean up.
//! - **Imports.** A node can create a secret once, with a permit from a user ([`secret_import`]).
//! - **Invariants.** A node gets a task's data only if the task is assigned to that node, should
//!   run, and has not ended. The manager logs each tunnel and the user who opened it. A slow tunnel
//!   does not delay other streams.
//! - **Crash and leader change.** This component has no files. Nodes ask the next leader again.
//!   All tunnels break, and their users get an error.
//! - **Why are secrets not sent with the assignments?** The agent would have to hold them in
//!   memory, separate from its task list. Large files would also delay the session's heartbeats.
//! - **Why do the managers expand the templates?** This lets them refuse a service with a broken
//!   template. Also, a node gets only the expanded result.
//!
//! Read next: [`rules`] (access rules), then [`service`] (the RPCs).

pub mod attachment;
pub mod error;
pub mod images;
pub(crate) mod one_off;
pub mod rules;
pub mod secret_import;
pub mod service;

pub use error::AccessError;
pub use service::AccessService;
pub use service::TaskAccessService;
