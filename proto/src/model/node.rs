//! A node: one machine of the cluster.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

use ipnet::IpNet;
use sha2::{Digest, Sha256};

use super::FeatureLevel;
use super::Meta;
use super::data::NodeData;
use super::id::NodeId;
use super::moment::Moment;
use super::network::AttachedContainer;
use super::placement::GenericResource;
use super::spec::Resources;
use super::volume_move::VolumeMove;
pub use crate::pb::DownCause;
pub use crate::pb::{KeptVolumes, ManagerStatus, NodeState};

/// A node and its state in the cluster.
#[derive(Clone, Debug, PartialEq)]
pub struct Node {
    /// Id of the node. The node's certificate contains it as CN (common name).
    pub id: NodeId,
    /// Version, time of creation, and time of the last change.
    pub meta: Meta,
    /// The settings that the user has chosen.
    pub spec: NodeSpec,
    /// The agent's description of the machine.
    pub description: NodeDescription,
    /// Whether the node is connected.
    pub status: NodeStatus,
    /// Role in the node's certificate. `spec.role` is the desired role.
    pub role: NodeRole,
    /// Raft membership of the node. `None` for a worker. A Raft id is never reused.
    pub manager: Option<ManagerStatus>,
    /// The most recently issued certificate, in PEM format.
    pub certificate: String,
    /// Fingerprint of the key that the node used to authenticate its last certificate request. The
    /// managers remember this key because the node keeps using it if the new certificate never
    /// arrives.
    pub proven_key: Option<KeyFingerprint>,
}

/// SHA-256 of a public key (`SubjectPublicKeyInfo` in DER). It identifies the key of a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyFingerprint([u8; 32]);

impl KeyFingerprint {
    /// Returns the fingerprint of a public key.
    #[must_use]
    pub fn of_spki(der: &[u8]) -> Self {
        Self(Sha256::digest(der).into())
    }

    /// Creates a fingerprint from stored bytes. Returns `None` if there are not exactly 32.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }

    /// Returns the fingerprint as bytes, for storage.
    #[must_use]
    pub fn to_bytes(self) -> Vec<u8> {
        self.0.to_vec()
    }
}

impl fmt::Display for KeyFingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for KeyFingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "KeyFingerprint({self})")
    }
}

impl FromStr for KeyFingerprint {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        hex::decode(text).ok().and_then(|bytes| Self::from_bytes(&bytes)).ok_or(())
    }
}

/// The settings of a node that a user can change.
#[derive(Clone, Debug, PartialEq)]
pub struct NodeSpec {
    /// An optional name that a user has chosen. As in Docker, lookups and constraints ignore it and
    /// use the hostname.
    pub name: String,
    /// Labels for placement constraints.
    pub labels: BTreeMap<String, String>,
    /// Whether tasks may run on the node.
    pub availability: Availability,
    /// The desired role.
    pub role: NodeRole,
}

/// Whether tasks may run on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Availability {
    /// Tasks may run on the node.
    Active,
    /// The node gets no new tasks. Existing tasks stay.
    Pause,
    /// The node gets no new tasks. Existing tasks are moved to other nodes.
    Drain,
}

/// Role of a node in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeRole {
    /// Runs tasks.
    Worker,
    /// Runs tasks, stores the cluster's state, and votes in elections.
    Manager,
}

impl NodeRole {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Worker => "worker",
            Self::Manager => "manager",
        }
    }
}

/// The agent's description of its machine.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeDescription {
    /// Hostname.
    pub hostname: String,
    /// Operating system and architecture.
    pub platform: Platform,
    /// Resources of the machine.
    pub resources: Resources,
    /// Countable resources of the machine, such as GPUs.
    pub generic_resources: Vec<GenericResource>,
    /// Version of the daemon.
    pub engine_version: String,
    /// The number that the node has sent. See [`Self::protocol`].
    pub reported_protocol: ReportedProtocol,
    /// Labels from the options of the daemon.
    pub engine_labels: BTreeMap<String, String>,
    /// The reason why the node accepts no new tasks, such as a full disk. Empty if there is none.
    pub trouble: String,
    /// The address that the operator has chosen for container traffic between nodes.
    pub data_path_address: Option<IpAddr>,
    /// The node's public key for encrypted networks.
    pub data_path_key: Option<[u8; 32]>,
    /// The routable IPv6 addresses of the machine. If the list is empty, other nodes use IPv4 to
    /// forward traffic from IPv6 clients to this node.
    pub ipv6_addresses: Vec<Ipv6Addr>,
    /// The volumes and the host paths of the machine.
    pub data: NodeData,
    /// The IPv4 ranges that the machine and its own bridges use. New overlay networks avoid them.
    /// Agents of the releases report none, and all later agents at least one.
    pub used_ranges: Vec<IpNet>,
    /// The public addresses that the machine has, or that the node advertises. `None` if they are unknown.
    pub public_addresses: Option<Vec<IpAddr>>,
    /// A word that changes with each boot of the machine. Empty if it is unknown.
    pub boot: String,
    /// The part of the memory that containers cannot get.
    pub own_memory_bytes: u64,
}

impl NodeDescription {
    /// Removes the fields that the managers cannot store at a feature level.
    pub fn limit_to(&mut self, level: FeatureLevel) {
        if level < FeatureLevel::NEWEST {
            self.public_addresses = None;
            self.boot.clear();
            self.own_memory_bytes = 0;
            self.data.marks.named_after.clear();
            self.data.marks.covered.clear();
        }
    }

    /// Returns the resources that tasks can reserve.
    #[must_use]
    pub fn task_resources(&self) -> Resources {
        Resources { memory_bytes: self.resources.memory_bytes.saturating_sub(self.own_memory_bytes), ..self.resources }
    }

