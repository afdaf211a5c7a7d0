//! Parses a node's requests to connect containers to attachable networks.

use std::collections::BTreeMap;

use skep_proto::model::id::prefix_range;
use skep_proto::model::{AttachedContainer, Moment, NetworkAddress, NodeId, ObjectId, ObjectKind};
use skep_proto::pb;

use super::AccessError;
use crate::limits::{
    ALLOWANCE, ATTACHMENT_NAMES_BYTES_MAX, ATTACHMENT_NAMES_MAX, ATTACHMENT_PRICE, ATTACHMENT_TEXT_LEN_MAX,
};
use crate::store::State;

/// Limits how often each node changes its attachments, so that one node cannot flood the Raft log.
#[derive(Debug, Default)]
pub struct AttachmentRate {
    /// For each node, the time at which its recent calls no longer count against the rate limit.
    clear_at: BTreeMap<NodeId, Moment>,
}

impl AttachmentRate {
    /// Counts one call of a node.
    ///
    /// # Errors
    /// If the node has made too many calls.
    pub fn admit(&mut self, node: NodeId, now: Moment) -> Result<(), AccessError> {
        if !self.clear_at.contains_key(&node) {
            // Remove the entries that no longer limit a node. Otherwise removed nodes would stay in
            // the table.
            self.clear_at.retain(|_, clear_at| *clear_at > now);
        }
        let clear_at = self.clear_at.entry(node).or_default();
        // Without the upper bound, a backward jump of the clock would block the node for a long
        // time.
        *clear_at = (*clear_at).clamp(now, now + ALLOWANCE);
        if clear_at.since(now) + ATTACHMENT_PRICE > ALLOWANCE {
            return Err(AccessError::TooFrequent);
        }
        *clear_at = *clear_at + ATTACHMENT_PRICE;
        Ok(())
    }
}

/// Converts a request into an attachment.
///
/// # Errors
/// If the network does not exist, or if the request is malformed or too large.
pub fn attachment(state: &State, request: pb::AttachmentRequest) -> Result<AttachedContainer, AccessError> {
    let pb::AttachmentRequest { container_id: id, network: word, names, addresses } = request;
    let network = find_network(state, &word).ok_or(AccessError::NoNetwork)?;
    let read = |text: &String| Some(NetworkAddress { network, address: text.parse::<std::net::IpAddr>().ok()?.into() });
    let addresses: Option<Vec<NetworkAddress>> = addresses.iter().map(read).collect();
    let is_short = |text: &String| (1..=ATTACHMENT_TEXT_LEN_MAX).contains(&text.len());
    let bytes: usize = names.iter().map(String::len).sum();
    let fits = names.len() <= ATTACHMENT_NAMES_MAX
        && bytes <= ATTACHMENT_NAMES_BYTES_MAX
        && names.iter().chain([&id]).all(is_short);
    let addresses = addresses.filter(|addresses| fits && addresses.len() <= 2).ok_or(AccessError::Attachment)?;
    Ok(AttachedContainer { id, network, names, addresses })
}

/// Returns the network whose name is `word`, or else the only network whose id begins with `word`.
fn find_network(state: &State, word: &str) -> Option<ObjectId> {
    if let Some(object) = state.object_by_name(ObjectKind::Network, word) {
        return Some(object.id);
    }
    let (low, high) = prefix_range(word)?;
    let mut ids = state.objects(ObjectKind::Network).map(|it| it.id).filter(|id| (low..=high).contains(&id.bits()));
    ids.next().filter(|_| ids.next().is_none())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limit_refuses_only_the_flooding_node() {
        let (mut rate, flooder) = (AttachmentRate::default(), NodeId::new(1));
        let mut admitted = |node, ms| (0..1_000).filter(|_| rate.admit(node, Moment(ms)).is_ok()).count();
        assert_eq!(admitted(flooder, 5_000), 500);
        assert_eq!(admitted(NodeId::new(2), 5_000), 500);
        assert_eq!(admitted(flooder, 6_000), 50);
        assert_eq!(admitted(NodeId::new(3), 60_000), 500);
        assert_eq!(rate.clear_at.len(), 1, "nodes that make no calls are forgotten");
    }
}
