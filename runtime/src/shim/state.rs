//! Finds out whether a container runs and how it has ended, from the files of its shim and from
//! `/proc`. The daemon and the keeper both do this.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use super::protocol::{ProcessId, ShimState, file, start_ticks};
use crate::container::ContainerExit;

/// Maximum number of bytes to read from `/proc/PID/stat`. This is enough for the process name and
/// the start time.
const STAT_MAX: usize = 1024;

/// Exit code of a container whose shim was killed: 128 plus the number of SIGKILL.
const KILLED: i32 = 137;

/// The error message that users see if the shim was killed. The message avoids the word "shim",
/// because users do not know this term.
const SHIM_KILLED: &str =
    "killed from outside: the machine lost power or was restarted, or something killed the container's processes";

/// The error of a container that was stopped without a daemon. Its exit code does not say whether
/// the program has finished its work.
pub const HALTED: &str = "stopped by a shutdown of the machine, or by `skep halt`";

/// Returns the directory that contains the directories of all containers. `root` is the run
/// directory or the data directory of the runtime.
pub(crate) fn containers_dir(root: &Path) -> PathBuf {
    root.join("containers")
}

/// Reads the state of the shim whose run directory is `dir`.
pub(crate) fn read(dir: &Path) -> io::Result<ShimState> {
    Ok(serde_json::from_slice(&fs::read(dir.join(file::STATE))?)?)
}

/// Returns the exit that is stored in the run directory `dir`.
pub(crate) fn recorded_exit(dir: &Path) -> Option<ContainerExit> {
    let mut exit: ContainerExit = serde_json::from_slice(&fs::read(dir.join(file::EXIT)).ok()?).ok()?;
    if dir.join(file::HALTED).exists() {
        exit.error = Some(HALTED.to_owned());
    }
    Some(exit)
}

/// Returns the exit of a container whose shim was killed.
pub(crate) fn killed_exit(oom_killed: bool) -> ContainerExit {
    ContainerExit { code: KILLED, oom_killed, at_ms: now_ms(), error: Some(SHIM_KILLED.to_owned()) }
}

/// Returns the id and the start time of a process.
pub(crate) fn process_id(pid: u32) -> io::Result<ProcessId> {
    let mut stat = [0; STAT_MAX];
    let length = File::open(format!("/proc/{pid}/stat"))?.read(&mut stat)?;
    let start_ticks = start_ticks(&String::from_utf8_lossy(&stat[..length])).ok_or(io::ErrorKind::InvalidData)?;
    Ok(ProcessId { pid, start_ticks })
}

/// Returns whether the process still runs.
pub(crate) fn is_alive(process: ProcessId) -> bool {
    process_id(process.pid).is_ok_and(|found| found == process)
}

/// Returns the current time in Unix milliseconds.
pub(crate) fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
