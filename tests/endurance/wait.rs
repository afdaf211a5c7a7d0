//! Waits for conditions, and tells the time.

use std::thread;
use std::time::{Duration, Instant, SystemTime};

use crate::Result;

/// Time limit for every condition. It is long, because the machine may be busy.
const WAIT_MAX: Duration = Duration::from_secs(180);

/// Repeats a check until it succeeds. After [`WAIT_MAX`], returns its last error.
pub(crate) fn wait_for<T>(what: &str, mut check: impl FnMut() -> Result<T>) -> Result<T> {
    let begun = Instant::now();
    loop {
        match check() {
            Ok(value) => return Ok(value),
            Err(error) if begun.elapsed() > WAIT_MAX => return Err(format!("waited for {what}: {error}").into()),
            Err(_) => thread::sleep((begun.elapsed() / 4).clamp(Duration::from_millis(50), Duration::from_millis(500))),
        }
    }
}

/// Returns the time of day in UTC, as in the logs of the daemons.
pub(crate) fn time_of_day() -> String {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let seconds = now.as_secs();
    format!("{:02}:{:02}:{:02}.{:03}", seconds / 3600 % 24, seconds / 60 % 60, seconds % 60, now.subsec_millis())
}
