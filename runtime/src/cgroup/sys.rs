//! Creates, changes and removes groups in cgroupfs. All functions take the directory as an
//! argument, so that tests can use a temporary directory.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::{CgroupError, ControlGroup, Setting, SettingNeed, Version, controllers, devices};

mod bpf;
mod control;
mod end;
mod entry;
mod mounted;

pub use bpf::DeviceProgram;
pub use control::{
    available_list, block_devices, freeze, is_freeze_requested, processes, replace_limits, thaw, unsupported_limits,
};
pub use end::end_all;
pub use entry::{nested_group, open_dir};
pub use mounted::{ensure_mounted, mounted};

/// Maximum number of attempts to [`remove`] a group that still contains processes. With
/// [`REMOVE_PAUSE`] between the attempts, this takes two seconds in total. After that the caller
/// gets the error, and the runtime retries at the next daemon start.
const REMOVE_TRIES: u32 = 400;

/// Interval between attempts to remove a group. The kernel needs about this long to end one
/// process.
const REMOVE_PAUSE: Duration = Duration::from_millis(5);

/// Creates the directory of the group and writes its settings.
///
/// # Errors
/// [`CgroupError::File`] or [`CgroupError::Write`]. After an error, the directory may already
/// exist.
pub fn create(group: &ControlGroup) -> Result<(), CgroupError> {
    create_dir(&group.dir)?;
    group.settings.iter().try_for_each(|setting| write(&group.dir, setting))
}

fn create_dir(dir: &Path) -> Result<(), CgroupError> {
    match fs::create_dir(dir) {
        Err(source) if source.kind() != io::ErrorKind::AlreadyExists => {
            Err(file_error("create the cgroup", dir)(source))
        }
        _ => Ok(()),
    }
}

fn file_error<'a>(action: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> CgroupError + 'a {
    skep_common::disk::file_error(action, path)
}

fn write(dir: &Path, setting: &Setting) -> Result<(), CgroupError> {
    match try_write(dir, setting) {
        Err(_) if setting.need == SettingNeed::Optional => Ok(()),
        Err(e) if setting.need == SettingNeed::IfSupported && is_unsupported(&e) => Ok(()),
        Err(source) => Err(CgroupError::Write { path: dir.join(&setting.file), value: setting.value.clone(), source }),
        Ok(()) => Ok(()),
    }
}

/// Returns whether the error means that the kernel or the disk does not support a setting.
fn is_unsupported(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOENT | libc::EOPNOTSUPP))
}

fn try_write(dir: &Path, setting: &Setting) -> io::Result<()> {
    OpenOptions::new().write(true).open(dir.join(&setting.file))?.write_all(setting.value.as_bytes())
}

/// Creates the parent groups and all groups above them, and writes the settings that children
/// inherit. Does nothing if the groups exist already.
///
/// # Errors
/// Returns the errors of [`create`], and an error if a cpuset cannot be copied.
pub fn ensure_parent(parents: &[ControlGroup], mounts: &[PathBuf]) -> Result<(), CgroupError> {
    parents.iter().zip(mounts).try_for_each(|(group, mount)| ensure(group, mount))
}

/// Returns the inode number of each group's directory, or `None` if a directory is missing. A
/// changed number shows that a directory was deleted and created again.
#[must_use]
pub fn inodes(groups: &[ControlGroup]) -> Option<Vec<u64>> {
    groups.iter().map(|group| fs::metadata(&group.dir).ok().map(|dir| dir.ino())).collect()
}

fn ensure(group: &ControlGroup, mount: &Path) -> Result<(), CgroupError> {
    for (above, dir) in ancestors_below(mount, &group.dir) {
        fs::create_dir_all(&dir).map_err(file_error("create the cgroup", &dir))?;
        match group.version {
            // A controller is available in a group only if all its ancestors have enabled it.
            Version::V2 => enable_controllers(&above, &group.settings)?,
            Version::V1 if group.has("cpuset") => copy_cpuset(&above, &dir)?,
            Version::V1 => {}
        }
    }
    if group.version == Version::V2 {
        return enable_controllers(&group.dir, &group.settings);
    }
    // Skip the device rules if the group already has them, because the kernel refuses deny rules
    // once a group has children. Read the rule list to find out. The existence of the group is no
    // proof, because an earlier daemon may have been killed before it wrote the rules.
    if group.has("devices") {
        let path = group.dir.join(devices::LIST_FILE);
        let list = fs::read_to_string(&path).map_err(file_error("open", &path))?;
        if devices::is_restricted(&list) {
            return Ok(());
        }
    }
    group.settings.iter().try_for_each(|setting| write(&group.dir, setting))
}

