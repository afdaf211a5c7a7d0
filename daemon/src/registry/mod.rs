//! The cluster's own registry, as clients see it: the OCI distribution API, and the pinning of names.
//!
//! - **Owns** nothing. The managers store the tags, and the image crate stores blobs and uploads.
//! - **Rights.** Each request first asks the leader about its repository, with the client's token. So
//!   the leader decides, and records refusals.
//! - **Invariants.** A repository gets a blob only if a client has uploaded it there, or has mounted it
//!   from a repository that the client may read. A digest alone gives no access.
//! - **Crash.** Uploads are files, so a client can continue them on the same manager.
//!
//! Read next: [`route`] for the paths, [`pull`], [`push`] and [`referrers`], and [`resolve`] for deploys.
//! *Source:* the OCI Distribution Specification, version 1.1.

mod cluster;
mod error;
mod image_volumes;
mod pull;
mod push;
mod referrers;
mod removal;
mod resolve;
mod route;

pub(crate) use cluster::ClusterRegistry;
pub(crate) use error::DistributionError;
pub(crate) use image_volumes::image_volumes;
pub(crate) use resolve::resolve;
pub(crate) use route::{is_registry_path, use_password_as_token};
