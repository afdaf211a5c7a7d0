//! Kills the remaining processes of a container that has no pid namespace of its own. Other
//! containers do not need this, because the kernel kills all processes in a pid namespace when the
//! namespace's init process exits.

use std::fs;
use std::path::Path;
use std::thread;

use super::{ControlGroup, REMOVE_PAUSE, REMOVE_TRIES, kill_all, members};

/// Maximum number of groups that [`end_all`] visits. If there are more groups, the processes in the
/// remaining groups survive. The limit does not matter on kernels with `cgroup.kill`, because that
/// file kills the processes in all subgroups.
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
