//! Plans the steps that set up a container's root filesystem after `pivot_root`.

use std::fmt;
use std::path::{Path, PathBuf};

use rustix::mount::MountFlags;
use serde::{Deserialize, Serialize};

use super::extras::{DeviceNode, RootExtras};
use crate::cgroup::{ControlGroup, Version};
use crate::security::selinux;

/// The directories of the root filesystem.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OverlayDirs {
    /// The base layer and the image's layers, lowest first.
    pub layers: Vec<PathBuf>,
    /// The writable layer. If this path is empty, the filesystem is read-only.
    pub upper: PathBuf,
    /// Working directory of overlayfs. It must be on the same filesystem as `upper`.
    pub work: PathBuf,
    /// Whether the writable layer will be mounted again, perhaps after a crash of the machine.
    #[serde(default)]
    pub is_durable: bool,
    /// The mount point. The run directory of the container is used, but any directory would work,
    /// because the mount exists only in the container's mount namespace.
    pub target: PathBuf,
}

/// Returns whether overlayfs supports `lowerdir+`, which adds a single layer. Kernels support this
/// since version 6.5. `release` is a kernel release such as `6.1.0-56-amd64`.
#[must_use]
pub(crate) fn supports_lowerdir_append(release: &str) -> bool {
    skep_common::kernel::version(release) >= (6, 5)
}

/// Options for the root filesystem.
#[derive(Clone, Copy, Debug)]
pub struct RootOptions<'a> {
    /// Whether the root is read-only when the program starts.
    pub read_only: bool,
    /// Whether programs in the container may change its network (capability `NET_ADMIN`).
    pub network_admin: bool,
    /// The container's cgroups.
    pub groups: &'a [ControlGroup],
    /// Optional additions, such as extra mounts, devices and kernel parameters.
    pub extras: &'a RootExtras,
}

/// One step of the setup. All paths are inside the container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RootStep {
    /// Mounts a filesystem, and creates the mount point if it is missing. Setuid bits have no
    /// effect on this filesystem.
    Mount {
        /// Filesystem type.
        kind: &'static str,
        /// Mount point.
        at: String,
        /// Mount options.
        options: String,
        /// Restrictions of the mount.
        restrict: MountFlags,
    },
    /// Creates a directory in the filesystem of an earlier step.
    Directory {
        /// Path in the container.
        at: String,
    },
    /// Creates a character device that every user may read and write.
    Device {
        /// Path in the container.
        at: &'static str,
        /// Major and minor number.
        numbers: (u32, u32),
    },
    /// Creates a device that the user has requested.
    Node(DeviceNode),
    /// Creates a symbolic link.
    Link {
        /// Path in the container.
        at: String,
        /// Target of the link.
        to: String,
    },
    /// Sets a kernel parameter of the container's own namespaces. Does nothing if the kernel does
    /// not have this parameter.
    Parameter {
        /// Path in the container.
        at: &'static str,
        /// Value of the parameter.
        value: &'static str,
    },
    /// Sets a kernel parameter that the user has requested.
    Sysctl {
        /// Path below `/proc/sys`.
        path: String,
        /// Value of the parameter.
        value: String,
    },
    /// Attaches a generated file, which was opened before `pivot_root`.
    File {
        /// Path in the container, which is one of [`FILES`].
        at: &'static str,
        /// Whether the file is read-only.
        read_only: bool,
    },
    /// Attaches the directory of a v1 cgroup, which was opened before `pivot_root`. A new mount of
    /// the hierarchy would be slower, because the kernel would visit all cgroups of the machine.
    Cgroup {
        /// Mount point.
        at: String,
        /// Position of the cgroup among the container's v1 cgroups.
        position: usize,
    },
    /// Makes a path and everything below it read-only. Does nothing if the path does not exist.
    ReadonlyPath {
        /// Path in the container.
        at: &'static str,
    },
    /// Makes the mount of an earlier step read-only.
    RemountReadonly {
        /// Mount point.
        at: &'static str,
    },
    /// Sets the SELinux label of a directory.
    Label {
        /// Path in the container.
        at: &'static str,
        /// The label.
        label: String,
    },
    /// Hides a path. Mounts `/dev/null` over a file, or an empty read-only directory over a
    /// directory. Does nothing if the path does not exist.
    Mask {
        /// Path in the container.
        at: &'static str,
    },
}

