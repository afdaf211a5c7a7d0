//! Translates between the user ids of a confined container and those of the machine.
//!
//! The first 65,536 ids lead to a range that belongs to one stack. All higher ids lead to one shared range,
//! because some images have files with such owners. No shifted id reaches a disk: all mounts are mapped too.

use std::ops::Range;

use serde::{Deserialize, Serialize};

/// The number of ids that belong to one stack.
const OWN_IDS: u32 = 1 << 16;

/// The ids that systemd leaves unused. Git runs under the first one, so its range is never given out.
const FREE_IDS: Range<u32> = 0x7000_0000..0x7ffe_0000;

/// The shared range, for the ids from [`OWN_IDS`] to 2^31 - 1.
const SHARED_IDS: Range<u32> = 0x8000_0000..0xffff_0000;

/// The id under which the kernel shows an owner that a container cannot name.
const NOBODY: u32 = 65_534;

/// The revisions of file capabilities. Only the third one names the root to which it applies.
/// *Source:* `linux/capability.h`.
const CAPABILITY_V2: u8 = 2;
const CAPABILITY_V3: u8 = 3;

/// The tags of the ACL entries for a named user and a named group. *Source:* `linux/posix_acl.h`.
const NAMED_ACL_TAGS: [[u8; 2]; 2] = [[2, 0], [8, 0]];

/// The ids of a confined container on the machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IdRange {
    /// The id of its root.
    pub(crate) root: u32,
}

impl IdRange {
    /// The first range.
    pub(crate) const FIRST: Self = Self { root: FREE_IDS.start + OWN_IDS };

    /// Returns the first range that is not `used`, and overlaps no line of `delegated`, which has the form of
    /// `/etc/subuid`.
    pub(crate) fn first_free(used: impl Fn(Self) -> bool, delegated: &str) -> Option<Self> {
        let parse = |line: &str| {
            let mut numbers = line.trim().split(':').skip(1).map(|text| text.parse::<u64>().ok());
            let (start, count) = (numbers.next()??, numbers.next()??);
            Some(start..start.saturating_add(count))
        };
        let taken: Vec<Range<u64>> = delegated.lines().filter_map(parse).collect();
        let is_delegated =
            |root: u32| taken.iter().any(|ids| ids.start < u64::from(root + OWN_IDS) && u64::from(root) < ids.end);
        let mut all = (Self::FIRST.root..FREE_IDS.end).step_by(OWN_IDS as usize).map(|root| Self { root });
        all.find(|range| !used(*range) && !is_delegated(range.root))
    }

    /// Returns the text for `uid_map` and `gid_map`.
    pub(crate) fn map(self) -> String {
        format!("0 {} {OWN_IDS}\n{OWN_IDS} {} {}\n", self.root, SHARED_IDS.start, SHARED_IDS.len())
    }

    /// Returns the range of a process, or `None` if it is in no confined container.
    pub(crate) fn of_process(pid: u32) -> Option<Self> {
        let text = std::fs::read_to_string(format!("/proc/{pid}/uid_map")).ok()?;
        let range = Self { root: text.split_whitespace().nth(1)?.parse().ok()? };
        text.split_whitespace().eq(range.map().split_whitespace()).then_some(range)
    }

    /// Returns the id on the machine. An id from 2^31 on becomes that of `nobody`.
    pub(crate) fn outer(self, id: u32) -> u32 {
        match id.checked_sub(OWN_IDS) {
            None => self.root + id,
            Some(high) if (high as usize) < SHARED_IDS.len() => SHARED_IDS.start + high,
            Some(_) => self.root + NOBODY,
        }
    }

    /// Returns whether the container can name an id of the machine.
    pub(crate) fn contains(self, id: u32) -> bool {
        (self.root..self.root + OWN_IDS).contains(&id) || SHARED_IDS.contains(&id)
    }

    /// Returns the id that the container sees.
    pub(crate) fn inner(self, id: u32) -> u32 {
        match id.checked_sub(SHARED_IDS.start) {
            _ if !self.contains(id) => NOBODY,
            Some(high) => OWN_IDS + high,
            None => id - self.root,
        }
    }

