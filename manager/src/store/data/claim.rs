//! The claims of slots on their data, and the table that stores them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_proto::convert::ConvertError;
use skep_proto::model::data_mark::DataMark;
use skep_proto::model::{Moment, NodeId, Slot};
use skep_proto::pb;

/// Binds a slot to the copy of a source that it has used. A claim names its service, so it outlives
/// the service and the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataClaim {
    /// The volume or path.
    pub source: String,
    /// The slot.
    pub slot: Slot,
    /// Name of the service, in lower case.
    pub service: String,
    /// The stack of the service, or an empty string.
    pub stack: String,
    /// The path of the mount in the container.
    pub target: String,
    /// The node on which the slot has last used the data.
    pub node: NodeId,
    /// The hostname of that node, for messages after its removal.
    pub hostname: String,
    /// The identity of the data. Without an id, the slot takes whatever its node has.
    pub mark: DataMark,
    /// Whether other nodes can mount the same data.
    pub is_shared: bool,
    /// The Raft index at which the slot has got this copy.
    pub since: u64,
    /// For a removed node, the time at which it went down.
    pub lost_at: Moment,
}

/// The source, the slot and the service of a claim.
pub(in crate::store) type ClaimKey = (String, Slot, String);

impl DataClaim {
    pub(in crate::store) fn key(&self) -> ClaimKey {
        (self.source.clone(), self.slot, self.service.clone())
    }
}

/// All claims, with indexes by service and by node.
#[derive(Clone, Debug, Default)]
pub(in crate::store) struct ClaimTable {
    claims: BTreeMap<ClaimKey, Arc<DataClaim>>,
    by_service: BTreeMap<String, BTreeSet<ClaimKey>>,
    by_node: BTreeMap<NodeId, BTreeSet<ClaimKey>>,
}

impl ClaimTable {
    /// Stores a claim, or removes it if `claim` is `None`. Returns the previous one.
    pub(in crate::store) fn set(&mut self, key: ClaimKey, claim: Option<Arc<DataClaim>>) -> Option<Arc<DataClaim>> {
        let before = self.claims.remove(&key);
        if let Some(before) = &before {
            unlist(&mut self.by_service, &before.service, &key);
            unlist(&mut self.by_node, &before.node, &key);
        }
        if let Some(claim) = claim {
            self.by_service.entry(claim.service.clone()).or_default().insert(key.clone());
            self.by_node.entry(claim.node).or_default().insert(key.clone());
            self.claims.insert(key, claim);
        }
        before
    }

    pub(in crate::store) fn iter(&self) -> impl ExactSizeIterator<Item = &Arc<DataClaim>> {
        self.claims.values()
    }

    pub(in crate::store) fn get(&self, source: &str, slot: Slot, service: &str) -> Option<&DataClaim> {
        self.claims.get(&(source.to_owned(), slot, service.to_owned())).map(Arc::as_ref)
    }

    /// Returns the claims on a source, ordered by slot.
    pub(crate) fn on_source<'a>(&'a self, source: &str) -> impl Iterator<Item = &'a DataClaim> + use<'a> {
        self.starting_at(source, Slot::Replica(0))
    }

    /// Returns the claims that one slot of any service has on a source.
    pub(super) fn on_slot<'a>(&'a self, source: &str, slot: Slot) -> impl Iterator<Item = &'a DataClaim> + use<'a> {
        self.starting_at(source, slot).take_while(move |claim| claim.slot == slot)
    }

    fn starting_at<'a>(&'a self, source: &str, slot: Slot) -> impl Iterator<Item = &'a DataClaim> + use<'a> {
        let source = source.to_owned();
        let later = self.claims.range((source.clone(), slot, String::new())..).map(|(_, claim)| claim.as_ref());
        later.take_while(move |claim| claim.source == source)
    }

    pub(in crate::store) fn of_service<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a DataClaim> + use<'a> {
        self.listed(self.by_service.get(name))
    }

    pub(in crate::store) fn on_node(&self, node: NodeId) -> impl Iterator<Item = &DataClaim> {
        self.listed(self.by_node.get(&node))
    }

    fn listed<'a>(&'a self, keys: Option<&'a BTreeSet<ClaimKey>>) -> impl Iterator<Item = &'a DataClaim> + use<'a> {
        keys.into_iter().flatten().filter_map(|key| self.claims.get(key)).map(Arc::as_ref)
    }
}

fn unlist<K: Ord>(index: &mut BTreeMap<K, BTreeSet<ClaimKey>>, owner: &K, key: &ClaimKey) {
    if index.get_mut(owner).is_some_and(|keys| keys.remove(key) && keys.is_empty()) {
        index.remove(owner);
    }
}

impl From<&DataClaim> for pb::DataClaim {
    fn from(claim: &DataClaim) -> Self {
        let DataClaim { source, slot, service, stack, target, node, hostname, mark, is_shared, since, lost_at } =
            claim.clone();
        Self {
            source,
            slot: if let Slot::Replica(number) = slot { number } else { 0 },
            service,
            stack,
            target,
            node: node.to_bytes(),
            hostname,
            mark: Some(mark.into()),
            is_shared,
            since,
            lost_at: lost_at.0,
        }
    }
}

impl TryFrom<pb::DataClaim> for DataClaim {
    type Error = ConvertError;

    fn try_from(claim: pb::DataClaim) -> Result<Self, ConvertError> {
        let pb::DataClaim { source, slot, service, stack, target, node, hostname, mark, is_shared, since, lost_at } =
            claim;
        let node = NodeId::from_bytes(&node)?;
        let slot = if slot == 0 { Slot::Node(node) } else { Slot::Replica(slot) };
        let mark = mark.unwrap_or_default().into();
        let lost_at = Moment(lost_at);
        Ok(Self { source, slot, service, stack, target, node, hostname, mark, is_shared, since, lost_at })
    }
}