/// Error messages show this text after the words "failed to".
impl fmt::Display for RootStep {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Mount { kind, at, .. } => write!(out, "mount {kind} at {at}"),
            Self::Device { at, .. } => write!(out, "make {at}"),
            Self::Node(node) => write!(out, "make {}", node.path),
            Self::Link { at, .. } | Self::Directory { at } => write!(out, "make {at}"),
            Self::Parameter { at, value } => write!(out, "write {value} to {at}"),
            Self::Sysctl { path, value } => write!(out, "write {value:?} to /proc/sys/{path}"),
            Self::File { at, .. } => write!(out, "attach {at}"),
            Self::Cgroup { at, .. } => write!(out, "attach {at}"),
            Self::ReadonlyPath { at } | Self::RemountReadonly { at } => write!(out, "make {at} read-only"),
            Self::Label { at, .. } => write!(out, "set the SELinux label of {at}"),
            Self::Mask { at } => write!(out, "hide {at}"),
        }
    }
}

/// Files that the runtime generates for each container. Other code lists their contents and
/// descriptors in this same order.
pub const FILES: [&str; 3] = ["/etc/hostname", "/etc/hosts", "/etc/resolv.conf"];

/// The generated files of a build step. Its `/etc/hostname` is a file of the image.
pub(crate) const STEP_FILES: [&str; 2] = [FILES[1], FILES[2]];

/// Returns the path in `dir` of `at`, which is one of [`FILES`].
pub(crate) fn generated_path(dir: &Path, at: &str) -> PathBuf {
    dir.join(at.trim_start_matches("/etc/"))
}

/// Directories of the root filesystem that are mount points or contain mount points.
pub(crate) const MOUNT_POINTS: [&str; 4] = ["/dev", "/etc", "/proc", "/sys"];

const UNRESTRICTED: MountFlags = MountFlags::empty();
const NO_EXEC_NO_DEV: MountFlags = MountFlags::NOEXEC.union(MountFlags::NODEV);
const READONLY: MountFlags = NO_EXEC_NO_DEV.union(MountFlags::RDONLY);

/// Default size of `/dev/shm` in bytes. *Source:* Docker.
const SHM_BYTES: u64 = 64 << 20;

/// Standard devices. *Source:* OCI runtime specification, "Default Devices".
const DEVICES: [(&str, (u32, u32)); 6] = [
    ("/dev/null", (1, 3)),
    ("/dev/zero", (1, 5)),
    ("/dev/full", (1, 7)),
    ("/dev/random", (1, 8)),
    ("/dev/urandom", (1, 9)),
    ("/dev/tty", (5, 0)),
];

const LINKS: [(&str, &str); 6] = [
    ("/dev/ptmx", "pts/ptmx"),
    ("/dev/fd", "/proc/self/fd"),
    ("/dev/stdin", "/proc/self/fd/0"),
    ("/dev/stdout", "/proc/self/fd/1"),
    ("/dev/stderr", "/proc/self/fd/2"),
    ("/dev/core", "/proc/kcore"),
];

/// Paths that are hidden, because programs could use these paths to inspect or control the machine.
/// *Source:* Docker's `MaskedPaths`.
pub const MASKED_PATHS: [&str; 12] = [
    "/proc/asound",
    "/proc/acpi",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/sys/firmware",
    "/sys/devices/virtual/powercap",
];

/// Kernel parameters that let every user of the container send pings and listen on ports below
/// 1024. This is safe, because the container has its own network. *Source:* Docker since 20.10.
const PARAMETERS: [(&str, &str); 2] =
    [("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0"), ("/proc/sys/net/ipv4/ping_group_range", "0 2147483647")];

/// Kernel parameter that enables IP forwarding in the container. VPN servers require this setting,
/// but cannot change it from inside the container. Writing the parameter is slow, because it needs
/// a global kernel lock. So the runtime writes it only for containers with `NET_ADMIN`. *Source:*
/// Docker, whose containers inherit the setting from the host.
const FORWARDING: (&str, &str) = ("/proc/sys/net/ipv4/ip_forward", "1");

/// Paths that are made read-only. *Source:* Docker's `ReadonlyPaths`.
pub const READONLY_PATHS: [&str; 5] = ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// Returns all steps that run in the new root, in order. Outer filesystems are mounted before inner
/// ones. Kernel parameters are written before their directory becomes read-only. Devices are
/// created before paths are masked with `/dev/null`. The root itself becomes read-only after all
/// these steps, because some steps create mount points.
#[must_use]
pub fn root_steps(options: &RootOptions<'_>) -> Vec<RootStep> {
    let extras = options.extras;
    let mut steps = filesystems(extras);
    steps.extend(DEVICES.iter().map(|(at, numbers)| RootStep::Device { at, numbers: *numbers }));
    steps.extend(LINKS.iter().map(|(at, to)| RootStep::Link { at: (*at).to_owned(), to: (*to).to_owned() }));
    steps.extend(extras.devices.iter().cloned().map(RootStep::Node));
    if !extras.has_shared_network {
        let parameters = PARAMETERS.iter().chain(options.network_admin.then_some(&FORWARDING));
        steps.extend(parameters.map(|(at, value)| RootStep::Parameter { at, value }));
    }
    steps.extend(extras.sysctls.iter().cloned().map(|(path, value)| RootStep::Sysctl { path, value }));
    let files: &[&str] = if extras.is_build_step { &STEP_FILES } else { &FILES };
    steps.extend(files.iter().map(|at| RootStep::File { at, read_only: options.read_only }));
    steps.extend(cgroups(options.groups, extras.is_system_writable));
    if !extras.shows_system_paths {
        steps.extend(protection().into_iter().map(|(_, step)| step));
    }
    if let Some(label) = &extras.mount_label {
        add_label(&mut steps, label);
    }
    steps
}

