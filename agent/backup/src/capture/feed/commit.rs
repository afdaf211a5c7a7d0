//! Ends a batch: turns the changed names into steps, and forgets the entries that have left the tree.
//!
//! The standby first loosens entries by their old paths, the deepest directories first. It then places them by their new
//! paths, from the top down. So no order of renames needs a temporary name.

use std::collections::BTreeSet;
use std::ops::Bound;

use redb::ReadableTable;
use roaring::RoaringTreemap;

use super::mirror::{Mirror, PENDING};
use crate::capture::upload::too_deep;
use crate::error::{RepoError, Result};
use crate::format::DEPTH_MAX;
use crate::standby::StandbyMoment;
use crate::standby::wire::{EntryId, StandbyStep, TOP};

/// The changed names that are in memory at once.
const PAGE_NAMES: usize = 1_000;

/// A name that leads to another entry than at the last commit.
struct ChangedName {
    folder: EntryId,
    name: Vec<u8>,
    entry: Option<EntryId>,
}

/// Directories by their paths. Each comes after the ones above it.
type SortedFolders = BTreeSet<(Vec<u8>, EntryId)>;

impl Mirror {
    /// Sends the rest of the batch, and waits until the standby has applied it.
    pub(super) fn commit(&mut self, moment: impl FnOnce(u64) -> StandbyMoment) -> Result<()> {
        self.is_broken.set(true);
        self.loosen()?;
        let mut unsure = RoaringTreemap::from_iter(self.created.clone());
        self.each_change(|mirror, it| {
            mirror.touched.insert(it.folder);
            mirror.commit_name(it.folder, &it.name, it.entry).map(|old| unsure.extend(old))
        })?;
        self.forget_unreachable(unsure)?;
        self.place()?;
        self.describe_touched()?;
        self.with(PENDING, |table| table.retain(|_, _| false))?;
        self.created.start = self.created.end;
        self.outbox.push(&StandbyStep::Commit { call: self.outbox.call, moment: moment(self.bytes) });
        self.outbox.send()?;
        self.outbox.batch_bytes = 0;
        self.is_broken.set(false);
        Ok(())
    }

    fn each_change(&mut self, mut visit: impl FnMut(&mut Self, &ChangedName) -> Result<()>) -> Result<()> {
        let mut last: Option<ChangedName> = None;
        loop {
            let after = last.as_ref().map_or(Bound::Unbounded, |it| Bound::Excluded((it.folder, &it.name[..])));
            let mut page: Vec<ChangedName> = self.with(PENDING, |table| {
                let rows = table.range((after, Bound::Unbounded))?.take(PAGE_NAMES);
                let change = |(folder, name): (EntryId, &[u8]), entry| ChangedName { folder, name: name.into(), entry };
                rows.map(|row| row.map(|(key, entry)| change(key.value(), entry.value()))).collect()
            })?;
            self.outbox.job.check()?;
            page.iter().try_for_each(|change| visit(self, change))?;
            last = page.pop();
            if last.is_none() {
                return Ok(());
            }
        }
    }

    fn send(&mut self, step: &StandbyStep<'_>) -> Result<()> {
        self.outbox.push(step);
        self.outbox.make_room()
    }

    /// Returns the committed path of a name.
    fn path_in(&self, mut folder: EntryId, name: &[u8]) -> Result<Vec<u8>> {
        let mut names = vec![name.to_vec()];
        while folder != TOP {
            let (parent, name) =
                self.links(folder, 1)?.pop().filter(|_| names.len() <= DEPTH_MAX).ok_or_else(too_deep)?;
            names.push(name);
            folder = parent;
        }
        names.reverse();
        Ok(names.join(&b'/'))
    }

    pub(super) fn path(&self, entry: EntryId) -> Result<Vec<u8>> {
        let (folder, name) = self.links(entry, 1)?.pop().ok_or_else(|| RepoError::invalid("a file has no name"))?;
        self.path_in(folder, &name)
    }

