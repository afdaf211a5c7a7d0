//! The repository of a follower on this manager: its login, its cache, and the words for its errors.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skep_builder::remote::{BranchHead, FollowedRemote, GitAccess, ListedRefs, SshIdentity};
use skep_common::disk::remove_tree;
use skep_proto::model::Allowance;
use skep_proto::model::follow::follow_command;
use skep_proto::pb;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::workspace::private_folder;
use crate::grpc::router::Router;

/// The folder in the data directory that has one for each follower.
const FOLDER: &str = "followed";

/// A listing, and a fetch, fail after these times.
pub(super) const LISTING_TIME_MAX: Duration = Duration::from_secs(60);
const FETCH_TIME_MAX: Duration = Duration::from_secs(600);

/// An older cache is fetched anew, which drops the files of earlier commits.
const CACHE_LIFE: Duration = Duration::from_secs(7 * 24 * 3600);

/// A look fails if more branches match, because the leader stores each one.
const BRANCHES_MAX: usize = 1_000;

/// One lock for each cache.
static CACHE_LOCKS: Mutex<BTreeMap<PathBuf, Arc<tokio::sync::Mutex<()>>>> = Mutex::new(BTreeMap::new());

/// Returns the lasting folder of a follower.
pub(super) fn folder_of(router: &Router, follower: &str) -> PathBuf {
    router.local.membership.config().data_dir.join(FOLDER).join(follower.to_ascii_lowercase().replace('*', "+"))
}

/// Removes the folders of all other followers than these.
pub(super) async fn keep_folders_of(router: &Router, followers: &[String]) {
    let kept = BTreeSet::from_iter(followers.iter().map(|name| folder_of(router, name)));
    let all = fs::read_dir(folder_of(router, "")).into_iter().flatten().flatten().map(|entry| entry.path());
    for folder in all.filter(|folder| !kept.contains(folder)).collect::<Vec<_>>() {
        _ = spawn_blocking(move || remove_tree(&folder)).await;
    }
}

/// The newest commit for one entry of a follower.
#[derive(Clone, Debug)]
pub(super) struct ListedHead {
    /// The full name of its branch or tag.
    pub reference: String,
    pub commit: String,
}

/// Orders tags by their numbers. `v2.0-rc1` comes before `v2.0`.
fn version_key(tag: &str) -> (Vec<u64>, bool, Vec<u64>, &str) {
    let numbers = |text: &str| text.split(|it: char| !it.is_ascii_digit()).filter_map(|it| it.parse().ok()).collect();
    let digits = tag.trim_start_matches(|it: char| !it.is_ascii_digit());
    let (release, suffix) = digits.split_at(digits.find(|it: char| it.is_ascii_alphabetic()).unwrap_or(digits.len()));
    (numbers(release), suffix.is_empty(), numbers(suffix), tag)
}

/// Returns the heads by the branches of their entries. The entry for tags has their pattern as its branch.
fn select(follower: &pb::Follower, mut refs: ListedRefs) -> Result<BTreeMap<String, ListedHead>, String> {
    let (spec, is_empty) = (follower.spec(), refs.is_empty());
    refs.retain(|name, _| spec.matched(name).is_some());
    if follower.follows_tags() {
        let newest = refs.into_iter().max_by(|a, b| version_key(&a.0).cmp(&version_key(&b.0)));
        let (tag, commit) = newest.ok_or("no tag matches; for previews of branches, the stack needs a * too")?;
        return Ok([(spec.branch.clone(), ListedHead { reference: format!("refs/tags/{tag}"), commit })].into());
    }
    let head = |(branch, commit)| {
        let reference = format!("refs/heads/{branch}");
        (branch, ListedHead { reference, commit })
    };
    match refs.len() {
        // A page for maintenance can look like this, and must not remove the previews.
        _ if is_empty => Err("the repository has no branch".to_owned()),
        0 if !follower.makes_previews() => Err("the repository does not have this branch".to_owned()),
        ..=BRANCHES_MAX => Ok(refs.into_iter().map(head).collect()),
        _ => Err(format!("more than {BRANCHES_MAX} branches match; remove some")),
    }
}