/// Gives an SELinux label to the filesystems that belong to the container.
fn add_label(steps: &mut Vec<RootStep>, label: &str) {
    for step in steps.iter_mut() {
        if let RootStep::Mount { kind: "tmpfs" | "devpts", options, .. } = step {
            *options = selinux::mount_options(options, Some(label));
        }
    }
    // The kernel creates this filesystem together with the IPC namespace, so a mount option cannot
    // set its label.
    steps.push(RootStep::Label { at: "/dev/mqueue", label: label.to_owned() });
}

/// Returns each sensitive path with the step that protects it.
pub(super) fn protection() -> Vec<(&'static str, RootStep)> {
    let read_only = READONLY_PATHS.iter().map(|at| (*at, RootStep::ReadonlyPath { at }));
    read_only.chain(MASKED_PATHS.iter().map(|at| (*at, RootStep::Mask { at }))).collect()
}

fn mount(kind: &'static str, at: &str, options: &str, restrict: MountFlags) -> RootStep {
    RootStep::Mount { kind, at: at.to_owned(), options: options.to_owned(), restrict }
}

/// Returns the restrictions of `/sys` and of the cgroup filesystems.
fn system(is_writable: bool) -> MountFlags {
    if is_writable { NO_EXEC_NO_DEV } else { READONLY }
}

fn filesystems(extras: &RootExtras) -> Vec<RootStep> {
    let shm_bytes = if extras.shm_bytes == 0 { SHM_BYTES } else { extras.shm_bytes };
    let directory = |at: &str| RootStep::Directory { at: at.to_owned() };
    vec![
        mount("proc", "/proc", "", NO_EXEC_NO_DEV),
        mount("tmpfs", "/dev", "mode=755,size=65536k", UNRESTRICTED),
        directory("/dev/pts"),
        directory("/dev/mqueue"),
        directory("/dev/shm"),
        // Group 5 is `tty`. Terminals belong to this group, so that other users cannot write to
        // them.
        mount("devpts", "/dev/pts", "newinstance,ptmxmode=0666,mode=0620,gid=5", MountFlags::NOEXEC),
        mount("mqueue", "/dev/mqueue", "", NO_EXEC_NO_DEV),
        mount("tmpfs", "/dev/shm", &format!("mode=1777,size={shm_bytes}"), NO_EXEC_NO_DEV),
        mount("sysfs", "/sys", "", system(extras.is_system_writable)),
    ]
}

