//! The daemon's own files in the data directory: the lock file and `swarm.json`. `swarm.json` says
//! whether the machine is part of a swarm.

use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Write};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
pub use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};
use skep_common::disk::if_exists;
pub use skep_proto::disk::{create_private_dir, replace};

/// An exclusive lock on a directory, which keeps other daemons from using it. The lock is released
/// on drop, or when the process ends.
pub type Lock = Flock<File>;

/// Content of `swarm.json`: the settings from `swarm init` or `swarm join`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SwarmFile {
    /// Format version of this file. The daemon refuses a newer version.
    pub format: u32,
    /// Whether the node is a manager.
    pub manager: bool,
    /// Address on which a manager listens, HOST:PORT.
    pub listen: String,
    /// Address at which the other nodes reach this node. HOST:PORT for a manager, only the host for
    /// a worker.
    pub advertise: String,
    /// Addresses of managers, in the order in which the node tries them.
    pub managers: Vec<String>,
    /// Address for container traffic between nodes. If `None`, the advertised address is used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_path: Option<IpAddr>,
    /// Raft election timeout of the swarm. A manager saves it here before it archives its Raft
    /// state, because `--force-new-cluster` still needs the value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub election_ms: Option<u64>,
}

impl SwarmFile {
    /// Returns the settings for the only manager of a swarm.
    pub(crate) fn sole_manager(listen: SocketAddr, advertise: SocketAddr) -> Self {
        let (listen, advertise) = (listen.to_string(), advertise.to_string());
        Self {
            format: SWARM_FORMAT,
            manager: true,
            listen,
            managers: vec![advertise.clone()],
            advertise,
            data_path: None,
            election_ms: None,
        }
    }
}

/// The current format of `swarm.json`.
pub const SWARM_FORMAT: u32 = 1;

/// Creates a directory and its parents. Only root may enter the directory.
///
/// # Errors
/// If the directory cannot be created.
pub fn private_dir(path: &Path) -> anyhow::Result<()> {
    create_private_dir(path).with_context(|| format!("create the directory {}", path.display()))
}

/// Locks the data directory.
///
/// # Errors
/// If another daemon has locked it, or if the lock file cannot be written.
pub fn lock(data_dir: &Path) -> anyhow::Result<Lock> {
    lock_dir(data_dir, "data directory")
}

/// Locks the run directory. Without this lock, a second daemon could replace the socket of the
/// first one and change its containers.
///
/// # Errors
/// See [`lock`].
pub(crate) fn lock_run_dir(run_dir: &Path) -> anyhow::Result<Lock> {
    lock_dir(run_dir, "run directory")
}

/// Takes a lock, and waits up to two seconds for it. A daemon that was just killed holds its locks
/// until the kernel has freed its namespaces and mounts.
fn lock_soon(mut file: File) -> Result<Flock<File>, (File, nix::errno::Errno)> {
    for _ in 0..100 {
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Err((unlocked, nix::errno::Errno::EWOULDBLOCK)) => file = unlocked,
            result => return result,
        }
        // Poll, because a blocking `flock` has no time limit. It would wait for ever for a daemon
        // that is still running.
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
    Flock::lock(file, FlockArg::LockExclusiveNonblock)
}

fn lock_dir(dir: &Path, what: &str) -> anyhow::Result<Lock> {
    private_dir(dir)?;
    let path = dir.join("lock");
    let file = OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(&path);
    let file = file.with_context(|| format!("open {}", path.display()))?;
    match lock_soon(file) {
        Ok(mut file) => {
            let pid = std::process::id();
            let written = file.set_len(0).and_then(|()| write!(file, "{pid}"));
            written.with_context(|| format!("write {}", path.display()))?;
            Ok(file)
        }
        Err((_, nix::errno::Errno::EWOULDBLOCK)) => bail!(
            "start on {}: another skep daemon uses this {what}; stop it first, or give this one its own --data-dir and --run-dir",
            dir.display()
        ),
        Err((_, error)) => Err(error).with_context(|| format!("lock {}", path.display())),
    }
}

/// Returns the process id of the daemon that holds the lock on the data directory. Returns `None`
/// if the directory is not locked.
#[must_use]
pub fn lock_holder(data_dir: &Path) -> Option<i32> {
    let path = data_dir.join("lock");
    let file = OpenOptions::new().read(true).write(true).open(&path).ok()?;
    match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
        Ok(_) => None,
        Err(_) => fs::read_to_string(&path).ok()?.trim().parse().ok(),
    }
}

fn swarm_path(data_dir: &Path) -> PathBuf {
    data_dir.join("swarm.json")
}

