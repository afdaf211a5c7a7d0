//! Keeps the env and secret files of a deploy out of build contexts, and stops a build at any other untracked env file.
//!
//! Such a file can have the passwords of a laptop, or the settings that a front end needs in its build. A file that the
//! build names is always meant.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::bail;
use parking_lot::Mutex;
use skep_wire::build::{FolderEntry, FolderEntryKind, FolderQuery};

use crate::git::{NoAnswer, is_tracked};

/// A name with such an end is a pattern for an env file, or code.
const OTHER_ENDS: [&str; 10] = ["example", "sample", "dist", "template", "tpl", "defaults", "schema", "js", "ts", "md"];

/// The env files in these folders belong to libraries.
const LIBRARY_FOLDERS: [&str; 3] = ["node_modules", "vendor", "site-packages"];

/// The files, and those of them that a build would have got. All clones share the latter.
#[derive(Clone, Debug, Default)]
pub(crate) struct PrivateFiles {
    paths: Vec<PathBuf>,
    /// The folder has only the files of a commit.
    is_checkout: bool,
    withheld: Arc<Mutex<BTreeSet<PathBuf>>>,
}

impl PrivateFiles {
    /// The paths must have no symbolic links.
    pub(crate) fn new(paths: Vec<PathBuf>, is_checkout: bool) -> Self {
        Self { paths, is_checkout, ..Self::default() }
    }

    pub(crate) fn withheld(&self) -> BTreeSet<PathBuf> {
        self.withheld.lock().clone()
    }

    /// Removes the files from the list of the folder `root`.
    pub(super) fn withhold(&self, root: &Path, query: &FolderQuery, entries: &mut Vec<FolderEntry>) {
        for path in &self.paths {
            let Some(inner) = path.strip_prefix(root).ok().filter(|inner| !query.names(inner)) else { continue };
            let (inner, count) = (inner.as_os_str().as_bytes(), entries.len());
            entries.retain(|it| it.path != inner && !matches!(&it.kind, FolderEntryKind::HardLink(to) if to == inner));
            if entries.len() < count {
                self.withheld.lock().insert(path.clone());
            }
        }
    }

    /// Fails if the list of the folder `root` has an env file about which only the user can decide.
    pub(super) fn refuse_others(
        &self,
        root: &Path,
        query: &FolderQuery,
        entries: &[FolderEntry],
        ignore_file: &Path,
    ) -> anyhow::Result<()> {
        let is_open = |inner: &&Path| {
            let has_content = || root.join(inner).symlink_metadata().is_ok_and(|it| it.is_file() && it.len() > 0);
            !self.is_checkout
                && is_env_file(inner)
                && !query.names(inner)
                && has_content()
                && !is_tracked(&root.join(inner)).unwrap_or(false)
        };
        let open = entries.iter().map(|it| Path::new(OsStr::from_bytes(&it.path))).filter(is_open);
        let names = Vec::from_iter(open.map(|path| path.display().to_string()));
        if names.is_empty() {
            return Ok(());
        }
        let lines = |mark: &str| Vec::from_iter(names.iter().map(|name| format!("`{mark}{name}`"))).join(" and ");
        let them = if names.len() == 1 { "it" } else { "them" };
        let fact = match is_tracked(&root.join(&names[0])) {
            Ok(_) => "git does not track",
            Err(NoAnswer) => "`git ls-files` fails here, so it is unknown whether git tracks",
        };
        bail!(
            "{fact} {}, which may hold secrets; in {}, write {} to leave {them} out, or {} to include {them}",
            names.join(", "),
            ignore_file.display(),
            lines(""),
            lines("!")
        )
    }
}

pub(crate) fn is_env_file(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let mut words = name.split('.');
    (name.starts_with(".env.") || name.ends_with(".env") || name == ".envrc" || path.iter().any(|it| it == ".envs"))
        && !words.any(|word| OTHER_ENDS.contains(&word))
        && !path.iter().any(|folder| LIBRARY_FOLDERS.iter().any(|it| folder == *it))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The names are usual in projects with Next.js, Vite, Symfony, Laravel, Rails and Django.
    #[test]
    fn env_files_are_told_from_patterns_and_code() {
        let env_files = [".env", ".env.local", "web/.env.production.local", ".env.local.php", "config/prod.env"];
        let others = [
            ".env.example",
            ".env.dist",
            ".env.local.sample",
            "example.env",
            "src/.env.d.ts",
            "src/vite-env.d.ts",
            "config/environment.rb",
            "node_modules/psl/.env",
            "vendor/symfony/dotenv/.env.test",
            ".env/bin/python",
        ];
        assert_eq!(env_files.map(|path| is_env_file(Path::new(path))), [true; 5]);
        // Git ignores these in laravel/laravel, testdrivenio/django-on-docker, ixartz/Next-js-Boilerplate,
        // rubyforgood/casa and cookiecutter/cookiecutter-django.
        let ignored =
            [".env.backup", ".env.prod.db", ".env.sentry-build-plugin", ".envrc", ".envs/.production/.django"];
        assert_eq!(ignored.map(|path| is_env_file(Path::new(path))), [true; 5]);
        assert_eq!(others.map(|path| is_env_file(Path::new(path))), [false; 10]);
    }
}
