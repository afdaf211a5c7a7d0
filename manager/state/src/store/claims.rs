//! The claims of slots on their data, and the table that stores them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_proto::convert::ConvertError;
use skep_proto::model::data_mark::{DataContent, DataId, DataMark};
use skep_proto::model::{Moment, NodeId, Slot, TaskId};
use skep_proto::pb;

use super::state::State;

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
    /// The repository of the service's image. It shows that a service with another name is the same.
    pub image: String,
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
    /// Whether the files of the stack declare the volume as external.
    pub is_external: bool,
    /// The Raft index at which the slot has got this copy.
    pub since: u64,
    /// The epoch of `since`.
    pub epoch: u64,
    /// The copy that a user has given up for this one.
    pub replaces: Option<DataId>,
    /// For a removed node, the time at which it went down.
    pub lost_at: Moment,
    /// The Raft index at which the service was removed, or 0.
    pub left: u64,
    /// The service waits while this other service writes the data. Usually empty.
    pub rival: String,
    /// 0 while the service uses the data. Then its position among the claims that the slot has left at this path.
    pub abandoned_turn: u64,
    /// The services beside which this one may write, in lower case.
    pub partners: Vec<String>,
    /// A hash that version 0.3 has stored. It only counts when `apply` compares two claims.
    pub stack_shape: u64,
    /// The task whose hostname the slot keeps, once a node has reported it.
    pub named_after: Option<TaskId>,
}

/// What a claim means to its slot. The stored fields can say several of these; the first one counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimState {
    /// The service was removed before it wrote a file. The claim counts again if its node reports one.
    Void,
    /// The service waits, because its rival writes the data.
    Held,
    /// A user has let the slot start on new data, on any node.
    Permit,
    /// The slot has gone on to other data at this path, or to none.
    Abandoned,
    /// The service has used the data until its removal.
    Left,
    /// The slot uses the data.
    Active,
}

/// Replaces, adds or removes a claim. Both sides have the same key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClaimUpdate {
    /// The claim from which the leader has computed the update.
    pub before: Option<DataClaim>,
    /// The new claim.
    pub after: Option<DataClaim>,
}

impl State {
    /// Returns the claims of all slots.
    pub fn claims(&self) -> &ClaimTable {
        &self.claims
    }
}

/// The source, the slot and the service of a claim.
pub type ClaimKey = (String, Slot, String);

impl DataClaim {
    /// The node of a claim that lets its slot start on new data on any node.
    pub const ANY_NODE: NodeId = NodeId::new(0);

    /// The mark of a copy that its node has not reported.
    pub const ASSUMED: DataMark = DataMark { id: None, generation: 0, content: DataContent::Filled };

    /// Returns what distinguishes this claim from all others.
    pub fn key(&self) -> ClaimKey {
        (self.source.clone(), self.slot, self.service.clone())
    }

    /// Returns what the claim means to its slot.
    pub fn state(&self) -> ClaimState {
        let states = [
            (self.is_void(), ClaimState::Void),
            (self.is_hold(), ClaimState::Held),
            (self.place().is_none(), ClaimState::Permit),
            (self.is_abandoned(), ClaimState::Abandoned),
            (self.is_left(), ClaimState::Left),
        ];
        states.into_iter().find(|(applies, _)| *applies).map_or(ClaimState::Active, |(_, state)| state)
    }

    /// Returns the node with the copy, or `None` if the slot has no copy yet.
    pub fn place(&self) -> Option<NodeId> {
        Some(self.node).filter(|node| *node != Self::ANY_NODE)
    }

    /// Returns whether the claim names a rival.
    pub fn is_hold(&self) -> bool {
        !self.rival.is_empty()
    }

    /// Returns whether the service was removed.
    pub fn is_left(&self) -> bool {
        self.left > 0
    }

    /// Returns this claim with the history of another claim on the same copy.
    pub fn with_history_of(self, other: &Self) -> Self {
        Self { since: other.since, epoch: other.epoch, replaces: other.replaces, ..self }
    }

    /// Returns whether the slot has written files to its copy.
    pub fn is_filled(&self) -> bool {
        self.mark.content != DataContent::Empty
    }

    /// Returns whether the slot has run on a copy that its node has not reported. Such a copy counts as filled.
    pub fn is_assumed(&self) -> bool {
        self.mark.id.is_none() && self.is_filled()
    }

