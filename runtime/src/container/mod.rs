//! Creates, runs and removes containers.
//!
//! **Files.** Each container has two directories. `RUN/containers/ID` holds its state and its
//! shim's socket, and is deleted by a reboot. `DATA/containers/ID` holds the writable layer and the
//! logs. The caller can instead supply its own directory for these files (a home directory), which
//! the runtime never removes. The runtime creates a container from a [`ContainerSpec`] and an
//! image. [`ContainerInfo`] describes the current state of a container, and [`ContainerExit`]
//! describes how its program ended.
//!
//! **States.** A container is created, then running, then exited, and finally removed. Its state is
//! in files of the run directory, not in the memory of the daemon. The file `record` contains the
//! spec, `state` contains the process ids, and `exit` contains the exit code.
//!
//! **Crash.** [`Runtime::open`] reads the run directory:
//! - A container without the file `record` is incomplete and is removed.
//! - A container whose shim still runs is adopted. The runtime recognises the shim by its process
//!   id and start time, and then opens a pidfd for it.
//! - If the shim has ended, the file `exit` contains the exit code. If this file is missing, the
//!   shim was killed. The runtime then kills the program, and the exit code is 137.
//! - A data directory or a cgroup without a run directory is orphaned, for example after a reboot.
//!   It is removed, but its log stays ([`Runtime::kept_logs`]).
//!
//! **Locks.** Operations on different containers can run concurrently. Each operation runs on its
//! own thread, and the registry lock is held only while a container is looked up.
//!
//! To learn more, read [`ContainerSpec`] first, then [`command`] and [`crate::lifecycle`].

pub mod command;
pub mod files;
mod live;
mod option_error;
mod options;
pub mod processes;
pub mod signal;
mod spec;

pub use live::{
    BlockUsage, ExecSpec, InterfaceUsage, MachineCpu, ProcessInfo, ProgramStreams, ResourceUsage, RunningExec,
    StreamSelection,
};
pub use option_error::OptionError;
pub use options::NodeIsolation;
pub use options::{
    Device, JsonAttributes, LogExtras, LogTarget, Mount, MountAccess, MountSource, NamespaceMode, Namespaces,
    NetworkMode, Propagation, Relabel, SeccompProfile, StdinMode, TerminalSize, Ulimit,
};
pub use skep_common::ContainerId;
pub use skep_network::{Protocol, PublishedPort};
pub use spec::{
    BlockLimit, BlockLimitKind, ContainerExit, ContainerInfo, ContainerSpec, ContainerStatus, Resources, RuntimeConfig,
    STOP_GRACE_MAX, SecurityModules, SelinuxLabels, default_hostname,
};
