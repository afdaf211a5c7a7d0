//! Changes the limits of existing groups, and suspends their processes.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;

use super::{file_error, write};
use crate::cgroup::limits::{self, Limits};
use crate::cgroup::{CgroupError, ControlGroup, Hierarchy, Version, controllers, freezer};
use crate::container::Resources;

/// Maximum number of times that [`freeze`] checks whether all processes are suspended. With
/// [`FREEZE_PAUSE`] between the checks, this takes about two seconds. After that, the processes are
/// resumed and the caller gets an error.
const FREEZE_CHECKS: u32 = 2_000;

/// Interval between checks. The kernel normally suspends a group within this time.
const FREEZE_PAUSE: Duration = Duration::from_millis(1);

/// Replaces all limits of an existing group.
///
/// # Errors
/// [`CgroupError::Write`], or [`CgroupError::MemoryInUse`] if the group uses more memory than the
/// new limit. After an error, some limits may have changed and others not.
pub fn replace_limits(group: &ControlGroup, limits: Limits<'_>) -> Result<(), CgroupError> {
    let read = |file: &str| fs::read_to_string(group.dir.join(file)).unwrap_or_default();
    limits::replacement(group, limits, &read).iter().try_for_each(|setting| match write(&group.dir, setting) {
        Err(CgroupError::Write { source, value, .. })
            if source.kind() == io::ErrorKind::ResourceBusy && setting.file.starts_with("memory.") =>
        {
            Err(CgroupError::MemoryInUse { limit: value, used: read("memory.usage_in_bytes").trim().to_owned() })
        }
        written => written,
    })
}

/// Returns the device number (major and minor) for each block I/O limit.
///
/// # Errors
/// [`CgroupError::NoBlockDevice`] or [`CgroupError::File`].
pub fn block_devices(resources: &Resources) -> Result<Vec<(u32, u32)>, CgroupError> {
    let number = |path: &PathBuf| {
        let metadata = fs::metadata(path).map_err(file_error("open", path))?;
        if !metadata.file_type().is_block_device() {
            return Err(CgroupError::NoBlockDevice { path: path.clone() });
        }
        let number = metadata.rdev();
        Ok((rustix::fs::major(number), rustix::fs::minor(number)))
    };
    resources.block_limits.iter().map(|limit| number(&limit.device)).collect()
}

/// Returns the list of the machine's CPUs (`cpuset.cpus`) or memory nodes (`cpuset.mems`). Returns
/// an empty string if the list is unknown.
#[must_use]
pub fn available_list(hierarchies: &[Hierarchy], file: &str) -> String {
    let Some(hierarchy) = hierarchies.iter().find(|h| h.has("cpuset")) else { return String::new() };
    let name = match hierarchy.version {
        Version::V1 => file.to_owned(),
        Version::V2 => format!("{file}.effective"),
    };
    fs::read_to_string(hierarchy.mount.join(name)).unwrap_or_default()
}

/// Returns the names of the limits that have no effect on this machine. The parent groups must
/// exist.
#[must_use]
pub fn unsupported_limits(parents: &[ControlGroup], resources: &Resources) -> Vec<&'static str> {
    limits::unsupported(parents, resources, &|group, file| match file {
        "memory.soft_limit_in_bytes" => keeps_soft_limit(&group.dir.join(file)),
        _ => group.dir.join(file).exists(),
    })
}

/// Returns whether the kernel supports the soft memory limit. Newer kernels still have the cgroup
/// v1 file for this limit, but ignore values that are written to the file.
fn keeps_soft_limit(path: &Path) -> bool {
    /// A limit that is too large to have an effect: 1 EiB.
    const PROBE: &str = "1152921504606846976";
    static PROBING: Mutex<()> = Mutex::new(());
    let _only_probe = PROBING.lock();
    let Ok(before) = fs::read_to_string(path) else { return false };
    let is_kept = fs::write(path, PROBE).is_ok() && fs::read_to_string(path).is_ok_and(|text| text.trim() == PROBE);
    fs::write(path, before).is_ok() && is_kept
}

