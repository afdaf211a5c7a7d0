//! The identity of data. A name only finds data the first time; afterwards its identity counts.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use super::id::{ServiceId, TaskId};
use crate::pb;
pub use crate::pb::DataContent;

/// Maximum number of deleted volumes that a node reports. It forgets the oldest first.
pub const DELETED_MAX: usize = 1_024;

/// Identifies data on all nodes. A move carries the id along, and any other copy gets a new one.
pub type DataId = NonZeroU64;

/// For some copies, the epoch and the Raft index at which a slot has got or left them.
pub type CopyEvents = BTreeMap<DataId, (u64, u64)>;

/// The identity of one copy of data, as its node sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DataMark {
    /// The id, or `None` if nothing is there.
    pub id: Option<DataId>,
    /// Each move raises this counter.
    pub generation: u32,
    /// Whether the copy has files. The order is that of knowledge: a slot remembers the highest
    /// value that a node has reported for its data.
    pub content: DataContent,
}

impl DataMark {
    /// Returns whether this copy is the data that a slot has used. A slot without an id takes any
    /// copy.
    #[must_use]
    pub fn satisfies(self, used: Self) -> bool {
        let is_emptied = used.content == DataContent::Filled && self.content == DataContent::Empty;
        used.id.is_none() || (self.id == used.id && self.generation >= used.generation && !is_emptied)
    }
}

/// A node's report on the identities of its data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DataMarks {
    /// The mark of each volume and path. The identity of a source without an entry is unknown.
    pub sources: BTreeMap<String, DataMark>,
    /// The volumes that users have removed while no service was bound to them, oldest first.
    pub deleted: Vec<DataId>,
    /// The services whose tasks have written to a `VOLUME` of their image without a mount.
    pub kept_for: BTreeSet<ServiceId>,
    /// The last copies that users have given up.
    pub given_up: CopyEvents,
    /// Whether the node passes a `VOLUME` of an image on to a recreated service, or into a named volume.
    pub hands_over: bool,
    /// The owner and the mode of each empty volume of a slot, unless they are those of a new volume.
    pub owners: BTreeMap<String, pb::DirectoryOwner>,
    /// `None` if the node can report the end of a task before the first file of its copy.
    pub first_writes: Option<Box<pb::FirstWrites>>,
    /// For each replica with data, by its [`replica_key`], the task whose hostname it keeps.
    pub named_after: BTreeMap<String, TaskId>,
    /// The volumes of tasks that cover files of their images or projects.
    pub covered: Vec<pb::CoveredFiles>,
}

/// Returns the name of a replica on its node. `slot` is 0 in a global service.
#[must_use]
pub fn replica_key(service: &str, slot: u32) -> String {
    format!("{}.{slot}", service.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::DataContent::{Empty, Filled, Scratch};
    use super::*;

    #[test]
    fn only_the_same_data_satisfies_a_slot() {
        let mark = |id, generation, content| DataMark { id: DataId::new(id), generation, content };
        let table = [
            ("the same copy", mark(1, 0, Filled), mark(1, 0, Filled), true),
            ("a moved copy", mark(1, 1, Filled), mark(1, 0, Filled), true),
            ("the copy before a move", mark(1, 0, Filled), mark(1, 1, Filled), false),
            ("a namesake", mark(2, 0, Filled), mark(1, 0, Filled), false),
            ("nothing", mark(0, 0, Empty), mark(1, 0, Empty), false),
            ("empty again", mark(1, 0, Empty), mark(1, 0, Filled), false),
            ("never filled", mark(1, 0, Empty), mark(1, 0, Empty), true),
            ("emptied by its application", mark(1, 0, Scratch), mark(1, 0, Filled), true),
            ("scratch space after a reboot", mark(1, 0, Empty), mark(1, 0, Scratch), true),
            ("a slot that starts anew", mark(0, 0, Empty), mark(0, 0, Empty), true),
        ];
        for (name, seen, used, expected) in table {
            assert_eq!(seen.satisfies(used), expected, "{name}");
        }
    }
}
