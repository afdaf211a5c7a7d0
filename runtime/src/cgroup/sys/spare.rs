//! Creates v1 groups before any container needs them. A container has about ten v1 groups, and
//! renaming them is faster than creating them. The kernel cannot rename a v2 group.

use std::fs;
use std::path::PathBuf;

use crate::cgroup::{ControlGroup, Version};

/// The first part of the name of a spare group. It contains a dot, so no container can have the
/// same name.
const PREFIX: &str = "skep.spare-";

/// One empty group in each v1 hierarchy. Unused groups are removed when this value is dropped.
#[derive(Debug)]
pub(crate) struct SpareGroups(Vec<PathBuf>);

impl SpareGroups {
    /// Creates a group next to each v1 group in `example`. `name` must be unique. Returns `None` if
    /// the kernel refuses a group.
    pub(crate) fn create(example: &[ControlGroup], name: &str) -> Option<Self> {
        let mut spare = Self(Vec::new());
        for group in example.iter().filter(|group| group.version == Version::V1) {
            let dir = group.dir.with_file_name(format!("{PREFIX}{name}"));
            fs::create_dir(&dir).ok()?;
            // The kernel caches this lookup, so the shim can open the file faster.
            let _ = fs::metadata(dir.join("tasks"));
            spare.0.push(dir);
        }
        Some(spare)
    }

    /// Gives these groups the names of a container's groups. A group keeps its parent, because it
    /// has inherited the device rules of this parent. Errors are ignored, because the shim creates
    /// each group that is still missing.
    pub(crate) fn rename_to(mut self, groups: &[ControlGroup]) {
        let mut targets = groups.iter().filter(|group| group.version == Version::V1).map(|group| &group.dir);
        self.0.retain(|dir| {
            let target = targets.next().filter(|target| target.parent() == dir.parent());
            target.is_none_or(|target| fs::rename(dir, target).is_err())
        });
    }

    /// Removes the spare groups that an earlier daemon has left below `parents`.
    pub(crate) fn remove_leftovers(parents: &[ControlGroup]) {
        for name in super::children(parents).iter().filter(|name| name.starts_with(PREFIX)) {
            drop(Self(parents.iter().map(|parent| parent.dir.join(name)).collect()));
        }
    }
}

impl Drop for SpareGroups {
    fn drop(&mut self) {
        for dir in &self.0 {
            let _ = fs::remove_dir(dir);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::children;
    use super::*;

    fn group(dir: PathBuf) -> ControlGroup {
        fs::create_dir_all(dir.parent().unwrap()).unwrap();
        ControlGroup { version: Version::V1, controllers: Vec::new(), dir, label: String::new(), settings: Vec::new() }
    }

    #[test]
    fn spare_cgroup_is_used_only_below_the_same_parent() {
        let root = tempfile::tempdir().unwrap();
        let at = |path| group(root.path().join(path));
        let spare = SpareGroups::create(&[at("cpu/old"), at("all-devices/old")], "1").unwrap();
        spare.rename_to(&[at("cpu/web"), at("few-devices/web")]);
        assert_eq!(children(&[at("cpu")]), ["web"]);
        assert!(children(&[at("all-devices"), at("few-devices")]).is_empty());
    }

    #[test]
    fn spare_cgroups_of_a_crashed_daemon_are_removed() {
        let root = tempfile::tempdir().unwrap();
        let (parents, web) = ([group(root.path().join("cpu"))], [group(root.path().join("cpu/web"))]);
        fs::create_dir(&web[0].dir).unwrap();
        SpareGroups::create(&web, "1").unwrap().0.clear();
        assert_eq!(children(&parents).len(), 2);
        SpareGroups::remove_leftovers(&parents);
        assert_eq!(children(&parents), ["web"]);
    }
}
