//! Computes the cgroups of a container. [`super::limits`] computes the settings of these groups,
//! and [`super::sys`] creates the groups.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::{Hierarchy, Version, controllers, devices};

/// The parent of the containers' groups, unless the operator or systemd provides another one.
pub const DEFAULT_PARENT: &str = "skep";

/// A value to write to one cgroup file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setting {
    /// Name of the file in the group's directory.
    pub file: String,
    /// The value, which must be written with a single system call.
    pub value: String,
    /// Whether the kernel must accept the value.
    pub need: SettingNeed,
}

/// Whether the kernel must accept a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SettingNeed {
    /// If the setting cannot be written, the whole operation fails.
    Required,
    /// The setting is ignored if the kernel or the device does not support it. If the setting
    /// cannot be written for another reason, the whole operation fails.
    IfSupported,
    /// All errors are ignored.
    Optional,
}

impl Setting {
    /// Creates a setting that the kernel must accept.
    #[must_use]
    pub fn required(file: &str, value: impl ToString) -> Self {
        Self::new(file, value, SettingNeed::Required)
    }

    /// Creates a setting whose errors are ignored.
    #[must_use]
    pub fn optional(file: &str, value: impl ToString) -> Self {
        Self::new(file, value, SettingNeed::Optional)
    }

    fn new(file: &str, value: impl ToString, need: SettingNeed) -> Self {
        Self { file: file.to_owned(), value: value.to_string(), need }
    }
}

/// The group of one container in one hierarchy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControlGroup {
    /// Cgroup version of the hierarchy.
    pub version: Version,
    /// Controllers of the hierarchy.
    pub controllers: Vec<String>,
    /// Directory of the group.
    pub dir: PathBuf,
    /// Name of the hierarchy's mount point. The container sees the hierarchy as
    /// `/sys/fs/cgroup/LABEL`.
    pub label: String,
    /// Settings in the order in which they must be written.
    pub settings: Vec<Setting>,
}

impl ControlGroup {
    /// Returns whether the hierarchy of this group has `controller`.
    #[must_use]
    pub fn has(&self, controller: &str) -> bool {
        self.controllers.iter().any(|c| c == controller)
    }
}

/// Returns the groups of container `id`, one for each hierarchy. The returned groups have no
/// settings yet.
#[must_use]
pub fn groups(hierarchies: &[Hierarchy], parent: &str, id: &str) -> Vec<ControlGroup> {
    hierarchies.iter().map(|h| group(h, &Path::new(parent).join(id), Vec::new())).collect()
}

/// Returns the parent group in each hierarchy, with the settings that every child inherits.
#[must_use]
pub fn parents(hierarchies: &[Hierarchy], parent: &str) -> Vec<ControlGroup> {
    hierarchies.iter().map(|h| group(h, Path::new(parent), parent_settings(h))).collect()
}

/// The mechanism that restricts the access of a container to the machine's devices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeviceControl<'a> {
    /// The container's v1 group inherits the rules of its parent group.
    Inherited,
    /// An eBPF program that is attached to this v2 group checks each access.
    Program(&'a ControlGroup),
}

/// Returns the mechanism that controls device access in these groups. Uses cgroup v1 if it has the
/// devices controller, otherwise v2. Returns `None` if neither is possible. The caller must then
/// refuse to create containers.
#[must_use]
pub fn device_control(groups: &[ControlGroup]) -> Option<DeviceControl<'_>> {
    if groups.iter().any(|g| g.version == Version::V1 && g.has("devices")) {
        return Some(DeviceControl::Inherited);
    }
    groups.iter().find(|g| g.version == Version::V2).map(DeviceControl::Program)
}

/// Returns the directory of the v2 group in which a container process runs. `group` is the
/// container's group, and `memberships` is the text of `/proc/PID/cgroup`. Returns `None` if the
/// process is outside the container's group and its subgroups.
#[must_use]
pub(crate) fn nested_dir(group: &ControlGroup, memberships: &str) -> Option<PathBuf> {
    let path = Path::new(memberships.lines().find_map(|line| line.strip_prefix("0::/"))?);
    // `path` is relative to the hierarchy's mount point, which is not known here. The mount point
    // must be an ancestor of `group.dir`, so try each ancestor.
    let mounts = group.dir.ancestors().skip(1);
    let below = mounts.filter_map(|mount| path.strip_prefix(group.dir.strip_prefix(mount).ok()?).ok()).last()?;
    Some(group.dir.join(below))
}

