//! Requests to registries, as the OCI distribution specification describes them.
//!
//! [`session`] sends requests, follows redirects, and retries after temporary failures.
//! [`authorization`] gets the tokens for these requests, and [`body`] builds their bodies.
//! [`content`] reads manifests and downloads layers. [`upload`] uploads layers and manifests.
//! [`early_upload`] begins with a layer whose compression is unfinished.

mod authorization;
mod body;
mod content;
mod early_upload;
mod repositories;
mod session;
mod tags;
mod upload;

pub(super) use authorization::SharedTokens;
pub(super) use session::RegistrySession;
pub(super) use upload::{UploadContent, UploadOutcome, UploadSource};
