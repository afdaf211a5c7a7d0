//! Writes the files of a followed commit, with its submodules and its files of Git LFS.
//!
//! A cache has one shallow, bare repository for each address, so a further commit fetches only its changes.
//! `git submodule` and the filter of LFS need a lasting work tree. So this file follows submodules and pointers itself.

use std::path::{Path, PathBuf};
use std::{fs, io};

use ring::digest::{SHA256, digest};
use skep_common::terminal::escape_line;

use super::git::{GitFolder, tidy};
use super::sys::{give_to_git, staged};
use super::{BranchHead, FollowedRemote, GitAccess};

/// Submodules that are nested more deeply are refused.
const DEPTH_MAX: u32 = 8;

/// A commit that lies further behind its branch is not found.
const HISTORY_DEPTH: &str = "--depth=1000";

/// A pointer of Git LFS is smaller. *Source*: `docs/spec.md` of git-lfs.
const POINTER_BYTES_MAX: u64 = 1024;

/// Splits an address into the part up to its path, the host without a port, and the path.
fn parts(url: &str) -> Option<(&str, &str, &str)> {
    let (authority, path) = match url.split_once("://") {
        Some((_, rest)) => rest.split_once('/')?,
        None => url.split_once(':')?,
    };
    let server = authority.rsplit('@').next()?;
    let host = server.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(server, |it| it.0);
    Some((&url[..url.len() - path.len()], host, path))
}

/// Returns the address of a submodule, which may be relative to that of its parent.
fn resolved(parent: &str, mut url: &str) -> String {
    let Some((start, _, path)) = parts(parent).filter(|_| url.starts_with("./") || url.starts_with("../")) else {
        return url.to_owned();
    };
    let mut folders = Vec::from_iter(path.trim_end_matches('/').split('/'));
    while let Some((step @ ("." | ".."), rest)) = url.split_once('/') {
        folders.truncate(folders.len().saturating_sub(step.len() - 1));
        url = rest;
    }
    folders.push(url);
    format!("{start}{}", folders.join("/"))
}

/// Returns an address on the host of `own` in the form of `own`, for which the follower has its login.
fn on_own_server(own: &str, url: &str) -> Option<String> {
    let ((start, own_host, _), (_, host, path)) = parts(own).zip(parts(url))?;
    let path = if start.ends_with('/') { path.trim_start_matches('/') } else { path };
    host.eq_ignore_ascii_case(own_host)
        .then(|| if url.starts_with(start) { url.to_owned() } else { format!("{start}{path}") })
}

/// Returns the id of the object for which a file stands, if it is a pointer.
fn pointer_in(path: &Path) -> Option<String> {
    path.symlink_metadata().ok().filter(|it| it.is_file() && it.len() < POINTER_BYTES_MAX)?;
    let text = fs::read_to_string(path).ok().filter(|it| it.starts_with("version https://git-lfs.github.com/spec/"))?;
    let id = text.lines().find_map(|line| line.strip_prefix("oid sha256:"))?;
    (id.len() == 64 && id.bytes().all(|it| it.is_ascii_hexdigit())).then(|| id.to_owned())
}

/// Removes the index, and the locks of a git that was killed.
fn unlock(repository: &Path) {
    let folders = [repository.to_owned(), repository.join("refs/followed")];
    for entry in folders.iter().flat_map(fs::read_dir).flatten().flatten() {
        if entry.file_name() == "index" || entry.path().extension().is_some_and(|it| it == "lock") {
            _ = fs::remove_file(entry.path());
        }
    }
}

fn hash(text: &str) -> String {
    hex::encode(&digest(&SHA256, text.as_bytes()).as_ref()[..12])
}

/// One commit that is wanted in a folder.
struct WantedTree<'a> {
    /// A full name of a branch or a tag, or the id of the commit.
    reference: &'a str,
    /// An id of the repository.
    sample: &'a str,
    /// The start of the id of a commit that the reference has had. It is wanted in place of the newest one.
    earlier: Option<&'a str>,
    dir: &'a Path,
    depth: u32,
}