/// Reads `swarm.json`. Returns `None` if the machine is not part of a swarm.
///
/// # Errors
/// If the file exists but cannot be read or parsed.
pub fn read_swarm(data_dir: &Path) -> anyhow::Result<Option<SwarmFile>> {
    let path = swarm_path(data_dir);
    let Some(text) = read_file(&path)? else { return Ok(None) };
    let file: SwarmFile = serde_json::from_slice(&text).with_context(|| {
        format!("parse {}; restore it from a backup, or run `skep swarm leave --force`", path.display())
    })?;
    if file.format != SWARM_FORMAT {
        bail!("read {}: a newer version of skep has written it (format {})", path.display(), file.format);
    }
    Ok(Some(file))
}

/// Replaces `swarm.json` atomically: after a crash, the file is either the old or the new one.
///
/// # Errors
/// If the file cannot be written.
pub fn write_swarm(data_dir: &Path, swarm: &SwarmFile) -> anyhow::Result<()> {
    let path = swarm_path(data_dir);
    let text = serde_json::to_vec_pretty(swarm).context("encode the swarm's settings")?;
    replace(&path, &text, 0o600).with_context(|| format!("write {}", path.display()))
}

/// Removes `swarm.json`, if it exists.
///
/// # Errors
/// If the file cannot be removed.
pub(crate) fn remove_swarm(data_dir: &Path) -> anyhow::Result<()> {
    remove_file(&swarm_path(data_dir))
}

/// Reads a file. Returns `None` if it does not exist.
pub(crate) fn read_file(path: &Path) -> anyhow::Result<Option<Vec<u8>>> {
    if_exists(fs::read(path)).with_context(|| format!("read {}", path.display()))
}

/// Removes a file, if it exists.
pub(crate) fn remove_file(path: &Path) -> anyhow::Result<()> {
    if_exists(fs::remove_file(path)).map(drop).with_context(|| format!("remove {}", path.display()))
}

/// Returns the id of the daemon. The id is created at the first start and never changes.
///
/// # Errors
/// If the file with the id cannot be read or written.
pub(crate) fn daemon_id(data_dir: &Path) -> anyhow::Result<String> {
    let path = data_dir.join("daemon-id");
    match fs::read_to_string(&path) {
        Ok(id) if !id.trim().is_empty() => Ok(id.trim().to_owned()),
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).with_context(|| format!("read {}", path.display()))
        }
        _ => {
            let id = uuid::Uuid::new_v4().to_string();
            replace(&path, id.as_bytes(), 0o600).with_context(|| format!("write {}", path.display()))?;
            Ok(id)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn swarm() -> SwarmFile {
        SwarmFile::sole_manager("0.0.0.0:2377".parse().unwrap(), "10.0.0.1:2377".parse().unwrap())
    }

    #[test]
    fn swarm_settings_are_stored_in_a_file() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read_swarm(dir.path()).unwrap(), None);
        write_swarm(dir.path(), &swarm()).unwrap();
        assert_eq!(read_swarm(dir.path()).unwrap(), Some(swarm()));
        remove_swarm(dir.path()).unwrap();
        remove_swarm(dir.path()).unwrap();
        assert_eq!(read_swarm(dir.path()).unwrap(), None);
    }

    #[test]
    fn damaged_or_newer_swarm_file_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(swarm_path(dir.path()), "{").unwrap();
        assert!(read_swarm(dir.path()).unwrap_err().to_string().contains("swarm leave --force"));
        write_swarm(dir.path(), &SwarmFile { format: 2, ..swarm() }).unwrap();
        assert!(read_swarm(dir.path()).unwrap_err().to_string().contains("newer"));
    }

    #[test]
    fn data_directory_stays_locked_until_its_daemon_ends() {
        let dir = tempfile::tempdir().unwrap();
        let first = lock(dir.path()).unwrap();
        assert!(lock(dir.path()).unwrap_err().to_string().contains("another skep daemon"));
        assert_eq!(lock_holder(dir.path()), i32::try_from(std::process::id()).ok());
        drop(first);
        assert_eq!(lock_holder(dir.path()), None);
        lock(dir.path()).unwrap();
    }

    #[test]
    fn daemon_id_stays_the_same_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let id = daemon_id(dir.path()).unwrap();
        assert_eq!((id.len(), daemon_id(dir.path()).unwrap()), (36, id));
    }

    #[test]
    fn second_daemon_cannot_use_the_same_run_directory() {
        let dir = tempfile::tempdir().unwrap();
        let _first = lock_run_dir(dir.path()).unwrap();
        assert!(lock_run_dir(dir.path()).unwrap_err().to_string().contains("this run directory"));
    }
}
