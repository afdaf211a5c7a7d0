//! The networks that users create on this machine.
//!
//! **A network is a record** in `DATA/networks/ID.json`: its name, subnets, options and labels. The
//! runtime creates the bridge from this record, and needs no storage of its own. The networks
//! `bridge`, `host` and `none` have no record, because every machine has them. Cluster networks
//! belong to the managers, and are not handled here.
//!
//! **Subnets.** If the user gives no subnet, the network gets the first free subnet of a private
//! pool (`plan.rs`). Subnets that overlap the machine's routes are skipped, so a new network never
//! makes the local network or a VPN unreachable.
//!
//! **Invariants**
//! - A name belongs to one network, and the subnets of two networks never overlap.
//! - An acknowledged creation or removal survives a power loss.
//! - A network cannot be removed while a container runs on it or is being started on it.
//!
//! **Containers refer to networks by name** ([`NetworkRequest`]). As in Docker, a network can be
//! removed while stopped containers refer to it. Unlike in Docker, these containers can start again
//! once a network with the same name is created.
//!
//! **Crash.** The bridge is created before the record is written, and removed after the record is
//! deleted. So a crash between the two steps leaves only a bridge without a record. The runtime
//! cleans up such bridges.
//!
//! **Names.** The name of an overlay network wins over the beginning of a local network's id. On a
//! worker, this applies only to the overlays that it uses.
//!
//! Read next: `model.rs`, then `plan.rs` for the rules, and `networks.rs` for the calls.

mod error;
mod model;
mod networks;
mod plan;
mod record_files;
mod request;

pub use error::NetworksError;
pub use model::{LocalNetwork, NewNetwork, WantedSubnet, driver_name};
pub(crate) use networks::NetworkHost;
pub use networks::Networks;
#[cfg(test)]
pub(crate) use networks::tests::FakeHost;
pub use request::NetworkRequest;