/// Suspends all processes of the container, and waits until they have stopped.
///
/// # Errors
/// [`CgroupError::NoFreezer`], [`CgroupError::Write`], or [`CgroupError::Freeze`] if some processes
/// do not stop within two seconds. All processes are then resumed.
pub fn freeze(groups: &[ControlGroup]) -> Result<(), CgroupError> {
    let group = freezer(groups).ok_or(CgroupError::NoFreezer)?;
    let (request, path) =
        (controllers::freeze(group.version, true), group.dir.join(controllers::frozen_file(group.version)));
    for _ in 0..FREEZE_CHECKS {
        // Repeat the freeze request. On cgroup v1, a single request can miss a process that is
        // being forked.
        write(&group.dir, &request)?;
        if controllers::is_frozen(&fs::read_to_string(&path).unwrap_or_default()) {
            return Ok(());
        }
        thread::sleep(FREEZE_PAUSE);
    }
    thaw(groups)?;
    Err(CgroupError::Freeze { dir: group.dir.clone() })
}

/// Resumes all processes of the container.
///
/// # Errors
/// [`CgroupError::NoFreezer`] or [`CgroupError::Write`].
pub fn thaw(groups: &[ControlGroup]) -> Result<(), CgroupError> {
    let group = freezer(groups).ok_or(CgroupError::NoFreezer)?;
    write(&group.dir, &controllers::freeze(group.version, false))
}

/// Returns whether the processes of the container are suspended or will be suspended.
#[must_use]
pub fn is_freeze_requested(groups: &[ControlGroup]) -> bool {
    let Some(group) = freezer(groups) else { return false };
    let text = fs::read_to_string(group.dir.join(controllers::freeze(group.version, true).file));
    text.is_ok_and(|text| controllers::is_freeze_requested(&text))
}

/// Returns the ids of all processes of the container. This includes processes in nested groups,
/// which a privileged container can create.
#[must_use]
pub fn processes(groups: &[ControlGroup]) -> BTreeSet<u32> {
    let mut dirs: Vec<_> = groups.first().map(|group| group.dir.clone()).into_iter().collect();
    let mut processes = BTreeSet::new();
    while let Some(dir) = dirs.pop() {
        let text = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
        // The kernel reports pid 0 for a process outside the daemon's pid namespace.
        processes.extend(text.lines().filter_map(|line| line.parse::<u32>().ok()).filter(|pid| *pid > 0));
        let entries = fs::read_dir(&dir).into_iter().flatten().flatten();
        dirs.extend(entries.filter(|e| e.file_type().is_ok_and(|t| t.is_dir())).map(|e| e.path()));
    }
    processes
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::path::Path;

    use super::*;
    use crate::container::{BlockLimit, BlockLimitKind};

    fn group(dir: &Path, version: Version, controllers: &[&str]) -> ControlGroup {
        let controllers = controllers.iter().map(|name| (*name).to_owned()).collect();
        ControlGroup { version, controllers, dir: dir.to_owned(), label: String::new(), settings: Vec::new() }
    }

    #[test]
    fn block_io_limit_must_refer_to_a_block_device() {
        let limits = |device: &str| {
            let limit = BlockLimit { device: device.into(), kind: BlockLimitKind::ReadBytes, value: 1 };
            block_devices(&Resources { block_limits: vec![limit], ..Resources::default() })
        };
        assert_matches!(limits("/dev/null"), Err(CgroupError::NoBlockDevice { .. }));
        assert_matches!(
            limits("/nonexistent"),
            Err(CgroupError::File(skep_common::disk::FileError { action: "open", .. }))
        );
    }

    #[test]
    fn updated_limits_are_written_to_the_cgroup_files() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("web");
        fs::create_dir(&dir).unwrap();
        for file in ["cpu.weight", "cpu.max", "pids.max"] {
            fs::write(dir.join(file), "").unwrap();
        }
        let resources = Resources { pids: 5, ..Resources::default() };
        let limits = Limits { resources: &resources, devices: &[] };
        replace_limits(&group(&dir, Version::V2, &["cpu", "pids"]), limits).unwrap();
        let content = |file| fs::read_to_string(dir.join(file)).unwrap();
        assert_eq!([content("cpu.weight"), content("cpu.max"), content("pids.max")], ["100", "max 100000", "5"]);
    }

    #[test]
    fn processes_of_nested_cgroups_are_found() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("a/b")).unwrap();
        for (dir, text) in [("", "12\n7\n"), ("a", "0\n"), ("a/b", "9\n")] {
            fs::write(root.path().join(dir).join("cgroup.procs"), text).unwrap();
        }
        assert_eq!(processes(&[group(root.path(), Version::V2, &[])]), [7, 9, 12].into());
    }
}
