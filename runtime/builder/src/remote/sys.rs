//! Starts the git of a follower under an id that nothing else has.
//!
//! That id cannot pass the daemon's directories, and OpenSSH refuses to run for a user without a name. So git gets
//! a mount namespace, in which its folders lie below [`STAGE`], and `/etc/passwd` has only its own entry.
#![expect(unsafe_code, reason = "code between fork and exec has no safe wrapper")]

use std::ffi::{CStr, CString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::{fs, io};

use nix::sched::{CloneFlags, unshare};
use rustix::fs::{CWD, Mode, OFlags, mkdir, open};
use rustix::io::Errno;
use rustix::mount::{
    MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, mount, mount_bind, mount_change, move_mount,
    open_tree,
};
use rustix::process::{Gid, Uid, chdir, geteuid, umask};
use rustix::thread::{set_no_new_privs, set_thread_groups, set_thread_res_gid, set_thread_res_uid};
use tokio::process::Command;

/// The mount point for the folders. Every machine has it, and it hides nothing that git needs.
const STAGE: &CStr = c"/sys";
const PASSWD: &CStr = c"/sys/passwd";

/// The id of git. It lies below the ranges of confined stacks. A daemon in a container may have only 65,536 ids.
/// A process that is not root keeps its id.
static GIT_ID: LazyLock<Option<u32>> = LazyLock::new(|| {
    let has_all_ids = fs::read_to_string("/proc/self/uid_map").map_or(true, |map| map.contains("4294967295"));
    geteuid().is_root().then_some(if has_all_ids { 0x7000_0000 } else { 65_533 })
});

/// Lets git write to a file or a folder.
pub(super) fn give_to_git(path: &Path) -> io::Result<()> {
    std::os::unix::fs::lchown(path, *GIT_ID, *GIT_ID)
}

/// Returns the path under which git finds the file or folder `path`, which [`drop_rights`] gets as `name`.
pub(super) fn staged(name: &str, path: &Path) -> PathBuf {
    if GIT_ID.is_some() { Path::new(&*STAGE.to_string_lossy()).join(name) } else { path.to_owned() }
}

/// A path of the machine, and the place where git finds it.
struct SharedPath {
    source: CString,
    target: CString,
    is_dir: bool,
}

/// Makes a command run without rights in the folder `workdir`, which is a result of [`staged`] or `/`.
pub(super) fn drop_rights(command: &mut Command, paths: &[(&str, PathBuf)], workdir: &Path) -> io::Result<()> {
    let Some(id) = *GIT_ID else {
        command.current_dir(workdir);
        return Ok(());
    };
    let text = |path: &Path| CString::new(path.as_os_str().as_bytes());
    let mut shared = Vec::new();
    for (name, path) in paths {
        let source = text(&std::path::absolute(path)?)?;
        shared.push(SharedPath { source, target: text(&staged(name, path))?, is_dir: path.is_dir() });
    }
    let (entry, workdir) = (format!("skep-git:x:{id}:{id}::/nonexistent:/bin/sh\n"), text(workdir)?);
    // SAFETY: the closure only makes system calls. It allocates nothing and takes no lock.
    unsafe { command.pre_exec(move || Ok(stage(&shared, &entry).and_then(|()| become_git(id, &workdir))?)) };
    Ok(())
}

fn stage(shared: &[SharedPath], entry: &str) -> rustix::io::Result<()> {
    let create =
        |path: &CStr| open(path, OFlags::CREATE | OFlags::WRONLY | OFlags::CLOEXEC, Mode::from_raw_mode(0o644));
    unshare(CloneFlags::CLONE_NEWNS).map_err(|error| Errno::from_raw_os_error(error as i32))?;
    mount_change(c"/", MountPropagationFlags::REC | MountPropagationFlags::DOWNSTREAM)?;
    umask(Mode::from_raw_mode(0o022));
    mount(c"tmpfs", STAGE, c"tmpfs", MountFlags::NOSUID | MountFlags::NODEV, c"mode=755,size=64k")?;
    for SharedPath { source, target, is_dir } in shared {
        let tree =
            open_tree(CWD, source.as_c_str(), OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC)?;
        if *is_dir { mkdir(target.as_c_str(), Mode::RWXU) } else { create(target).map(drop) }?;
        move_mount(tree, c"", CWD, target.as_c_str(), MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
    }
    rustix::io::write(create(PASSWD)?, entry.as_bytes())?;
    match mount_bind(PASSWD, c"/etc/passwd") {
        Err(Errno::NOENT) => Ok(()),
        other => other,
    }
}

fn become_git(id: u32, workdir: &CStr) -> rustix::io::Result<()> {
    let (uid, gid) = (Uid::from_raw(id), Gid::from_raw(id));
    chdir(workdir)?;
    set_no_new_privs(true)?;
    set_thread_groups(&[])?;
    set_thread_res_gid(gid, gid, gid)?;
    set_thread_res_uid(uid, uid, uid)
}
