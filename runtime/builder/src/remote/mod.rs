//! Fetches the sources of `ADD` and the contexts that are on other machines.
//!
//! **Input**: a URL, and a path that the caller owns and removes, also after an error. **Output**: a
//! file (`web.rs`) or the files of a commit (`git.rs`). The stacks that follow a repository use
//! `branches.rs` and `tree.rs`. Their git has no rights (`sys.rs`), and calls only certain servers
//! (`servers.rs`). Dropping a future cancels its work.
//!
//! **Invariant**: the login in a URL appears in no error, command line or file.

mod address;
mod branches;
mod git;
mod login;
mod servers;
mod sys;
#[cfg(test)]
mod tests;
mod tree;
mod web;

pub(crate) use address::without_login;
pub use address::{GitSource, hide_logins, is_web_url};
pub use branches::{BranchHead, FollowedRemote, ListedRefs, SshIdentity};
pub use git::{Checkout, GitAccess, checkout};
pub(crate) use login::{LoginSecret, web_secrets};
pub(crate) use web::download;

/// A source cannot be fetched.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "each variant has the URL without its login, and the cause")]
pub enum RemoteError {
    /// The address of a repository is malformed.
    #[error("use the git address {url:?}: {reason}")]
    Address { url: String, reason: String },
    /// A download failed.
    #[error("download {url:?}")]
    Download { url: String, source: std::io::Error },
    /// A checkout failed.
    #[error("check out {url:?}")]
    Checkout { url: String, source: std::io::Error },
}
