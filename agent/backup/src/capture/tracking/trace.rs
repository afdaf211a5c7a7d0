//! Collects the blocks that a disk has written, with an instance of tracefs.
//!
//! The trace is read as text, in which the kernel has merged all processors. Tracepoints are no stable interface, so
//! a line that is not understood counts as a lost event. The probe and the counter of the disk check the rest.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use roaring::RoaringTreemap;
use rustix::fs::{AtFlags, Dir, FlockOperation, Mode, OFlags, flock, mkdirat, openat, unlinkat};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};

use super::disk::{SECTOR_BYTES, TracedDisk};
use super::lapse::Doubt;
use crate::format::random;

/// The unit of the marks.
pub(super) const BLOCK_BYTES: u64 = 4096;

/// The buffers of all processors, and the limits for each. An event needs about 50 bytes, so one buffer holds 10,000
/// to 80,000 writes.
const BUFFER_KIB: usize = 16 << 10;
const PROCESSOR_KIB_MIN: usize = 512;
const PROCESSOR_KIB_MAX: usize = 4 << 10;
/// A drain that has not ended after this many events cannot keep up with the disk.
const DRAINED_EVENTS_MAX: usize = 4_000_000;
const DRAIN_PERIOD: Duration = Duration::from_millis(100);

/// The counter of a stacked device includes running writes, so the trace may reach it only in a quiet instant.
const COUNTER_RETRY: Duration = Duration::from_micros(250);

const INSTANCE_PREFIX: &str = "skep-";

/// The writes of some time.
#[derive(Default)]
pub(super) struct Written {
    pub(super) blocks: RoaringTreemap,
    /// The inodes, on any filesystem, whose extents were shifted.
    pub(super) shifted: BTreeSet<u64>,
}

#[derive(Debug, PartialEq, Eq)]
enum TraceEvent {
    Queue(Range<u64>),
    Write(Range<u64>),
    Shift(u64),
}

impl TraceEvent {
    fn parse(line: &str) -> Option<Self> {
        let (name, fields) = line.split_once(": ")?;
        if name.starts_with("block_") {
            let (before, after) = fields.split_once(" + ")?;
            let sector: u64 = before.rsplit(' ').next()?.parse().ok()?;
            // A command for the device itself, such as a query of SMART, has no sector.
            let count = if sector == u64::MAX { 0 } else { after.split(' ').next()?.parse().ok()? };
            let sectors = if count == 0 { 0..0 } else { sector..sector.checked_add(count)? };
            return Some(if name == "block_bio_queue" { Self::Queue(sectors) } else { Self::Write(sectors) });
        }
        let number = fields.split_once(" ino ")?.1.split_whitespace().next()?;
        number.strip_prefix("0x").map_or(number.parse(), |hex| u64::from_str_radix(hex, 16)).ok().map(Self::Shift)
    }
}

/// The first sectors of the writes that have begun, by their ends. LVM and LUKS split a large write, and the event for
/// its end then names only the last part.
#[derive(Default)]
struct RunningWrites(BTreeMap<u64, Vec<u64>>);

impl RunningWrites {
    fn begin(&mut self, sectors: Range<u64>) {
        self.0.entry(sectors.end).or_default().push(sectors.start);
    }

    /// Returns the sectors that may have been written, and the number that the disk counts for them.
    fn finish(&mut self, last_part: Range<u64>) -> (Range<u64>, u64) {
        let Range { start, end } = last_part;
        let mut starts = self.0.remove(&end).unwrap_or_default();
        // Of several writes with one end, any may have finished. The longest one so counts as the last.
        starts.sort_unstable();
        let first = starts.first().map_or(start, |first| start.min(*first));
        let counted = end - starts.pop().unwrap_or(start);
        if !starts.is_empty() {
            self.0.insert(end, starts);
        }
        (first..end, counted)
    }
}

/// The trace of one disk. After a doubt, it is of no further use.
pub(super) struct DiskTrace {
    pub(super) disk: TracedDisk,
    /// Its files close before the instance is removed.
    reader: Mutex<Result<TraceReader, Doubt>>,
    instance: TraceInstance,
}

struct TraceReader {
    pipe: BufReader<File>,
    /// When this file closes, the kernel stops the trace and frees its buffers. So it does after a crash.
    _buffers: File,
    line: String,
    running: RunningWrites,
    /// The value that the counter of the disk has if all its writes were traced.
    sectors: u64,
    /// The sectors by which the trace was ahead of the counter at the last look.
    lead: u64,
    consumers: Vec<Weak<Mutex<Written>>>,
}

