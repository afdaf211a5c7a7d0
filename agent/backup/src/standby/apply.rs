//! Does single steps. After a crash, each journal runs again from its start, so a step that is done is no error.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{AtFlags, FallocateFlags, Mode, OFlags, fallocate, linkat, mkdirat, renameat, unlinkat};
use rustix::io::Errno;
use skep_common::disk::if_exists;

use super::files::{UnsyncedFiles, hash_row, open_name, open_parent, open_regular};
use super::wire::{EntryId, EntryShape, StandbyStep, differences};
use crate::capture::walk::kind_of;
use crate::format::{TreeNode, TreeNodeKind};
use crate::restore::special::{create_special, set_attributes};

pub(super) const TREES: &str = "trees";
pub(super) const LOOSE: &str = "loose";

pub(super) struct StepRunner {
    trees: File,
    loose: File,
    unsynced: UnsyncedFiles,
}

fn loose_name(entry: EntryId) -> Vec<u8> {
    entry.to_string().into_bytes()
}

fn kind_at(folder: &File, name: &[u8]) -> io::Result<TreeNodeKind> {
    Ok(kind_of(&open_name(folder, name, OFlags::PATH)?.metadata()?))
}

/// Moves a directory, or gives any other entry a further name.
fn carry((from, old): (&File, &[u8]), (to, new): (&File, &[u8])) -> io::Result<()> {
    let carried = match if_exists(kind_at(from, old))? {
        None => return Ok(()),
        Some(TreeNodeKind::Dir) => renameat(from, old, to, new),
        Some(_) => linkat(from, old, to, new, AtFlags::empty()),
    };
    if carried == Err(Errno::EXIST) { Ok(()) } else { Ok(carried?) }
}

impl StepRunner {
    pub(super) fn open(folder: &Path) -> io::Result<Self> {
        let (trees, loose) = (File::open(folder.join(TREES))?, File::open(folder.join(LOOSE))?);
        Ok(Self { trees, loose, unsynced: UnsyncedFiles::default() })
    }

    /// Makes all steps so far durable.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        self.unsynced.sync(&self.loose)?;
        self.loose.sync_all()
    }

    /// Returns whether a row of a file has these hashes.
    pub(super) fn has_row(&self, path: &[u8], (seed, row): (u64, u64), hashes: &[u64]) -> io::Result<bool> {
        let (parent, name) = open_parent(&self.trees, path)?;
        let found = hash_row(&open_regular(&parent, name, OFlags::RDONLY)?, seed, row)?;
        Ok(differences(&found, hashes).next().is_none())
    }

    pub(super) fn run(&mut self, step: &StandbyStep<'_>) -> io::Result<()> {
        match *step {
            StandbyStep::Create { entry, ref shape } => self.create(&loose_name(entry), shape),
            StandbyStep::Loosen { entry, path } => {
                let Some((parent, name)) = if_exists(open_parent(&self.trees, path))? else { return Ok(()) };
                carry((&parent, name), (&self.loose, &loose_name(entry)))?;
                self.unsynced.add(parent)
            }
            StandbyStep::Unlink { path } => {
                let Some((parent, name)) = if_exists(open_parent(&self.trees, path))? else { return Ok(()) };
                if_exists(unlinkat(&parent, name, AtFlags::empty()).map_err(Into::into))?;
                self.unsynced.add(parent)
            }
            StandbyStep::Write { entry, offset, bytes } => self.change(entry, |file| file.write_all_at(bytes, offset)),
            StandbyStep::Clear { entry, offset, length } => {
                let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                self.change(entry, |file| Ok(fallocate(file, flags, offset, length)?))
            }
            StandbyStep::Describe { entry, attributes } => {
                self.describe(&self.loose.try_clone()?, &loose_name(entry), attributes)
            }
            StandbyStep::Place { entry, path } => {
                let (parent, name) = open_parent(&self.trees, path)?;
                carry((&self.loose, &loose_name(entry)), (&parent, name))?;
                // The entry may be neither loose nor placed.
                kind_at(&parent, name)?;
                self.unsynced.add(parent)
            }
            StandbyStep::DescribeFolder { path, attributes } => {
                let (parent, name) = open_parent(&self.trees, path)?;
                self.describe(&parent, name, attributes)
            }
            StandbyStep::Begin { .. } | StandbyStep::List | StandbyStep::Expect { .. } | StandbyStep::Commit { .. } => {
                Ok(())
            }
        }
    }

    fn create(&mut self, name: &[u8], shape: &EntryShape) -> io::Result<()> {
        match shape.kind {
            TreeNodeKind::File => open_name(&self.loose, name, OFlags::CREATE | OFlags::EXCL).map(drop),
            TreeNodeKind::Dir => Ok(mkdirat(&self.loose, name, Mode::RWXU)?),
            kind => create_special(&self.loose, name, kind, (shape.device, &shape.link_target)),
        }
    }

    fn change(&mut self, entry: EntryId, change: impl FnOnce(&File) -> io::Result<()>) -> io::Result<()> {
        let file = open_regular(&self.loose, &loose_name(entry), OFlags::WRONLY)?;
        change(&file)?;
        self.unsynced.add(file)
    }

    fn describe(&mut self, parent: &File, name: &[u8], attributes: &[u8]) -> io::Result<()> {
        let node: TreeNode = serde_json::from_slice(attributes)?;
        if node.kind != kind_at(parent, name)? {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        match node.kind {
            TreeNodeKind::File => {
                let file = open_regular(parent, name, OFlags::WRONLY)?;
                file.set_len(node.size)?;
                self.unsynced.add(file)?;
            }
            TreeNodeKind::Dir => self.unsynced.add(open_name(parent, name, OFlags::DIRECTORY)?)?,
            _ => self.unsynced.add_all(),
        }
        set_attributes(parent, name, &node)
    }
}
