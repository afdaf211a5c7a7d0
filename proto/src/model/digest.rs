//! Digests by which a node tells a new leader what it already has.
//!
//! A digest depends only on the content. So it holds for every manager, also after a restart or a
//! restore, which a position in a log would not. If two versions of Skep compute different digests,
//! the leader only sends more than necessary.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};

use prost::Message;

use crate::pb;
use crate::pb::edge_item::Item;
use crate::pb::network_change::Change;

/// The header of a call whose first message is [`pb::KnownRoutes`].
pub const KNOWN_ROUTES_HEADER: &str = "skep-known-routes";

/// One part of a network view has the facts about this many nodes.
const NODES_PER_PART: u32 = 32;

/// The digest of each part of a network view.
pub type PartDigests = BTreeMap<u32, u64>;

fn digest(bytes: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(bytes);
    hasher.finish()
}

/// Returns the digest of an item of the route table.
#[must_use]
pub fn item_digest(item: &Item) -> u64 {
    let mut bytes = Vec::with_capacity(item.encoded_len());
    item.encode(&mut bytes);
    digest(&bytes)
}

/// Returns the part of a network view to which a change belongs. Part 0 has all that concerns no single
/// node. The other parts depend only on it, so a view must be built in the order of its parts.
#[must_use]
pub fn part_of(change: &pb::NetworkChange) -> u32 {
    let node = match &change.change {
        Some(Change::Peer(peer)) => peer.number,
        Some(Change::Endpoint(endpoint)) => endpoint.peer,
        Some(Change::Target(target)) => target.peer,
        _ => return 0,
    };
    1 + node / NODES_PER_PART
}

/// Returns the digests of a whole network view. The order of the changes does not matter.
#[must_use]
pub fn part_digests(view: &[pb::NetworkChange]) -> PartDigests {
    let mut digests = PartDigests::new();
    for change in view {
        let sum = digests.entry(part_of(change)).or_default();
        *sum = sum.wrapping_add(digest(&change.encode_to_vec()));
    }
    digests
}
