//! Remembers the stop signals of tasks, to tell a kill at the end of the grace period from other exits.
//! Repeats a signal that came too early.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skep_proto::model::TaskId;
use skep_proto::model::stop::kill_reason;
use skep_runtime::{ContainerId, Runtime};
use tokio::time::{Instant, sleep};

use crate::order::Exited;

pub(super) const SIGKILL: i32 = 9;

const LOOK_EVERY: Duration = Duration::from_millis(100);

/// The number of looks in the first of these intervals.
const FIRST_LOOKS: u32 = 5;

/// The exit code after SIGKILL.
const CODE_KILLED: i32 = 128 + SIGKILL;

/// The time of the first stop signal of each task, and its grace period.
#[derive(Debug, Default)]
pub(super) struct StopSignals(Mutex<BTreeMap<TaskId, (Instant, Duration)>>);

impl StopSignals {
    pub(super) fn record(&self, task: TaskId, grace: Duration) {
        self.0.lock().entry(task).or_insert((Instant::now(), grace));
    }

    pub(super) fn shorten(&self, task: TaskId, grace: Duration) {
        self.0.lock().entry(task).and_modify(|signal| signal.1 = grace);
    }

    pub(super) fn forget(&self, task: TaskId) {
        self.0.lock().remove(&task);
    }

    /// Gives an exit its reason, if the grace period has ended the program.
    pub(super) fn explain(&self, task: TaskId, exit: Exited) -> Exited {
        let signal = self.0.lock().get(&task).copied();
        let reason = signal.filter(|(at, grace)| is_kill(&exit, at.elapsed(), *grace)).map(|it| kill_reason(it.1));
        Exited { error: exit.error.or(reason), ..exit }
    }
}

/// Sends the stop signal again when the program has begun to handle it. The kernel has dropped the first one, as it does
/// for the first process of a container that has no handler yet.
pub(super) async fn repeat_when_handled(runtime: &Arc<Runtime>, id: &ContainerId, had_handler: bool) -> Infallible {
    if had_handler && keeps_handler(runtime, id).await {
        std::future::pending::<()>().await;
    }
    // A shell blocks all signals for a moment while it starts a command, so one look is not enough.
    let mut looks = 0;
    while looks < 2 {
        sleep(LOOK_EVERY).await;
        looks = if runtime.handles_stop_signal(id) { looks + 1 } else { 0 };
    }
    if let Some(signal) = runtime.stop_signal(id) {
        // The program may have ended just now.
        let _ = runtime.signal(id, signal).await;
    }
    std::future::pending().await
}

/// Returns whether a program still handles its signal just after it. Node.js starts with a handler that only removes itself.
async fn keeps_handler(runtime: &Runtime, id: &ContainerId) -> bool {
    for _ in 0..FIRST_LOOKS {
        sleep(LOOK_EVERY / FIRST_LOOKS).await;
        if !runtime.handles_stop_signal(id) {
            return false;
        }
    }
    true
}

/// A user who sets no grace period asks for the kill.
fn is_kill(exit: &Exited, since_signal: Duration, grace: Duration) -> bool {
    exit.code == CODE_KILLED && !grace.is_zero() && since_signal >= grace
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_kill_at_the_end_of_a_grace_period_counts() {
        for (code, since, grace, expected) in
            [(137, 10, 10, true), (0, 10, 10, false), (137, 3, 10, false), (137, 0, 0, false)]
        {
            let exit = Exited { code, ..Exited::default() };
            assert_eq!(
                is_kill(&exit, Duration::from_secs(since), Duration::from_secs(grace)),
                expected,
                "{code} {since}"
            );
        }
    }
}
