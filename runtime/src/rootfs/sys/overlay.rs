//! Mounts layers with overlayfs.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use rustix::fs::CWD;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MountFlags, MoveMountFlags, UnmountFlags, fsconfig_create,
    fsconfig_set_flag, fsconfig_set_string, fsmount, fsopen, mount, move_mount, unmount,
};
use rustix::process::chdir;

use super::copy_up::OverlayOptions;
use crate::rootfs::OverlayDirs;
use crate::rootfs::mounts::supports_lowerdir_append;
use crate::security::selinux;

/// Mounts the layers on `overlay.target`. `label` is the SELinux label of all files. `extra` has further
/// options for a mount with a writable layer. May change the working directory.
pub(super) fn mount_overlay(overlay: &OverlayDirs, label: Option<&str>, extra: OverlayOptions) -> io::Result<()> {
    // Check the kernel version to see whether `lowerdir+` is supported. Simply trying it would make
    // older kernels log an error each time.
    let release = skep_common::kernel::release();
    if supports_lowerdir_append(&release) {
        mount_layers(overlay, label, extra)
    } else {
        mount_in_one_call(overlay, label, extra)
    }
}

/// Calls `open` with the root of an image. For this time, its layers are mounted on `scratch`.
pub(super) fn open_in_layers(
    layers: &[PathBuf],
    scratch: &Path,
    open: impl FnOnce(&Path) -> io::Result<OwnedFd>,
) -> io::Result<OwnedFd> {
    // An overlay without a writable layer needs at least two layers.
    if let [only] = layers {
        return open(only);
    }
    let (upper, work) = (PathBuf::new(), PathBuf::new());
    let overlay = OverlayDirs { layers: layers.to_vec(), upper, work, is_durable: false, target: scratch.to_owned() };
    mount_overlay(&overlay, None, &[])?;
    let opened = open(scratch);
    unmount(scratch, UnmountFlags::DETACH)?;
    opened
}

/// Option for a writable layer that will not be mounted again. The kernel then does not sync the
/// layer.
const VOLATILE: &str = "volatile";

/// Mount option for a writable layer that will be mounted again. Just after a container has exited,
/// the kernel may still be removing the old mount of the layer. With this option, a new mount
/// succeeds even during that time.
const DURABLE: (&str, &str) = ("index", "off");

fn mount_layers(overlay: &OverlayDirs, label: Option<&str>, extra: OverlayOptions) -> io::Result<()> {
    let context = fsopen("overlay", FsOpenFlags::FSOPEN_CLOEXEC)?;
    // Set the source name to `overlay`. `df` and `mount` show this name, and some programs search
    // for it.
    fsconfig_set_string(context.as_fd(), "source", "overlay")?;
    for layer in overlay.layers.iter().rev() {
        fsconfig_set_string(context.as_fd(), "lowerdir+", layer)?;
    }
    if !overlay.upper.as_os_str().is_empty() {
        fsconfig_set_string(context.as_fd(), "upperdir", &overlay.upper)?;
        fsconfig_set_string(context.as_fd(), "workdir", &overlay.work)?;
        for (name, value) in extra {
            fsconfig_set_string(context.as_fd(), *name, *value)?;
        }
        match overlay.is_durable {
            true => fsconfig_set_string(context.as_fd(), DURABLE.0, DURABLE.1)?,
            false => fsconfig_set_flag(context.as_fd(), VOLATILE)?,
        }
    }
    if let Some(label) = label {
        fsconfig_set_string(context.as_fd(), "context", label)?;
    }
    fsconfig_create(context.as_fd())?;
    let tree = fsmount(context.as_fd(), FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
    Ok(move_mount(tree.as_fd(), "", CWD, &overlay.target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
}

/// Maximum length of the `mount` option string: one page, minus the final zero byte. The kernel
/// silently truncates a longer string, so layers would be missing.
const OPTIONS_MAX: usize = 4095;

/// Mounts the overlay on kernels without `lowerdir+`. Layer paths are relative to their common
/// parent, so that the options fit into 4 KiB. If the options still do not fit, symbolic links give
/// the layers shorter names.
fn mount_in_one_call(overlay: &OverlayDirs, label: Option<&str>, extra: OverlayOptions) -> io::Result<()> {
    let parent = overlay.layers.last().and_then(|l| l.parent()).unwrap_or(Path::new("/"));
    chdir(parent)?;
    let short = |layer: &PathBuf| escaped(layer.strip_prefix(parent).unwrap_or(layer));
    let names: Vec<Vec<u8>> = overlay.layers.iter().rev().map(short).collect();
    let mut options = one_call_options(overlay, &names, label, extra);
    if options.len() > OPTIONS_MAX {
        options = one_call_options(overlay, &link_layers(overlay)?, label, extra);
    }
    let options = CString::new(options)?;
    Ok(mount("overlay", &overlay.target, "overlay", MountFlags::empty(), Some(options.as_c_str()))?)
}

fn one_call_options(overlay: &OverlayDirs, layers: &[Vec<u8>], label: Option<&str>, extra: OverlayOptions) -> Vec<u8> {
    let lower = [b"lowerdir=".as_slice(), &layers.join(&b':')].concat();
    if overlay.upper.as_os_str().is_empty() {
        return lower;
    }
    let (upper, work) = (escaped(&overlay.upper), escaped(&overlay.work));
    let durability = if overlay.is_durable { format!("{}={}", DURABLE.0, DURABLE.1) } else { VOLATILE.to_owned() };
    let options = extra.iter().fold(durability, |options, (name, value)| format!("{options},{name}={value}"));
    [selinux::mount_options(&options, label).as_bytes(), b",", &lower, b",upperdir=", &upper, b",workdir=", &work]
        .concat()
}

/// Creates a symlink to each layer, highest layer first, and returns the link names. The names are
/// numbers, which keeps the mount options short. The links are in a new tmpfs on `overlay.target`,
/// which also becomes the working directory. They need no cleanup, because the tmpfs is unmounted
/// together with the old root.
fn link_layers(overlay: &OverlayDirs) -> io::Result<Vec<Vec<u8>>> {
    mount("tmpfs", &overlay.target, "tmpfs", MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC, None)?;
    chdir(&overlay.target)?;
    let layers = overlay.layers.iter().rev().enumerate();
    layers
        .map(|(number, layer)| {
            let name = number.to_string();
            symlink(layer, &name)?;
            Ok(name.into_bytes())
        })
        .collect()
}

/// Escapes commas and colons in a path, because these characters separate options and layers.
fn escaped(path: &Path) -> Vec<u8> {
    let special = |b: &u8| matches!(b, b',' | b':' | b'\\');
    path.as_os_str().as_bytes().iter().flat_map(|b| special(b).then_some(b'\\').into_iter().chain([*b])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_kernels_get_the_extra_options() {
        let (upper, work) = ("/u".into(), "/w".into());
        let overlay = OverlayDirs { layers: Vec::new(), upper, work, is_durable: true, target: PathBuf::new() };
        let options = one_call_options(&overlay, &[b"l".to_vec()], None, &[("metacopy", "off")]);
        assert_eq!(options, b"index=off,metacopy=off,lowerdir=l,upperdir=/u,workdir=/w");
    }
}
