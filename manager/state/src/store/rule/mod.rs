//! Validates and applies each kind of change. Each function checks all conditions before it writes,
//! so a refused change has written nothing.

mod api_token;
mod attachment;
mod certificates;
mod claims;
mod container;
pub(super) mod followers;
mod network;
mod node;
pub(super) mod notify;
mod object;
mod placement;
mod rollback;
pub(super) mod route;
mod service;
mod stack;
mod task;
mod volume_move;
mod vxlan_ids;

use super::error::Refusal;

/// Refuses a change if the object's current version (`is`) differs from the expected version
/// (`was`).
fn check_version(kind: &str, id: &dyn std::fmt::Display, is: u64, was: u64) -> Result<(), Refusal> {
    if is == was { Ok(()) } else { Err(Refusal::Stale { what: format!("{kind} {id}"), is, was }) }
}
