//! User-facing image operations: history, archives, push and removal.
//!
//! The [`ImageStore`](skep_image::ImageStore) stores the images, and
//! [`registry`](skep_image::registry) pulls them. This component adds the behaviour of Docker's
//! image commands, and publishes the events.
//!
//! [`Images`] has the public calls. [`changes`] applies Dockerfile instructions to the
//! configuration of an image, for imports and commits. [`conflict_text`] returns Docker's text for
//! an image that cannot be removed.

pub mod changes;
mod conflict;
mod history;
mod images;

pub use conflict::conflict_text;
pub use images::Images;
pub use skep_image::DiskWatermarks;
