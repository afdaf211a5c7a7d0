//! Stacks that follow a branch: the rules and the words that managers and clients share.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::LazyLock;

use skep_common::duration::human_duration;

use super::Moment;
use crate::pb::{self, FollowState};

/// The names of the followers' tokens begin with this text. A user cannot choose such a name.
pub const TOKEN_PREFIX: &str = "follow/";

/// Number of digits of a commit in the history.
pub const COMMIT_LEN: usize = 12;

/// The variable with the commit that a follower deploys.
pub const COMMIT_VARIABLE: &str = "SKEP_COMMIT";

/// Returns the start of the command that changes a setting of a follower.
#[must_use]
pub fn follow_command(follower: &str) -> String {
    format!("skep stack follow {}", quoted_name(follower))
}

/// Returns the name of a follower as a word for a shell.
#[must_use]
pub fn quoted_name(follower: &str) -> String {
    let quote = if follower.contains('*') { "'" } else { "" };
    format!("{quote}{follower}{quote}")
}

/// The path and the server of an address for git.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RepositoryAddress<'a> {
    /// It is `ssh` also for `USER@HOST:PATH`.
    pub scheme: &'a str,
    /// The text before `@`, or an empty text.
    pub user: &'a str,
    /// The host, with its port.
    pub server: &'a str,
    /// The text after the server and its separator.
    pub path: &'a str,
}

impl<'a> RepositoryAddress<'a> {
    /// Splits an address. Returns `None` if it lacks a server.
    #[must_use]
    pub fn parse(url: &'a str) -> Option<Self> {
        let (scheme, (authority, path)) = match url.split_once("://") {
            Some((scheme, rest)) => (scheme, rest.split_once('/').unwrap_or((rest, ""))),
            None => ("ssh", url.split_once(':').filter(|(start, _)| start.contains('@') && !start.contains('/'))?),
        };
        let (user, server) = authority.rsplit_once('@').unwrap_or(("", authority));
        (!server.is_empty() && !authority.starts_with('-')).then_some(Self { scheme, user, server, path })
    }
}

impl fmt::Debug for pb::FollowerSecrets {
    /// Omits all fields, because logs must not contain them.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FollowerSecrets").finish_non_exhaustive()
    }
}

impl pb::FollowSpec {
    /// Returns the part of a branch for which the `*` stands, or `None` if the branch does not match.
    #[must_use]
    pub fn matched<'a>(&self, branch: &'a str) -> Option<&'a str> {
        match self.branch.split_once('*') {
            Some((start, end)) => branch.strip_prefix(start)?.strip_suffix(end).filter(|part| !part.is_empty()),
            None => (self.branch == branch).then_some(""),
        }
    }

    /// Returns whether git reaches the repository through SSH.
    #[must_use]
    pub fn uses_ssh(&self) -> bool {
        RepositoryAddress::parse(&self.url).is_some_and(|address| address.scheme == "ssh")
    }

    /// Returns the address as users write it.
    #[must_use]
    pub fn address(&self) -> String {
        let separator = if self.folder.is_empty() { "" } else { ":" };
        format!("{}#{}{separator}{}", self.url, self.branch, self.folder)
    }
}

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

    /// Returns whether it deploys the newest tag that matches its branch.
    #[must_use]
    pub fn follows_tags(&self) -> bool {
        !self.makes_previews() && self.spec().branch.contains('*')
    }

    /// Returns the names of the stored variables in a reply, each with its env files.
    #[must_use]
    pub fn variables(&self) -> BTreeMap<&str, Vec<&str>> {
        let mut all = BTreeMap::<&str, Vec<&str>>::new();
        for file in self.holdings.iter().flat_map(|it| &it.env_files) {
            file.variables.iter().for_each(|name| all.entry(name).or_default().push(&file.name));
        }
        all
    }

    /// Returns the stacks that exist, or that should exist.
    pub fn live_stacks(&self) -> impl Iterator<Item = &pb::FollowedStack> {
        self.stacks.iter().filter(|entry| entry.state() != FollowState::Dormant)
    }
}

impl pb::FollowedStack {
    /// Returns the commit as the history has it.
    #[must_use]
    pub fn short_commit(&self) -> &str {
        self.commit.get(..COMMIT_LEN).unwrap_or(&self.commit)
    }

    /// Returns whether the commit is being deployed, or gets a try without a request.
    #[must_use]
    pub fn is_open(&self) -> bool {
        match self.state() {
            FollowState::Waiting | FollowState::Deploying => true,
            FollowState::Failed => self.retry_at != 0,
            _ => false,
        }
    }

