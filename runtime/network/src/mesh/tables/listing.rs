//! Compares a table in the kernel with the desired table.

use std::collections::BTreeSet;

use super::content::TableContent;
use super::layout::{Set, TableLayout};
use crate::fingerprint::fingerprint;
use crate::nftables::{Bytes, Expressions, ListedRule};

/// The result of a comparison between desired objects and the objects in the kernel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    /// Number of desired objects.
    pub(crate) wanted: usize,
    /// Number of desired objects that are in the kernel.
    pub(crate) found: usize,
    /// Number of objects in the kernel that should not be there.
    pub(crate) foreign: usize,
}

impl Tally {
    /// Describes the differences, or returns `None` if there are none. The argument `objects` is a
    /// plural noun for the message, such as "entries".
    pub(crate) fn damage(&self, objects: &str) -> Option<String> {
        match (self.wanted - self.found, self.foreign) {
            (0, 0) => None,
            (0, foreign) => Some(format!("{objects} that did not belong there: {foreign}")),
            (missing, _) => Some(format!("{missing} of {} {objects} were missing or changed", self.wanted)),
        }
    }
}

/// The rules and elements of a table.
#[derive(Debug, Default)]
pub(crate) struct TableListing {
    /// The chain, the position and the comment of each rule.
    rules: BTreeSet<(String, usize, String)>,
    elements: BTreeSet<(Set, Bytes, Bytes)>,
}

impl TableListing {
    /// Returns the rules and elements that the kernel should list for the desired table.
    pub(crate) fn of(layout: &TableLayout, contents: &[&TableContent]) -> Self {
        let mut listing = Self::default();
        for (name, chain) in &layout.chains {
            listing.rules.extend(chain.rules.iter().enumerate().map(|(i, rule)| ((*name).to_owned(), i, tag(rule))));
        }
        for content in contents {
            listing.rules.extend(content.chains.iter().map(|(name, rule)| (name.clone(), 0, tag(rule))));
            for (set, elements) in &content.elements {
                listing.add_elements(*set, elements.clone());
            }
        }
        listing
    }

    /// Adds the rules in the order in which the kernel has listed them.
    pub(crate) fn add_rules(&mut self, rules: &[ListedRule]) {
        for chain in rules.chunk_by(|a, b| a.chain == b.chain) {
            self.rules.extend(chain.iter().enumerate().map(|(i, rule)| (rule.chain.clone(), i, rule.comment.clone())));
        }
    }

    pub(crate) fn add_elements(&mut self, set: Set, elements: impl IntoIterator<Item = (Bytes, Bytes)>) {
        self.elements.extend(elements.into_iter().map(|(key, value)| (set, key, value)));
    }

    /// Compares this desired table with the table in the kernel.
    pub(crate) fn compare(&self, kernel: &Self) -> Tally {
        let found =
            self.rules.intersection(&kernel.rules).count() + self.elements.intersection(&kernel.elements).count();
        let size = |listing: &Self| listing.rules.len() + listing.elements.len();
        Tally { wanted: size(self), found, foreign: size(kernel) - found }
    }
}

/// Returns the comment that a rule has in the kernel. The comment is a digest of the expressions.
pub(super) fn tag(rule: &Expressions) -> String {
    fingerprint(rule.attributes().as_bytes(), 16)
}