impl DiskTrace {
    pub(super) fn start(disk: TracedDisk) -> io::Result<Arc<Self>> {
        let (instance, buffers) = TraceInstance::create()?;
        let processors = thread::available_parallelism()?.get();
        instance.set("options/disable_on_free", "1")?;
        instance.set("options/context-info", "0")?;
        instance.set(
            "buffer_size_kb",
            &(BUFFER_KIB / processors).clamp(PROCESSOR_KIB_MIN, PROCESSOR_KIB_MAX).to_string(),
        )?;
        // A request that writes zeros has no letter of its own, so the filter names what is no write.
        let filter = format!(r#"dev == {} && nr_sector > 0 && !(rwbs ~ "R*") && !(rwbs ~ "D*")"#, disk.number);
        for event in disk.events {
            instance.set(&format!("events/block/{event}/filter"), &filter)?;
            instance.set(&format!("events/block/{event}/enable"), "1")?;
        }
        let pipe = BufReader::new(instance.open("trace_pipe", OFlags::NONBLOCK)?);
        let sectors = disk.written_sectors()?;
        let (line, running, consumers) = Default::default();
        let reader = TraceReader { pipe, _buffers: buffers, line, running, sectors, lead: 0, consumers };
        let trace = Arc::new(Self { disk, reader: Mutex::new(Ok(reader)), instance });
        keep_draining(&trace, |trace| trace.with_reader(TraceReader::drain))?;
        Ok(trace)
    }

    /// Returns a new set to which the trace adds the writes, and these events.
    pub(super) fn add_consumer(&self, shift_events: [&str; 2]) -> io::Result<Arc<Mutex<Written>>> {
        for event in shift_events {
            self.instance.set(&format!("events/{event}/enable"), "1")?;
        }
        let written = Arc::default();
        if let Ok(reader) = &mut *self.reader.lock() {
            reader.consumers.push(Arc::downgrade(&written));
        }
        Ok(written)
    }

    pub(super) fn is_sound(&self) -> bool {
        self.reader.lock().is_ok()
    }

    /// Gives the consumers all finished writes. Returns whether the trace has reached the counter of the disk.
    pub(super) fn catch_up(&self, tries: u32) -> Result<bool, Doubt> {
        for _ in 0..tries {
            if self.with_reader(|reader| reader.reaches_counter(&self.disk))? {
                return Ok(true);
            }
            thread::sleep(COUNTER_RETRY);
        }
        Ok(false)
    }

    /// Ends the trace for all its consumers.
    pub(super) fn distrust(&self, doubt: Doubt) -> Doubt {
        *self.reader.lock() = Err(doubt);
        doubt
    }

    fn with_reader<T>(&self, read: impl FnOnce(&mut TraceReader) -> io::Result<T>) -> Result<T, Doubt> {
        let mut reader = self.reader.lock();
        read(reader.as_mut().map_err(|doubt| *doubt)?).map_err(|error| {
            tracing::debug!(%error, "the trace of a disk cannot be read");
            *reader = Err(Doubt::LostEvents);
            Doubt::LostEvents
        })
    }
}

impl TraceReader {
    fn drain(&mut self) -> io::Result<()> {
        self.consumers.retain(|consumer| consumer.strong_count() > 0);
        let consumers = Vec::from_iter(self.consumers.iter().filter_map(Weak::upgrade));
        for _ in 0..DRAINED_EVENTS_MAX {
            match self.pipe.read_line(&mut self.line) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                result => result?,
            };
            match TraceEvent::parse(&self.line).ok_or_else(|| io::Error::other(self.line.clone()))? {
                TraceEvent::Queue(sectors) => self.running.begin(sectors),
                TraceEvent::Write(last_part) => {
                    let (sectors, counted) = self.running.finish(last_part);
                    self.sectors += counted;
                    let per_block = BLOCK_BYTES / SECTOR_BYTES;
                    for written in &consumers {
                        written.lock().blocks.insert_range(sectors.start / per_block..sectors.end.div_ceil(per_block));
                    }
                }
                TraceEvent::Shift(inode) => {
                    consumers.iter().for_each(|written| _ = written.lock().shifted.insert(inode))
                }
            }
            self.line.clear();
        }
        Err(io::ErrorKind::TimedOut.into())
    }

    fn reaches_counter(&mut self, disk: &TracedDisk) -> io::Result<bool> {
        self.drain()?;
        let counted = disk.written_sectors()?;
        // Another drain here would let later writes fill the gap of a lost one.
        let Some(lead) = self.sectors.checked_sub(counted) else { return Ok(false) };
        // A lasting lead would hide later losses. A single one can be a write that the disk is about to count.
        let lasting = lead.min(self.lead);
        (self.sectors, self.lead) = (self.sectors - lasting, lead - lasting);
        Ok(true)
    }
}