    /// Returns the commit that waits for the end of a pause, as the history would have it.
    #[must_use]
    pub fn waiting_commit(&self) -> Option<&str> {
        let head = self.head.as_ref().filter(|head| head.is_due && self.pause.is_some())?;
        Some(head.commit.get(..COMMIT_LEN).unwrap_or(&head.commit))
    }

    /// Returns the start of the newest commit of the branch.
    #[must_use]
    pub fn newest_commit(&self) -> &str {
        self.head.as_ref().and_then(|head| head.commit.get(..COMMIT_LEN)).unwrap_or(self.short_commit())
    }

    /// Returns the author of the newest commit, if the follower has fetched it.
    #[must_use]
    pub fn newest_author(&self) -> &str {
        if self.newest_commit() == self.short_commit() { &self.author } else { "" }
    }

    /// Returns the state of the newest commit in words, with a pause.
    #[must_use]
    pub fn state_text(&self) -> String {
        if self.pause.is_none() && self.newest_commit() != self.short_commit() {
            return format!("held back; {} {}", self.short_commit(), self.own_state_text());
        }
        self.release_text()
    }

    /// Returns the state of the last release in words, with a pause.
    #[must_use]
    pub fn release_text(&self) -> String {
        let own = match self.state() {
            _ if self.pause.is_none() => return self.own_state_text().to_owned(),
            FollowState::Deployed | FollowState::Replaced => "paused".to_owned(),
            _ => format!("paused, {}", self.own_state_text()),
        };
        own + &self.waiting_commit().map(|commit| format!("; {commit} waits")).unwrap_or_default()
    }

    fn own_state_text(&self) -> &'static str {
        match self.state() {
            FollowState::Replaced if !self.cancelled_by.is_empty() => "cancelled",
            FollowState::Waiting => "waiting",
            FollowState::Deploying => "deploying",
            FollowState::Deployed if !self.stale_paths.is_empty() => "deployed with old files",
            FollowState::Deployed => "deployed",
            FollowState::Failed => "failed",
            FollowState::RolledBack => "rolled back",
            FollowState::Replaced => "replaced by hand",
            FollowState::NoRoom => "waiting for room",
            FollowState::Removing => "removing",
            FollowState::Dormant => "no preview",
        }
    }

    /// Returns the reason and the advice if the deployed commit has files that the tasks do not get.
    #[must_use]
    pub fn stale_files(&self) -> Option<(String, &'static str)> {
        let reason = format!(
            "commits have changed {}, but the changes of a writable mount are not sent",
            self.stale_paths.join(", ")
        );
        let advice = "add \":ro\" to the mount, or remove it if the image has the files; if the tasks keep data \
                      there, add \"x-skep: {send: true}\" in its long syntax";
        (self.state() == FollowState::Deployed && !self.stale_paths.is_empty()).then_some((reason, advice))
    }

    /// Returns whether the last try has failed, and no user has changed the stack since.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.exit_code != 0 && self.state() != FollowState::Replaced
    }
}

impl pb::FollowerPause {
    /// Returns who has begun the pause, and how.
    #[must_use]
    pub fn reason(&self) -> String {
        let author = if self.author.is_empty() { "a user" } else { &self.author };
        format!("{author} has {}", if self.is_rollback { "rolled the stack back" } else { "paused the follower" })
    }

    /// Returns the command that ends the pause.
    #[must_use]
    pub fn resume_command(&self) -> String {
        format!("{} --resume", follow_command(&self.name))
    }
}

impl pb::FollowerWait {
    /// Returns what runs, with its age, and the way out.
    #[must_use]
    pub fn describe(&self, stack: &str, now: Moment) -> (String, String) {
        let age = human_duration(now.since(Moment(self.since))).to_lowercase();
        let cancel = format!("`skep stack follow {stack} --cancel` ends it");
        match self.job.as_str() {
            _ if self.is_rollback => {
                (format!("a rollback has run for {age}"), format!("`skep stack ps {stack}` shows what it waits for"))
            }
            "" => (format!("the last release has run for {age}"), cancel),
            job => (format!("the job {job} has run for {age}"), cancel),
        }
    }
}

impl pb::VariableNames {
    /// Returns all names.
    pub fn all(&self) -> impl Iterator<Item = &String> {
        self.added.iter().chain(&self.changed).chain(&self.dropped)
    }
}

impl fmt::Display for pb::VariableNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kinds = [("added", &self.added), ("changed", &self.changed), ("dropped", &self.dropped)];
        let parts =
            kinds.iter().filter(|it| !it.1.is_empty()).map(|(kind, names)| format!("{kind} {}", names.join(", ")));
        f.write_str(&Vec::from_iter(parts).join("; "))
    }
}