/// Returns the steps that mount the container's own cgroups, normally read-only. Some programs read
/// their limits there, for example the Java and Go runtimes.
fn cgroups(groups: &[ControlGroup], is_writable: bool) -> Vec<RootStep> {
    let restrict = system(is_writable);
    let mut v1 = groups.iter().filter(|g| g.version == Version::V1).peekable();
    if v1.peek().is_none() {
        return groups.iter().take(1).map(|_| mount("cgroup2", "/sys/fs/cgroup", "", restrict)).collect();
    }
    // The tmpfs starts as writable, so that the cgroup directories can be created. This is safe,
    // because the mount becomes read-only before the container's program starts.
    let mut steps = vec![mount("tmpfs", "/sys/fs/cgroup", "mode=755,size=64k", NO_EXEC_NO_DEV)];
    for (position, group) in v1.enumerate() {
        let at = format!("/sys/fs/cgroup/{}", group.label);
        steps.extend(
            group.controllers.iter().filter(|c| **c != group.label && !c.contains('=')).map(|controller| {
                RootStep::Link { at: format!("/sys/fs/cgroup/{controller}"), to: group.label.clone() }
            }),
        );
        steps.extend([RootStep::Directory { at: at.clone() }, RootStep::Cgroup { at, position }]);
    }
    if !is_writable {
        steps.push(RootStep::RemountReadonly { at: "/sys/fs/cgroup" });
    }
    steps
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::LazyLock;

    use super::*;

    fn plain() -> RootOptions<'static> {
        static EXTRAS: LazyLock<RootExtras> = LazyLock::new(RootExtras::default);
        RootOptions { read_only: false, network_admin: false, groups: &[], extras: &EXTRAS }
    }

    fn group(version: Version, controllers: &[&str], label: &str) -> ControlGroup {
        let controllers = controllers.iter().map(|c| (*c).to_owned()).collect();
        ControlGroup { version, controllers, dir: PathBuf::new(), label: label.to_owned(), settings: Vec::new() }
    }

    fn position(steps: &[RootStep], wanted: impl Fn(&RootStep) -> bool) -> usize {
        steps.iter().position(wanted).unwrap()
    }

    #[test]
    fn overlayfs_layers_can_be_appended_since_linux_6_5() {
        for (release, takes) in [
            ("6.5.0-rc1", true),
            ("6.18.2", true),
            ("7.0", true),
            ("6.4.16-200.fc38", false),
            ("5.15.0", false),
            ("", false),
        ] {
            assert_eq!(supports_lowerdir_append(release), takes, "{release}");
        }
    }

    #[test]
    fn devices_are_created_before_paths_are_masked() {
        let steps = root_steps(&RootOptions { read_only: true, ..plain() });
        let null = position(&steps, |s| matches!(s, RootStep::Device { at: "/dev/null", .. }));
        let mask = position(&steps, |s| matches!(s, RootStep::Mask { .. }));
        assert!(null < mask);
    }

    #[test]
    fn outer_filesystems_are_mounted_before_inner_ones() {
        let groups = [group(Version::V1, &["cpu", "cpuacct"], "cpu,cpuacct")];
        let steps = root_steps(&RootOptions { groups: &groups, ..plain() });
        let at = |path: &str| {
            position(&steps, |s| matches!(s, RootStep::Mount { at, .. } | RootStep::Cgroup { at, .. } if at == path))
        };
        assert!(at("/dev") < at("/dev/pts") && at("/sys") < at("/sys/fs/cgroup"));
        assert!(at("/sys/fs/cgroup") < at("/sys/fs/cgroup/cpu,cpuacct"));
        assert!(steps.contains(&RootStep::Link { at: "/sys/fs/cgroup/cpu".to_owned(), to: "cpu,cpuacct".to_owned() }));
    }

    #[test]
    fn sysctls_are_set_before_proc_sys_becomes_read_only() {
        let steps = root_steps(&plain());
        let last = steps.iter().rposition(|s| matches!(s, RootStep::Parameter { .. })).unwrap();
        assert!(last < position(&steps, |s| matches!(s, RootStep::ReadonlyPath { at: "/proc/sys" })));
    }

    #[test]
    fn default_sysctls_are_not_set_in_a_shared_network_namespace() {
        let sysctls = vec![("kernel/msgmax".to_owned(), "9".to_owned())];
        let extras = RootExtras { has_shared_network: true, sysctls, ..RootExtras::default() };
        let steps = root_steps(&RootOptions { network_admin: true, extras: &extras, ..plain() });
        assert!(!steps.iter().any(|s| matches!(s, RootStep::Parameter { .. })));
        let wanted = position(&steps, |s| matches!(s, RootStep::Sysctl { .. }));
        assert!(wanted < position(&steps, |s| matches!(s, RootStep::ReadonlyPath { at: "/proc/sys" })));
    }

    #[test]
    fn privileged_container_can_write_to_its_cgroups() {
        let extras = RootExtras { is_system_writable: true, shows_system_paths: true, ..RootExtras::default() };
        let groups = [group(Version::V1, &["cpu"], "cpu")];
        let steps = root_steps(&RootOptions { groups: &groups, extras: &extras, ..plain() });
        assert!(!steps.iter().any(|step| match step {
            RootStep::Mount { restrict, .. } => restrict.contains(MountFlags::RDONLY),
            RootStep::Mask { .. } | RootStep::ReadonlyPath { .. } | RootStep::RemountReadonly { .. } => true,
            _ => false,
        }));
    }

    #[test]
    fn read_only_container_gets_a_read_only_hosts_file() {
        for read_only in [true, false] {
            let steps = root_steps(&RootOptions { read_only, ..plain() });
            assert!(steps.contains(&RootStep::File { at: "/etc/hosts", read_only }));
        }
    }

    #[test]
    fn cgroup_v2_is_mounted_at_sys_fs_cgroup() {
        let steps = root_steps(&RootOptions { groups: &[group(Version::V2, &["memory"], "cgroup")], ..plain() });
        assert!(
            steps.iter().any(|s| matches!(s, RootStep::Mount { kind: "cgroup2", at, .. } if at == "/sys/fs/cgroup"))
        );
    }

    #[test]
    fn all_default_mounts_are_under_the_known_mount_points() {
        let at = |step: &RootStep| match step {
            RootStep::Mount { at, .. } => Some(at.clone()),
            RootStep::File { at, .. } => Some((*at).to_owned()),
            _ => None,
        };
        let steps = root_steps(&plain());
        for at in steps.iter().filter_map(at) {
            assert!(MOUNT_POINTS.iter().any(|point| Path::new(&at).starts_with(point)), "{at}");
        }
    }
}
