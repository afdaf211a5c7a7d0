//! Says where the bytes of a file are on its disk. *Source:* `Documentation/filesystems/fiemap.rst`.

use std::fs::File;
use std::io;
use std::ops::Range;

use rustix::fs::{IFlags, ioctl_getflags};

use super::sys::{self, EXTENTS_MAX, RawExtent};

const LAST: u32 = 0x1;
/// The extent has no place yet.
const DELAYED: u32 = 0x2 | 0x4;
/// The extent has a place, but reads as zeros.
const UNWRITTEN: u32 = 0x800;
/// The flags for merged and for shared extents, which hold data like any other.
const HARMLESS: u32 = LAST | 0x1000 | 0x2000;

/// The writes to such a file go through the journal, or past the block layer (`FS_DAX_FL`).
const UNTRACEABLE: IFlags = IFlags::JOURNALING.union(IFlags::from_bits_retain(0x0200_0000));

/// The start and the end of an extent in its file, and its start on the disk, if that is known.
pub(super) type Extent = (u64, u64, Option<u64>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BytePlace {
    Zeros,
    Disk(u64),
    Unknown,
}

/// The sorted extents of a file that hold data. All other bytes are zeros.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ExtentMap(pub(super) Vec<Extent>);

impl ExtentMap {
    /// Maps a file up to `size`.
    pub(super) fn of(file: &File, size: u64) -> io::Result<Self> {
        let (mut raw, mut start) = (Vec::<RawExtent>::new(), 0);
        while start < size {
            let found = sys::map_range(file, start, size - start)?;
            let last = found.last().filter(|_| found.len() == EXTENTS_MAX);
            start = last.map_or(size, |last| last.logical + last.length);
            raw.extend(found);
        }
        let is_traceable = !ioctl_getflags(file)?.intersects(UNTRACEABLE);
        Ok(if is_traceable { Self::from_raw(&raw, size) } else { Self::unknown(size) })
    }

    fn unknown(size: u64) -> Self {
        Self(vec![(0, size, None)])
    }

    fn from_raw(raw: &[RawExtent], size: u64) -> Self {
        let (mut extents, mut mapped) = (Vec::new(), 0);
        for extent in raw {
            if extent.flags & !(HARMLESS | DELAYED | UNWRITTEN) != 0 {
                return Self::unknown(size);
            }
            // The extents of two calls can overlap if the file changes in between.
            let (start, end) = (extent.logical.max(mapped), size.min(extent.logical + extent.length));
            mapped = mapped.max(end);
            if start < end && extent.flags & DELAYED != 0 {
                extents.push((start, end, None));
            } else if start < end && extent.flags & UNWRITTEN == 0 {
                extents.push((start, end, Some(extent.physical + (start - extent.logical))));
            }
        }
        Self(extents)
    }

    /// Returns the extents that overlap a range of the file.
    fn within(&self, range: Range<u64>) -> impl Iterator<Item = &Extent> {
        let first = self.0.partition_point(|&(_, end, _)| end <= range.start);
        self.0[first..].iter().take_while(move |&&(start, ..)| start < range.end)
    }

    fn place(&self, offset: u64) -> BytePlace {
        match self.within(offset..offset + 1).next() {
            None => BytePlace::Zeros,
            Some((.., None)) => BytePlace::Unknown,
            Some((start, _, Some(place))) => BytePlace::Disk(place + (offset - start)),
        }
    }

    pub(super) fn has_data(&self, range: Range<u64>) -> bool {
        self.within(range).next().is_some()
    }

    pub(super) fn ranges(&self) -> impl Iterator<Item = Range<u64>> {
        self.0.iter().map(|&(start, end, _)| start..end)
    }

    /// Returns the ranges of the file that have moved since an earlier map, or whose place is unknown in either.
    pub(super) fn moved_since(&self, earlier: &Self) -> Vec<Range<u64>> {
        let mut bounds = Vec::from_iter(self.ranges().chain(earlier.ranges()).flat_map(|it| [it.start, it.end]));
        bounds.sort();
        bounds.dedup();
        let has_moved =
            |offset| self.place(offset) != earlier.place(offset) || self.place(offset) == BytePlace::Unknown;
        bounds.array_windows().filter(|[start, _]| has_moved(*start)).map(|&[start, end]| start..end).collect()
    }

    /// Clears the bytes that a program has written to a hole after the map was taken. If it made the hole again,
    /// neither the next map nor the trace would show that these bytes are gone.
    pub(super) fn clear_holes(&self, offset: u64, bytes: &mut [u8]) {
        let length = bytes.len();
        let index = |at: u64| usize::try_from(at.saturating_sub(offset)).map_or(length, |index| index.min(length));
        let mut hole = 0;
        for &(start, end, _) in self.within(offset..offset + length as u64) {
            bytes[hole..index(start)].fill(0);
            hole = index(end);
        }
        bytes[hole..].fill(0);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns a map in which each byte is its own extent, or is merged with a neighbor on the disk.
    fn map_of(places: &[BytePlace]) -> ExtentMap {
        let mut extents = Vec::<Extent>::new();
        for (offset, place) in (0..).zip(places) {
            match (place, extents.last_mut()) {
                (BytePlace::Zeros, _) => {}
                (BytePlace::Disk(at), Some((start, end, Some(first))))
                    if *end == offset && *first + offset - *start == *at =>
                {
                    *end += 1;
                }
                (BytePlace::Disk(at), _) => extents.push((offset, offset + 1, Some(*at))),
                (BytePlace::Unknown, _) => extents.push((offset, offset + 1, None)),
            }
        }
        ExtentMap(extents)
    }

    fn places() -> impl Strategy<Value = Vec<BytePlace>> {
        let place = |(offset, kind)| match kind {
            0 => BytePlace::Zeros,
            1 => BytePlace::Unknown,
            _ => BytePlace::Disk(offset + kind / 5),
        };
        prop::collection::vec(0..7_u64, 24).prop_map(move |kinds| (0..).zip(kinds).map(place).collect())
    }

    proptest! {
        #[test]
        fn exactly_the_moved_and_the_unknown_bytes_differ(before in places(), after in places()) {
            let moved = Vec::from_iter(map_of(&after).moved_since(&map_of(&before)).into_iter().flatten());
            let differs = |&(_, (old, new)): &(u64, (&BytePlace, &BytePlace))| old != new || *new == BytePlace::Unknown;
            let expected = Vec::from_iter((0..).zip(before.iter().zip(&after)).filter(differs).map(|(at, _)| at));
            prop_assert_eq!(moved, expected);
        }

        #[test]
        fn exactly_the_holes_are_cleared(places in places(), start in 0..12_usize, end in 12..24_usize) {
            let mut bytes = vec![1; end - start];
            map_of(&places).clear_holes(start as u64, &mut bytes);
            prop_assert_eq!(bytes, Vec::from_iter(places[start..end].iter().map(|it| u8::from(*it != BytePlace::Zeros))));
        }
    }

    #[test]
    fn only_unwritten_extents_count_as_zeros() {
        for (name, flags, expected) in [
            ("plain", LAST, vec![(10, 15, Some(70))]),
            ("shared", 0x2000, vec![(10, 15, Some(70))]),
            ("unwritten", UNWRITTEN, vec![]),
            ("delayed", DELAYED, vec![(10, 15, None)]),
            ("inline", 0x300, vec![(0, 15, None)]),
            ("from a later kernel", 0x8000 | UNWRITTEN, vec![(0, 15, None)]),
        ] {
            let mut extent = RawExtent::default();
            (extent.logical, extent.physical, extent.length, extent.flags) = (10, 70, 10, flags);
            assert_eq!(ExtentMap::from_raw(&[extent], 15).0, expected, "{name}");
        }
    }
}