/// Name of the group for processes that are not in a container. The name contains a dot, so no
/// container can have the same name.
const HOST_GROUP: &str = "skep.host";

/// Maximum number of attempts to move all processes out of a group. One attempt may not be enough,
/// because processes can fork in the meantime. If processes remain, the kernel refuses to enable
/// the controllers, and containers that need them cannot be created.
const MOVES_MAX: u32 = 100;

/// Enables controllers for the children of a v2 group. The kernel requires that the group contains
/// no processes, unless it is the root. But the group does contain processes if the daemon runs in
/// a container, or if the group belongs to the daemon's service unit.
///
/// So this function first moves these processes to [`HOST_GROUP`]. If the processes stayed, the
/// kernel would enable only some controllers and would switch the group to thread mode. No process
/// could then leave the group. *Source:* cgroups(7), the "no internal processes" rule and thread
/// mode.
fn enable_controllers(group: &Path, settings: &[Setting]) -> Result<(), CgroupError> {
    // Every group except the root has this file.
    let is_root = !group.join("cgroup.type").exists();
    if !settings.is_empty() && !is_root && !members_of(group).is_empty() {
        let host_group = group.join(HOST_GROUP);
        fs::create_dir_all(&host_group).map_err(file_error("create the cgroup", &host_group))?;
        move_members(group, &host_group);
    }
    settings.iter().try_for_each(|setting| write(group, setting))
}

fn move_members(from: &Path, to: &Path) {
    for _ in 0..MOVES_MAX {
        let members = members_of(from);
        if members.is_empty() {
            return;
        }
        for pid in members {
            // Ignore errors, because the process may have ended.
            let _ = write(to, &Setting::optional("cgroup.procs", pid.as_raw_nonzero()));
        }
    }
}

/// Undoes [`enable_controllers`]: disables the controllers that no other group uses, and moves the
/// processes from [`HOST_GROUP`] back to `group`. Returns `true` if [`HOST_GROUP`] existed. This
/// means that `group` had processes before the runtime used it. So `group` belongs to another
/// program, and the caller must not remove it.
fn disable_controllers(group: &Path, settings: &[Setting]) -> bool {
    let host_group = group.join(HOST_GROUP);
    if !host_group.exists() {
        return false;
    }
    for setting in settings {
        let _ = write(group, &Setting::optional(&setting.file, setting.value.replace('+', "-")));
    }
    move_members(&host_group, group);
    let _ = fs::remove_dir(&host_group);
    true
}

/// Returns a pair (parent, directory) for every directory on the path from `mount` to `dir`.
fn ancestors_below(mount: &Path, dir: &Path) -> Vec<(PathBuf, PathBuf)> {
    let below = dir.ancestors().take_while(|level| *level != mount);
    let mut ancestors: Vec<(PathBuf, PathBuf)> =
        below.filter_map(|level| Some((level.parent()?.to_owned(), level.to_owned()))).collect();
    ancestors.reverse();
    ancestors
}

fn copy_cpuset(above: &Path, group: &Path) -> Result<(), CgroupError> {
    for file in controllers::CPUSET_FILES {
        let path = above.join(file);
        let value = fs::read_to_string(&path).map_err(file_error("open", &path))?;
        write(group, &Setting::required(file, value.trim()))?;
    }
    Ok(())
}

/// Opens the `tasks` file of a v1 group. A thread joins the group when it writes `0` to this file.
/// Unlike a write to `cgroup.procs`, this takes no global kernel lock.
///
/// # Errors
/// [`CgroupError::File`].
pub fn join_file(group: &ControlGroup) -> Result<File, CgroupError> {
    let path = group.dir.join("tasks");
    OpenOptions::new().write(true).open(&path).map_err(file_error("open", &path))
}

/// Returns whether the kernel killed a process because the container exceeded its memory limit.
#[must_use]
pub fn oom_killed(groups: &[ControlGroup]) -> bool {
    memory_kills(groups) > 0
}

