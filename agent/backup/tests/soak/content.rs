//! The writers that change the content of a few files. Each call makes one change, and describes it.

use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use fastrand::Rng;
use rustix::fs::{Advice, FallocateFlags, copy_file_range, fadvise, fallocate};

use crate::sys::{AioContext, FileRing, SharedMap};

pub(crate) const BLOCK: u64 = 4096;
const PIECE: u64 = 64 << 10;
const FILES: usize = 4;
const FILE_BYTES: u64 = 8 * PIECE;
/// After this number of changes, a writer turns to its next file. The others mostly rest.
const TURN: usize = 24;
const SHIFTS: [FallocateFlags; 2] = [FallocateFlags::INSERT_RANGE, FallocateFlags::COLLAPSE_RANGE];

pub(crate) type Change = Box<dyn FnMut(&mut Rng) -> String>;

/// Returns bytes in which all blocks differ. They compress well, which keeps the rounds quick.
pub(crate) fn random_bytes(random: &mut Rng, length: u64) -> Vec<u8> {
    let blocks = (0..length.div_ceil(BLOCK)).map(|_| random.u64(..).to_le_bytes().repeat(512));
    let mut bytes = Vec::from_iter(blocks).concat();
    bytes.truncate(length.try_into().unwrap());
    bytes
}

/// Fills a buffer with zeros. Returns a part that begins at a block in memory, as `O_DIRECT` requires.
pub(crate) fn aligned(buffer: &mut Vec<u8>, length: usize) -> &mut [u8] {
    *buffer = vec![0; length + 4096];
    let start = buffer.as_ptr().align_offset(4096);
    &mut buffer[start..start + length]
}

/// Writes a few bytes or blocks at any offset below `end`.
pub(crate) fn write_somewhere(file: &File, end: u64, random: &mut Rng) -> String {
    let longest = random.choice([8, 100, BLOCK, 3 * BLOCK]).unwrap();
    let (offset, length) = (random.u64(..=end), random.u64(1..=longest));
    file.write_all_at(&random_bytes(random, length), offset).unwrap();
    format!("write {length} at {offset}")
}

fn open(path: &Path, flags: i32) -> File {
    File::options().read(true).write(true).custom_flags(flags).open(path).unwrap()
}

fn size(file: &File) -> u64 {
    file.metadata().unwrap().len()
}

/// Creates the files of a writer. Each has data, a preallocated range and a hole.
fn create(folder: &Path, random: &mut Rng) -> [PathBuf; FILES] {
    std::array::from_fn(|index| {
        let path = folder.join(index.to_string());
        let file = File::create(&path).unwrap();
        file.write_all_at(&random_bytes(random, FILE_BYTES - 2 * PIECE), 0).unwrap();
        fallocate(&file, FallocateFlags::empty(), FILE_BYTES - 2 * PIECE, PIECE).unwrap();
        file.set_len(FILE_BYTES).unwrap();
        path
    })
}

/// Returns a writer that calls `change` with the index of a file.
fn in_turns(mut change: impl FnMut(usize, &mut Rng) -> String + 'static) -> Change {
    let mut count = 0;
    Box::new(move |random| {
        count += 1;
        let index = if random.u8(..8) == 0 { random.usize(..FILES) } else { count / TURN % FILES };
        format!("file {index}: {}", change(index, random))
    })
}

/// Writes through the page cache. Half of the files stay open from before the tracker's start.
pub(crate) fn buffered(folder: &Path, random: &mut Rng) -> Change {
    let paths = create(folder, random);
    let held = [open(&paths[0], 0), open(&paths[1], 0)];
    in_turns(move |index, random| {
        let file = held.get(index).map_or_else(|| open(&paths[index], 0), |file| file.try_clone().unwrap());
        if random.u8(..8) == 0 {
            let (end, length) = (size(&file), random.u64(1..2 * BLOCK));
            if end > FILE_BYTES + PIECE {
                file.set_len(FILE_BYTES - length).unwrap();
                return format!("truncate to {}", FILE_BYTES - length);
            }
            file.write_all_at(&random_bytes(random, length), end).unwrap();
            return format!("append {length} at {end}");
        }
        let modified = file.metadata().unwrap().modified().unwrap();
        let written = write_somewhere(&file, FILE_BYTES - 3 * BLOCK, random);
        let (next, result) = match random.u8(..12) {
            0 => ("sync", file.sync_data()),
            1 => ("evict", fadvise(&file, 0, None, Advice::DontNeed).map_err(Into::into)),
            2 => ("restore the time", file.set_modified(modified)),
            _ => ("nothing", Ok(())),
        };
        result.unwrap();
        format!("{written}, then {next}")
    })
}

/// Stores into maps whose descriptors are closed. A store into a dirty page causes no page fault.
pub(crate) fn mapped(folder: &Path, random: &mut Rng) -> Change {
    let paths = create(folder, random);
    let map = |path: &PathBuf| SharedMap::new(open(path, 0), 0, FILE_BYTES.try_into().unwrap());
    let (mut maps, mut offset) = (paths.each_ref().map(map), 0);
    in_turns(move |index, random| {
        if random.u8(..3) > 0 {
            offset = random.usize(..maps[index].length);
        }
        let length = random.u64(1..BLOCK);
        maps[index].store(offset, &random_bytes(random, length));
        let next = match random.u8(..16) {
            0 => {
                maps[index].sync();
                "sync"
            }
            // The last file is never opened after the tracker's start.
            1 if index + 1 < FILES => {
                maps[index] = map(&paths[index]);
                "map again"
            }
            _ => "nothing",
        };
        format!("store {length} at {offset}, then {next}")
    })
}

