//! Defines the rules for choosing the node of a task. Also defines the countable resources of
//! nodes, such as GPUs.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use super::constraint::{Constraint, architecture};
use super::id::{NodeId, TaskId};
use super::moment::Moment;
use super::mount::{Mount, MountKind};
use super::node::{Node, NodeDescription, Platform};
use super::spec::TaskSpec;
use super::template::{Piece, Placeholder, pieces};
pub use crate::pb::GenericResource;

/// The filesystem types that store their data outside the node.
const REMOTE_FILESYSTEMS: [&str; 5] = ["nfs", "nfs4", "cifs", "smb3", "ceph"];

/// Rules that decide on which nodes tasks are placed.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Placement {
    /// Constraints that a node must satisfy.
    pub constraints: Vec<Constraint>,
    /// Node labels that are used to spread the tasks, such as `node.labels.zone`. Tasks are first
    /// spread over the values of the first label. Within each value, they are then spread over the
    /// values of the next label.
    pub spread: Vec<String>,
    /// Maximum number of the service's tasks on one node. If `None`, there is no limit.
    pub max_replicas_per_node: Option<u32>,
    /// The node must have one of these platforms. If the list is empty, any platform is allowed.
    pub platforms: Vec<Platform>,
    /// Soft constraints. A node that satisfies more of them is preferred.
    pub preferred: Vec<Constraint>,
    /// Services whose tasks must or must not run on the same node.
    pub affinities: Vec<Affinity>,
    /// Whether the scheduler prefers empty nodes or full nodes.
    pub strategy: Strategy,
    /// Priority of the tasks. If a task fits on no node, it can preempt tasks with a lower
    /// priority.
    pub priority: u32,
    /// How long a task waits for an unavailable node that holds its data. After this timeout, the
    /// task starts on another node, without the data. If `None`, the task waits forever.
    pub volume_move_after: Option<Duration>,
    /// Minimum time between two automatic rebalancing moves. If `None`, tasks are not moved
    /// automatically.
    pub rebalance_every: Option<Duration>,
}

/// A relation between the tasks of two services. The scheduler checks the relation only when it
/// places a task. Running tasks are never moved because of an affinity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Affinity {
    /// Name of the other service.
    pub service: String,
    /// Whether this is an anti-affinity, which avoids nodes that run the other service. A normal
    /// affinity requires such a node.
    pub is_anti: bool,
    /// Whether the rule is only a preference.
    pub is_soft: bool,
}

/// The order in which the scheduler fills the nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Strategy {
    /// Prefer the emptiest node.
    #[default]
    Spread,
    /// Prefer the fullest node that still has enough resources for the task.
    Binpack,
}

/// Placement decisions of a service. They are kept even after the affected tasks are deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlacementStatus {
    /// The node that has the data of each slot, by slot number. Empty from feature level 8, where claims say that.
    pub volume_nodes: BTreeMap<u32, VolumeNode>,
    /// The most recent rebalancing move.
    pub last_move: Option<MoveStatus>,
    /// The node on which the only replica of the service has last used its named volumes. `None` from level 8.
    pub last_node: Option<NodeId>,
}

/// The node that has the volumes of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeNode {
    /// The node.
    pub node: NodeId,
    /// The slot's first task on this node. If the node rejected this task, the task has written no
    /// data to the volumes.
    pub first_task: TaskId,
}

/// A rebalancing move: a task is moved to another node to spread its service more evenly.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MoveStatus {
    /// Time when the move began or failed.
    pub at: Moment,
    /// The reason why the move failed. Empty if it has not failed.
    pub error: String,
}

/// The names that can stand alone as a platform. *Source:* the OCI image specification, and `uname`.
const SYSTEMS: &str = "linux windows freebsd";
const ARCHITECTURES: &str = "amd64 x86_64 arm64 aarch64 arm 386 ppc64le riscv64 s390x loong64 mips64le";

/// The text is not a platform.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("use {0:?} as a platform: write OS/ARCHITECTURE, as in linux/amd64")]
pub struct PlatformError(String);

impl Placement {
    /// Returns whether the node satisfies all constraints and has one of the platforms.
    #[must_use]
    pub fn allows(&self, node: &Node) -> bool {
        self.constraints.iter().all(|constraint| constraint.holds(node)) && self.allows_platform(node)
    }

    /// Returns whether the node has one of the platforms.
    #[must_use]
    pub fn allows_platform(&self, node: &Node) -> bool {
        self.platforms.is_empty() || self.platforms.iter().any(|wanted| wanted.includes(&node.description.platform))
    }

    /// Returns whether there are any constraints or platforms. Without them, [`Placement::allows`]
    /// accepts every node.
    #[must_use]
    pub fn is_constrained(&self) -> bool {
        !self.constraints.is_empty() || !self.platforms.is_empty()
    }

    /// Returns the names of the services whose tasks must never share a node with these tasks.
    pub fn avoided_services(&self) -> impl Iterator<Item = &str> {
        self.affinities.iter().filter(|rule| rule.is_anti && !rule.is_soft).map(|rule| rule.service.as_str())
    }
}