/// Returns how many processes of the container the kernel has killed for lack of memory.
pub(crate) fn memory_kills(groups: &[ControlGroup]) -> u64 {
    let Some(group) = groups.iter().find(|g| g.has("memory")) else { return 0 };
    let events = fs::read_to_string(group.dir.join(controllers::oom_events_file(group.version)));
    controllers::oom_kills(&events.unwrap_or_default())
}

/// Kills every process in the groups. On cgroup v2 with Linux 5.14 or newer, one write to
/// `cgroup.kill` does this. Otherwise, the groups are frozen first, so that the processes cannot
/// fork while they are being killed.
pub fn kill_all(groups: &[ControlGroup]) {
    let kill = Setting::required("cgroup.kill", 1);
    let groups: Vec<&ControlGroup> =
        groups.iter().filter(|g| g.version == Version::V1 || try_write(&g.dir, &kill).is_err()).collect();
    let freezers: Vec<&&ControlGroup> =
        groups.iter().filter(|g| g.version == Version::V2 || g.has("freezer")).collect();
    for group in &freezers {
        let _ = write(&group.dir, &controllers::freeze(group.version, true));
    }
    for pid in groups.iter().flat_map(|g| members_of(&g.dir)) {
        let _ = kill_process(pid, Signal::KILL);
    }
    for group in &freezers {
        let _ = write(&group.dir, &controllers::freeze(group.version, false));
    }
}

/// Returns the processes in the groups. A process that is in several groups is listed several
/// times.
#[must_use]
pub fn members(groups: &[ControlGroup]) -> Vec<Pid> {
    groups.iter().flat_map(|group| members_of(&group.dir)).collect()
}

fn members_of(dir: &Path) -> Vec<Pid> {
    let text = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
    text.lines().filter_map(|line| line.parse().ok().and_then(Pid::from_raw)).collect()
}

/// Kills all remaining processes in the groups, and removes the groups with their subgroups.
/// Ignores missing groups.
///
/// # Errors
/// [`CgroupError::File`] if a group cannot be removed within two seconds. The function still
/// tries to remove the other groups.
pub fn remove(groups: &[ControlGroup]) -> Result<(), CgroupError> {
    let mut result = Ok(());
    for group in groups {
        if let Err(source) = remove_tree(group) {
            result = Err(file_error("remove the cgroup", &group.dir)(source));
        }
    }
    result
}

fn remove_tree(group: &ControlGroup) -> io::Result<()> {
    let mut last = Ok(());
    for attempt in 0..REMOVE_TRIES {
        last = remove_dirs(&group.dir);
        match &last {
            Ok(()) => return last,
            Err(e) if e.kind() == io::ErrorKind::ResourceBusy || e.kind() == io::ErrorKind::DirectoryNotEmpty => {}
            Err(_) => return last,
        }
        if attempt % 10 == 0 {
            kill_all(std::slice::from_ref(group));
        }
        thread::sleep(REMOVE_PAUSE);
    }
    last
}

/// Removes a directory and its subdirectories. In cgroupfs, this also removes their files.
fn remove_dirs(dir: &Path) -> io::Result<()> {
    match fs::remove_dir(dir) {
        Ok(()) => return Ok(()),
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(_) => {}
    }
    for entry in fs::read_dir(dir)?.flatten() {
        if entry.file_type().is_ok_and(|t| t.is_dir()) {
            remove_dirs(&entry.path())?;
        }
    }
    fs::remove_dir(dir)
}

/// Returns the names of the containers that have a group below one of the parents.
#[must_use]
pub fn children(parents: &[ControlGroup]) -> Vec<String> {
    let entries = parents.iter().filter_map(|g| fs::read_dir(&g.dir).ok()).flat_map(Iterator::flatten);
    let dirs = entries.filter(|e| e.file_type().is_ok_and(|t| t.is_dir()));
    let mut names: Vec<String> = dirs.map(|e| e.file_name().to_string_lossy().into_owned()).collect();
    names.sort_unstable();
    names.dedup();
    names
}

