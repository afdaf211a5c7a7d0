//! Asks git about the files of a project.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use skep_proto::model::follow::COMMIT_LEN;

/// Returns the commit of a folder, with `-dirty` if its tracked files differ from it. Returns `None`
/// without a repository, a commit or the program `git`.
pub(crate) fn commit_of(folder: &Path) -> Option<String> {
    folder.ancestors().find(|parent| parent.join(".git").exists())?;
    // Without the first option, git would write the index, which then belongs to root after `sudo`.
    let arguments = ["--no-optional-locks", "status", "--porcelain=v2", "--branch", "--untracked-files=no", "."];
    let output = Command::new("git").args(arguments).current_dir(folder).stdin(Stdio::null()).output().ok()?;
    commit_in(&String::from_utf8_lossy(&output.stdout))
}

/// Git cannot read a repository, or is not installed.
#[derive(Debug)]
pub(crate) struct NoAnswer;

/// Returns the paths that `git ls-files` prints in a folder, or `None` outside of a repository.
fn list(folder: &Path, arguments: &[&OsStr]) -> Result<Option<BTreeSet<PathBuf>>, NoAnswer> {
    if !folder.ancestors().any(|parent| parent.join(".git").exists()) {
        return Ok(None);
    }
    let mut git = Command::new("git");
    git.args(["--literal-pathspecs", "ls-files", "-z"]).args(arguments).current_dir(folder).stdin(Stdio::null());
    let output = git.output().ok().filter(|output| output.status.success()).ok_or(NoAnswer)?;
    let names = output.stdout.split(|byte| *byte == 0).filter(|name| !name.is_empty());
    Ok(Some(names.map(|name| OsStr::from_bytes(name).into()).collect()))
}

/// Returns whether git tracks a file.
pub(crate) fn is_tracked(file: &Path) -> Result<bool, NoAnswer> {
    let Some((folder, name)) = file.parent().zip(file.file_name()) else { return Ok(false) };
    Ok(list(folder, &["--".as_ref(), name])?.is_some_and(|paths| !paths.is_empty()))
}

/// The files in a folder that git does not ignore, by their relative paths.
pub(crate) struct SourceFiles {
    files: BTreeSet<PathBuf>,
    /// The folders that have such a file. A hidden one, such as `.gitkeep`, does not count.
    folders: BTreeSet<PathBuf>,
}

impl SourceFiles {
    /// Returns `None` outside of a repository.
    pub(crate) fn of(folder: &Path) -> Result<Option<Self>, NoAnswer> {
        let Some(files) = list(folder, &["--cached", "--others", "--exclude-standard"].map(OsStr::new))? else {
            return Ok(None);
        };
        let visible = files.iter().filter(|path| path.file_name().is_some_and(|it| !it.as_bytes().starts_with(b".")));
        let folders = visible.flat_map(|path| path.ancestors().skip(1)).map(Path::to_owned).collect();
        Ok(Some(Self { files, folders }))
    }

    /// Returns whether git ignores all files.
    pub(crate) fn is_empty(&self) -> bool {
        self.folders.is_empty()
    }

    /// Returns whether git ignores a file, or all files of a folder, but not those of the folder above it.
    pub(crate) fn begins_to_ignore(&self, path: &Path) -> bool {
        let is_source = self.files.contains(path) || self.folders.contains(path);
        !is_source && path.parent().is_some_and(|parent| self.folders.contains(parent))
    }
}

fn commit_in(status: &str) -> Option<String> {
    let commit = status.lines().find_map(|line| line.strip_prefix("# branch.oid "))?.get(..COMMIT_LEN)?;
    let is_dirty = status.lines().any(|line| !line.starts_with('#'));
    Some(if is_dirty { format!("{commit}-dirty") } else { commit.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commit_says_whether_the_files_differ_from_it() {
        let clean = "# branch.oid 0123456789abcdef0123456789abcdef01234567\n# branch.head main\n";
        let table = [
            (clean.to_owned(), Some("0123456789ab")),
            (format!("{clean}1 .M N... 100644 100644 100644 a b app.py\n"), Some("0123456789ab-dirty")),
            ("# branch.oid (initial)\n".to_owned(), None),
            (String::new(), None),
        ];
        for (status, commit) in table {
            assert_eq!(commit_in(&status).as_deref(), commit);
        }
    }
}
