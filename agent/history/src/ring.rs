//! The format of samples: a sparse file with one slot of 64 bytes for each minute of 30 days.
//!
//! A slot has 16 little-endian numbers of 32 bits: its minute, the numbers of [`SampleSlot`], and a checksum.

use std::fs::{File, OpenOptions};
use std::io;
use std::ops::RangeInclusive;
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::segments::create_dir;

/// The name contains the format.
pub(crate) const RING_FILE: &str = "samples-1";

pub(crate) const RING_DAYS: u32 = 30;
pub(crate) const SLOTS: u32 = RING_DAYS * 24 * 60;
const SLOT_BYTES: usize = 64;

/// Number of slots in one read.
const SLOTS_PER_READ: u32 = 1_024;

/// The measurements of one minute. CPU is in millionths of a core, and memory is in pages of 4 KiB.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SampleSlot {
    /// Minutes since 1970.
    pub minute: u32,
    pub mean_cpu: u32,
    pub peak_cpu: u32,
    pub peak_memory: u32,
    pub cpu_limit: u32,
    pub memory_limit: u32,
    pub errors: u32,
    /// The latency counts. A machine has the used and the total MiB of its disk in the first two.
    pub counts: [u32; 8],
    /// Number of measurements in `mean_cpu`. It is not stored.
    pub readings: u32,
}

impl SampleSlot {
    fn encode(&self) -> Vec<u8> {
        let own = [
            self.minute,
            self.mean_cpu,
            self.peak_cpu,
            self.peak_memory,
            self.cpu_limit,
            self.memory_limit,
            self.errors,
        ];
        let mut bytes: Vec<u8> = own.iter().chain(&self.counts).flat_map(|number| number.to_le_bytes()).collect();
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8], minute: u32) -> Option<Self> {
        let numbers = bytes.as_chunks::<4>().0;
        let number = |place: usize| u32::from_le_bytes(numbers[place]);
        (number(0) == minute && number(15) == crc32fast::hash(&bytes[..SLOT_BYTES - 4])).then(|| Self {
            minute,
            mean_cpu: number(1),
            peak_cpu: number(2),
            peak_memory: number(3),
            cpu_limit: number(4),
            memory_limit: number(5),
            errors: number(6),
            counts: std::array::from_fn(|place| number(7 + place)),
            readings: u32::from(number(3) > 0),
        })
    }

    /// Writes the slot into the ring in a folder.
    pub(crate) fn write(&self, dir: &Path) -> io::Result<()> {
        create_dir(dir)?;
        let file = OpenOptions::new().write(true).create(true).truncate(false).open(dir.join(RING_FILE))?;
        file.write_all_at(&self.encode(), offset_of(self.minute))
    }
}

fn offset_of(minute: u32) -> u64 {
    u64::from(minute % SLOTS) * SLOT_BYTES as u64
}

/// Passes the intact slots of these minutes to `found`, oldest first. Of a longer range, it reads the last 30 days.
pub(crate) fn read(dir: &Path, minutes: &RangeInclusive<u32>, mut found: impl FnMut(SampleSlot)) {
    let Ok(file) = File::open(dir.join(RING_FILE)) else { return };
    let mut minute = (*minutes.start()).max(minutes.end().saturating_sub(SLOTS - 1));
    while minute <= *minutes.end() {
        let count = SLOTS_PER_READ.min(SLOTS - minute % SLOTS).min(minutes.end() - minute + 1);
        let mut bytes = vec![0; count as usize * SLOT_BYTES];
        let length = file.read_at(&mut bytes, offset_of(minute)).unwrap_or(0);
        let slots = bytes[..length].as_chunks::<SLOT_BYTES>().0.iter().zip(minute..);
        slots.filter_map(|(slot, minute)| SampleSlot::decode(slot, minute)).for_each(&mut found);
        minute += count;
    }
}