/// Writes past the page cache: the first file with io_uring, and the others with Linux AIO.
pub(crate) fn direct(folder: &Path, random: &mut Rng) -> Change {
    const SECTOR: u64 = 512;
    let paths = create(folder, random);
    // A dirty page would make the first read with `O_DIRECT` write to the disk.
    paths.iter().for_each(|path| open(path, 0).sync_all().unwrap());
    let (context, ring) = (AioContext::new(), FileRing::new(open(&paths[0], libc::O_DIRECT)));
    let held = [1, 2].map(|index| open(&paths[index], libc::O_DIRECT));
    let mut buffer = Vec::new();
    in_turns(move |index, random| {
        let unit = random.choice([SECTOR, BLOCK, BLOCK]).unwrap();
        let length = unit * random.choice([1, 1, 1, 2, 3, 17]).unwrap();
        let data = aligned(&mut buffer, length.try_into().unwrap());
        data.copy_from_slice(&random_bytes(random, length));
        let offsets = [(); 2].map(|()| random.u64(..=(FILE_BYTES - length) / unit) * unit);
        let file = match (index, &ring) {
            (0, Some(ring)) => {
                ring.write(data, offsets[0]);
                return format!("write {length} at {} with io_uring", offsets[0]);
            }
            (1 | 2, _) => held[index - 1].try_clone().unwrap(),
            _ => open(&paths[index], libc::O_DIRECT),
        };
        // The write must then allocate its blocks, or convert them.
        let mode = random.choice([FallocateFlags::PUNCH_HOLE, FallocateFlags::ZERO_RANGE]).unwrap();
        let mode = (random.u8(..6) == 0).then_some(mode | FallocateFlags::KEEP_SIZE);
        if let Some(mode) = mode {
            fallocate(&file, mode, offsets[0] / BLOCK * BLOCK, 2 * BLOCK).unwrap();
        }
        let offsets = &offsets[..random.usize(1..=2)];
        context.write(&file, data, offsets);
        format!("write {length} at {offsets:?} after {mode:?}")
    })
}

/// Changes which blocks the files have. Most of these calls write no data to the disk.
pub(crate) fn extents(folder: &Path, random: &mut Rng) -> Change {
    let paths = create(folder, random);
    let held = [open(&paths[0], 0), open(&paths[1], 0)];
    in_turns(move |index, random| {
        let file = held.get(index).map_or_else(|| open(&paths[index], 0), |file| file.try_clone().unwrap());
        let end = size(&file);
        let unit = random.choice([1, BLOCK, BLOCK]).unwrap();
        let (offset, length) = (random.u64(..end) / unit * unit, random.u64(BLOCK..6 * BLOCK) / unit * unit);
        let allocate = |mode| {
            fallocate(&file, mode, offset, length).unwrap();
            format!("{mode:?} {length} at {offset}")
        };
        match random.u8(..20) {
            choice if choice < 2 || !(FILE_BYTES - PIECE..FILE_BYTES + PIECE).contains(&end) => {
                let sizes = [(); 2].map(|()| random.u64(FILE_BYTES - PIECE..FILE_BYTES + PIECE) / unit * unit);
                sizes.iter().for_each(|size| file.set_len(*size).unwrap());
                format!("truncate from {end} to {sizes:?}")
            }
            2 | 3 => allocate(FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE),
            4 | 5 => allocate(FallocateFlags::ZERO_RANGE),
            6 => allocate(random.choice([FallocateFlags::empty(), FallocateFlags::KEEP_SIZE]).unwrap()),
            7 | 8 => {
                let source = (index + random.usize(1..FILES)) % FILES;
                let from = random.u64(..FILE_BYTES / 2) / unit * unit;
                let (input, count) = (File::open(&paths[source]).unwrap(), length.try_into().unwrap());
                copy_file_range(input, Some(&mut { from }), &file, Some(&mut { offset }), count).unwrap();
                format!("copy {length} from {from} of file {source} to {offset}")
            }
            9 | 10 => shift(&file, random),
            11..=15 => shift_and_restore(&file, random),
            _ => {
                file.write_all_at(&random_bytes(random, 2 * length), offset).unwrap();
                format!("write {} at {offset}", 2 * length)
            }
        }
    })
}

/// Moves the rest of a file to other offsets.
fn shift(file: &File, random: &mut Rng) -> String {
    let (offset, length) = (random.u64(..FILE_BYTES / 2 / BLOCK) * BLOCK, random.u64(1..4) * BLOCK);
    let mode = random.choice(SHIFTS).unwrap();
    fallocate(file, mode, offset, length).unwrap();
    format!("{mode:?} {length} at {offset}")
}

/// Shifts a file back and forth, which restores its map. The write makes the tracker read, perhaps in between.
fn shift_and_restore(file: &File, random: &mut Rng) -> String {
    let written = write_somewhere(file, FILE_BYTES - PIECE, random);
    // A count would end too early on a quick machine, and take minutes on an emulated one.
    let end = Instant::now() + Duration::from_millis(random.u64(1..80));
    while Instant::now() < end {
        for mode in SHIFTS {
            fallocate(file, mode, 0, BLOCK).unwrap();
            thread::sleep(Duration::from_micros(50));
        }
    }
    format!("{written}, then shift and restore")
}