fn group(hierarchy: &Hierarchy, below: &Path, settings: Vec<Setting>) -> ControlGroup {
    let label = hierarchy.mount.file_name().map(|n| n.to_string_lossy().into_owned()).unwrap_or_default();
    let (version, controllers) = (hierarchy.version, hierarchy.controllers.clone());
    ControlGroup { version, controllers, dir: hierarchy.mount.join(below), label, settings }
}

/// Returns the group that can suspend the container's processes: the v1 group with the freezer
/// controller, or otherwise the v2 group. Every v2 group can suspend its processes.
#[must_use]
pub fn freezer(groups: &[ControlGroup]) -> Option<&ControlGroup> {
    let old = groups.iter().find(|g| g.version == Version::V1 && g.has("freezer"));
    old.or_else(|| groups.iter().find(|g| g.version == Version::V2))
}

/// The v2 controllers that `cgroup.subtree_control` enables for containers.
const ENABLED_CONTROLLERS: [&str; 5] = ["cpu", "cpuset", "io", "memory", "pids"];

fn parent_settings(hierarchy: &Hierarchy) -> Vec<Setting> {
    if hierarchy.version == Version::V2 {
        // Write each controller separately. If the kernel refuses one controller, such as cpuset on
        // some machines, the other controllers still work.
        let wanted = ENABLED_CONTROLLERS.iter().filter(|c| hierarchy.has(c));
        return wanted.map(|c| Setting::optional("cgroup.subtree_control", format!("+{c}"))).collect();
    }
    let mut settings = Vec::new();
    if hierarchy.has("cpuset") {
        settings.extend(controllers::cpuset_inheritance());
    }
    if hierarchy.has("devices") {
        settings.extend(devices::parent_rules());
    }
    settings
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree(version: Version, controllers: &[&str], mount: &str) -> Hierarchy {
        let controllers = controllers.iter().map(|c| (*c).to_owned()).collect();
        Hierarchy { version, controllers, mount: PathBuf::from(mount) }
    }

    #[test]
    fn container_has_a_cgroup_in_each_hierarchy() {
        let trees = [tree(Version::V1, &["memory"], "/c/memory"), tree(Version::V2, &["cpu", "pids"], "/c/unified")];
        let dirs: Vec<PathBuf> = groups(&trees, "skep", "web").into_iter().map(|group| group.dir).collect();
        assert_eq!(dirs, [PathBuf::from("/c/memory/skep/web"), PathBuf::from("/c/unified/skep/web")]);
    }

    #[test]
    fn cgroup_v1_freezer_is_preferred() {
        let (v2, v1) = (tree(Version::V2, &[], "/c/unified"), tree(Version::V1, &["freezer"], "/c/freezer"));
        let memory = tree(Version::V1, &["memory"], "/c/memory");
        let label = |trees: &[Hierarchy]| freezer(&groups(trees, "skep", "web")).map(|group| group.label.clone());
        assert_eq!(label(&[v2.clone(), v1]).as_deref(), Some("freezer"));
        assert_eq!(label(&[memory.clone(), v2]).as_deref(), Some("unified"));
        assert_eq!(label(&[memory]), None);
    }

    #[test]
    fn cgroup_v1_is_preferred_for_device_rules() {
        let (v1, v2) = (tree(Version::V1, &["devices"], "/c/devices"), tree(Version::V2, &["memory"], "/c/unified"));
        let memory = tree(Version::V1, &["memory"], "/c/memory");
        let of = |trees: &[Hierarchy]| groups(trees, "skep", "web");
        assert_eq!(device_control(&of(&[v2.clone(), v1])), Some(DeviceControl::Inherited));
        let unified = of(&[memory.clone(), v2]);
        assert_eq!(device_control(&unified), Some(DeviceControl::Program(&unified[1])));
        assert_eq!(device_control(&of(&[memory])), None);
        assert_eq!(device_control(&[]), None);
    }

    #[test]
    fn nested_cgroup_of_a_process_is_found() {
        let trees = [tree(Version::V2, &["memory"], "/sys/fs/cgroup")];
        let group = &groups(&trees, "a/a", "a")[0];
        let of = |path: &str| nested_dir(group, &format!("1:name=systemd:/x\n0::{path}\n"));
        assert_eq!(of("/a/a/a/init.scope"), Some(PathBuf::from("/sys/fs/cgroup/a/a/a/init.scope")));
        assert_eq!(of("/other/b"), None);
        assert_eq!(nested_dir(group, ""), None);
    }

    #[test]
    fn parent_cgroup_enables_only_available_controllers() {
        let trees = [tree(Version::V2, &["memory", "hugetlb"], "/c")];
        assert_eq!(parents(&trees, "skep")[0].settings, [Setting::optional("cgroup.subtree_control", "+memory")]);
    }
}
