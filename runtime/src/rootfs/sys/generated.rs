//! Creates the generated files of a container, such as `/etc/hosts`.

use std::ffi::CString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use rustix::fs::{CWD, IFlags, XattrFlags, ioctl_getflags, ioctl_setflags, lsetxattr};
use rustix::mount::{MountFlags, OpenTreeFlags, mount, open_tree};

use super::attributes;
use crate::rootfs::mounts::{FILES, generated_path};
use crate::security::modules::LABEL_ATTRIBUTE;
use crate::security::selinux;

/// Mount options for the filesystem of the generated files. The container can write up to 4 MiB in
/// total to these files. The files are in memory, and their size counts towards the memory limit of
/// the container.
const FILES_SPACE: &str = "mode=755,size=4m";

/// Creates the generated files, such as `/etc/hosts`, in a new tmpfs on `dir`. Returns each file as
/// a mount that can be attached after `pivot_root`. The kernel removes the files when the container
/// ends.
///
/// # Errors
/// If a system call fails.
pub fn make_files(dir: &Path, contents: &[String], label: Option<&str>) -> io::Result<Vec<OwnedFd>> {
    let space = CString::new(selinux::mount_options(FILES_SPACE, label))?;
    let restrictions = MountFlags::NOSUID | MountFlags::NOEXEC | MountFlags::NODEV;
    mount("tmpfs", dir, "tmpfs", restrictions, Some(&*space))?;
    FILES.iter().zip(contents).map(|(at, text)| make_file(&generated_path(dir, at), text)).collect()
}

/// Like [`make_files`], but stores the files in `dir` itself, where the tools of the machine can
/// find them. Replaces the files of an earlier run. After an error, `dir` has none of the files.
pub(crate) fn store_files(dir: &Path, contents: &[String], label: Option<&str>) -> io::Result<Vec<OwnedFd>> {
    fs::create_dir_all(dir)?;
    let remove_all = || FILES.iter().for_each(|at| remove_file(&generated_path(dir, at)));
    let store = |(at, text): (&&str, &String)| {
        let path = generated_path(dir, at);
        let tree = make_file(&path, text)?;
        if let Some(label) = label {
            lsetxattr(&path, LABEL_ATTRIBUTE, label.as_bytes(), XattrFlags::empty())?;
        }
        attributes::restrict_to_data(tree.as_fd(), true).map(|()| tree)
    };
    remove_all();
    FILES.iter().zip(contents).map(store).collect::<io::Result<_>>().inspect_err(|_| remove_all())
}

fn make_file(path: &Path, text: &str) -> io::Result<OwnedFd> {
    let mut file = OpenOptions::new().write(true).create_new(true).open(path)?;
    file.write_all(text.as_bytes())?;
    // Every user of the container may read the file, regardless of the umask.
    file.set_permissions(fs::Permissions::from_mode(0o644))?;
    Ok(open_tree(CWD, path, OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC)?)
}

/// Removes a file, even if a privileged container has protected it with `chattr`.
fn remove_file(path: &Path) {
    if fs::remove_file(path).is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
        && let Ok(file) = File::open(path)
        && let Ok(found) = ioctl_getflags(&file)
        && ioctl_setflags(&file, found - IFlags::IMMUTABLE - IFlags::APPEND).is_ok()
    {
        let _ = fs::remove_file(path);
    }
}
