//! Defines the diagnostic report of the mesh.

use std::net::IpAddr;
use std::time::SystemTime;

/// The state of the mesh on this machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MeshReport {
    /// Whether the whole desired state has been set. Until then, the mesh changes nothing in the
    /// kernel.
    pub is_complete: bool,
    /// The devices, tables and ports that should exist.
    pub parts: Vec<MeshPart>,
    /// The most recent repairs, the oldest first.
    pub repairs: Vec<MeshRepair>,
    /// The paths to the peers with which this machine exchanges packets.
    pub paths: Vec<PeerPath>,
}

/// A device, a table or a port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MeshPart {
    /// Name of the part, for example `device skep0-in`.
    pub name: String,
    /// Id of the overlay to which the part belongs, if any.
    pub network_id: Option<String>,
    /// Number of objects that should be in the kernel: the part itself, and its entries or rules.
    pub wanted: usize,
    /// Number of `wanted` objects that actually exist in the kernel.
    pub found: usize,
    /// The reason why the part does not work.
    pub problem: Option<String>,
}

/// A repair: the mesh has reverted a change that another program made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MeshRepair {
    /// Time of the repair.
    pub time: SystemTime,
    /// Name of the repaired part.
    pub part: String,
    /// Description of what was wrong before the repair.
    pub damage: String,
}

/// The result of sending test packets to one peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerPath {
    /// Number of the peer.
    pub peer: u16,
    /// Address of the peer.
    pub address: IpAddr,
    /// The UDP port that was tested.
    pub port: u16,
    /// Whether the packets used the encrypted tunnel.
    pub is_encrypted: bool,
    /// Size in bytes of the largest packet that is expected to reach the peer.
    pub wanted_size: u32,
    /// Size in bytes of the largest test packet that got an answer, or 0 if there was no answer.
    pub passed_size: u32,
}

/// The result of sending small test packets to a few peers on one UDP port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortSample {
    /// The UDP port.
    pub port: u16,
    /// The numbers of the peers that have not answered.
    pub silent: Vec<u16>,
    /// If no peer has answered: the number of packets that have ever arrived through this port.
    pub received: Option<u64>,
}