impl FollowedRemote {
    /// Writes the newest commit of a reference into the new folder `dir`. `listed` is its id in the last listing.
    /// `earlier` is the start of the id of another commit to write. Only one call at a time may use a `cache`.
    ///
    /// # Errors
    /// If git is missing or fails, or if a submodule or a file of Git LFS does not arrive.
    pub async fn checkout(
        &self,
        (reference, listed): (&str, &str),
        earlier: Option<&str>,
        cache: &Path,
        dir: &Path,
    ) -> io::Result<BranchHead> {
        tokio::fs::create_dir_all(dir).await?;
        let top = dir.canonicalize()?;
        give_to_git(&top)?;
        let cache = std::path::absolute(cache)?;
        let text = self
            .write_tree(self, &cache, WantedTree { reference, sample: listed, earlier, dir: &top, depth: 0 })
            .await?;
        tokio::task::spawn_blocking(move || tidy(top, false, None)).await??;
        let mut lines = text.lines().map(str::to_owned);
        let mut next = || lines.next().unwrap_or_default();
        Ok(BranchHead { commit: next(), time_s: next().parse().unwrap_or(0), author: next(), subject: next() })
    }

    /// Returns the id, the time, the author and the subject of the commit. `root` is the followed repository.
    async fn write_tree(&self, root: &Self, cache: &Path, wanted: WantedTree<'_>) -> io::Result<String> {
        // The caches of earlier versions belong to root, and have other names.
        let repository = cache.join(hash(&format!("{} {}", wanted.sample.len(), self.url)));
        unlock(&repository);
        let mut git = self.open(&repository, wanted.sample).await?;
        let commit = match wanted.earlier {
            Some(start) => fetch_earlier(&git, wanted.reference, start).await?,
            None => fetch(&git, &wanted).await?,
        };
        let description = git.git(&["log", "-1", "--format=%H%n%ct%n%an%n%s", &commit]).await?;
        git.paths.push(("GIT_WORK_TREE", wanted.dir.into()));
        git.git(&["read-tree", "--reset", "-u", &commit]).await?;
        replace_pointers(root, &git, &commit, &repository, wanted.dir).await?;
        for (path, url, id) in submodules(&git, &commit, wanted.dir).await? {
            let failure = |error| io::Error::other(format!("submodule {}: {error}", escape_line(&path)));
            let dir = wanted.dir.join(&path).canonicalize().ok().filter(|it| it.starts_with(wanted.dir));
            let dir = dir
                .filter(|_| wanted.depth < DEPTH_MAX)
                .ok_or_else(|| failure("it is nested too deeply".to_owned()))?;
            let mut errors = Vec::new();
            for remote in root.ways_to(&resolved(&self.url, &url)) {
                if let Err(error) = root.check_server(&remote.url) {
                    // The failure on the follower's own server does not name the way out.
                    errors = vec![Vec::from_iter(errors.into_iter().chain([error.to_string()])).join("; as written, ")];
                    continue;
                }
                let inner =
                    WantedTree { reference: &id, sample: &id, earlier: None, dir: &dir, depth: wanted.depth + 1 };
                match Box::pin(remote.write_tree(root, cache, inner)).await {
                    Ok(_) => {
                        errors.clear();
                        break;
                    }
                    Err(error) => errors.push(error.to_string()),
                }
            }
            errors.into_iter().next().map_or(Ok(()), |first| Err(failure(first)))?;
        }
        Ok(description)
    }

    /// Returns the ways to a submodule: with the login of the follower if it is on its host, and then as written.
    fn ways_to(&self, url: &str) -> Vec<Self> {
        let own = on_own_server(&self.url, url).map(|url| Self { url, ..self.clone() });
        let written = Self { url: url.to_owned(), access: GitAccess::default(), ssh: None, other_servers: Vec::new() };
        let differs = own.as_ref().is_none_or(|own| own.url != url);
        own.into_iter().chain(differs.then_some(written)).collect()
    }
}

