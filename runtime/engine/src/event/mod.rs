//! Events tell clients what has changed on this machine.
//!
//! **Owns** the last [`KEPT_EVENTS_MAX`] events and the channel to the subscribers. **Input**:
//! other components call [`Events::publish`]. **Output**: [`Events::subscribe`] returns the stored
//! events since a given time, and then all new events. There is no gap between the stored events
//! and the new events.
//!
//! **Invariants**: all subscribers see the events in the same order, with increasing times. A slow
//! subscriber never blocks a publisher. Instead, the subscriber loses events, and the daemon logs a
//! warning.
//!
//! **Crash**: events are only in memory, as in Docker.

mod events;
mod model;

pub use events::{EventSubscription, Events};
pub use model::{Event, EventKind, KEPT_EVENTS_MAX};
