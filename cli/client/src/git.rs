//! Asks git about the files of a project.

use std::path::Path;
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

/// Returns whether git tracks a file. Without a repository or the program `git`, it does not.
pub(crate) fn is_tracked(file: &Path) -> bool {
    let Some((folder, name)) = file.parent().zip(file.file_name()) else { return false };
    let mut git = Command::new("git");
    git.args(["--literal-pathspecs", "ls-files", "--error-unmatch", "--"]).arg(name).current_dir(folder);
    git.stdin(Stdio::null()).output().is_ok_and(|output| output.status.success())
}

/// Returns whether git ignores all files in a folder, except hidden ones such as `.gitkeep`. Without a repository or the
/// program `git`, it does not.
pub(crate) fn ignores_files_in(folder: &Path) -> bool {
    let mut git = Command::new("git");
    git.args(["ls-files", "--cached", "--others", "--exclude-standard", "--", ".", ":(exclude,glob)**/.*"]);
    git.current_dir(folder).stdin(Stdio::null()).output().is_ok_and(|it| it.status.success() && it.stdout.is_empty())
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