    /// Returns whether the service has ceased to mount the data. It is then no longer one of its writers.
    pub fn is_abandoned(&self) -> bool {
        self.abandoned_turn > 0
    }

    /// Returns a key that sorts the claims of a slot at one path by their last use. `since` alone does not,
    /// because a rollback returns to an earlier claim.
    pub fn last_use(&self) -> (bool, u64, u64) {
        (!self.is_abandoned(), self.abandoned_turn, self.since)
    }

    /// Returns whether the claim names a rival, and no copy.
    pub fn only_waits(&self) -> bool {
        self.is_hold() && self.place().is_none()
    }

    /// Returns whether the service was removed before it wrote a file. Such a claim counts only if
    /// the last report of its node still shows files.
    pub fn is_void(&self) -> bool {
        self.is_left() && !self.is_filled()
    }
}

/// All claims, with indexes by service and by node.
#[derive(Clone, Debug, Default)]
pub struct ClaimTable {
    claims: BTreeMap<ClaimKey, Arc<DataClaim>>,
    /// The keys are the service, the slot and the source.
    by_service: BTreeMap<ClaimKey, Arc<DataClaim>>,
    by_node: BTreeMap<NodeId, BTreeMap<ClaimKey, Arc<DataClaim>>>,
    /// The nodes that claims have named with each hostname. Some may have no claim any more.
    by_hostname: BTreeMap<String, BTreeSet<NodeId>>,
    /// The number of writes in this process. It is not stored.
    writes: u64,
}

impl ClaimTable {
    /// Stores a claim, or removes it if `claim` is `None`. Returns the previous one.
    pub fn set(&mut self, key: ClaimKey, claim: Option<Arc<DataClaim>>) -> Option<Arc<DataClaim>> {
        self.writes += 1;
        let reversed = (key.2.clone(), key.1, key.0.clone());
        let before = self.claims.remove(&key);
        self.by_service.remove(&reversed);
        if let Some(node) = before.as_ref().map(|before| before.node)
            && self.by_node.get_mut(&node).is_some_and(|claims| claims.remove(&key).is_some() && claims.is_empty())
        {
            self.by_node.remove(&node);
        }
        if let Some(claim) = claim {
            self.by_hostname.entry(claim.hostname.clone()).or_default().insert(claim.node);
            self.by_service.insert(reversed, Arc::clone(&claim));
            self.by_node.entry(claim.node).or_default().insert(key.clone(), Arc::clone(&claim));
            self.claims.insert(key, claim);
        }
        before
    }

    /// Returns a number that changes with each write.
    pub fn writes(&self) -> u64 {
        self.writes
    }

    /// Returns all claims.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Arc<DataClaim>> {
        self.claims.values()
    }

    /// Returns the claim of one slot of a service on a source.
    pub fn get(&self, source: &str, slot: Slot, service: &str) -> Option<&DataClaim> {
        self.claims.get(&(source.to_owned(), slot, service.to_owned())).map(Arc::as_ref)
    }

    /// Returns the claims on a source, ordered by slot.
    pub fn on_source<'a>(&'a self, source: &str) -> impl Iterator<Item = &'a DataClaim> + use<'a> {
        starting_at(&self.claims, source, Slot::Replica(0))
    }

    /// Returns the claims on a source, without those of global services, which never leave their nodes.
    pub fn of_replicas<'a>(&'a self, source: &str) -> impl Iterator<Item = &'a DataClaim> + use<'a> {
        self.on_source(source).take_while(|claim| matches!(claim.slot, Slot::Replica(_)))
    }

    /// Returns the source of each claim whose source has this prefix.
    pub fn sources_with<'a>(&'a self, prefix: &str) -> impl Iterator<Item = &'a str> + use<'a> {
        let prefix = prefix.to_owned();
        let later = self.claims.range((prefix.clone(), Slot::Replica(0), String::new())..);
        later.map(|(key, _)| key.0.as_str()).take_while(move |source| source.starts_with(&prefix))
    }

    /// Returns the claims that one slot of any service has on a source.
    pub fn on_slot<'a>(&'a self, source: &str, slot: Slot) -> impl Iterator<Item = &'a DataClaim> + use<'a> {
        starting_at(&self.claims, source, slot).take_while(move |claim| claim.slot == slot)
    }

    /// Returns the claims of a service, ordered by slot.
    pub fn of_service<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a DataClaim> + use<'a> {
        starting_at(&self.by_service, name, Slot::Replica(0))
    }

    /// Returns the claims of one slot of a service.
    pub fn of_slot<'a>(&'a self, name: &str, slot: Slot) -> impl Iterator<Item = &'a DataClaim> + use<'a> {
        starting_at(&self.by_service, name, slot).take_while(move |claim| claim.slot == slot)
    }

    /// Returns the nodes with this hostname that have or had claims.
    pub fn nodes_named(&self, hostname: &str) -> impl Iterator<Item = NodeId> + use<'_> {
        self.by_hostname.get(hostname).into_iter().flatten().copied()
    }

    /// Returns the claims whose slots have last used their data on a node, ordered by source.
    pub fn on_node(&self, node: NodeId) -> impl Iterator<Item = &DataClaim> {
        self.by_node.get(&node).into_iter().flat_map(BTreeMap::values).map(Arc::as_ref)
    }
}

