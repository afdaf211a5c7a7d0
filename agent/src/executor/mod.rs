//! Runs tasks as containers in this node's engine, where Docker clients can see them too.
//!
//! The executor is stateless. All state is in the files of the engine, the runtime and the tasks
//! (`task_dir.rs`). A container's id is derived from its task id, so a restarted daemon needs no
//! lookup table to find a task's container. The agent ignores a container whose id is not derived
//! from a task id, because the agent did not create that container.
//!
//! - The executor expands the placeholders in the environment and the hostname. The managers cannot
//!   do this, because only the node knows its own hostname.
//! - A replica with data keeps the hostname of its first task (`hostnames.rs`).
//! - An earlier attempt to prepare a task may have left a container behind. The executor removes
//!   this container before it creates the new one. A started container is never created again.
//! - The container publishes the host-mode ports, and [`crate::network`] publishes the ingress
//!   ports. A task fails with a clear error if another program on the node uses one of the task's
//!   ports.
//! - The executor asks the manager for secrets, configs and registry logins each time, and keeps no
//!   copy. So a task that needs such data waits until the agent has a session. See `manager.rs`.
//! - If the registry of an image is unavailable, the executor asks other nodes (`image_copy.rs`).
//! - The executor stores, sends and receives the images that no registry has (`cluster_images`).
//! - Each pre-start step of a task has a container of its own (`run/pre_start.rs`).
//! - The description of the machine lists its volumes and host paths. A task starts only on the data
//!   to which its slot is bound (`inventory.rs`).
//! - The executor tells the leader what the services use on this node (`load.rs`).
//! - The logs of a task survive a reboot, and are removed with the task (`run/task_logs.rs`).
//! - The data in a `VOLUME` of the image passes to the next task of the slot (`run/image_volumes.rs`).
//! - The executor sends and receives the volumes that move between nodes (`volume_moves`).
//! - A one-off container runs one command with the settings of a service (`run/one_off.rs`).
//! - A task can have a read-only API socket (`api_socket.rs`).
//! - A task can share namespaces with another container of its node (`run/namespaces.rs`).
//! - A task is ready after its post-start hooks and its first successful health check. If a hook
//!   fails or the task becomes unhealthy, the executor first stops the task and then reports the
//!   failure (`supervisor.rs`).
//!
//! [`options`] converts mounts and other options, and the daemon passes the leader's
//! calls on (`run/calls.rs`). [`template`] expands templates, [`container`] converts a task into a
//! container, [`describe`] describes the machine, [`units`] chooses GPUs and other generic
//! resources, and [`run`] calls the runtime.

mod api_socket;
pub mod cdi;
mod cluster_images;
pub mod container;
pub mod describe;
pub mod firewall;
mod history;
mod hostnames;
mod image_copy;
mod inventory;
mod kill_order;
mod load;
mod machine_load;
mod manager;
mod memory_kills;
mod needed_images;
pub mod options;
pub mod peer;
pub mod run;
mod supervisor;
mod sys;
mod task_dir;
pub mod template;
pub mod units;
mod usage;
mod volume_moves;

pub use api_socket::ApiSocketServer;
pub use cluster_images::{ExchangeError, ImageExchange};
pub use inventory::{data_of_services, data_refusal, required_copies, with_scratch_recorded};
pub use load::disk_space;
pub use manager::{Sessions, ask_leader};
pub use run::RuntimeExecutor;
pub use supervisor::{TaskSettings, remove_task_files};
pub use volume_moves::{MoveShortcut, requests as volume_requests};