/// Calls `drain` from a thread of its own, so that the kernel's buffer stays short. Ends with the source or its doubt.
pub(super) fn keep_draining<T: Send + Sync + 'static>(
    source: &Arc<T>,
    drain: fn(&T) -> Result<(), Doubt>,
) -> io::Result<()> {
    let source = Arc::downgrade(source);
    let run = move || {
        while source.upgrade().is_some_and(|source| drain(&source).is_ok()) {
            thread::sleep(DRAIN_PERIOD);
        }
    };
    thread::Builder::new().name("tracking".into()).spawn(run).map(drop)
}

/// A folder below `instances` of tracefs.
struct TraceInstance {
    /// The folder `instances`, on a mount that no other process sees.
    parent: OwnedFd,
    name: String,
}

impl TraceInstance {
    /// Creates an instance, and returns it with its file `free_buffer`. Removes the instances of ended processes.
    fn create() -> io::Result<(Self, File)> {
        let filesystem = fsopen("tracefs", FsOpenFlags::FSOPEN_CLOEXEC)?;
        fsconfig_create(&filesystem)?;
        let mount = fsmount(&filesystem, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
        let parent = openat(&mount, "instances", OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        // The kernel keeps an instance that has an open file. The lock protects the new one until it has that.
        flock(&parent, FlockOperation::LockExclusive)?;
        for entry in Dir::read_from(&parent)?.flatten() {
            if entry.file_name().to_bytes().starts_with(INSTANCE_PREFIX.as_bytes()) {
                let _ = unlinkat(&parent, entry.file_name(), AtFlags::REMOVEDIR);
            }
        }
        let instance = Self { parent, name: format!("{INSTANCE_PREFIX}{}", hex::encode(random::<8>())) };
        mkdirat(&instance.parent, &instance.name, Mode::RWXU)?;
        let buffers = instance.open("free_buffer", OFlags::WRONLY)?;
        flock(&instance.parent, FlockOperation::Unlock)?;
        Ok((instance, buffers))
    }

    fn open(&self, path: &str, flags: OFlags) -> io::Result<File> {
        Ok(openat(&self.parent, format!("{}/{path}", self.name), flags | OFlags::CLOEXEC, Mode::empty())?.into())
    }

    fn set(&self, path: &str, value: &str) -> io::Result<()> {
        self.open(path, OFlags::WRONLY)?.write_all(value.as_bytes())
    }
}

impl Drop for TraceInstance {
    fn drop(&mut self) {
        let _ = unlinkat(&self.parent, &self.name, AtFlags::REMOVEDIR);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_part_of_a_write_stands_for_all_of_it() {
        let mut running = RunningWrites::default();
        [0..128, 64..128, 128..256].into_iter().for_each(|sectors| running.begin(sectors));
        let finished = [120..128, 248..256, 120..128, 120..128].map(|last_part| running.finish(last_part));
        assert_eq!(finished, [(0..128, 64), (128..256, 128), (0..128, 128), (120..128, 8)]);
        assert!(running.0.is_empty());
    }

    #[test]
    fn only_known_lines_are_events() {
        for (line, expected) in [
            ("block_rq_complete: 8,0 WS () 2048 + 16 [0]\n", Some(TraceEvent::Write(2048..2064))),
            ("block_rq_complete: 7,3 NS () 8 + 8 be,0,4 [0]\n", Some(TraceEvent::Write(8..16))),
            ("block_bio_complete: 253,0 FWS 96 + 8 [-5]\n", Some(TraceEvent::Write(96..104))),
            ("block_bio_queue: 253,0 WS 64 + 40 [a: 1 + 2]\n", Some(TraceEvent::Queue(64..104))),
            ("block_rq_complete: 8,0 N () 18446744073709551615 + 1 [0]\n", Some(TraceEvent::Write(0..0))),
            ("ext4_collapse_range: dev 7,0 ino 12 offset 4096 len 8192\n", Some(TraceEvent::Shift(12))),
            ("xfs_insert_file_space: dev 7:0 ino 0x83\n", Some(TraceEvent::Shift(0x83))),
            ("CPU:1 [LOST 4711 EVENTS]\n", None),
            ("block_rq_complete: dev=7 sector=8 nr_sector=8\n", None),
            ("", None),
        ] {
            assert_eq!(TraceEvent::parse(line), expected, "{line}");
        }
    }
}
