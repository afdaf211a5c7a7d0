//! The public calls for registries, and the steps of a pull and of a push.
//!
//! [`registries`] contains the public calls, and lets several callers share one pull. [`pull`] and
//! [`push`] contain the steps. [`credential_store`] reads and writes Docker's file with
//! credentials.

mod credential_store;
mod describe;
mod pin;
mod pull;
mod push;
mod registries;

pub use credential_store::{CredentialError, CredentialStore};
pub use describe::RemoteImage;
pub use pin::PinnedImage;
pub use push::PushedImage;
pub use registries::{PullListener, PullRequest, PulledImage, Registries, RunningPull};

#[cfg(test)]
mod tests;