    /// Makes the earlier entries loose that change or get a name, and removes the names that end.
    fn loosen(&mut self) -> Result<()> {
        let mut needed = RoaringTreemap::new();
        for entry in self.touched.iter().take_while(|entry| *entry < self.created.start) {
            if !self.existing(entry)?.shape.is_folder() {
                needed.insert(entry);
            }
        }
        self.each_change(|mirror, it| {
            needed.extend(it.entry.filter(|entry| *entry < mirror.created.start));
            Ok(())
        })?;
        let mut folders = SortedFolders::new();
        for entry in needed {
            let path = self.path(entry)?;
            match self.existing(entry)?.shape.is_folder() {
                true => drop(folders.insert((path, entry))),
                false => self.send(&StandbyStep::Loosen { entry, path: &path })?,
            }
        }
        self.each_change(|mirror, it| {
            let Some(old) = mirror.committed(it.folder, &it.name)? else { return Ok(()) };
            let path = mirror.path_in(it.folder, &it.name)?;
            if mirror.existing(old)?.shape.is_folder() {
                folders.insert((path, old));
                return Ok(());
            }
            mirror.send(&StandbyStep::Unlink { path: &path })
        })?;
        folders.iter().rev().try_for_each(|(path, entry)| self.send(&StandbyStep::Loosen { entry: *entry, path }))
    }

    /// Counting names would not do. Passes beside the programs can leave directories that contain each other.
    fn is_reachable(&self, entry: EntryId) -> Result<bool> {
        let (mut open, mut seen) = (vec![entry], BTreeSet::new());
        while let Some(entry) = open.pop() {
            if entry == TOP {
                return Ok(true);
            }
            let folders = self.links(entry, usize::MAX)?.into_iter().map(|(folder, _)| folder);
            open.extend(folders.filter(|folder| seen.insert(*folder)));
        }
        Ok(false)
    }

    fn forget_unreachable(&mut self, mut unsure: RoaringTreemap) -> Result<()> {
        while let Some(entry) = unsure.max() {
            unsure.remove(entry);
            let Some(value) = self.get(entry)? else { continue };
            if !self.is_reachable(entry)? {
                for (name, _) in self.children(entry)? {
                    unsure.extend(self.commit_name(entry, &name, None)?);
                }
                self.forget(entry, &value)?;
            }
        }
        Ok(())
    }

    fn place(&mut self) -> Result<()> {
        let mut folders = SortedFolders::new();
        self.each_placed(true, |mirror, entry, path| {
            if mirror.links(entry, 2)?.len() > 1 {
                let path = path.escape_ascii();
                return Err(RepoError::invalid(format!("the directory {path} is mounted twice inside the volume")));
            }
            mirror.touched.insert(entry);
            folders.insert((path, entry));
            Ok(())
        })?;
        folders.iter().try_for_each(|(path, entry)| self.send(&StandbyStep::Place { entry: *entry, path }))?;
        self.each_placed(false, |mirror, entry, path| mirror.send(&StandbyStep::Place { entry, path: &path }))
    }

    /// Visits the new names that are in the tree: those of the directories, or else all others.
    fn each_placed(
        &mut self,
        of_folders: bool,
        mut visit: impl FnMut(&mut Self, EntryId, Vec<u8>) -> Result<()>,
    ) -> Result<()> {
        self.each_change(|mirror, it| match mirror.committed(it.folder, &it.name)? {
            Some(entry) if mirror.existing(entry)?.shape.is_folder() == of_folders => {
                let path = mirror.path_in(it.folder, &it.name)?;
                visit(mirror, entry, path)
            }
            _ => Ok(()),
        })
    }

    /// Each write and each new name changes a time on the standby, so the attributes come last.
    fn describe_touched(&mut self) -> Result<()> {
        for entry in std::mem::take(&mut self.touched) {
            let Some(value) = self.get(entry)? else { continue };
            let attributes = &value.attributes;
            match value.shape.is_folder() {
                true => self.send(&StandbyStep::DescribeFolder { path: &self.path(entry)?, attributes })?,
                false => self.send(&StandbyStep::Describe { entry, attributes })?,
            }
        }
        Ok(())
    }
}
