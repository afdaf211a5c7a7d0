//! Lists the branches and tags of a repository, for the stacks that follow it.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use percent_encoding::percent_decode_str;
use ring::digest::{Context, SHA256};
use skep_image::registry::{WebAccess, WebFile};

use super::git::GitFolder;
use super::login::{git_header, user_header};
use super::sys::give_to_git;
use super::{GitAccess, is_web_url};

/// A larger list of all references costs more than a run of git, which asks only for the branches.
const ADVERTISED_BYTES_MAX: usize = 256 << 10;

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

/// The id of the commit of each branch or tag, by its short name.
pub type ListedRefs = BTreeMap<String, String>;

/// The files with which git uses SSH.
#[derive(Clone, Debug)]
pub struct SshIdentity {
    /// It has the files `key` and `known_hosts`.
    pub folder: PathBuf,
    /// Whether the server must have a key of `known_hosts`. Otherwise, SSH adds its key there.
    pub is_pinned: bool,
}

impl SshIdentity {
    /// Lets git use the files, which must exist.
    ///
    /// # Errors
    /// If their owner cannot be changed.
    pub fn share(&self) -> io::Result<()> {
        ["key", "known_hosts", ""].iter().try_for_each(|name| give_to_git(&self.folder.join(name)))
    }
}

/// A repository, and the login for its server.
#[derive(Clone, Debug)]
pub struct FollowedRemote {
    /// A web address has no user.
    pub(super) url: String,
    pub(super) access: GitAccess,
    pub(super) ssh: Option<SshIdentity>,
    /// The further servers that a commit may name, as `HOST[:PORT]`.
    pub(super) other_servers: Vec<String>,
}

impl FollowedRemote {
    /// Describes a repository. The user in a web address is sent with the token.
    #[must_use]
    pub fn new(url: &str, access: GitAccess, ssh: Option<SshIdentity>) -> Self {
        let authority = url.split('/').nth(2).filter(|_| is_web_url(url));
        let user = authority.and_then(|it| it.rsplit_once('@')).map(|(user, _)| user);
        let header = access.header.or(access.token.map(|token| match user {
            Some(user) => user_header(&percent_decode_str(user).decode_utf8_lossy(), &token),
            None => git_header(&token),
        }));
        let url = user.map_or_else(|| url.to_owned(), |user| url.replacen(&format!("{user}@"), "", 1));
        Self { url, access: GitAccess { header, ..GitAccess::default() }, ssh, other_servers: Vec::new() }
    }

    /// Lets submodules and files of Git LFS also come from these servers.
    #[must_use]
    pub fn with_other_servers(self, other_servers: Vec<String>) -> Self {
        Self { other_servers, ..self }
    }

    /// Returns the place from which all commands for this repository start.
    pub(super) fn folder<'a>(&'a self, dir: &'a Path) -> GitFolder<'a> {
        let mut folder = GitFolder::new(dir, &self.url, &self.access);
        folder.is_followed = true;
        if let Some(SshIdentity { folder: files, is_pinned }) = &self.ssh {
            let command = format!(
                "ssh -F /dev/null -o BatchMode=yes -o IdentitiesOnly=yes -i \"$SKEP_SSH/key\" -o UpdateHostKeys=no \
                 -o UserKnownHostsFile=\"$SKEP_SSH/known_hosts\" -o GlobalKnownHostsFile=/dev/null -o CheckHostIP=no \
                 -o StrictHostKeyChecking={} -o LogLevel=ERROR -o ConnectTimeout=30",
                if *is_pinned { "yes" } else { "accept-new" }
            );
            folder.variables.push(("GIT_SSH_COMMAND", command.into()));
            folder.paths.push(("SKEP_SSH", files.clone()));
            // Git would otherwise connect twice, to learn the kind of the program.
            folder.variables.push(("GIT_SSH_VARIANT", "ssh".into()));
        }
        folder
    }

