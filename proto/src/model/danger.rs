//! Options that allow a task to take control of its node. By default, a cluster allows all these
//! options, as Docker does. An operator can deny some of them.

use std::fmt;
use std::str::FromStr;

use super::mount::{Mount, MountKind};
use super::network::{has_host_network, network_container};
use super::spec::TaskSpec;

/// The capabilities that each container has by default. *Source:* Docker.
const DEFAULT_CAPABILITIES: &str = "AUDIT_WRITE CHOWN DAC_OVERRIDE FOWNER FSETID KILL MKNOD NET_BIND_SERVICE NET_RAW \
                                    SETFCAP SETGID SETPCAP SETUID SYS_CHROOT";

/// The names of the default AppArmor profile.
const DEFAULT_PROFILES: [&str; 3] = ["", "docker-default", "skep-default"];

/// A group of options that a cluster can deny.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DangerousOption {
    /// A privileged container or hook, or a change of the default seccomp profile, AppArmor profile
    /// or SELinux labels.
    Privileged,
    /// Capabilities in addition to the default set.
    Capabilities,
    /// Devices of the node.
    Devices,
    /// The network, pid, IPC, UTS or cgroup namespace of the node, or a namespace of another
    /// container.
    HostNamespaces,
    /// Bind mounts of the node's paths, including volumes whose options create such a mount.
    BindMounts,
}

impl DangerousOption {
    /// All option groups.
    pub const ALL: [Self; 5] =
        [Self::Privileged, Self::Capabilities, Self::Devices, Self::HostNamespaces, Self::BindMounts];

    /// Returns the name of the group, as used in commands and messages.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Privileged => "privileged",
            Self::Capabilities => "capabilities",
            Self::Devices => "devices",
            Self::HostNamespaces => "host-namespaces",
            Self::BindMounts => "bind-mounts",
        }
    }

    /// Returns whether the task uses an option of this group. A privileged container counts as
    /// using every group, because it has all those rights.
    #[must_use]
    pub fn is_used_by(self, task: &TaskSpec) -> bool {
        let (container, privileges) = (&task.container, &task.container.privileges);
        let has_privileged_hook = container.post_start.iter().chain(&container.pre_stop).any(|hook| hook.privileged);
        privileges.privileged
            || container.pre_start.iter().any(|step| step.hook.privileged)
            || match self {
                Self::Privileged => {
                    let has_profile =
                        !privileges.seccomp.is_empty() || !DEFAULT_PROFILES.contains(&privileges.apparmor.as_str());
                    let has_labels = privileges.selinux_disabled || !privileges.selinux_options.is_empty();
                    has_privileged_hook || has_profile || has_labels
                }
                Self::Capabilities => {
                    has_privileged_hook || !container.cap_add.iter().all(|name| is_default_capability(name))
                }
                Self::Devices => !privileges.devices.is_empty() || !privileges.device_rules.is_empty(),
                Self::HostNamespaces => {
                    has_host_network(&task.networks)
                        || privileges.host_pid
                        || privileges.host_ipc
                        || privileges.host_uts
                        || privileges.host_cgroup
                        || network_container(&task.networks).is_some()
                        || !privileges.pid_container.is_empty()
                        || !privileges.ipc_container.is_empty()
                }
                Self::BindMounts => container.mounts.iter().any(reaches_the_node),
            }
    }

    /// Like [`Self::is_used_by`], but an option also counts if it only repeats the default.
    #[must_use]
    pub fn is_named_by(self, task: &TaskSpec) -> bool {
        self.is_used_by(task)
            || (self == Self::Privileged && !task.container.privileges.apparmor.is_empty())
            || (self == Self::Capabilities && !task.container.cap_add.is_empty())
    }
}

fn is_default_capability(name: &str) -> bool {
    let name = name.to_ascii_uppercase();
    DEFAULT_CAPABILITIES.split(' ').any(|default| default == name.strip_prefix("CAP_").unwrap_or(&name))
}

/// Returns whether a mount gives access to the node's files. A volume with driver options can give
/// such access, because the `local` driver can mount any path or disk. Such a volume counts as
/// harmless only if it is a network filesystem or a tmpfs.
#[must_use]
pub fn reaches_the_node(mount: &Mount) -> bool {
    match &mount.kind {
        MountKind::Bind(_) => true,
        MountKind::Volume(volume) if !volume.driver_options.is_empty() => {
            let option = |key: &str| volume.driver_options.get(key).map_or("", String::as_str);
            let is_harmless = matches!(option("type"), "nfs" | "nfs4" | "cifs" | "tmpfs");
            !is_harmless || option("o").contains("bind") || option("o").contains("{{")
        }
        _ => false,
    }
}

impl fmt::Display for DangerousOption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.word())
    }
}

impl FromStr for DangerousOption {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let found = Self::ALL.into_iter().find(|option| option.word() == text);
        found.ok_or("write privileged, capabilities, devices, host-namespaces or bind-mounts")
    }
}

/// The groups of options that a cluster denies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeniedOptions([bool; DangerousOption::ALL.len()]);

impl DeniedOptions {
    /// Returns the denied groups.
    pub fn iter(self) -> impl Iterator<Item = DangerousOption> {
        DangerousOption::ALL.into_iter().filter(move |option| self.0[*option as usize])
    }
}

impl FromIterator<DangerousOption> for DeniedOptions {
    fn from_iter<T: IntoIterator<Item = DangerousOption>>(options: T) -> Self {
        let mut denied = Self::default();
        options.into_iter().for_each(|option| denied.0[option as usize] = true);
        denied
    }
}

#[cfg(test)]
mod tests {
    use super::super::mount::VolumeOptions;
    use super::super::network::NetworkAttachment;
    use super::*;

    #[test]
    fn volume_backed_by_a_host_path_is_treated_as_a_bind_mount() {
        let counts = |options: &[(&str, &str)]| {
            let driver_options = options.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
            let kind = MountKind::Volume(VolumeOptions { driver_options, ..VolumeOptions::default() });
            reaches_the_node(&Mount { kind, ..Mount::default() })
        };
        assert!(!counts(&[]) && !counts(&[("type", "nfs"), ("o", "addr=10.0.0.1"), ("device", ":/data")]));
        assert!(counts(&[("type", "none"), ("o", "bind"), ("device", "/")]));
        assert!(counts(&[("type", "tmpfs"), ("o", "rbind"), ("device", "/")]));
        assert!(counts(&[("type", "ext4"), ("device", "/dev/sda1")]));
    }

    #[test]
    fn sharing_a_container_namespace_counts_as_host_access() {
        let edits: [fn(&mut TaskSpec); 3] = [
            |task| task.container.privileges.pid_container = "db".into(),
            |task| task.container.privileges.ipc_container = "db".into(),
            |task| task.networks = vec![NetworkAttachment { network: "container:db".into(), ..Default::default() }],
        ];
        for edit in edits {
            let mut task = TaskSpec::default();
            assert!(!DangerousOption::HostNamespaces.is_used_by(&task));
            edit(&mut task);
            assert!(DangerousOption::HostNamespaces.is_used_by(&task), "{task:?}");
        }
    }
}
