//! Tests the tracking of written blocks on the kernels of distributions, and on stacks of devices.

use std::fs;
use std::path::PathBuf;

use tempfile::NamedTempFile;

use crate::files::{self, VmFiles};
use crate::machine::{self, Guest};
use crate::{assert_all_passed, modules};

const MODULES: &[&str] = &["xfs", "raid1", "ecb", "xts", "dm-crypt"];
const DISK_BYTES: u64 = 1100 << 20;

const PARTITION: &str = "soak ext4 partition 200";
const OTHERS: &str = "soak xfs partition 40
    for device in linear two_segments striped mirror encrypted; do soak ext4 $device 20; done";

fn soak(files: Option<VmFiles>, name: &str, runs: &str) {
    let Some(mut files) = files else { return };
    // By a real clock, no pass of the tracker would fit into a short pause, and each round would try them all.
    files.board = &files::AMD64_WITH_SLOW_CLOCK;
    let Some(tools) = files.folder("soak") else { return };
    let program = files::stripped("strip", files::test_program("soak", "agent/backup"));
    let mut all: Vec<(String, PathBuf)> = vec![("soak".into(), program.to_path_buf())];
    for tool in fs::read_dir(tools).expect("list the tools").flatten() {
        all.push((tool.file_name().display().to_string(), tool.path()));
    }
    all.extend(modules::additional(&files.modules, MODULES));
    let programs = &Vec::from_iter(all.iter().map(|(name, path)| (name.as_str(), path.as_path())));

    let disk = NamedTempFile::new_in(&files.dir).expect("make a file");
    disk.as_file().set_len(DISK_BYTES).expect("extend the disk");
    let script = &[include_str!("guest/soak"), runs].concat();
    assert_all_passed(&machine::run(&files, &Guest { name, programs, script, disk: Some(disk.path()) }));
}

#[test]
#[ignore = "takes minutes; `tests/run --all` runs it"]
fn tracked_snapshots_are_right_on_ext4_with_the_oldest_kernel() {
    soak(VmFiles::find(), "soak-oldest", PARTITION);
}

#[test]
#[ignore = "takes minutes; `tests/run --all` runs it"]
fn tracked_snapshots_are_right_on_ext4_with_the_newest_kernel() {
    soak(VmFiles::find_stacking(), "soak-newest", PARTITION);
}

#[test]
#[ignore = "takes minutes; `tests/run --all` runs it"]
fn tracked_snapshots_are_right_on_other_disks_with_the_oldest_kernel() {
    soak(VmFiles::find(), "soak-oldest-others", OTHERS);
}

#[test]
#[ignore = "takes minutes; `tests/run --all` runs it"]
fn tracked_snapshots_are_right_on_other_disks_with_the_newest_kernel() {
    soak(VmFiles::find_stacking(), "soak-newest-others", OTHERS);
}