impl TaskSpec {
    /// Returns whether the task mounts a per-slot volume, such as `data-{{.Task.Slot}}`, that is
    /// local to a node.
    #[must_use]
    pub fn has_slot_volumes(&self) -> bool {
        self.slot_volumes().next().is_some()
    }

    /// Returns the name templates of the volumes that each slot has for itself.
    pub fn slot_volumes(&self) -> impl Iterator<Item = &str> {
        self.container.mounts.iter().filter(|mount| is_slot_volume(mount)).map(|mount| mount.source.as_str())
    }

    /// Returns the names of the node-local volumes that every task of the service writes. Volumes
    /// with a placeholder in their name do not count.
    pub fn written_volumes(&self) -> impl Iterator<Item = &str> {
        let is_named = |mount: &&Mount| !mount.source.is_empty() && !mount.source.contains("{{");
        let written = self.container.mounts.iter().filter(|mount| !mount.read_only && is_local_volume(mount));
        written.filter(is_named).map(|mount| mount.source.as_str())
    }
}

/// Returns whether the mount is a volume with its data on the node. A volume on a file server does
/// not count, because every node can mount it.
fn is_local_volume(mount: &Mount) -> bool {
    let MountKind::Volume(options) = &mount.kind else { return false };
    !options.driver_options.get("type").is_some_and(|kind| REMOTE_FILESYSTEMS.contains(&kind.as_str()))
}

/// Returns whether the mount is a node-local volume that belongs to one slot and is reused by each
/// new task of that slot.
fn is_slot_volume(mount: &Mount) -> bool {
    if !is_local_volume(mount) || !mount.source.contains("{{") {
        return false;
    }
    let name = pieces(&mount.source).unwrap_or_default();
    let has = |placeholder| name.contains(&Piece::Value(placeholder));
    let names_slot = has(Placeholder::TaskSlot) || has(Placeholder::TaskIndex);
    names_slot && !has(Placeholder::TaskId) && !has(Placeholder::TaskName)
}

impl Platform {
    /// Returns whether `other` matches this platform. An empty field in `self` is a wildcard.
    fn includes(&self, other: &Self) -> bool {
        let same = |wanted: &str, is: &str| wanted.is_empty() || wanted.eq_ignore_ascii_case(is);
        same(&self.os, &other.os) && same(architecture(&self.architecture), architecture(&other.architecture))
    }
}

impl FromStr for Platform {
    type Err = PlatformError;

    /// Parses `OS`, `ARCHITECTURE`, `OS/ARCHITECTURE` or `OS/ARCHITECTURE/VARIANT`. The variant is
    /// dropped, because nodes do not report a variant. A single word must be a known name.
    fn from_str(text: &str) -> Result<Self, PlatformError> {
        let parts: Vec<&str> = text.split('/').collect();
        let is_word = |part: &&str| !part.is_empty() && part.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
        let is_in = |names: &str, word| names.split(' ').any(|name| name.eq_ignore_ascii_case(word));
        match parts[..] {
            _ if !parts.iter().all(is_word) => Err(PlatformError(text.to_owned())),
            [os] if is_in(SYSTEMS, os) => Ok(Self { os: os.to_owned(), architecture: String::new() }),
            [name] if is_in(ARCHITECTURES, name) => Ok(Self { os: "linux".to_owned(), architecture: name.to_owned() }),
            [os, name] | [os, name, _] => Ok(Self { os: os.to_owned(), architecture: name.to_owned() }),
            _ => Err(PlatformError(text.to_owned())),
        }
    }
}

impl fmt::Display for Platform {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.architecture.is_empty() {
            f.write_str(&self.os)
        } else {
            write!(f, "{}/{}", self.os, self.architecture)
        }
    }
}

impl GenericResource {
    /// Creates a resource with `count` unnamed units.
    #[must_use]
    pub fn counted(kind: &str, count: u64) -> Self {
        Self { kind: kind.to_owned(), count, names: Vec::new() }
    }

    /// Returns whether the resource is of this kind.
    #[must_use]
    pub fn is_kind(&self, kind: &str) -> bool {
        self.kind.eq_ignore_ascii_case(kind)
    }
}

impl NodeDescription {
    /// Returns how many units of a generic resource the node has.
    #[must_use]
    pub fn units(&self, kind: &str) -> u64 {
        self.generic_resources.iter().find(|resource| resource.is_kind(kind)).map_or(0, |resource| resource.count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_architecture_aliases_are_equivalent() {
        let node = Platform { os: "linux".into(), architecture: "x86_64".into() };
        let table = [
            ("linux", true),
            ("linux/amd64", true),
            ("Linux/X86_64", true),
            ("linux/amd64/v3", true),
            ("amd64", true),
            ("arm64", false),
            ("linux/arm64", false),
            ("windows/amd64", false),
            ("unknown/unknown", false),
        ];
        for (text, expected) in table {
            assert_eq!(text.parse::<Platform>().unwrap().includes(&node), expected, "{text}");
        }
        for bad in ["", "foo", "/amd64", "linux/", "a/b/c/d", "linux amd64"] {
            assert!(bad.parse::<Platform>().is_err(), "{bad}");
        }
    }
}
