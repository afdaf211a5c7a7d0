//! Divides the [`RootStep`]s into those that the daemon runs in advance, and the remaining steps.
//!
//! Filesystems such as `/dev` do not depend on the image. So the daemon creates them together with
//! a spare network namespace, before any container needs them. They are not attached anywhere and
//! exist only as descriptors. The init process attaches them, which is much faster than creating
//! them. Each filesystem is used by only one container.

use super::mounts::PARAMETERS;
use super::{RootExtras, RootOptions, RootStep, root_steps};
use crate::cgroup::ControlGroup;

/// Returns the steps of a container with default options. `groups` has one cgroup for each
/// hierarchy of the machine.
pub(super) fn default_steps(groups: &[ControlGroup]) -> Vec<RootStep> {
    root_steps(&RootOptions { read_only: false, network_admin: false, groups, extras: &RootExtras::NONE })
}

/// Returns whether the daemon runs this step in advance. The filesystems `proc`, `mqueue` and
/// `cgroup2` cannot be created in advance, because they belong to namespaces of the init process.
///
/// `devpts` must not be created in advance. If it is created in the machine's mount namespace, it may
/// use the terminals that the kernel reserves for the machine (`kernel.pty.reserve`). A container
/// could then keep the operator from logging in.
pub(super) fn is_prepared(step: &RootStep) -> bool {
    match step {
        RootStep::Mount { kind, .. } => matches!(*kind, "tmpfs" | "sysfs"),
        RootStep::Directory { .. } | RootStep::Device { .. } | RootStep::Link { .. } => true,
        RootStep::Parameter { at, value } => PARAMETERS.contains(&(at, value)),
        _ => false,
    }
}

/// Returns whether the options of a container allow it to use the prepared filesystems.
#[must_use]
pub const fn can_use_prepared(extras: &RootExtras) -> bool {
    let has_default_size = extras.shm_bytes == 0 || extras.shm_bytes == super::mounts::SHM_BYTES;
    has_default_size && !extras.is_system_writable && extras.mount_label.is_none()
}

/// Returns the steps that remain for a container that uses the prepared filesystems.
#[must_use]
pub fn remaining_steps(steps: Vec<RootStep>) -> Vec<RootStep> {
    let mut positions = 0..;
    let remaining = |step| match step {
        step if !is_prepared(&step) => Some(step),
        RootStep::Mount { at, .. } => Some(RootStep::Prepared { at, position: positions.next()? }),
        _ => None,
    };
    steps.into_iter().filter_map(remaining).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prepared_steps(options: &RootOptions<'_>) -> Vec<RootStep> {
        root_steps(options).into_iter().filter(is_prepared).collect()
    }

    #[test]
    fn prepared_filesystems_are_used_only_if_the_container_needs_exactly_these() {
        let default: Vec<_> = default_steps(&[]).into_iter().filter(is_prepared).collect();
        let none = || RootExtras::NONE;
        for extras in [
            none(),
            RootExtras { shm_bytes: 64 << 20, ..none() },
            RootExtras { shm_bytes: 1 << 20, ..none() },
            RootExtras { is_system_writable: true, ..none() },
            RootExtras { shows_system_paths: true, ..none() },
            RootExtras { mount_label: Some("label".into()), ..none() },
            RootExtras { sysctls: vec![("net/ipv4/ping_group_range".into(), "1 2".into())], ..none() },
        ] {
            let options = RootOptions { read_only: true, network_admin: true, groups: &[], extras: &extras };
            assert_eq!(can_use_prepared(&extras), prepared_steps(&options) == default, "{extras:?}");
        }
    }

    #[test]
    fn prepared_filesystems_are_attached_in_the_order_of_their_creation() {
        let attached = remaining_steps(default_steps(&[])).into_iter().filter_map(|step| match step {
            RootStep::Prepared { at, position } => Some(format!("{position} {at}")),
            _ => None,
        });
        assert_eq!(attached.collect::<Vec<_>>(), ["0 /dev", "1 /dev/shm", "2 /sys"]);
    }
}