/// Returns whether git has failed because of its login for a web server.
pub(super) fn is_refused(text: &str) -> bool {
    ["could not read Username", "Authentication failed", "error: 401", "error: 403"].iter().any(|it| text.contains(it))
}

/// Returns whether a server has refused a key. Many say that a repository which it may not read does not exist.
fn is_denied(text: &str) -> bool {
    ["denied", "not found", "not be found", "not authorized"].iter().any(|it| text.contains(it))
}

/// Returns whether a web server has asked git for fewer requests.
pub(super) fn is_throttled(text: &str) -> bool {
    text.contains("error: 429") || text.contains("HTTP 429")
}

/// The repository of a follower. Dropping the value removes its key from the run directory.
pub(super) struct Repository {
    pub follower: Arc<pb::Follower>,
    pub remote: FollowedRemote,
    ssh_folder: Option<PathBuf>,
    cache: PathBuf,
}

impl Drop for Repository {
    fn drop(&mut self) {
        self.ssh_folder.iter().for_each(|folder| _ = fs::remove_dir_all(folder));
    }
}

impl Repository {
    pub(super) fn open(router: &Router, follower: Arc<pb::Follower>) -> io::Result<Self> {
        let secrets = follower.secrets.clone().unwrap_or_default();
        let [token, header] = [secrets.git_token, secrets.git_header].map(|it| Some(it).filter(|it| !it.is_empty()));
        let ssh_folder = follower.spec().uses_ssh().then(|| private_folder(router));
        let ssh = ssh_folder.clone().map(|folder| SshIdentity { folder, is_pinned: !secrets.known_hosts.is_empty() });
        let remote =
            FollowedRemote::new(&follower.spec().url, GitAccess { token, header, ssh_socket: None }, ssh.clone());
        let server =
            |text: &String| if let Ok(Allowance::GitServer(server)) = text.parse() { Some(server) } else { None };
        let remote = remote.with_other_servers(follower.spec().allowed.iter().filter_map(server).collect());
        let repository = Self { cache: folder_of(router, &follower.name).join("git"), follower, remote, ssh_folder };
        if let Some(folder) = &repository.ssh_folder {
            DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
            for (name, text) in [("key", secrets.ssh_key), ("known_hosts", secrets.known_hosts)] {
                let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(folder.join(name))?;
                file.write_all(text.as_bytes())?;
            }
        }
        ssh.iter().try_for_each(SshIdentity::share)?;
        Ok(repository)
    }

    /// Returns the key of the SSH server, after a contact.
    pub(super) fn known_hosts(&self) -> io::Result<String> {
        self.ssh_folder.as_ref().map_or(Ok(String::new()), |folder| fs::read_to_string(folder.join("known_hosts")))
    }

    /// Returns the commits of the matching branches.
    pub(super) async fn heads(&self) -> io::Result<BTreeMap<String, ListedHead>> {
        let refs = timeout(LISTING_TIME_MAX, self.remote.list(self.follower.follows_tags())).await??;
        select(&self.follower, refs).map_err(io::Error::other)
    }

    /// Writes the files of a head, or of an earlier commit of its branch, into the new folder `dir`.
    pub(super) async fn checkout(
        &self,
        head: &ListedHead,
        earlier: Option<&str>,
        dir: &Path,
    ) -> io::Result<BranchHead> {
        let lock = Arc::clone(CACHE_LOCKS.lock().entry(self.cache.clone()).or_default());
        let _only_user = lock.lock().await;
        let (cache, mark) = (self.cache.clone(), self.cache.join("created"));
        let age = fs::metadata(&mark).and_then(|it| it.modified()).ok().and_then(|at| at.elapsed().ok());
        if age.is_none_or(|age| age > CACHE_LIFE) {
            _ = spawn_blocking(move || remove_tree(&cache)).await;
            DirBuilder::new().recursive(true).mode(0o700).create(&self.cache)?;
            fs::write(&mark, "")?;
        }
        let fetching = self.remote.checkout((&head.reference, &head.commit), earlier, &self.cache, dir);
        let fetched = timeout(FETCH_TIME_MAX, Box::pin(fetching)).await?.inspect_err(|error| {
            // A crash of the machine can damage the cache. The next try then fetches it anew.
            if ["corrupt", "bad object", "is empty", "unable to read"].iter().any(|it| error.to_string().contains(it)) {
                _ = fs::remove_file(&mark);
            }
        })?;
        let (top, folder) = (dir.canonicalize()?, &self.follower.spec().folder);
        let found = top.join(folder).canonicalize().ok().filter(|it| it.starts_with(&top) && it.is_dir());
        found.map(|_| fetched).ok_or_else(|| io::Error::other(format!("the commit has no folder {folder:?}")))
    }
}

