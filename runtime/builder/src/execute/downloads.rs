//! Fetches URLs and git repositories with the logins of the client.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::build::Build;
use super::secrets::SecretFiles;
use crate::cancel::blocking;
use crate::context::ContextFiles;
use crate::error::{BuildError, Result};
use crate::files::{FileKind, FileTree, HashWriter};
use crate::plan::MountAccess;
use crate::remote::{Checkout, GitAccess, GitSource, LoginSecret, checkout, download, web_secrets};
use skep_image::registry::{AdmittedTargets, WebAccess};

impl Build {
    /// Downloads `url` into the file `to`. Returns the Unix time of its last change, if it is known.
    pub(super) async fn download(&self, url: &str, checksum: Option<&str>, to: &Path) -> Result<Option<i64>> {
        let is_limited = self.client.limits().is_some_and(|limits| !limits.allows_host_network());
        let admitted = self.reach().or(is_limited.then(Vec::new)).map(|reach| {
            let runtime = Arc::clone(&self.host.runtime);
            AdmittedTargets::new(move |target| runtime.network().admits_confined(&reach, target))
        });
        let access = WebAccess { authorization: self.login(web_secrets(url)).await?, admitted };
        download(url, access, checksum, to).await.map_err(BuildError::failed_to)
    }

    /// Fetches a git repository with the client's SSH agent or token.
    pub(super) async fn checkout(&self, repository: &GitSource) -> Result<ContextFiles> {
        self.check_git()?;
        let mut access = GitAccess { header: self.login(repository.secrets()).await?, ..GitAccess::default() };
        let mut secrets = SecretFiles::new(self.host.runtime.run_dir());
        if repository.uses_ssh() && self.client.has_ssh_agent("default").await {
            access.ssh_socket =
                Some(secrets.add_agent(&self.client, "default", MountAccess { uid: 0, gid: 0, mode: 0o600 })?);
        }
        let folder = self.host.cache.new_folder()?;
        let dir = folder.path.join("git");
        fs::create_dir(&dir)?;
        let files = checkout(repository, &dir, &access).await.map_err(BuildError::failed_to)?;
        blocking(move || Ok(ContextFiles::new(cacheable_tree(files)?, Some(folder)))).await
    }

    /// Returns the header `Authorization` for the first of these secrets that the client has.
    async fn login(&self, secrets: Vec<LoginSecret>) -> Result<Option<String>> {
        for secret in secrets {
            if let Some(value) = self.client.secret(&secret.id).await? {
                return Ok(Some((secret.header)(String::from_utf8_lossy(&value).trim())));
            }
        }
        Ok(None)
    }
}

/// Returns the files of a checkout. In `.git`, the index and the packs differ after each fetch. So the
/// commit stands for their content in cache keys, and the packs get numbers as names.
fn cacheable_tree(checkout: Checkout) -> Result<FileTree> {
    let mut commit = HashWriter::new();
    commit.field(checkout.commit.as_bytes());
    let commit = commit.finish();
    let mut packs = BTreeMap::<PathBuf, usize>::new();
    let mut files = BTreeMap::new();
    for (mut path, mut node) in FileTree::of_layers(vec![checkout.root]).walk(Path::new(""), |_| true)? {
        let is_pack = path.parent().is_some_and(|dir| dir.ends_with("objects/pack"));
        if path.starts_with(".git")
            && (is_pack || path.ends_with("index"))
            && let FileKind::Regular(content) = &mut Arc::make_mut(&mut node).kind
        {
            content.hash = Some(commit);
            if is_pack {
                let next = packs.len();
                let number = packs.entry(path.with_extension("")).or_insert(next);
                path = path
                    .with_file_name(format!("pack-{number:040}"))
                    .with_extension(path.extension().unwrap_or_default());
            }
        }
        files.insert(path, node);
    }
    Ok(FileTree::Listed(files))
}