/// Fetches as little as the server allows, and returns the id of the commit.
async fn fetch(git: &GitFolder<'_>, wanted: &WantedTree<'_>) -> io::Result<String> {
    // Each fetch names the commits of these references to the server, which then leaves their files out.
    let local = format!("refs/followed/{}", hash(wanted.reference));
    let is_id = wanted.reference == wanted.sample;
    let (refspec, mut name) = (format!("+{}:{local}", wanted.reference), local.as_str());
    let is_known = is_id && git.git(&["rev-parse", "-q", "--verify", &local]).await.is_ok();
    if !is_known && let Err(error) = git.git(&["fetch", "-q", "--depth=1", "--no-tags", "--", "origin", &refspec]).await
    {
        // A plain web server has no shallow fetch, and an old server gives out no commit by its id.
        let all = if is_id { "+refs/heads/*:refs/heads/*" } else { &refspec };
        git.git(&["fetch", "-q", "--no-tags", "--", "origin", all]).await.map_err(|_| error)?;
        name = if is_id { wanted.reference } else { name };
    }
    git.git(&["rev-parse", "--verify", &format!("{name}^{{commit}}")]).await
}

/// Returns the id of a commit that begins with `start`. If the cache lacks it, it must be in the past of the reference.
async fn fetch_earlier(git: &GitFolder<'_>, reference: &str, start: &str) -> io::Result<String> {
    // A plain `rev-parse` would prefer a branch that has these digits as its name.
    let find = async || git.git(&["rev-parse", &format!("--disambiguate={start}")]).await;
    if find().await?.is_empty() {
        let refspec = format!("+{reference}:refs/followed/{}", hash(reference));
        if let Err(error) = git.git(&["fetch", "-q", HISTORY_DEPTH, "--no-tags", "--", "origin", &refspec]).await {
            git.git(&["fetch", "-q", "--no-tags", "--", "origin", &refspec]).await.map_err(|_| error)?;
        }
    }
    match find().await? {
        id if id.lines().count() == 1 => Ok(id),
        _ => {
            Err(io::Error::other(format!("the branch does not have the commit {start}, which the stack runs; push it")))
        }
    }
}

/// Returns the path, the address and the commit of each submodule that a recursive clone would get.
async fn submodules(git: &GitFolder<'_>, commit: &str, dir: &Path) -> io::Result<Vec<(String, String, String)>> {
    if dir.join(".gitmodules").symlink_metadata().is_err() {
        return Ok(Vec::new());
    }
    let settings =
        git.git(&["config", "-z", "--list", "--no-includes", &format!("--blob={commit}:.gitmodules")]).await?;
    let settings = Vec::from_iter(settings.split('\0').filter_map(|setting| setting.split_once('\n')));
    let mut found = Vec::new();
    for (key, path) in &settings {
        let Some(section) = key.strip_suffix(".path") else { continue };
        let value = |name: &str| settings.iter().rfind(|it| it.0 == format!("{section}.{name}")).map(|it| it.1);
        let Some(url) = value("url").filter(|_| value("update") != Some("none")) else { continue };
        let entry = git.git(&["ls-tree", "--full-tree", commit, "--", path.trim_end_matches('/')]).await?;
        if let Some((id, _)) = entry.strip_prefix("160000 commit ").and_then(|rest| rest.split_once('\t')) {
            found.push(((*path).to_owned(), url.to_owned(), id.to_owned()));
        }
    }
    Ok(found)
}

