//! Finds the cgroup hierarchies that exist in the kernel but are missing in the mount table. For
//! example, `ip netns exec` hides all hierarchies, and a machine without an init system may never
//! have mounted them.

use super::{Hierarchy, Version};

/// Controllers that limit the resources of containers, or protect the machine from containers.
const NEEDED_CONTROLLERS: [&str; 5] = ["cpu", "devices", "freezer", "memory", "pids"];

/// A hierarchy that the daemon must mount.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HiddenHierarchy {
    /// The cgroup version.
    pub version: Version,
    /// Name of the hierarchy's directory below `/sys/fs/cgroup`. The name is empty if the hierarchy
    /// is mounted on `/sys/fs/cgroup` itself.
    pub name: String,
    /// Mount options.
    pub options: String,
}

/// Returns the cgroup hierarchies that the daemon must mount. If a needed controller exists in the
/// kernel but is not mounted, the result lists all hierarchies. Otherwise it is empty.
///
/// The argument `found` lists the hierarchies that are already mounted. `memberships` is the text
/// of `/proc/self/cgroup`, which lists every hierarchy in use, even if it is not mounted here.
#[must_use]
pub(crate) fn hidden_hierarchies(found: &[Hierarchy], memberships: &str) -> Vec<HiddenHierarchy> {
    let old: Vec<&str> = memberships.lines().filter_map(controllers).filter(|names| !names.is_empty()).collect();
    let is_old = |name: &str| old.iter().any(|names| names.split(',').any(|n| n == name));
    let unified = memberships.lines().any(|line| line.starts_with("0::"));
    let unified_hidden = unified && !found.iter().any(|h| h.version == Version::V2);
    let lacks = |name: &&str| !found.iter().any(|h| h.has(name)) && (is_old(name) || unified_hidden);
    let guards = found.iter().any(|h| h.version == Version::V2 || h.has("devices"));
    if guards && !NEEDED_CONTROLLERS.iter().any(lacks) {
        return Vec::new();
    }
    // Mount cgroup v2 only if it is already in use, or if v1 lacks the devices controller.
    let new = (unified || !is_old("devices")).then(|| HiddenHierarchy {
        version: Version::V2,
        name: if old.is_empty() { String::new() } else { "unified".to_owned() },
        options: String::new(),
    });
    old.iter().map(|names| old_hierarchy(names)).chain(new).collect()
}

/// Extracts the list of controllers from a line such as `4:cpu,cpuacct:/path`. *Source:*
/// cgroups(7).
fn controllers(line: &str) -> Option<&str> {
    line.split(':').nth(1)
}

fn old_hierarchy(controllers: &str) -> HiddenHierarchy {
    let (name, options) = match controllers.strip_prefix("name=") {
        Some(name) => (name, format!("none,{controllers}")),
        None => (controllers, controllers.to_owned()),
    };
    HiddenHierarchy { version: Version::V1, name: name.to_owned(), options }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;

    const HYBRID: &str = "9:name=systemd:/\n4:memory:/a:b\n3:cpu,cpuacct:/\n2:devices:/\n0::/\n";

    fn tree(version: Version, controllers: &[&str]) -> Hierarchy {
        let controllers = controllers.iter().map(|c| (*c).to_owned()).collect();
        Hierarchy { version, controllers, mount: PathBuf::new() }
    }

    fn names(found: &[Hierarchy], memberships: &str) -> Vec<String> {
        hidden_hierarchies(found, memberships).into_iter().map(|a| format!("{}:{}", a.name, a.options)).collect()
    }

    #[test]
    fn missing_cgroup_hierarchies_are_selected_for_mounting() {
        let all =
            ["systemd:none,name=systemd", "memory:memory", "cpu,cpuacct:cpu,cpuacct", "devices:devices", "unified:"];
        assert_eq!(names(&[], HYBRID), all);
        for memberships in ["0::/init.scope\n", ""] {
            assert_eq!(names(&[], memberships), [":"], "v2 is mounted on /sys/fs/cgroup itself");
        }
    }

    #[test]
    fn hidden_memory_controller_is_detected() {
        let (cpu, devices) = (tree(Version::V1, &["cpu", "cpuacct"]), tree(Version::V1, &["devices"]));
        let (memory, unified) = (tree(Version::V1, &["memory"]), tree(Version::V2, &[]));
        assert_eq!(names(&[cpu.clone(), devices.clone(), unified.clone()], HYBRID).len(), 5, "memory is hidden");
        assert!(names(&[cpu, devices, memory, unified], HYBRID).is_empty());
    }

    #[test]
    fn cgroup_v2_is_not_mounted_if_v1_has_the_devices_controller() {
        assert_eq!(names(&[], "2:devices:/\n1:memory:/\n"), ["devices:devices", "memory:memory"]);
    }

    #[test]
    fn unsupported_controller_is_not_mounted() {
        assert!(names(&[tree(Version::V2, &["cpu"])], "0::/\n").is_empty());
        assert!(names(&[tree(Version::V1, &["devices"])], "2:devices:/\n").is_empty());
    }
}
