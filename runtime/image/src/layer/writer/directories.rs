//! Opens the directories of a layer.

use std::os::fd::OwnedFd;

use rustix::fs::{AtFlags, Mode, XattrFlags};
use rustix::io::Errno;

use super::{FileKind, LayerWriter, OPAQUE, OPEN_DIRECTORY, WriteError, default_attributes};
use crate::archive::{ArchiveRefusal, Budget, MemberPath, components};

/// Maximum number of symbolic links in one path. *Source:* the kernel's `MAXSYMLINKS`.
pub(super) const LINKS_MAX: usize = 40;

impl LayerWriter {
    /// Opens the parent directory of an archive member. Returns the member's path with all symbolic
    /// links resolved. If `budget` is given, missing directories are created. Otherwise, a missing
    /// directory is an error.
    pub(super) fn open_parent(
        &mut self,
        path: &MemberPath,
        mut budget: Option<&mut Budget<'_>>,
    ) -> Result<MemberPath, WriteError> {
        let (parents, name) = path.parent_and_name().ok_or(ArchiveRefusal::BadPath)?;
        match self.open_directory(parents, budget.as_deref_mut()) {
            Err(WriteError::ThroughLink) => {
                let parents = self.resolve_links(parents)?;
                self.open_directory(&parents, budget)?;
                Ok(MemberPath::from_components(&components(&parents).chain([name]).collect::<Vec<_>>()))
            }
            entered => entered.map(|()| path.clone()),
        }
    }

    /// Resolves the symbolic links in the path of a directory, as a program in the container would.
    fn resolve_links(&self, path: &[u8]) -> Result<Vec<u8>, WriteError> {
        // A stack of the remaining path components. The next component is the last element.
        let mut ahead: Vec<Vec<u8>> = components(path).map(<[u8]>::to_vec).collect();
        ahead.reverse();
        let (mut resolved, mut links) = (Vec::<Vec<u8>>::new(), 0);
        while let Some(name) = ahead.pop() {
            match &name[..] {
                b"." => continue,
                b".." => {
                    resolved.pop();
                    continue;
                }
                _ => resolved.push(name),
            }
            // The resolved part of the path contains no links, so only the newest component can be
            // a link.
            let Ok(target) = rustix::fs::readlinkat(&self.root, resolved.join(&b'/'), Vec::new()) else { continue };
            links += 1;
            if links > LINKS_MAX {
                return Err(ArchiveRefusal::TooManyLinks(LINKS_MAX).into());
            }
            resolved.pop();
            if target.as_bytes().first() == Some(&b'/') {
                resolved.clear();
            }
            let target: Vec<&[u8]> = components(target.as_bytes()).collect();
            ahead.extend(target.into_iter().rev().map(<[u8]>::to_vec));
        }
        MemberPath::parse(&[b"/", &resolved.join(&b'/')[..]].concat())
            .map(|path| path.as_bytes().to_vec())
            .map_err(WriteError::Refused)
    }

    /// Opens a directory. Begins at the nearest parent directory that is already open. If `budget`
    /// is given, missing directories are created. Otherwise, a missing directory is an error.
    pub(super) fn open_directory(
        &mut self,
        path: &[u8],
        mut budget: Option<&mut Budget<'_>>,
    ) -> Result<(), WriteError> {
        let names: Vec<&[u8]> = components(path).collect();
        let common = self.open_dirs.iter().zip(&names).take_while(|((open, _), name)| open == *name).count();
        self.open_dirs.truncate(common);
        for depth in common..names.len() {
            self.open_child(&names[..=depth], budget.as_deref_mut())?;
        }
        Ok(())
    }

    /// Opens a subdirectory of the current directory. The last element of `names` is the name of
    /// the subdirectory.
    fn open_child(&mut self, names: &[&[u8]], budget: Option<&mut Budget<'_>>) -> Result<(), WriteError> {
        let name = *names.last().expect("the list has at least one name");
        let fd = match (rustix::fs::openat(self.current_dir(), name, OPEN_DIRECTORY, Mode::empty()), budget) {
            (Ok(fd), _) => fd,
            (Err(Errno::NOENT), Some(budget)) => self.make_implied_directory(names, budget)?,
            (Err(Errno::NOENT), None) => return Err(ArchiveRefusal::BadLinkTarget.into()),
            (Err(Errno::NOTDIR | Errno::LOOP), budget) => self.replace_whiteout(names, budget)?,
            (Err(errno), _) => return Err(errno.into()),
        };
        self.open_dirs.push((name.to_vec(), fd));
        Ok(())
    }

    /// Replaces a whiteout (deletion marker) with a directory, and opens the directory. If the
    /// existing file is a symbolic link instead, returns [`WriteError::ThroughLink`]. Refuses all
    /// other file types.
    fn replace_whiteout(&mut self, names: &[&[u8]], budget: Option<&mut Budget<'_>>) -> Result<OwnedFd, WriteError> {
        let name = names.last().expect("the list has at least one name");
        match (self.file_kind(name)?, budget) {
            (FileKind::Whiteout, Some(budget)) => {
                rustix::fs::unlinkat(self.current_dir(), *name, AtFlags::empty())?;
                let fd = self.make_implied_directory(names, budget)?;
                rustix::fs::fsetxattr(&fd, OPAQUE.0, OPAQUE.1, XattrFlags::empty())?;
                Ok(fd)
            }
            (FileKind::Symlink, _) => Err(WriteError::ThroughLink),
            _ => Err(ArchiveRefusal::ParentNotDirectory.into()),
        }
    }

    /// Creates a parent directory that has no entry of its own in the archive.
    fn make_implied_directory(&mut self, names: &[&[u8]], budget: &mut Budget<'_>) -> Result<OwnedFd, WriteError> {
        let name = *names.last().expect("the list has at least one name");
        let path = MemberPath::from_components(names);
        budget.spend_metadata(path.as_bytes().len())?;
        budget.spend_member()?;
        rustix::fs::mkdirat(self.current_dir(), name, Mode::RWXU)?;
        self.directories.insert(path, default_attributes());
        Ok(rustix::fs::openat(self.current_dir(), name, OPEN_DIRECTORY, Mode::empty())?)
    }
}