    /// Returns the newest feature level that the node understands.
    #[must_use]
    pub fn protocol(&self) -> FeatureLevel {
        FeatureLevel(self.reported_protocol.0)
    }
}

/// The newest feature level that a node has reported. It is 0 for a node before version 0.5, and in a
/// state below level 8.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReportedProtocol(pub u32);

impl Default for ReportedProtocol {
    /// Returns the level of this version, which each description that it creates has.
    fn default() -> Self {
        Self(FeatureLevel::NEWEST.0)
    }
}

/// Operating system and architecture.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Platform {
    /// Operating system, such as `linux`.
    pub os: String,
    /// Architecture, such as `x86_64`.
    pub architecture: String,
}

/// Connection state of a node, and the reason for this state.
#[derive(Clone, Debug, PartialEq)]
pub struct NodeStatus {
    /// The state. An `Unknown` node has not connected to the current leader yet, and keeps its tasks.
    /// The tasks of a node that is `Down` are started on other nodes. A `Disconnected` node gets no
    /// new tasks, and keeps its tasks if it reconnects soon.
    pub state: NodeState,
    /// The reason in a few words.
    pub message: String,
    /// The cause of the message, if the node is down.
    pub down_cause: DownCause,
    /// Address from which the node last connected.
    pub address: String,
    /// Time of the last state change, by the leader's clock. The store sets this field, and ignores
    /// the value that a transaction supplies.
    pub since: Moment,
    /// A number that identifies the node in ingress traffic, or 0 if none is assigned. The store
    /// sets this field, and ignores the value that a transaction supplies.
    pub number: u16,
    /// The node's standalone containers that are connected to overlay networks. A status update
    /// does not change this list.
    pub containers: Vec<AttachedContainer>,
    /// The volumes that removed services have left on the node, oldest first. The store sets this
    /// field.
    pub kept_volumes: Vec<KeptVolumes>,
    /// Time when the node was drained, or `None` if it is not drained. The store sets this field.
    pub drained_since: Option<Moment>,
    /// The moves of volumes to this node, oldest first. The store sets this field.
    pub volume_moves: Vec<VolumeMove>,
    /// The volumes whose move the node's own description does not show yet. The value is whether the
    /// volume has moved to this node. The store sets this field.
    pub moved_volumes: BTreeMap<String, bool>,
}

impl NodeStatus {
    /// Creates a status without a timestamp. The store sets the timestamp when it writes the
    /// status.
    #[must_use]
    pub fn new(state: NodeState, message: &str, address: &str) -> Self {
        Self {
            state,
            message: message.to_owned(),
            down_cause: DownCause::Unspecified,
            address: address.to_owned(),
            since: Moment(0),
            number: 0,
            containers: Vec::new(),
            kept_volumes: Vec::new(),
            drained_since: None,
            volume_moves: Vec::new(),
            moved_volumes: BTreeMap::new(),
        }
    }
}

impl Node {
    /// Returns whether the node has left the swarm permanently. Its machine can join again, but as
    /// a new node.
    #[must_use]
    pub fn has_left(&self) -> bool {
        self.status.state == NodeState::Down && self.status.down_cause == DownCause::Left
    }

    /// Returns whether the node has joined but never connected. The node's address is stored at the
    /// first connection and is never deleted. So a node without an address has never connected.
    #[must_use]
    pub fn has_never_connected(&self) -> bool {
        self.manager.is_none() && self.status.state != NodeState::Ready && self.status.address.is_empty()
    }

    /// Returns the address to which other nodes send container traffic for this node. Returns
    /// `None` if this node has never connected.
    #[must_use]
    pub fn data_path_address(&self) -> Option<IpAddr> {
        self.description.data_path_address.or_else(|| self.status.address.parse().ok()).map(|it| it.to_canonical())
    }

    /// Returns the public address at which the managers see this node, if the node neither has nor advertises it.
    /// Such an address belongs to a router, and other machines may share it.
    #[must_use]
    pub fn observed_address(&self) -> Option<IpAddr> {
        let own = self.description.public_addresses.as_ref()?;
        let address = self.status.address.parse::<IpAddr>().ok()?.to_canonical();
        let is_named = own.contains(&address) || self.description.data_path_address == Some(address);
        (skep_common::address::is_public(address) && !is_named).then_some(address)
    }

    /// Returns whether the scheduler may place new tasks on the node.
    #[must_use]
    pub fn accepts_tasks(&self) -> bool {
        let is_able = self.status.state == NodeState::Ready && self.description.trouble.is_empty();
        is_able && self.spec.availability == Availability::Active
    }

    /// Says why a node does not accept tasks, in the words that follow its name.
    #[must_use]
    pub fn absence(&self) -> String {
        let why = match (self.status.state, self.spec.availability) {
            (NodeState::Down, _) => "is down",
            (NodeState::Disconnected, _) => "is stopped",
            (NodeState::Unknown, _) => "has not connected yet",
            (NodeState::Ready, Availability::Drain) => "is drained",
            (NodeState::Ready, Availability::Pause) => "is paused",
            (NodeState::Ready, Availability::Active) => {
                return format!("cannot start tasks: {}", self.description.trouble);
            }
        };
        why.to_owned()
    }

    /// Returns whether the managers know which tasks are running on the node. Returns `false` if
    /// the node is down, or if the node has not connected since the cluster was recreated.
    #[must_use]
    pub fn has_contact(&self) -> bool {
        !matches!(self.status.state, NodeState::Down | NodeState::Unknown)
    }

    /// Returns whether the tasks of this node must be replaced by tasks on other nodes.
    #[must_use]
    pub fn must_evict_tasks(&self) -> bool {
        self.status.state == NodeState::Down || self.spec.availability == Availability::Drain
    }
}
