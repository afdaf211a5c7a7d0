//! Reads and writes the file that stores the time of the last watchdog refresh. Also reads the
//! uptime and the boot id of the machine.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use rustix::time::{ClockId, clock_gettime};

use super::WatchdogRefresh;
use crate::disk::replace;

/// Returns the path of the file that stores the time of the last refresh. The name of the file must
/// not change, because shims of earlier versions also read this file.
#[must_use]
pub fn file_path(run_dir: &Path) -> PathBuf {
    run_dir.join("lifeline")
}

/// Atomically replaces the watchdog file at `path`, so that it contains the new refresh time.
///
/// # Errors
/// If the file cannot be written or renamed.
pub fn write(path: &Path, refresh: &WatchdogRefresh) -> io::Result<()> {
    replace(path, refresh.encode().as_bytes())
}

/// Returns the time of the last refresh, as a duration since boot. `boot_id` is the id of the
/// current boot. Returns `None` if there was no refresh in this boot, or if the file is corrupt.
#[must_use]
pub fn read(path: &Path, boot_id: &str) -> Option<Duration> {
    WatchdogRefresh::decode(&fs::read_to_string(path).ok()?)?.in_boot(boot_id)
}

/// Returns the time since the boot of the machine, including the time while the machine was
/// suspended.
#[must_use]
pub fn uptime() -> Duration {
    let time = clock_gettime(ClockId::Boottime);
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    Duration::new(seconds, u32::try_from(time.tv_nsec).unwrap_or(0))
}

/// Returns the id that the kernel gave to the current boot of the machine.
///
/// # Errors
/// If the kernel's file with the boot id cannot be read.
pub fn boot_id() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watchdog_file_stores_the_last_refresh_time() {
        let dir = tempfile::tempdir().unwrap();
        let path = file_path(dir.path());
        assert_eq!(read(&path, "b"), None);
        let at = Duration::from_millis(1_234);
        write(&path, &WatchdogRefresh { boot_id: "b".to_owned(), at }).unwrap();
        assert_eq!((read(&path, "b"), read(&path, "c")), (Some(at), None));
        fs::write(&path, b"\xff").unwrap();
        assert_eq!(read(&path, "b"), None);
        assert!(uptime() > Duration::ZERO && !boot_id().unwrap().is_empty());
    }
}
