//! Creates the control groups of each container, which enforce its limits.
//!
//! **Groups.** Each container has one group in every hierarchy of this machine: `MOUNT/PARENT/ID`.
//! This module computes a container's groups ([`ControlGroup`]) from the kernel's mount table and
//! [`crate::Resources`]. The shim creates the groups before it clones the init process. All
//! containers share the group `PARENT`. The runtime creates this parent group for the first
//! container, and recreates it if it was deleted. [`remove_parent`] removes the parent group.
//! The limits of the parent leave memory and processes to the node ([`machine`]).
//!
//! **Limits** are checked first ([`check`]) and then converted to settings ([`limits`]). A limit
//! causes an error if its whole controller is missing. But some limits, such as swappiness, exist
//! only on some kernels or in one cgroup version. If the machine lacks such a limit, the runtime
//! ignores the limit, as Docker does. [`unsupported_limits`] lists the ignored limits.
//!
//! **Each controller has its own cgroup version.** Some machines use both versions: most
//! controllers are in v1 hierarchies, and the v2 hierarchy has few controllers or none. So
//! [`find_hierarchies`] lists every hierarchy with its controllers, and [`controllers`] and
//! [`devices`] return the files and values for both versions.
//!
//! **A process must join its group quickly.** Writing a process id to `cgroup.procs` is slow: it
//! takes a global kernel lock, and on an idle machine it waits 7 to 12 ms for an RCU grace period.
//! Two methods avoid this lock. On v1, a thread can move itself by writing `0` to the `tasks` file.
//! On v2, a process can start directly in its group (`CLONE_INTO_CGROUP`). Both work for the
//! container's init process, because it has only one thread. *Source:* `cgroup_procs_write_start`
//! in the kernel, and cgroups(7).
//!
//! **Common settings are written once.** On v1, a container's group inherits the device rules and
//! the cpuset of the parent group. This saves about twenty writes for each container. On v2, an
//! eBPF program ([`program`]) enforces the device rules, because v2 has no file for them. The
//! runtime loads the program once ([`DeviceProgram`]) and attaches it to the group of each
//! container before the shim starts. The program is not attached to the parent group, because it
//! would then also restrict processes outside containers. See [`device_access`] for containers that
//! need more than the standard devices.
//!
//! **The runtime moves processes out of the parent group.** A v2 group (except the root) can enable
//! controllers for its children only if the group itself contains no processes. But the parent
//! group does contain processes if the daemon runs in a container, or if the group belongs to the
//! daemon's service unit. So the runtime moves these processes to a separate child group. When the
//! runtime removes the parent group, it moves the processes back. The runtime never kills processes
//! outside containers.
//!
//! **No containers without device rules.** Sometimes no hierarchy is mounted for the daemon, for
//! example if it was started with `ip netns exec`. The daemon then mounts the hierarchies in its
//! own mount namespace ([`hidden`]). If nothing can restrict access to the machine's devices, the
//! runtime creates no containers.
//!
//! **After a crash,** the groups still exist, because they do not depend on a process. At startup,
//! the runtime keeps the groups of adopted containers. It kills and removes all other groups below
//! the parent group.
//!
//! To learn more, read [`group`] first, then [`limits`] and [`sys`].

pub(crate) mod builds;
pub mod check;
pub mod controllers;
pub mod device_access;
pub mod devices;
pub mod error;
pub mod group;
pub mod hidden;
pub mod hierarchy;
pub mod limits;
pub(crate) mod machine;
pub mod program;
pub mod sys;
pub mod usage;

pub use check::{InvalidLimit, check_limits, missing_controller};
pub use device_access::DeviceAccess;
pub use error::CgroupError;
pub use group::{
    ControlGroup, DEFAULT_PARENT, DeviceControl, Setting, SettingNeed, device_control, freezer, groups, parents,
};
pub use hierarchy::{Hierarchy, Version, find_hierarchies};
pub use limits::Limits;
pub use machine::container_bytes;
pub(crate) use sys::memory_kills;
pub use sys::{
    DeviceProgram, available_list, block_devices, children, create, end_all, ensure_mounted, ensure_parent, freeze,
    inodes, is_freeze_requested, join_file, kill_all, members, mounted, nested_group, oom_killed, open_dir, processes,
    remove, remove_parent, replace_limits, thaw, unsupported_limits,
};
