//! Runs tasks as containers of this node's engine. So Docker clients see these containers, too.
//!
//! The executor has no state of its own: the files of the engine, of its runtime and of the tasks
//! (`task_dir.rs`) contain all state.
//! The id of a container is the id of its task. So a restarted daemon finds the container of each
//! task without a separate table, which could get lost. Containers whose id is not a task id were
//! not created by the agent and are ignored.
//!
//! - Templates in the environment and the hostname are expanded by the executor and not by the
//!   managers, because only the node knows its hostname.
//! - If an earlier attempt to prepare a task left a container, this container is removed before the
//!   new one is created. A started container is never created again.
//! - The container publishes the host-mode ports, and [`crate::network`] publishes the ingress
//!   ports. A task fails with a clear error if another program on the node uses one of its ports.
//! - The executor asks the manager for secrets, configs and registry logins when it needs them
//!   (`manager.rs`), and keeps no copy. So a task that needs them waits for a session.
//! - A task is ready after its post-start hooks and its first successful health check. If a hook
//!   fails or the task becomes unhealthy, the executor stops the task before it reports the failure
//!   (`supervisor.rs`).
//!
//! [`options`] converts mounts and other options, and [`tunnel`] serves users of the managers.
//! [`template`] expands templates, [`container`] converts a task into a container, [`describe`]
//! describes the machine, [`units`] chooses GPUs and other generic resources, and [`run`] calls
//! the runtime.

pub mod cdi;
pub mod container;
pub mod describe;
mod manager;
pub mod options;
pub mod run;
mod supervisor;
mod task_dir;
pub mod template;
pub mod tunnel;
pub mod units;
mod usage;

pub use run::RuntimeExecutor;
pub use supervisor::{TaskSettings, remove_task_files};
