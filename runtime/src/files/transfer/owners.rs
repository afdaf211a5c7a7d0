//! Translates the ids of files that a user namespace has written.

use std::ops::Range;

use super::wire::FileHeader;

/// The machine's ids of a user namespace. The first id of the first range is its root, and each range
/// continues the previous one. Other ids stay as they are, so the default changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OwnerRanges {
    /// The ids of users.
    pub users: Vec<Range<u32>>,
    /// The ids of groups.
    pub groups: Vec<Range<u32>>,
}

impl OwnerRanges {
    /// Gives a file the ids that it has inside the namespace.
    /// *Source:* `linux/posix_acl_xattr.h`, `linux/capability.h`.
    pub(super) fn translate(&self, file: &mut FileHeader) {
        const ACL_USER: u8 = 2;
        const ACL_GROUP: u8 = 8;
        file.uid = inside(&self.users, file.uid);
        file.gid = inside(&self.groups, file.gid);
        let root = self.users.first().map(|range| range.start.to_le_bytes());
        for (name, value) in &mut file.xattrs {
            if name.starts_with(b"system.posix_acl_") {
                for [tag, _, _, _, id @ ..] in value.as_rchunks_mut::<8>().1 {
                    let ranges = match *tag {
                        ACL_USER => &self.users,
                        ACL_GROUP => &self.groups,
                        _ => continue,
                    };
                    *id = inside(ranges, u32::from_le_bytes(*id)).to_le_bytes();
                }
            } else if name == b"security.capability" && root.is_some_and(|root| value.get(20..) == Some(&root[..])) {
                // Version 3 ends with the root for which it is valid. Version 2 is valid for all.
                value.truncate(20);
                value[3] = 2;
            }
        }
    }
}

fn inside(ranges: &[Range<u32>], id: u32) -> u32 {
    let mut first = 0_u32;
    for range in ranges {
        if range.contains(&id) {
            return first.saturating_add(id - range.start);
        }
        first = first.saturating_add(range.end.saturating_sub(range.start));
    }
    id
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owners_lists_and_capabilities_get_the_ids_of_the_namespace() {
        let xattrs = |user: u32, group: u32, capability: &[u32]| {
            let bytes = |words: &[u32]| words.iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<_>>();
            vec![
                (b"system.posix_acl_access".to_vec(), bytes(&[2, 1, u32::MAX, 2, user, 8, group])),
                (b"security.capability".to_vec(), bytes(capability)),
            ]
        };
        let mut file = FileHeader {
            uid: 503,
            gid: 33,
            xattrs: xattrs(101, 202, &[3 << 24, 1, 0, 0, 0, 100]),
            ..FileHeader::default()
        };
        OwnerRanges { users: vec![100..110, 500..510], groups: vec![200..210, 600..610] }.translate(&mut file);
        assert_eq!((file.uid, file.gid, file.xattrs), (13, 33, xattrs(1, 2, &[2 << 24, 1, 0, 0, 0])));
    }
}
