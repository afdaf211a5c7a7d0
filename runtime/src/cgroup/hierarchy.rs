//! Finds the cgroup hierarchies of a machine in its mount table.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// Version of the kernel's cgroup interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Version {
    /// Version 1: several hierarchies, each with its own controllers.
    V1,
    /// Version 2: a single hierarchy for all controllers.
    V2,
}

/// A mounted hierarchy and its controllers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hierarchy {
    /// Cgroup version of the hierarchy.
    pub version: Version,
    /// Names of the controllers, for example `memory`. For a v1 hierarchy without controllers, the
    /// list holds the hierarchy's name, for example `name=systemd`. For the v2 hierarchy, the list
    /// is empty if all controllers are attached to v1 hierarchies.
    pub controllers: Vec<String>,
    /// Mount point of the hierarchy.
    pub mount: PathBuf,
}

impl Hierarchy {
    /// Returns whether the hierarchy has this controller.
    #[must_use]
    pub fn has(&self, controller: &str) -> bool {
        self.controllers.iter().any(|c| c == controller)
    }
}

/// Mount options of v1 that are not controllers.
const MOUNT_OPTIONS: [&str; 8] =
    ["rw", "ro", "noprefix", "clone_children", "cpuset_v2_mode", "xattr", "favordynmods", "none"];

/// Finds every hierarchy in the text of `/proc/self/mountinfo`. The callback `read_controllers`
/// gets a mount point and returns the content of its `cgroup.controllers` file. The callback
/// returns an empty string for a v1 hierarchy, and `None` if another mount hides the hierarchy.
///
/// If a hierarchy is mounted twice, only the first mount is returned. *Source:* proc(5),
/// `mountinfo`.
#[must_use]
pub fn find_hierarchies(mountinfo: &str, read_controllers: &dyn Fn(&str) -> Option<String>) -> Vec<Hierarchy> {
    let mut found: Vec<Hierarchy> = Vec::new();
    for line in mountinfo.lines() {
        if let Some(hierarchy) = parse(line, read_controllers) {
            let is_duplicate =
                found.iter().any(|h| h.version == hierarchy.version && h.controllers == hierarchy.controllers);
            if !is_duplicate {
                found.push(hierarchy);
            }
        }
    }
    found
}

fn parse(line: &str, read_controllers: &dyn Fn(&str) -> Option<String>) -> Option<Hierarchy> {
    let (left, right) = line.split_once(" - ")?;
    let mount = left.split(' ').nth(4)?;
    let mut fields = right.split(' ');
    let (kind, _source, options) = (fields.next()?, fields.next()?, fields.next()?);
    let (version, controllers) = match kind {
        "cgroup" => read_controllers(mount).map(|_| (Version::V1, v1_controllers(options)))?,
        "cgroup2" => (Version::V2, read_controllers(mount)?.split_whitespace().map(str::to_owned).collect()),
        _ => return None,
    };
    Some(Hierarchy { version, controllers, mount: PathBuf::from(mount) })
}

fn v1_controllers(options: &str) -> Vec<String> {
    let skip = |o: &&str| !MOUNT_OPTIONS.contains(o) && !o.starts_with("release_agent=");
    options.split(',').filter(skip).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HYBRID: &str = "\
23 20 0:21 / /sys/fs/cgroup rw - tmpfs tmpfs rw,mode=755
24 23 0:22 / /sys/fs/cgroup/cpu rw,relatime shared:9 - cgroup cgroup rw,cpu,cpuacct
25 23 0:23 / /sys/fs/cgroup/memory rw,relatime - cgroup cgroup rw,memory
26 23 0:24 / /sys/fs/cgroup/systemd rw - cgroup systemd rw,xattr,release_agent=/lib/x,name=systemd
27 23 0:25 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw,nsdelegate
28 23 0:23 / /mnt/again rw,relatime - cgroup cgroup rw,memory
";

    #[test]
    fn controllers_of_both_cgroup_versions_are_found() {
        let found = find_hierarchies(HYBRID, &|_| Some("hugetlb\n".to_owned()));
        let names: Vec<String> = found.iter().map(|h| h.controllers.join(",")).collect();
        assert_eq!(names, ["cpu,cpuacct", "memory", "name=systemd", "hugetlb"]);
        assert_eq!(found[3].version, Version::V2);
        assert_eq!(found[0].mount, PathBuf::from("/sys/fs/cgroup/cpu"));
    }

    #[test]
    fn mounts_of_other_filesystems_are_ignored() {
        assert!(
            find_hierarchies("23 20 0:21 / / rw - ext4 /dev/vda rw\nnonsense\n", &|_| Some(String::new())).is_empty()
        );
    }

    #[test]
    fn cgroup_hierarchy_hidden_by_another_mount_is_ignored() {
        let found = find_hierarchies(HYBRID, &|mount| (mount == "/mnt/again").then(String::new));
        assert_eq!(found.iter().map(|h| h.mount.clone()).collect::<Vec<_>>(), [PathBuf::from("/mnt/again")]);
    }
}
