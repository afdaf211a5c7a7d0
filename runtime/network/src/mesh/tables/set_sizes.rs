//! Chooses the set sizes for a container's nftables table.
//!
//! The sets have fixed sizes, because growing a set is slower than all other table changes. A set
//! without a fixed size starts with four hash buckets, and the kernel wakes a worker thread each
//! time the set grows. A fixed-size set never grows, and rejects new elements when it is full. So
//! the mesh replaces the table when a set becomes too small.

use std::collections::BTreeMap;

use super::content::TableContent;
use super::layout::{Set, TableLayout};

/// Minimum number of hash buckets in a set. This many buckets use 1 KiB of kernel memory.
const BUCKETS_MIN: usize = 128;

/// The maximum number of elements of each set. A set that is not listed grows without a limit.
#[derive(Debug, Default)]
pub(crate) struct SetSizes(BTreeMap<Set, usize>);

impl SetSizes {
    /// Chooses a size for each new set of `layout`. Returns `false` if an existing set is too small
    /// for `contents`. All sets then get new sizes, and the caller must replace the table.
    pub(crate) fn fit(&mut self, layout: &TableLayout, contents: &[&TableContent]) -> bool {
        let count = |set| contents.iter().filter_map(|content| content.elements.get(&set)).map(BTreeMap::len).sum();
        let fits = self.0.iter().all(|(set, size)| *size >= count(*set));
        self.0.retain(|set, _| fits && layout.sets.contains(set));
        for set in layout.sets() {
            self.0.entry(set).or_insert_with(|| size_for(count(set)));
        }
        fits
    }

    pub(super) fn get(&self, set: Set) -> Option<u32> {
        self.0.get(&set).and_then(|size| u32::try_from(*size).ok())
    }
}

/// Returns a set size of at least 1.5 times `count`. The kernel allocates four buckets per three
/// elements, and rounds up to a power of two.
fn size_for(count: usize) -> usize {
    (2 * count).next_power_of_two().max(BUCKETS_MIN) / 4 * 3
}

#[cfg(test)]
mod tests {
    use super::super::balancer;
    use super::*;
    use crate::nftables::IpVersion;

    #[test]
    fn nftables_table_is_rarely_replaced_when_its_sets_grow() {
        let (mut content, mut sizes, mut replacements) = (TableContent::default(), SetSizes::default(), 0);
        for count in 1..=10_000_u32 {
            balancer::set(&mut content, count.to_be_bytes().into(), Some(&[[10, 0, 0, 1].into()]));
            let layout = TableLayout { sets: balancer::sets(&[&content]), ..TableLayout::default() };
            replacements += u32::from(!sizes.fit(&layout, &[&content]));
            assert!(sizes.get(Set::Backends(IpVersion::V4)) >= Some(count));
        }
        assert_eq!(replacements, 7);
    }
}
