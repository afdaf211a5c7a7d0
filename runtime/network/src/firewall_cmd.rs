//! Runs `firewall-cmd` to keep Skep's interfaces in a firewalld zone.

use std::collections::BTreeSet;
use std::io;
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use skep_common::delay::DoublingDelay;

use crate::firewalld::{calls, zone_names};

/// Maximum time that the caller waits for the first zone update, so that the first container starts
/// with a working network. After this timeout, the update continues in the background. Retries
/// always run in the background.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// Timeout for one `firewall-cmd` call. The process is then killed, so that a retry can start.
const CALL_TIME_MAX: Duration = Duration::from_secs(90);

/// Interval for polling whether `firewall-cmd` has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The pause before another attempt.
const PAUSE: DoublingDelay = DoublingDelay { first: Duration::from_secs(1), max: Duration::from_secs(60) };

/// Updates the firewalld zone. A failure is only logged, because containers that need no network
/// must still be able to start.
#[derive(Debug, Default)]
pub(crate) struct Firewalld {
    main_bridge: String,
    /// Interfaces that the next attempt removes from the zone.
    unwanted: BTreeSet<String>,
    /// The start time of the last attempt, and the backoff until the next one. `None` if the zone
    /// was correct at the last check.
    attempt: Option<(Instant, Duration)>,
    /// This channel is closed when the last attempt finishes.
    running: Option<Receiver<()>>,
}

impl Firewalld {
    pub(crate) fn new(main_bridge: String) -> Self {
        Self { main_bridge, ..Self::default() }
    }

    /// Returns whether it is time to call [`Self::repair`] again, to verify the last attempt.
    pub(crate) fn is_due(&self) -> bool {
        self.attempt.is_some_and(|(begun, pause)| begun.elapsed() >= pause) && self.wait(Duration::ZERO)
    }

    /// Adds the `wanted` interfaces to the zone, and removes the `unwanted` ones. `found` lists the
    /// interfaces that firewalld's rules currently contain.
    pub(crate) fn repair(&mut self, found: &BTreeSet<String>, wanted: &BTreeSet<String>, unwanted: &[String]) {
        self.unwanted.extend(unwanted.iter().cloned());
        let names = |interfaces: &BTreeSet<String>| zone_names(&self.main_bridge, interfaces);
        let calls = calls(found, &names(wanted), &names(&self.unwanted));
        if calls.is_empty() {
            self.attempt = None;
            self.unwanted.clear();
        } else if self.attempt.is_none() || self.is_due() {
            self.unwanted.clear();
            self.start(calls);
        }
    }

    fn start(&mut self, calls: Vec<Vec<String>>) {
        let pause = self.attempt.map_or(PAUSE.first, |(_, pause)| PAUSE.after(pause));
        let is_first = self.attempt.replace((Instant::now(), pause)).is_none();
        let (end, running) = channel();
        self.running = Some(running);
        let work = move || {
            let results = calls.iter().map(|arguments| run("firewall-cmd", arguments, CALL_TIME_MAX));
            results.filter_map(Result::err).for_each(|error| warn(&error));
            drop(end);
        };
        match std::thread::Builder::new().name("firewalld".to_owned()).spawn(work) {
            Ok(_) => {
                self.wait(if is_first { WAIT_MAX } else { Duration::ZERO });
            }
            Err(error) => warn(&error),
        }
    }

    /// Waits up to `limit` for the last attempt to finish, and returns whether it has finished.
    fn wait(&self, limit: Duration) -> bool {
        self.running.as_ref().is_none_or(|running| running.recv_timeout(limit) != Err(RecvTimeoutError::Timeout))
    }
}

fn run(program: &str, arguments: &[String], limit: Duration) -> io::Result<()> {
    let begun = Instant::now();
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    while child.try_wait()?.is_none() {
        if begun.elapsed() >= limit {
            child.kill()?;
            child.wait()?;
            return Err(io::Error::new(io::ErrorKind::TimedOut, format!("{}: no answer in time", arguments.join(" "))));
        }
        // The standard library cannot wait for a child process with a time limit.
        std::thread::sleep(POLL_INTERVAL);
    }
    let output = child.wait_with_output()?;
    if output.status.success() {
        return Ok(());
    }
    let reason = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("{}: {}", arguments.join(" "), reason.trim())))
}

fn warn(error: &io::Error) {
    tracing::warn!(%error, "failed to run firewall-cmd, so firewalld may reject the packets of containers");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hanging_command_is_killed_after_the_timeout() {
        let error = run("sleep", &["600".to_owned()], Duration::ZERO).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        run("sleep", &["0".to_owned()], CALL_TIME_MAX).unwrap();
    }
}
