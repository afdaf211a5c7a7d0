//! Ends the `ssh` processes of a command, and removes their sockets, however the command ends.
//!
//! A small shell waits until its input closes. This also works after SIGKILL, and on macOS, where a
//! child gets no signal at the end of its parent.

use std::collections::BTreeSet;
use std::fs::DirBuilder;
use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{ChildStdin, Command, Stdio};
use std::sync::LazyLock;

use parking_lot::Mutex;

/// Each line of the input names all processes that run.
const SCRIPT: &str = r#"pids=; while read -r line; do pids=$line; done; [ -z "$pids" ] || kill $pids; rm -rf "$0""#;

static CLEANER: LazyLock<Option<Mutex<Cleaner>>> = LazyLock::new(|| Cleaner::start().map(Mutex::new));

struct Cleaner {
    dir: Option<PathBuf>,
    input: ChildStdin,
    pids: BTreeSet<u32>,
}

impl Cleaner {
    fn start() -> Option<Self> {
        // `TMPDIR` can be too long for the path of a socket.
        let dir = PathBuf::from(format!("/tmp/skep-ssh-{}", uuid::Uuid::new_v4().simple()));
        let mut command = Command::new("/bin/sh");
        // In a process group of its own, the shell survives the signals of the terminal.
        command.args(["-c", SCRIPT]).arg(&dir).process_group(0);
        let input = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().ok()?.stdin?;
        let is_created = DirBuilder::new().mode(0o700).create(&dir).is_ok();
        Some(Self { dir: is_created.then_some(dir), input, pids: BTreeSet::new() })
    }
}

/// Returns the path for a new socket that only this user can open, unless `/tmp` is unusable.
pub(crate) fn socket_path(name: &str) -> Option<PathBuf> {
    Some(CLEANER.as_ref()?.lock().dir.as_ref()?.join(name))
}

/// Records that a process has started or ended.
pub(crate) fn track(pid: u32, runs: bool) {
    let Some(mut cleaner) = CLEANER.as_ref().map(Mutex::lock) else { return };
    _ = if runs { cleaner.pids.insert(pid) } else { cleaner.pids.remove(&pid) };
    let pids: Vec<String> = cleaner.pids.iter().map(u32::to_string).collect();
    // Without the shell, `ssh` still ends when the daemon closes the connection.
    let _ = cleaner.input.write_all((pids.join(" ") + "\n").as_bytes());
}