/// Fails if the settings of Git LFS in a commit name a server that the follower may not call.
async fn check_lfs_servers(root: &FollowedRemote, git: &GitFolder<'_>, dir: &Path) -> io::Result<()> {
    let refusal = |why: String| io::Error::other(format!("the server in .lfsconfig cannot be used: {why}"));
    // Without the file, Git LFS would look for it in the branch that HEAD names.
    git.git(&["symbolic-ref", "HEAD", "refs/followed/none"]).await?;
    match dir.join(".lfsconfig").symlink_metadata() {
        Ok(file) if file.is_file() => {}
        Ok(_) => return Err(refusal("it is no plain file; replace it by its content".to_owned())),
        Err(_) => return Ok(()),
    }
    let path = staged("GIT_WORK_TREE", dir).join(".lfsconfig");
    let settings = git.git(&["config", "-z", "--list", "--no-includes", "--file", &path.to_string_lossy()]).await?;
    for (key, value) in settings.split('\0').filter_map(|setting| setting.split_once('\n')) {
        if key.starts_with("include") {
            return Err(refusal("the file includes another one; write all settings into it".to_owned()));
        } else if key.ends_with("url") && !key.ends_with("pushurl") {
            root.check_server(value).map_err(|error| refusal(error.to_string()))?;
        }
    }
    Ok(())
}

/// Replaces each pointer of Git LFS by its content.
async fn replace_pointers(
    root: &FollowedRemote,
    git: &GitFolder<'_>,
    commit: &str,
    repository: &Path,
    dir: &Path,
) -> io::Result<()> {
    let top = staged("GIT_WORK_TREE", dir);
    let listed = git.git(&["-C", &top.to_string_lossy(), "ls-files", "-z", "--", ":(attr:filter=lfs)"]).await?;
    let object = |id: String| repository.join(format!("lfs/objects/{}/{}/{id}", &id[..2], &id[2..4]));
    let pointers = listed.split('\0').filter_map(|name| Some((name, object(pointer_in(&dir.join(name))?))));
    let pointers: Vec<(&str, PathBuf)> = pointers.collect();
    let missing = || pointers.iter().find(|(_, object)| !object.is_file()).map(|(name, _)| escape_line(name));
    if missing().is_some() {
        check_lfs_servers(root, git, dir).await?;
        let fetched = git.git(&["lfs", "fetch", "--include=", "--exclude=", "origin", commit]).await;
        if let Some(name) = missing() {
            let why = match fetched.map_err(|error| error.to_string()) {
                Err(text) if text.contains("is not a git command") => "install git-lfs on the managers".to_owned(),
                Err(text) => text,
                Ok(_) => "the server has not sent it".to_owned(),
            };
            return Err(io::Error::other(format!("{name} is in Git LFS, and has not arrived: {why}")));
        }
    }
    for (name, object) in pointers {
        // Root must not follow a link that git has made.
        if !object.canonicalize()?.starts_with(repository.canonicalize()?) {
            return Err(io::Error::other(format!("the cache of {} is corrupt", escape_line(name))));
        }
        // The file keeps the mode of its pointer.
        let (mut from, mut to) = (fs::File::open(object)?, fs::File::create(dir.join(name))?);
        tokio::task::spawn_blocking(move || io::copy(&mut from, &mut to)).await??;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn submodule_gets_the_login_only_on_the_host_of_the_follower() {
        for (own, written, expected) in [
            ("https://git.test/a/shop.git", "../lib.git", Some("https://git.test/a/lib.git")),
            ("https://git.test/a/shop.git", "git@git.test:b/lib.git", Some("https://git.test/b/lib.git")),
            ("http://git.test:81/shop", "ssh://git@git.test:22/b/lib", Some("http://git.test:81/b/lib")),
            ("git@git.test:a/shop.git", "https://git.test/b/lib", Some("git@git.test:b/lib")),
            ("git@git.test:shop.git", "../lib.git", Some("git@git.test:lib.git")),
            ("https://git.test/shop", "https://git.test.other.test/lib", None),
            ("https://git.test/shop", "https://git.test@other.test/lib", None),
            ("https://git.test/shop", "/srv/lib.git", None),
        ] {
            assert_eq!(on_own_server(own, &resolved(own, written)).as_deref(), expected, "{written}");
        }
    }
}
