//! Stacks that follow a branch: the rules and the words that managers and clients share.

use std::fmt;
use std::sync::LazyLock;

use crate::pb::{self, FollowState};

/// The names of the followers' tokens begin with this text. A user cannot choose such a name.
pub const TOKEN_PREFIX: &str = "follow/";

/// Number of digits of a commit in the history.
pub const COMMIT_LEN: usize = 12;

impl fmt::Debug for pb::FollowerSecrets {
    /// Omits all fields, because logs must not contain them.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FollowerSecrets").finish_non_exhaustive()
    }
}

#[doc(hidden)]
impl pb::FollowSpec {
    /// Returns the part of a branch for which the `*` stands, or `None` if the branch does not match.
    #[must_use]
    pub fn matched<'a>(&self, branch: &'a str) -> Option<&'a str> {
        match self.branch.split_once('*') {
            Some((start, end)) => branch.strip_prefix(start)?.strip_suffix(end).filter(|part| !part.is_empty()),
            None => (self.branch == branch).then_some(""),
        }
    }

    /// Returns the address as users write it.
    #[must_use]
    pub fn address(&self) -> String {
        let separator = if self.folder.is_empty() { "" } else { ":" };
        format!("{}#{}{separator}{}", self.url, self.branch, self.folder)
    }
}

#[doc(hidden)]
impl pb::Follower {
    /// Returns the settings.
    #[must_use]
    pub fn spec(&self) -> &pb::FollowSpec {
        static EMPTY: LazyLock<pb::FollowSpec> = LazyLock::new(pb::FollowSpec::default);
        self.spec.as_ref().unwrap_or(&EMPTY)
    }

    /// Returns whether its stacks are previews.
    #[must_use]
    pub fn makes_previews(&self) -> bool {
        self.name.contains('*')
    }

    /// Returns the stacks that exist, or that should exist.
    pub fn live_stacks(&self) -> impl Iterator<Item = &pb::FollowedStack> {
        self.stacks.iter().filter(|entry| entry.state() != FollowState::Dormant)
    }
}

#[doc(hidden)]
impl pb::FollowedStack {
    /// Returns the commit as the history has it.
    #[must_use]
    pub fn short_commit(&self) -> &str {
        self.commit.get(..COMMIT_LEN).unwrap_or(&self.commit)
    }

    /// Returns the state in words.
    #[must_use]
    pub fn state_text(&self) -> &'static str {
        match self.state() {
            FollowState::Waiting => "waiting",
            FollowState::Deploying => "deploying",
            FollowState::Deployed => "deployed",
            FollowState::Failed => "failed",
            FollowState::RolledBack => "rolled back",
            FollowState::Replaced => "replaced by hand",
            FollowState::NoRoom => "waiting for room",
            FollowState::Removing => "removing",
            FollowState::Dormant => "no preview",
        }
    }

    /// Returns whether the last try has failed, and no user has changed the stack since.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.exit_code != 0 && self.state() != FollowState::Replaced
    }
}
