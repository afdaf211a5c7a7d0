//! Gives the volumes of a stack with `recover_after` a standby: plain files on another node that may run their services.
//!
//! - **Owns** the field `standby` of the records. The volumes that tasks use together share one standby.
//! - **Output.** Both ends get an order with their jobs. The primary then sends its changes by itself, so the state has
//!   nothing for each round. The leader knows the moments only from `reports`.
//!
//! # Invariants
//! 1. A standby belongs to the id of its data. It follows a move, and ends with a restore.
//! 2. It neither changes nor ends while the node of its data is down, even if a restore has passed over it, or while a
//!    recovery takes it (`choice`).
//! 3. Only the node of the data may write to it, and only while no recovery takes it (`orders`).
//! 4. A recovery takes the newest whole copy (`promotion`). The leader passes over no standby that may be newer.
//!
//! **Leader change.** Both ends report within seconds, and a recovery waits for its fence anew.
//!
//! Read next: `choice.rs`, then `promotion.rs`. The nodes' part is in `daemon/src/backups/standby`.

mod choice;
mod orders;
mod promotion;
mod reports;
mod shown;

pub use self::choice::{StandbyFacts, plan_standbys};
pub use self::orders::{may_feed, standby_orders};
pub(super) use self::promotion::WholeStandby;
pub(super) use self::reports::StandbyOffer;
pub use self::reports::StandbyReports;
pub(super) use self::shown::shown;
