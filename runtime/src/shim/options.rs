//! Defines the container options that the shim applies. A container that uses none of these options
//! is called a plain container.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::protocol::ProcessId;
use crate::container::SecurityModules;
use crate::rootfs::RootExtras;
use crate::security::ProcessLimit;
use crate::security::id_range::IdRange;
use crate::security::seccomp::FilterInstruction;
use crate::security::selinux::SelinuxLabels;

/// Rarely used container options. The default value describes a plain container, which uses none of
/// them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ShimOptions {
    /// Additions to the root filesystem.
    pub root: RootExtras,
    /// Namespaces that the container shares with the machine or with other containers.
    pub namespaces: SharedNamespaces,
    /// Names or numbers of additional groups of the user.
    pub user_groups: Vec<String>,
    /// Whether the first process of the container is a small init process, which runs the program
    /// as its child.
    pub has_init: bool,
    /// Whether programs are prevented from gaining privileges, for example through setuid bits.
    pub no_new_privileges: bool,
    /// The system call filter.
    pub filter: FilterChoice,
    /// Whether the default filter lets 32-bit programs create sockets with `socketcall`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allows_socketcall: bool,
    /// The AppArmor profile of the program and of exec programs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub apparmor: Option<String>,
    /// The AppArmor profile from which these programs change to theirs, if the kernel would stack it otherwise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub setup_profile: Option<String>,
    /// The SELinux label of the program and of exec programs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub process_label: Option<String>,
    /// Per-process resource limits (`ulimit`) that differ from the defaults.
    pub limits: Vec<ProcessLimit>,
    /// Value that the kernel adds to the out-of-memory score of the program. If no memory is left,
    /// the kernel kills the process with the highest score.
    pub oom_score_adj: i32,
    /// The user ids of a confined container.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ids: Option<MappedIds>,
}

/// The user ids of a confined container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MappedIds {
    pub(crate) range: IdRange,
    /// The sources of mounts that have shifted owners, and so are not mapped.
    pub(crate) shifted: Vec<PathBuf>,
}

/// The system call filter of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FilterChoice {
    /// The default filter for the capabilities of the container.
    #[default]
    Default,
    /// No filter.
    Unconfined,
    /// A filter that was compiled from a custom profile.
    Custom(Vec<FilterInstruction>),
}

/// Describes who owns a namespace that the container uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SharedNamespace {
    /// The container has its own namespace.
    #[default]
    Own,
    /// The container is in the namespace of the machine.
    Host,
    /// The container shares the namespace of the given process.
    Process(ProcessId),
}

/// The namespaces that a container shares with the machine or with other containers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SharedNamespaces {
    /// Namespace of the network interfaces.
    pub network: SharedNamespace,
    /// Whether the init process must enable the loopback interface, because the daemon does not set
    /// up the network.
    pub needs_loopback: bool,
    /// Namespace of the process ids.
    pub pid: SharedNamespace,
    /// Namespace of shared memory, semaphores and message queues.
    pub ipc: SharedNamespace,
    /// Whether the container has the hostname of the machine.
    pub has_host_uts: bool,
    /// Whether the container uses the cgroup namespace of the machine.
    pub has_host_cgroup: bool,
}

impl SharedNamespaces {
    /// Returns the flags of clone(2) for the new namespaces of the container. The cgroup namespace
    /// is created later, after the process has joined its cgroups.
    #[must_use]
    pub(crate) fn clone_flags(&self) -> i32 {
        let own = |namespace, flag| if namespace == SharedNamespace::Own { flag } else { 0 };
        libc::CLONE_NEWNS
            | own(self.network, libc::CLONE_NEWNET)
            | own(self.pid, libc::CLONE_NEWPID)
            | own(self.ipc, libc::CLONE_NEWIPC)
            | if self.has_host_uts { 0 } else { libc::CLONE_NEWUTS }
    }
}

impl ShimOptions {
    pub(crate) fn id_range(&self) -> Option<IdRange> {
        self.ids.as_ref().map(|ids| ids.range)
    }

    /// Returns the AppArmor profile and the SELinux labels.
    #[must_use]
    pub fn confinement(&self) -> SecurityModules {
        let labels = self.process_label.clone().zip(self.root.mount_label.clone());
        let selinux = labels.map(|(process, mount)| SelinuxLabels { process, mount });
        SecurityModules { apparmor: self.apparmor.clone(), selinux }
    }

    /// Returns whether the filter must be loaded as the last step. This is necessary if the filter
    /// may forbid system calls that the other steps need.
    #[must_use]
    pub(crate) fn has_late_filter(&self) -> bool {
        matches!(self.filter, FilterChoice::Custom(_))
    }

    /// Returns whether the init process must keep `CAP_SYS_ADMIN` until the last step, in order to
    /// load its filter.
    #[must_use]
    pub(crate) fn needs_admin_for_filter(&self) -> bool {
        self.has_late_filter() && !self.no_new_privileges
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_gets_new_namespaces_by_default() {
        let all = libc::CLONE_NEWNS | libc::CLONE_NEWNET | libc::CLONE_NEWPID | libc::CLONE_NEWIPC | libc::CLONE_NEWUTS;
        assert_eq!(SharedNamespaces::default().clone_flags(), all);
        let process = SharedNamespace::Process(ProcessId { pid: 1, start_ticks: 1 });
        let shared = SharedNamespaces {
            network: SharedNamespace::Host,
            pid: process,
            ipc: process,
            has_host_uts: true,
            ..SharedNamespaces::default()
        };
        assert_eq!(shared.clone_flags(), libc::CLONE_NEWNS);
    }

    #[test]
    fn missing_shim_options_get_their_default_values() {
        assert_eq!(serde_json::from_str::<ShimOptions>("{}").unwrap(), ShimOptions::default());
    }
}
