//! Collects the inodes and the names that programs have touched. *Source:* `fanotify(7)`.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read};
use std::mem::take;
use std::sync::Arc;

use bytes::Buf;
use libc::{
    FAN_ATTRIB, FAN_CLOSE_WRITE, FAN_CREATE, FAN_DELETE, FAN_EVENT_ON_CHILD, FAN_MODIFY, FAN_MOVE, FAN_ONDIR, FAN_OPEN,
};
use parking_lot::Mutex;
use roaring::RoaringTreemap;

use super::lapse::Doubt;
use super::sys::{self, InodeHandle};
use super::trace::keep_draining;

const NAME_EVENTS: u64 = FAN_CREATE | FAN_DELETE | FAN_MOVE;
/// A store into a mapping has no event, but the end of the mapping closes its file.
const CHANGE_EVENTS: u64 = FAN_MODIFY | FAN_ATTRIB | FAN_CLOSE_WRITE;

/// Beyond this many names, only their directories are kept, and listed again.
const NAMES_MAX: usize = 50_000;
/// A drain ends after this many reads, even if programs cause events more quickly.
const READS_MAX: usize = 100_000;

/// The inode of a directory, and a name in it.
pub(super) type EntryName = (u64, Vec<u8>);

/// The parts of a directory tree that may differ from its index.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Touched {
    /// Any name in these directories may have changed.
    pub(super) folders: RoaringTreemap,
    pub(super) names: BTreeSet<EntryName>,
    pub(super) inodes: RoaringTreemap,
    /// These files can change without a further event.
    pub(super) open: RoaringTreemap,
}

impl Touched {
    /// Adds one event, and moves `events` past it.
    fn add_event(&mut self, events: &mut &[u8]) -> io::Result<()> {
        let length = (&events[..]).try_get_u32_ne()? as usize;
        let mut event = events.split_off(..length).ok_or(io::ErrorKind::InvalidData)?;
        let (_, mask, _, pid) =
            (event.try_get_u64()?, event.try_get_u64_ne()?, event.try_get_i32()?, event.try_get_u32_ne()?);
        let (mut entry, mut inode) = (None, None);
        while !event.is_empty() {
            let (kind, _, length) = (event.try_get_u8()?, event.try_get_u8()?, event.try_get_u16_ne()?);
            let mut record = event.split_off(..usize::from(length).saturating_sub(4)).unwrap_or_default();
            let (_, bytes, handle_kind) = (record.try_get_u64()?, record.try_get_u32_ne()?, record.try_get_i32_ne()?);
            let number =
                InodeHandle::decode(handle_kind, record.split_off(..bytes as usize).unwrap_or_default())?.number;
            match record.split(|byte| *byte == 0).next().unwrap_or_default() {
                name if kind == libc::FAN_EVENT_INFO_TYPE_DFID_NAME && name != b"." => {
                    entry = Some((number, name.into()))
                }
                _ => inode = Some(number),
            }
        }
        // An overflow of the queue is an event without a file.
        let missing = || io::Error::from(io::ErrorKind::InvalidData);
        if mask & NAME_EVENTS != 0 {
            self.names.insert(entry.ok_or_else(missing)?);
        }
        if mask & (CHANGE_EVENTS | libc::FAN_Q_OVERFLOW) != 0 {
            self.inodes.insert(inode.ok_or_else(missing)?);
        }
        // A new link changes the attributes, and a program can open it without an event.
        if mask & (FAN_OPEN | FAN_ATTRIB) != 0 && mask & FAN_ONDIR == 0 && pid != std::process::id() {
            self.open.insert(inode.ok_or_else(missing)?);
        }
        if self.names.len() > NAMES_MAX {
            self.folders.extend(take(&mut self.names).into_iter().map(|(folder, _)| folder));
        }
        Ok(())
    }
}

/// The marks on the directories of one tree.
pub(super) struct TreeWatch {
    group: File,
    touched: Mutex<Result<Touched, Doubt>>,
}

impl TreeWatch {
    pub(super) fn start() -> io::Result<Arc<Self>> {
        let reports = libc::FAN_REPORT_FID | libc::FAN_REPORT_DFID_NAME;
        let group =
            sys::fanotify_init(reports | libc::FAN_NONBLOCK | libc::FAN_UNLIMITED_QUEUE | libc::FAN_UNLIMITED_MARKS)?;
        let watch = Arc::new(Self { group, touched: Mutex::new(Ok(Touched::default())) });
        keep_draining(&watch, |watch| watch.drained(|_| ()))?;
        Ok(watch)
    }

    pub(super) fn add_folder(&self, folder: &File) -> io::Result<()> {
        let mask = NAME_EVENTS | CHANGE_EVENTS | FAN_OPEN | FAN_ONDIR | FAN_EVENT_ON_CHILD;
        sys::fanotify_mark(&self.group, libc::FAN_MARK_ADD, mask, folder)
    }

    /// Watches all files of a filesystem for new names, and for the end of their writes. The directory of a file gets
    /// no event if a program links the file to a name outside the tree, and writes through that name.
    pub(super) fn add_filesystem(&self, folder: &File) -> io::Result<()> {
        let flags = libc::FAN_MARK_ADD | libc::FAN_MARK_FILESYSTEM;
        sys::fanotify_mark(&self.group, flags, FAN_ATTRIB | FAN_CLOSE_WRITE, folder)
    }

    /// Watches a file through all its names, of which some may be outside the tree.
    pub(super) fn add_file(&self, file: &File) -> io::Result<()> {
        sys::fanotify_mark(&self.group, libc::FAN_MARK_ADD, CHANGE_EVENTS | FAN_OPEN, file)
    }

    /// Returns whether a directory has a mark. An unmount removes all marks without an event.
    pub(super) fn has_folder(&self, folder: &File) -> bool {
        sys::fanotify_mark(&self.group, libc::FAN_MARK_REMOVE, libc::FAN_ACCESS, folder).is_ok()
    }

    /// Moves all events so far to `backlog`.
    pub(super) fn move_to(&self, backlog: &mut Touched) -> Result<(), Doubt> {
        let Touched { folders, names, inodes, open } = self.drained(take)?;
        backlog.folders |= folders;
        backlog.names.extend(names);
        backlog.inodes |= inodes;
        backlog.open |= open;
        Ok(())
    }

    fn drained<T>(&self, then: impl FnOnce(&mut Touched) -> T) -> Result<T, Doubt> {
        let mut state = self.touched.lock();
        let touched = state.as_mut().map_err(|doubt| *doubt)?;
        if let Err(error) = self.read_events(touched) {
            tracing::debug!(%error, "the names of changed files cannot be read");
            *state = Err(Doubt::LostNames);
            return Err(Doubt::LostNames);
        }
        Ok(then(touched))
    }

    fn read_events(&self, touched: &mut Touched) -> io::Result<()> {
        let mut buffer = [0; 16 << 10];
        for _ in 0..READS_MAX {
            let mut events = match (&self.group).read(&mut buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                length => &buffer[..length?],
            };
            while !events.is_empty() {
                touched.add_event(&mut events)?;
            }
        }
        Err(io::ErrorKind::TimedOut.into())
    }
}
