//! Collects the output of a follower's command, for the leader and for a file.
//!
//! Viewers and chats get this output, so each line loses the values of the stored variables when it enters.

use std::path::{Path, PathBuf};
use std::{fs, io};

use parking_lot::Mutex;
use skep_common::variable_mask::VariableMask;
use skep_manager::sys;
use skep_proto::model::follow::follow_command;
use skep_proto::pb;

/// A longer log loses its start.
const BYTES_MAX: usize = 1 << 20;

/// The leader stores so many bytes of the end of the output.
const STORED_BYTES_MAX: usize = 4 << 10;

/// The output of one command.
pub(super) struct StepLog {
    command: String,
    mask: VariableMask,
    log: Mutex<pb::FollowerLog>,
}

/// Returns the file for the last log of a stack, in the folder of its follower.
pub(super) fn log_file(folder: &Path, stack: &str) -> PathBuf {
    folder.join(format!("{stack}.log"))
}

/// Returns the log in a file, whose first line is the commit. It is empty for another commit.
pub(super) fn saved(follower: &pb::Follower, file: &Path, stack: &str, commit: &str) -> pb::FollowerLog {
    let bytes = fs::read(file).unwrap_or_default();
    let text = bytes.strip_prefix(format!("{commit}\n").as_bytes()).unwrap_or_default();
    // An earlier version has written the file with the values.
    let mask = follower.variable_mask();
    let text = String::from_iter(String::from_utf8_lossy(text).lines().map(|line| mask.hide(line) + "\n")).into_bytes();
    pb::FollowerLog { stack: stack.to_owned(), commit: commit.to_owned(), text, ..Default::default() }
}

impl StepLog {
    pub(super) fn new(follower: &pb::Follower, stack: &str, commit: &str) -> Self {
        let (stack, commit) = (stack.to_owned(), commit.to_owned());
        let log = pb::FollowerLog { stack, commit, run: sys::now().0, ..Default::default() };
        Self { command: follow_command(&follower.name), mask: follower.variable_mask(), log: Mutex::new(log) }
    }

    /// Adds a line. Its advice for a token becomes that for the follower, whose user has no token.
    pub(super) fn add(&self, line: &str) {
        let line = self.mask.hide(line);
        let line = match line.split_once("a token with --allow ") {
            Some((start, needed)) => format!("{start}`{} --allow {needed}`", self.command),
            None => line.replace("a token with `--allow", &format!("`{} --allow", self.command)),
        };
        let mut log = self.log.lock();
        log.text.extend(line.bytes().chain(*b"\n"));
        if log.text.len() > 2 * BYTES_MAX {
            log.text.drain(..BYTES_MAX);
            log.offset += BYTES_MAX as u64;
        }
    }

    /// Returns the output from an offset on.
    pub(super) fn since(&self, offset: u64) -> pb::FollowerLog {
        let log = self.log.lock();
        let known = usize::try_from(offset.saturating_sub(log.offset)).unwrap_or(usize::MAX);
        let skipped = known.clamp(log.text.len().saturating_sub(BYTES_MAX), log.text.len());
        let (stack, commit, text) = (log.stack.clone(), log.commit.clone(), log.text[skipped..].to_vec());
        pb::FollowerLog { stack, commit, run: log.run, offset: log.offset + skipped as u64, text }
    }

    /// Writes the log for a later leader.
    pub(super) fn save(&self, file: &Path) -> io::Result<()> {
        let log = self.since(0);
        fs::write(file, [log.commit.as_bytes(), b"\n", &log.text].concat())
    }

    /// Returns the lines at the end that fit into the state, or the end of a longer last line.
    pub(super) fn last_lines(&self) -> String {
        let output = &self.log.lock().text;
        let end = String::from_utf8_lossy(&output[output.len().saturating_sub(STORED_BYTES_MAX)..]);
        let whole = end.trim_ascii_end().split_once('\n').filter(|_| output.len() > STORED_BYTES_MAX);
        whole.map_or(end.trim_ascii_end(), |(_, rest)| rest).to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(lines: &[&str]) -> String {
        let secrets = pb::FollowerSecrets { env_files: vec!["TOKEN=Zq81LmWx40".into()], ..Default::default() };
        let follower = pb::Follower { name: "shop-*".to_owned(), secrets: Some(secrets), ..Default::default() };
        let log = StepLog::new(&follower, "shop-x", "a");
        lines.iter().for_each(|line| log.add(line));
        log.last_lines()
    }

    #[test]
    fn stored_log_has_the_last_whole_lines() {
        let long = "x".repeat(STORED_BYTES_MAX - 1);
        assert_eq!([stored(&["a", "b"]), stored(&[&long, "b"]), stored(&[&format!("a{long}")])], ["a\nb", "b", &long]);
    }

    #[test]
    fn value_is_hidden_before_the_log_is_cut() {
        let end = " ".repeat(STORED_BYTES_MAX - 9) + ".";
        assert_eq!(stored(&[&format!("Zq81LmWx40{end}")]), format!("{{TOKEN}}{end}"));
    }

    #[test]
    fn advice_for_a_token_names_the_follower() {
        for line in ["this needs a token with `--allow port=80`", "this needs a token with --allow port=80"] {
            assert_eq!(stored(&[line]), "this needs `skep stack follow 'shop-*' --allow port=80`");
        }
    }
}