    /// Returns the commits of the branches, or else of the tags.
    ///
    /// # Errors
    /// If git is missing or fails.
    pub async fn list(&self, wants_tags: bool) -> io::Result<ListedRefs> {
        let (flag, prefix) = if wants_tags { ("--tags", "\trefs/tags/") } else { ("--heads", "\trefs/heads/") };
        let listing = self.folder(Path::new("/")).git(&["ls-remote", flag, "--", &self.url]).await?;
        // The line with the commit of an annotated tag follows that of the tag, and replaces it.
        let refs = listing.lines().filter_map(|line| line.split_once(prefix));
        Ok(refs.map(|(commit, name)| (name.trim_end_matches("^{}").to_owned(), commit.to_owned())).collect())
    }

    /// Returns the name of the default branch.
    ///
    /// # Errors
    /// If git is missing or fails, or if the server names no branch.
    pub async fn default_branch(&self) -> io::Result<String> {
        let listing = self.folder(Path::new("/")).git(&["ls-remote", "--symref", "--", &self.url, "HEAD"]).await?;
        let name = listing.lines().find_map(|line| line.strip_prefix("ref: refs/heads/")?.strip_suffix("\tHEAD"));
        let missing = || io::Error::other("the repository has no default branch; end the address with #BRANCH");
        name.map(str::to_owned).ok_or_else(missing)
    }

    /// Returns a hash that changes with each reference, without the cost of starting git. Returns `None` if
    /// the server gives no short answer to a plain web request.
    pub async fn advertisement_hash(&self) -> Option<Vec<u8>> {
        let base = Some(self.url.trim_end_matches('/')).filter(|url| is_web_url(url))?;
        let url = format!("{base}/info/refs?service=git-upload-pack");
        let mut response =
            WebFile::open(&url, WebAccess { authorization: self.access.header.clone(), admitted: None }).await.ok()?;
        let (mut hash, mut size) = (Context::new(&SHA256), 0);
        while let Some(bytes) = response.read().await.ok()? {
            hash.update(&bytes);
            size = Some(size + bytes.len()).filter(|size| *size <= ADVERTISED_BYTES_MAX)?;
        }
        Some(hash.finish().as_ref().to_vec())
    }

    /// Returns the Unix second of the newest commit of each branch that matches a pattern with one `*`. `dir`
    /// is a new folder, and `sample` is the id of any commit.
    ///
    /// # Errors
    /// If git is missing or fails.
    pub async fn commit_times(&self, pattern: &str, sample: &str, dir: &Path) -> io::Result<BTreeMap<String, u64>> {
        let git = self.open(dir, sample).await?;
        let refspec = format!("+refs/heads/{pattern}:refs/heads/{pattern}");
        git.git(&["fetch", "-q", "--depth=1", "--no-tags", "--filter=tree:0", "--", "origin", &refspec]).await?;
        let listing = git.git(&["for-each-ref", "--format=%(committerdate:unix) %(refname:lstrip=2)"]).await?;
        let times = listing.lines().filter_map(|line| line.split_once(' '));
        Ok(times.filter_map(|(time, branch)| Some((branch.to_owned(), time.parse().ok()?))).collect())
    }

    /// Creates or opens a bare repository for commits with ids like `sample`.
    pub(super) async fn open<'a>(&'a self, dir: &'a Path, sample: &str) -> io::Result<GitFolder<'a>> {
        tokio::fs::create_dir_all(dir).await?;
        give_to_git(dir)?;
        let mut folder = self.folder(dir);
        folder.paths.push(("GIT_DIR", dir.into()));
        folder.variables.push(("GIT_DEFAULT_HASH", if sample.len() == 64 { "sha256" } else { "sha1" }.into()));
        folder.git(&["init", "-q", "--bare", "--template="]).await?;
        folder.git(&["config", "--", "remote.origin.url", &self.url]).await?;
        Ok(folder)
    }
}
