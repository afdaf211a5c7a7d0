//! Ends the process when an essential thread or tokio task panics. Also reads the time zone
//! database.
//!
//! By default, a panic ends only its own thread or tokio task. For example, a manager without its
//! Raft thread would still accept calls but never commit anything. So the process exits immediately
//! if an essential part panics. The service manager (such as systemd) restarts the process within a
//! second, and containers are not affected. A tokio task that serves a single caller or container
//! is not essential, so its panic does not end the process.

use std::any::Any;
use std::io::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::task::Poll;

use crate::model::{ScheduleError, Zone};

/// Looks up a time zone such as `Europe/Berlin` in the database of this machine. The environment
/// variable `TZDIR` can specify the directory of the database.
///
/// # Errors
/// If the database has no such zone, or if the zone has no regular rule.
#[expect(clippy::disallowed_methods, reason = "driver: reads the time zone database")]
pub fn time_zone(name: &str) -> Result<Zone, ScheduleError> {
    if name.eq_ignore_ascii_case("UTC") {
        return Ok(Zone::default());
    }
    let directory = std::env::var("TZDIR").unwrap_or_else(|_| "/usr/share/zoneinfo".to_owned());
    let file = std::fs::read(format!("{directory}/{name}")).ok().filter(|file| file.starts_with(b"TZif"));
    let rule = || format!("{directory} has no such zone; give a name such as Europe/Berlin, or install tzdata");
    let file = file.ok_or_else(|| ScheduleError::new("a time zone", name, rule()))?;
    Zone::from_database_file(name, &file, jiff::Timestamp::now())
}

/// Runs an essential future. If the future panics, the process ends.
pub async fn essential<F: Future>(part: &'static str, task: F) -> F::Output {
    let mut task = pin!(task);
    std::future::poll_fn(|context| {
        let polled = catch_unwind(AssertUnwindSafe(|| task.as_mut().poll(context)));
        polled.unwrap_or_else(|panic| -> Poll<F::Output> { end_process(&describe(part, &*panic)) })
    })
    .await
}

/// Runs the work of an essential thread. If it panics, the process ends.
pub fn essential_thread<T>(part: &'static str, work: impl FnOnce() -> T) -> T {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| end_process(&describe(part, &*panic)))
}

/// Logs `why` and ends the process at once.
pub fn end_process(why: &str) -> ! {
    if tracing::dispatcher::has_been_set() {
        tracing::error!(why, "this process ends and must be started again; containers continue to run");
    } else {
        // No logger is installed, for example in tests. Write directly to standard error, because
        // output that the test harness captures is lost when the process exits.
        drop(writeln!(std::io::stderr(), "the process ends: {why}"));
    }
    #[expect(clippy::exit, reason = "the process cannot continue; an abort would write keys to a core file")]
    std::process::exit(1)
}

fn describe(part: &str, panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().copied().or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    format!("{part} panicked: {}", text.unwrap_or("without a message"))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Name of the environment variable that tells the child process which part must panic.
    const PART: &str = "SKEP_TEST_PART";

    #[test]
    #[ignore = "the next test runs it in a child process"]
    fn helper_process_panics_on_purpose() {
        match std::env::var(PART).as_deref() {
            Ok("thread") => {
                let thread = std::thread::Builder::new();
                let thread = thread.spawn(|| essential_thread("the test's thread", || panic!("on purpose"))).unwrap();
                drop(thread.join());
            }
            Ok("task") => {
                let task = pin!(essential("the test's task", async { panic!("on purpose") }));
                let _: Poll<()> = task.poll(&mut std::task::Context::from_waker(std::task::Waker::noop()));
            }
            _ => {}
        }
        println!("still running");
    }

    #[test]
    fn process_exits_if_an_essential_component_panics() {
        for part in ["thread", "task"] {
            let child = Command::new(std::env::current_exe().unwrap())
                .args(["--exact", "sys::tests::helper_process_panics_on_purpose", "--ignored", "--nocapture"])
                .env(PART, part)
                .output()
                .unwrap();
            let (out, error) = (String::from_utf8_lossy(&child.stdout), String::from_utf8_lossy(&child.stderr));
            assert_eq!(child.status.code(), Some(1), "{out}{error}");
            assert!(error.contains(&format!("the test's {part} panicked: on purpose")), "{error}");
            assert!(!out.contains("still running"), "{out}");
        }
    }
}
