//! Kills the remaining processes of a container that shares a pid namespace. This is not needed for
//! a private pid namespace, where the kernel kills all processes when the init process exits.

use std::fs;
use std::path::Path;
use std::thread;

use super::{ControlGroup, REMOVE_PAUSE, REMOVE_TRIES, kill_all, members};

/// Maximum number of groups that [`end_all`] visits. Processes in groups beyond this limit survive,
/// unless the kernel supports `cgroup.kill`, which covers all subgroups.
const GROUPS_MAX: usize = 10_000;

/// Kills all processes in the groups and their subgroups, and waits until they have ended. Gives up
/// after two seconds, because processes that survive this long are stuck in the kernel.
pub fn end_all(groups: &[ControlGroup]) {
    for _ in 0..REMOVE_TRIES {
        let mut all = groups.to_vec();
        groups.iter().for_each(|group| add_children(group, &group.dir, &mut all));
        if members(&all).is_empty() {
            return;
        }
        kill_all(&all);
        thread::sleep(REMOVE_PAUSE);
    }
}

fn add_children(group: &ControlGroup, dir: &Path, all: &mut Vec<ControlGroup>) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|t| t.is_dir()) && all.len() < GROUPS_MAX {
            all.push(ControlGroup { dir: entry.path(), ..group.clone() });
            add_children(group, &entry.path(), all);
        }
    }
}
