//! The cluster as its own registry: the names of its images, and the nodes that store them.
//!
//! - **Owns** the objects of the kind image. Each is a manifest or an index in one repository, with
//!   its tags, the digests of its blobs, and its holders.
//! - **Input and output.** Daemons ask to share or to push an image. The leader sends orders to nodes,
//!   and waits for their answers. No blob passes the leader.
//! - **Invariants.** An image is stored only after its holders have synced it. It stays while a
//!   revision uses it or a pushed tag names it. A node gets only the images of its tasks and orders.
//!   A limited token changes the meaning of a name only for its own stacks.
//! - **Leader change.** Open orders fail, and their calls are safe to repeat. The leader asks each
//!   holder whether it still has its blobs.
//! - **Why does a spec pin the image id?** The digest of a manifest is known only after the layers
//!   were compressed. With the id, a plan equals its deploy without that work.
//!
//! Copies go to managers first, because a worker should see only the images of its tasks. If the
//! registry gives no image, a node's build never replaces a registry's image that a service runs.
//! An image of workers then counts only if they all agree, and not with `--no-resolve-image`. An
//! admin gets the images of other stacks last, and a token's image only outside of stacks.
//!
//! Read next: `meaning` and [`choice`] for the image of a name, `owners` for rights, [`records`] for
//! the stored objects, [`usage`] and `removal` for their end, and `service/` for the calls and the repair.

pub mod choice;
mod error;
mod meaning;
pub(crate) mod owners;
pub mod prefetch;
pub mod records;
mod removal;
pub(crate) mod rollback;
mod service;
#[cfg(test)]
mod tests;
pub mod usage;

pub use error::ClusterImageError;
pub use service::ImageService;
