//! Foresees the next task of a slot: where it can run, whether its predecessor must stop first, and which images it needs.
//!
//! The orchestrator acts on these answers. The reports of progress and the fetches of images ask the same questions.

pub(crate) mod images;
pub(crate) mod order;
pub(crate) mod places;
pub(crate) mod view;

pub use images::{FetchNeed, ImageNeeds};
pub use places::{awaits_node, pinned_services};