/// Returns the claims whose key begins with `first`, from a slot on.
fn starting_at<'a>(
    claims: &'a BTreeMap<ClaimKey, Arc<DataClaim>>,
    first: &str,
    slot: Slot,
) -> impl Iterator<Item = &'a DataClaim> + use<'a> {
    let first = first.to_owned();
    let later = claims.range((first.clone(), slot, String::new())..);
    later.take_while(move |(key, _)| key.0 == first).map(|(_, claim)| claim.as_ref())
}

impl From<&DataClaim> for pb::DataClaim {
    fn from(claim: &DataClaim) -> Self {
        Self {
            source: claim.source.clone(),
            slot: if let Slot::Replica(number) = claim.slot { number } else { 0 },
            service: claim.service.clone(),
            stack: claim.stack.clone(),
            image: claim.image.clone(),
            target: claim.target.clone(),
            node: claim.node.to_bytes(),
            hostname: claim.hostname.clone(),
            mark: Some(claim.mark.into()),
            is_shared: claim.is_shared,
            is_external: claim.is_external,
            since: claim.since,
            left: claim.left,
            lost_at: claim.lost_at.0,
            epoch: claim.epoch,
            replaces: claim.replaces.map_or(0, DataId::get),
            rival: claim.rival.clone(),
            abandoned_turn: claim.abandoned_turn,
            partners: claim.partners.clone(),
            named_after: claim.named_after.map(|task| task.to_bytes()).unwrap_or_default(),
            stack_shape: claim.stack_shape,
        }
    }
}

impl TryFrom<pb::DataClaim> for DataClaim {
    type Error = ConvertError;

    fn try_from(claim: pb::DataClaim) -> Result<Self, ConvertError> {
        let node = NodeId::from_bytes(&claim.node)?;
        Ok(Self {
            source: claim.source,
            slot: if claim.slot == 0 { Slot::Node(node) } else { Slot::Replica(claim.slot) },
            service: claim.service,
            stack: claim.stack,
            image: claim.image,
            target: claim.target,
            node,
            hostname: claim.hostname,
            mark: claim.mark.unwrap_or_default().into(),
            is_shared: claim.is_shared,
            is_external: claim.is_external,
            since: claim.since,
            left: claim.left,
            lost_at: Moment(claim.lost_at),
            epoch: claim.epoch,
            replaces: DataId::new(claim.replaces),
            rival: claim.rival,
            abandoned_turn: claim.abandoned_turn,
            partners: claim.partners,
            named_after: TaskId::from_bytes(&claim.named_after).ok(),
            stack_shape: claim.stack_shape,
        })
    }
}

impl From<&ClaimUpdate> for pb::ClaimUpdate {
    fn from(update: &ClaimUpdate) -> Self {
        Self { before: update.before.as_ref().map(Into::into), after: update.after.as_ref().map(Into::into) }
    }
}

impl TryFrom<pb::ClaimUpdate> for ClaimUpdate {
    type Error = ConvertError;

    fn try_from(update: pb::ClaimUpdate) -> Result<Self, ConvertError> {
        let before = update.before.map(TryInto::try_into).transpose()?;
        Ok(Self { before, after: update.after.map(TryInto::try_into).transpose()? })
    }
}