/// Describes an error of git. `is_stored` says whether the swarm has the follower with this address.
pub(super) fn failure(
    router: &Router,
    follower: &pb::Follower,
    (action, is_stored): (&str, bool),
    error: &io::Error,
) -> String {
    let (text, secrets) = (error.to_string(), follower.secrets.clone().unwrap_or_default());
    let with = |flag: &str| match is_stored {
        true => format!("run `{} {flag}`", follow_command(&follower.name)),
        false => format!("repeat the command with {flag}"),
    };
    let has_token = !(secrets.git_token.is_empty() && secrets.git_header.is_empty());
    let is_ssh = follower.spec().uses_ssh();
    let why = if let Some((start, flag)) = text.split_once("this needs `") {
        format!("{start}if you trust that server, {}", with(flag.trim_end_matches('`')))
    } else if is_throttled(&text) {
        let cure = format!("a token gets more; set GIT_AUTH_TOKEN, and {}", with("--secret id=GIT_AUTH_TOKEN"));
        let advice = if has_token { "raise its limit for this token" } else { &cure };
        format!("the server limits the requests (status 429), so the follower asks less often; {advice}")
    } else if text.starts_with("submodule") && (is_refused(&text) || is_denied(&text)) {
        format!(
            "{text}; follow an https address on the host of the submodule, with a token that can read both repositories"
        )
    } else if text.starts_with("submodule") {
        text
    } else if is_refused(&text) && has_token {
        format!(
            "the server has refused the token; get a valid one, and {}; a token of Bitbucket, and a deploy token of \
             GitLab, also needs its user in the address, as in https://USER@HOST/PATH",
            with("--secret id=GIT_AUTH_TOKEN")
        )
    } else if is_refused(&text) {
        format!("the server wants a token; set GIT_AUTH_TOKEN, and {}", with("--secret id=GIT_AUTH_TOKEN"))
    } else if is_ssh && text.contains("Host key verification failed") {
        format!("the server has another key than at the first contact; if you know why, {}", with("--accept-host-key"))
    } else if is_ssh && is_denied(&text) {
        format!(
            "the server has refused the deploy key; let this key read the repository, and try again: {}",
            secrets.deploy_key
        )
    } else {
        text
    };
    let (address, manager) = (follower.spec().address(), &router.local.membership.config().hostname);
    format!("failed to {action} {} from manager {manager}: {why}", address.trim_end_matches('#'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_tag_has_the_highest_version() {
        let spec = Some(pb::FollowSpec { branch: "v*".into(), ..Default::default() });
        let follower = pb::Follower { name: "shop".into(), spec, ..Default::default() };
        for (tags, newest) in [
            ("v1.9.0 v1.10.0 w3", "v1.10.0"),
            ("v2.0.0 v2.0.0-rc2", "v2.0.0"),
            ("v1.0 v2.0-rc9 v2.0-rc10", "v2.0-rc10"),
            ("v2026-01-31 v2026-02-01 vintage", "v2026-02-01"),
        ] {
            let refs = tags.split(' ').map(|tag| (tag.to_owned(), tag.to_owned())).collect();
            assert_eq!(select(&follower, refs).unwrap()["v*"].commit, newest);
        }
    }
}
