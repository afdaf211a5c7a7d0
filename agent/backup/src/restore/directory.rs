//! Creates the files of a snapshot in a directory.
//!
//! Each entry is created by one name in an open directory, and never replaces another entry. So no
//! snapshot can make the restore follow a symbolic link.

use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, fchown};
use std::path::Path;

use rustix::fs::{
    AtFlags, Mode, OFlags, XattrFlags, fchmod, fremovexattr, fsetxattr, futimens, linkat, mkdirat, openat, syncfs,
    unlinkat,
};

use super::special::{create_special, set_attributes, set_xattrs, times};
use super::stream::{RestoreSink, RestoredEntry};
use crate::format::{TreeNode, TreeNodeKind, is_zero};

pub(super) struct DirectorySink {
    root: File,
    /// The directories below the root that lead to the current entry, and then the current file.
    open: Vec<File>,
    ends_with_hole: bool,
    accepts_loss: bool,
}

impl DirectorySink {
    pub(super) fn new(path: &Path, accepts_loss: bool) -> io::Result<Self> {
        fs::create_dir_all(path)?;
        if fs::read_dir(path)?.next().is_some() {
            return Err(io::ErrorKind::DirectoryNotEmpty.into());
        }
        let root = File::open(path)?;
        // New files would inherit these lists. Nearly always there are none, and the call fails.
        for name in ["system.posix_acl_default", "system.posix_acl_access"] {
            let _ = fremovexattr(&root, name);
        }
        fchmod(&root, Mode::RWXU)?;
        Ok(Self { root, open: Vec::new(), ends_with_hole: false, accepts_loss })
    }

    fn current(&self) -> &File {
        self.open.last().unwrap_or(&self.root)
    }

    fn link(&self, original: &Path, name: &[u8]) -> io::Result<()> {
        // The whole path may be longer than the kernel accepts.
        let mut parent = self.root.try_clone()?;
        for part in original.parent().into_iter().flatten() {
            parent = open(&parent, part.as_bytes(), OFlags::DIRECTORY)?;
        }
        Ok(linkat(parent, original.file_name().unwrap_or_default(), self.current(), name, AtFlags::empty())?)
    }

    /// Creates a symbolic link, a device or a named pipe. These cannot be opened to set their metadata.
    fn create_special(&self, node: &TreeNode) -> io::Result<()> {
        create_special(self.current(), &node.name, node.kind, (node.device, node.link_target()))?;
        set_attributes(self.current(), &node.name, node)
    }
}

impl RestoreSink for DirectorySink {
    fn begin(&mut self, entry: &RestoredEntry) -> io::Result<()> {
        let name = &entry.node.name[..];
        let flags = match (&entry.original, entry.node.kind) {
            _ if entry.is_root() => return Ok(()),
            (Some(original), _) => return self.link(original, name),
            (None, TreeNodeKind::File) => OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL,
            (None, TreeNodeKind::Dir) => mkdirat(self.current(), name, Mode::RWXU).map(|()| OFlags::DIRECTORY)?,
            (None, _) => return self.create_special(&entry.node),
        };
        self.open.push(open(self.current(), name, flags)?);
        Ok(())
    }

    fn write(&mut self, piece: &[u8], offset: u64) -> io::Result<()> {
        self.ends_with_hole = is_zero(piece);
        if self.ends_with_hole { Ok(()) } else { self.current().write_all_at(piece, offset) }
    }

    fn end(&mut self, entry: &RestoredEntry) -> io::Result<()> {
        let node = &entry.node;
        if entry.original.is_some() || !matches!(node.kind, TreeNodeKind::File | TreeNodeKind::Dir) {
            return Ok(());
        }
        if std::mem::take(&mut self.ends_with_hole) {
            self.current().set_len(node.size)?;
        }
        // The owner comes first, because its change removes capabilities and the setuid bit.
        let file = self.current();
        fchown(file, Some(node.uid), Some(node.gid))?;
        set_xattrs(node, |xattr| fsetxattr(file, xattr.name(), xattr.value(), XattrFlags::empty()))?;
        fchmod(file, Mode::from_raw_mode(node.permissions()))?;
        futimens(file, &times(node))?;
        if self.open.pop().is_none() {
            syncfs(&self.root)?;
        }
        Ok(())
    }

    fn accepts_loss(&self) -> bool {
        self.accepts_loss
    }

    fn discard(&mut self, entry: &RestoredEntry) -> io::Result<()> {
        self.ends_with_hole = false;
        self.open.pop();
        Ok(unlinkat(self.current(), &entry.node.name[..], AtFlags::empty())?)
    }
}

fn open(parent: &File, name: &[u8], flags: OFlags) -> io::Result<File> {
    Ok(openat(parent, name, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR)?.into())
}