/// Removes the parent groups. For a nested name such as `a/b`, also removes the empty ancestors. A
/// group that directly contains processes is kept. These processes are not killed, because they run
/// outside containers (this daemon, for example).
///
/// # Errors
/// Returns the same errors as [`remove`].
pub fn remove_parent(parents: &[ControlGroup], mounts: &[PathBuf]) -> Result<(), CgroupError> {
    for (group, mount) in parents.iter().zip(mounts) {
        let is_shared = disable_controllers(&group.dir, &group.settings) || !members_of(&group.dir).is_empty();
        if !is_shared {
            remove(std::slice::from_ref(group))?;
        }
        for (above, _) in ancestors_below(mount, &group.dir).iter().rev() {
            disable_controllers(above, &group.settings);
            if above != mount {
                // Ignore errors. Removal fails if the group is not empty, which means that it is
                // still in use.
                let _ = fs::remove_dir(above);
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(dir: &Path, settings: Vec<Setting>) -> ControlGroup {
        let controllers = vec!["memory".to_owned()];
        ControlGroup { version: Version::V2, controllers, dir: dir.to_owned(), label: String::new(), settings }
    }

    #[test]
    fn optional_setting_is_skipped_if_its_cgroup_file_is_missing() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("web");
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("memory.max"), "").unwrap();
        let group = group(&dir, vec![Setting::required("memory.max", 5), Setting::optional("memory.swap.max", 5)]);
        create(&group).unwrap();
        assert_eq!(fs::read_to_string(dir.join("memory.max")).unwrap(), "5");
    }

    #[test]
    fn controllers_are_enabled_in_all_ancestor_cgroups() {
        let root = tempfile::tempdir().unwrap();
        for level in ["", "a", "a/b"] {
            fs::create_dir_all(root.path().join(level)).unwrap();
            fs::write(root.path().join(level).join("cgroup.subtree_control"), "").unwrap();
        }
        let parent = group(&root.path().join("a/b"), vec![Setting::optional("cgroup.subtree_control", "+memory")]);
        ensure_parent(&[parent], &[root.path().to_owned()]).unwrap();
        for level in ["", "a", "a/b"] {
            let text = fs::read_to_string(root.path().join(level).join("cgroup.subtree_control")).unwrap();
            assert_eq!(text, "+memory", "in {level:?}");
        }
    }

    #[test]
    fn write_error_shows_the_file_name_and_the_value() {
        let root = tempfile::tempdir().unwrap();
        let group = group(&root.path().join("web"), vec![Setting::required("pids.max", 9)]);
        let text = create(&group).unwrap_err().to_string();
        assert!(text.contains("write 9 to") && text.contains("pids.max"), "{text}");
    }

    #[test]
    fn oom_kill_is_detected_in_the_memory_cgroup() {
        let root = tempfile::tempdir().unwrap();
        let group = group(root.path(), Vec::new());
        assert!(!oom_killed(std::slice::from_ref(&group)));
        fs::write(root.path().join("memory.events"), "oom 1\noom_kill 1\n").unwrap();
        assert!(oom_killed(&[group]));
    }

    #[test]
    fn parent_cgroup_that_contains_processes_is_not_removed() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("unit");
        fs::create_dir(&dir).unwrap();
        // No process can have this id, so nothing is harmed if the code tries to kill it by
        // mistake.
        fs::write(dir.join("cgroup.procs"), "4999999\n").unwrap();
        remove_parent(&[group(&dir, Vec::new())], &[root.path().to_owned()]).unwrap();
        assert!(dir.join("cgroup.procs").exists());
    }

    #[test]
    fn removing_the_parent_cgroup_also_removes_the_host_cgroup() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("unit");
        fs::create_dir_all(dir.join(HOST_GROUP)).unwrap();
        fs::write(dir.join("cgroup.subtree_control"), "").unwrap();
        let settings = vec![Setting::optional("cgroup.subtree_control", "+memory")];
        remove_parent(&[group(&dir, settings)], &[root.path().to_owned()]).unwrap();
        assert_eq!(fs::read_to_string(dir.join("cgroup.subtree_control")).unwrap(), "-memory");
        assert!(!dir.join(HOST_GROUP).exists());
    }

    #[test]
    fn cgroup_is_removed_with_its_nested_cgroups() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("web");
        fs::create_dir_all(dir.join("inner/most")).unwrap();
        remove(&[group(&dir, Vec::new())]).unwrap();
        assert!(!dir.exists());
        remove(&[group(&dir, Vec::new())]).unwrap();
    }
}
