//! Finds the files that processes can write without opening them again. *Source:* `proc_pid_fd(5)`,
//! `proc_pid_maps(5)`.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;

use roaring::RoaringTreemap;
use rustix::fs::{AtFlags, CWD, Dir, Mode, StatxFlags, major, makedev, minor, statat, statx};
use rustix::io::Errno;

/// A child inherits files, and its parent may end before it is read. So new processes are listed up to this often.
const LISTINGS_MAX: usize = 4;

/// Returns the inodes of a device that any process has open or mapped for writing.
pub(super) fn held_inodes(device: u64) -> io::Result<RoaringTreemap> {
    let (mut held, mut seen) = (RoaringTreemap::new(), BTreeSet::new());
    for _ in 0..LISTINGS_MAX {
        let known = seen.len();
        for entry in fs::read_dir("/proc")? {
            let pid = entry?.file_name().to_str().and_then(|name| name.parse::<u32>().ok());
            if let Some(pid) = pid.filter(|pid| seen.insert(*pid)) {
                unless_foreign(add_open(pid, device, &mut held))?;
                unless_foreign(add_mapped(pid, device, &mut held))?;
            }
        }
        if seen.len() == known {
            break;
        }
    }
    Ok(held)
}

/// Ignores a process that has ended, because that is an event, and one that root may not see, because it is no task.
fn unless_foreign(result: io::Result<()>) -> io::Result<()> {
    match result.as_ref().map_err(Errno::from_io_error) {
        Err(Some(Errno::NOENT | Errno::SRCH | Errno::ACCESS | Errno::PERM)) => Ok(()),
        _ => result,
    }
}

fn add_open(pid: u32, device: u64, held: &mut RoaringTreemap) -> io::Result<()> {
    let folder = File::open(format!("/proc/{pid}/fd"))?;
    for entry in Dir::read_from(&folder)? {
        let entry = entry?;
        // Without this flag, a file on a server that hangs would block the call.
        let file = statx(&folder, entry.file_name(), AtFlags::STATX_DONT_SYNC, StatxFlags::INO);
        if let Ok(file) = file
            && makedev(file.stx_dev_major, file.stx_dev_minor) == device
            && !is_read_only(statat(&folder, entry.file_name(), AtFlags::SYMLINK_NOFOLLOW))
        {
            held.insert(file.stx_ino);
        }
    }
    Ok(())
}

fn add_mapped(pid: u32, device: u64, held: &mut RoaringTreemap) -> io::Result<()> {
    let wanted = format!("{:02x}:{:02x}", major(device), minor(device));
    for line in String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/maps"))?).lines() {
        if let [addresses, access, _, device, inode, ..] = Vec::from_iter(line.splitn(6, ' '))[..]
            && device == wanted
            && access.ends_with('s')
            && !is_read_only(statat(CWD, format!("/proc/{pid}/map_files/{addresses}"), AtFlags::SYMLINK_NOFOLLOW))
        {
            held.extend(inode.parse::<u64>());
        }
    }
    Ok(())
}

/// The mode of a link in `/proc` says how its file was opened. A mapping of it can become writable at any time.
fn is_read_only(link: rustix::io::Result<rustix::fs::Stat>) -> bool {
    link.is_ok_and(|link| !Mode::from_raw_mode(link.st_mode).contains(Mode::WUSR))
}
