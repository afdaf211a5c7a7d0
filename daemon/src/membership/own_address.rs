//! Remembers the interface of the advertised address, so that the node can follow it to a new address.
//!
//! An address that the machine has never had belongs to a NAT router, and has no such record.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use serde::{Deserialize, Serialize};
use skep_common::address::LOST_CURE;

use crate::address::{self, candidates};
use crate::data_dir::SwarmFile;

const FILE: &str = "address.json";

/// Content of `address.json`.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct AddressRecord {
    address: IpAddr,
    interface: String,
}

/// Returns the record of the advertised address.
fn read(data_dir: &Path, swarm: &SwarmFile) -> Option<AddressRecord> {
    let record: AddressRecord = serde_json::from_slice(&std::fs::read(data_dir.join(FILE)).ok()?).ok()?;
    (address::host(&swarm.advertise) == record.address.to_string()).then_some(record)
}

/// Stores the interface of the advertised address. Returns this address if the machine has or had it.
pub(super) fn remember(data_dir: &Path, swarm: &SwarmFile) -> Option<IpAddr> {
    let (address, known) = (address::host(&swarm.advertise).parse().ok()?, read(data_dir, swarm));
    let own = candidates().unwrap_or_default().into_iter().find(|it| it.address == address);
    let Some(record) = own.map(|own| AddressRecord { address, interface: own.interface }) else {
        return known.map(|known| known.address);
    };
    if known.as_ref() != Some(&record) {
        let text = serde_json::to_vec(&record).expect("the record can be written as JSON");
        if let Err(error) = skep_common::disk::replace(&data_dir.join(FILE), &text, 0o600, true) {
            tracing::warn!(%error, "the interface of this node's address cannot be stored");
        }
    }
    Some(address)
}

/// Removes the record, because the next swarm may advertise the same address through a router.
pub(super) fn forget(data_dir: &Path) {
    // Most machines have no record.
    let _ = std::fs::remove_file(data_dir.join(FILE));
}

/// Returns the settings with the new address of the interface, if the machine has lost the advertised one.
pub(super) fn follow(data_dir: &Path, swarm: SwarmFile) -> SwarmFile {
    let Some(AddressRecord { address: lost, interface }) = read(data_dir, &swarm) else { return swarm };
    let Some(new) = address::successor(lost, &interface, &candidates().unwrap_or_default()) else { return swarm };
    tracing::warn!(%lost, %new, interface, "this machine has a new address; the node follows it");
    let moved = |text: &str| match text.parse::<SocketAddr>() {
        Ok(old) if old.ip() == lost => SocketAddr::new(new, old.port()).to_string(),
        _ if text.parse() == Ok(lost) => new.to_string(),
        _ => text.to_owned(),
    };
    SwarmFile {
        listen: moved(&swarm.listen),
        advertise: moved(&swarm.advertise),
        managers: swarm.managers.iter().map(|manager| moved(manager)).collect(),
        data_path: swarm.data_path.map(|address| if address == lost { new } else { address }),
        ..swarm
    }
}

/// Returns a warning if the machine no longer has the advertised address.
pub(super) fn warning(data_dir: &Path, swarm: &SwarmFile) -> Option<String> {
    let AddressRecord { address, .. } = read(data_dir, swarm)?;
    let is_lost = address::by_interface().ok()?.all(|(_, own)| own != address);
    is_lost.then(|| format!("this machine no longer has {address}, so other nodes cannot reach it; {LOST_CURE}"))
}