    /// Returns mount options such as `mode=700,uid=5` with the ids of the machine.
    pub(crate) fn outer_options(self, options: &str) -> String {
        let shifted = |option: &str| {
            let (name, id) = option.split_once('=').filter(|(name, _)| ["uid", "gid"].contains(name))?;
            Some(format!("{name}={}", self.outer(id.parse().ok()?)))
        };
        Vec::from_iter(options.split(',').map(|option| shifted(option).unwrap_or_else(|| option.to_owned()))).join(",")
    }
}

/// Applies `shift` to the ids in extended attributes: those of ACLs, and the root of file capabilities.
pub(crate) fn shift_attributes(attributes: &mut [(Vec<u8>, Vec<u8>)], shift: impl Fn(u32) -> u32) {
    let shifted = |bytes: &[u8]| shift(bytes.try_into().map_or(0, u32::from_le_bytes)).to_le_bytes();
    for (name, value) in attributes {
        if name == b"security.capability" && matches!(value.len(), 20 | 24) {
            let root = shifted(&value.split_off(20));
            value[3] = if root == [0; 4] { CAPABILITY_V2 } else { CAPABILITY_V3 };
            value.extend(root.iter().filter(|_| root != [0; 4]));
        } else if name.starts_with(b"system.posix_acl_") {
            let entries = value.get_mut(4..).unwrap_or_default().as_chunks_mut::<8>().0.iter_mut();
            for entry in entries.filter(|entry| NAMED_ACL_TAGS.iter().any(|tag| entry.starts_with(tag))) {
                let id = shifted(&entry[4..]);
                entry[4..].copy_from_slice(&id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RANGE: IdRange = IdRange::FIRST;

    #[test]
    fn ids_below_two_to_the_31_return_from_the_machine() {
        for (id, outer, back) in [
            (0, 0x7001_0000, 0),
            (65_535, 0x7001_ffff, 65_535),
            (65_536, 0x8000_0000, 65_536),
            (0x7fff_ffff, 0xfffe_ffff, 0x7fff_ffff),
            (0x8000_0000, 0x7001_fffe, NOBODY),
        ] {
            assert_eq!((RANGE.outer(id), RANGE.inner(outer)), (outer, back), "{id}");
        }
        assert_eq!([0, 0x7002_0000].map(|id| RANGE.inner(id)), [NOBODY; 2]);
    }

    #[test]
    fn new_range_avoids_used_and_delegated_ids() {
        let delegated = format!("ann:100000:65536\nbob:{}:2\nbroken\n", 0x7002_ffff);
        assert_eq!(IdRange::first_free(|range| range == RANGE, &delegated), Some(IdRange { root: 0x7004_0000 }));
        assert_eq!(IdRange::first_free(|_| false, "all:0:4294967295"), None);
    }

    #[test]
    fn only_the_ids_of_mount_options_are_shifted() {
        assert_eq!(RANGE.outer_options("mode=620,gid=5,size=5"), format!("mode=620,gid={},size=5", 0x7001_0005));
    }

    #[test]
    fn attributes_get_the_ids_of_the_machine_and_return() {
        let capability = [&[1, 0, 0, 2][..], &[7; 16]].concat();
        let acl = vec![2, 0, 0, 0, 1, 0, 6, 0, 255, 255, 255, 255, 2, 0, 4, 0, 33, 0, 0, 0];
        let original = [(b"security.capability".to_vec(), capability), (b"system.posix_acl_access".to_vec(), acl)];
        let mut attributes = original.clone();
        shift_attributes(&mut attributes, |id| RANGE.outer(id));
        assert_eq!((attributes[0].1[3], &attributes[0].1[20..]), (3, &[0, 0, 1, 0x70][..]));
        assert_eq!(attributes[1].1[8..], [255, 255, 255, 255, 2, 0, 4, 0, 33, 0, 1, 0x70]);
        shift_attributes(&mut attributes, |id| RANGE.inner(id));
        assert_eq!(attributes, original);
    }
}
