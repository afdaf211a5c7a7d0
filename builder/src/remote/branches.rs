//! Lists and fetches the branches of a repository, for the stacks that follow one.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use super::git::{GitFolder, tidy};
use super::{GitAccess, GitSource};
use crate::pattern::clean_path;

/// The newest commit of a branch.
#[derive(Clone, Debug)]
pub struct BranchHead {
    /// The id.
    pub commit: String,
    /// The name of the author.
    pub author: String,
    /// The first line of the message.
    pub subject: String,
    /// The time of the commit, in Unix seconds.
    pub time_s: u64,
}

/// Returns the id of the newest commit of each branch. `url` must have no login.
///
/// # Errors
/// If git is missing or fails.
pub async fn list_branches(url: &str, access: &GitAccess) -> io::Result<BTreeMap<String, String>> {
    let listing = GitFolder::new(Path::new("/"), url, access).git(&["ls-remote", "--heads", "--", url]).await?;
    let heads = listing.lines().filter_map(|line| line.split_once("\trefs/heads/"));
    Ok(heads.map(|(commit, branch)| (branch.to_owned(), commit.to_owned())).collect())
}

/// Checks out the newest commit of a branch in the empty folder `dir`. `url` must have no login.
///
/// # Errors
/// If git is missing or fails, or if the commit lacks the folder.
pub async fn checkout_branch(
    (url, branch, folder): (&str, &str, &str),
    dir: &Path,
    access: &GitAccess,
) -> io::Result<BranchHead> {
    let source = GitSource {
        url: url.to_owned(),
        reference: format!("refs/heads/{branch}"),
        subdir: clean_path(folder),
        submodules: true,
        has_commit_time: false,
        fetches_commit: false,
        commit: None,
        keep_git_dir: true,
    };
    let (git, top) = (GitFolder::new(dir, url, access), dir.to_owned());
    let commit = git.fill(&source).await?.commit;
    let text = git.git(&["log", "-1", "--format=%ct%n%an%n%s"]).await?;
    tokio::task::spawn_blocking(move || tidy(top, false, None)).await??;
    let mut lines = text.lines().map(str::to_owned);
    let mut next = || lines.next().unwrap_or_default();
    Ok(BranchHead { commit, time_s: next().parse().unwrap_or(0), author: next(), subject: next() })
}
