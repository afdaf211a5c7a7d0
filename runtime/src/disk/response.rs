//! Detects filesystems that hang, such as the mount of a dead NFS server.
//!
//! A call on such a filesystem has no timeout, so a separate thread makes it. All callers that ask
//! about one path share this thread. So retries neither pile up threads nor wait again.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

/// Time for a filesystem to respond before the start of a container fails. It is long enough for an
/// automounter, or for a disk that must spin up.
pub const RESPONSE_TIME_MAX: Duration = Duration::from_secs(10);

/// Time for a filesystem to respond if the caller only reports on it.
pub const SHORT_RESPONSE_TIME: Duration = Duration::from_secs(2);

static PROBES: Mutex<BTreeMap<PathBuf, PendingProbe>> = Mutex::new(BTreeMap::new());
static RESPONDED: Condvar = Condvar::new();

/// A call that the filesystem has not answered yet.
struct PendingProbe {
    since: Instant,
    /// The mounts that lead to the path. Set when a caller first gives up.
    hung_mounts: Option<Vec<String>>,
}

/// Waits until the filesystem of `path` responds. An error such as "not found" is a response.
///
/// # Errors
/// If the filesystem has not responded for the time `limit`. The text names the path.
pub fn check_responds(path: &Path, limit: Duration) -> io::Result<()> {
    // NFS and FUSE cache attributes, but always send `statfs` to their server.
    check_with(path, limit, |path| _ = rustix::fs::statfs(path))
}

fn check_with(path: &Path, limit: Duration, call: impl FnOnce(&Path) + Send + 'static) -> io::Result<()> {
    let mut probes = PROBES.lock();
    // If the operator has replaced the hung mount, the old call says nothing about the new one.
    let is_current = |probe: &&PendingProbe| probe.hung_mounts.as_ref().is_none_or(|old| *old == mounts_above(path));
    let since = if let Some(probe) = probes.get(path).filter(is_current) {
        probe.since
    } else {
        let (since, probed) = (Instant::now(), path.to_owned());
        std::thread::Builder::new().spawn(move || {
            call(&probed);
            finish(&probed, since);
        })?;
        probes.insert(path.to_owned(), PendingProbe { since, hung_mounts: None });
        since
    };
    while let Some(probe) = probes.get_mut(path).filter(|probe| probe.since == since) {
        if since.elapsed() >= limit {
            if probe.hung_mounts.is_none() {
                probe.hung_mounts = Some(mounts_above(path));
                tracing::warn!(path = %path.display(), "a filesystem does not respond; check its server or disk");
            }
            let text = format!("the filesystem of {} does not respond; check its server or disk", path.display());
            return Err(io::Error::new(io::ErrorKind::TimedOut, text));
        }
        RESPONDED.wait_until(&mut probes, since + limit);
    }
    Ok(())
}

fn finish(path: &Path, since: Instant) {
    let mut probes = PROBES.lock();
    if probes.get(path).is_some_and(|probe| probe.since == since)
        && probes.remove(path).is_some_and(|probe| probe.hung_mounts.is_some())
    {
        tracing::info!(path = %path.display(), "a filesystem responds again");
    }
    RESPONDED.notify_all();
}

/// Returns the ids of the mounts at or above a path. *Source:* proc_pid_mountinfo(5).
fn mounts_above(path: &Path) -> Vec<String> {
    let table = std::fs::read("/proc/self/mountinfo").unwrap_or_default();
    let id_if_above = |line: &str| {
        let mut fields = line.split(' ');
        let (id, point) = (fields.next()?, fields.nth(3)?);
        path.starts_with(point.replace("\\040", " ")).then(|| id.to_owned())
    };
    String::from_utf8_lossy(&table).lines().filter_map(id_if_above).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn hung_path_is_probed_once_and_does_not_affect_other_paths() {
        let (hung, long) = (Path::new("/hung"), Duration::from_secs(60));
        let (respond, response) = mpsc::channel::<()>();
        let error = check_with(hung, Duration::ZERO, move |_| _ = response.recv()).unwrap_err();
        assert!(error.to_string().contains("/hung does not respond"), "{error}");
        check_responds(hung, Duration::from_millis(200)).unwrap_err();
        check_responds(Path::new("/missing"), long).unwrap();
        drop(respond);
        check_responds(hung, long).unwrap();
    }
}
